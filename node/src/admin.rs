//! The admin listener, which serves `/metrics`, `/live`, `/ready`, `/status`, `/workers`, `/doctor`, `/console/`,
//! `POST /reload` and `POST /snapshot`. A reload reads only the operator's own files, and a snapshot is written only to
//! the data directory, so neither lets a caller supply or extract data.
//!
//! The listener is separate from the API and binds to loopback by default. It has its own connections, so it keeps
//! responding while the API is at its limits or draining.

mod catalog;
mod clock;
mod cluster;
pub(crate) mod console;
pub(crate) mod doctor;
pub(crate) mod findings;
mod holds;
mod marker_files;
pub(crate) mod metrics;
mod readiness;
mod service;
mod usage;
mod workers;

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Instant};

use axum::{
    Router,
    extract::{RawQuery, State},
    middleware,
    response::Response,
    routing::{get, post},
};
use glimpse_base::{
    Problem, build,
    data_dir::{Identity, read_store_roots},
};
use glimpse_http::{
    admin::{blocking, console::History, error_response, json, require_admin_token_for_reads},
    metrics::ConnectionMetrics,
};
use glimpse_protocol::reports::{
    operations::SnapshotWritten,
    status::{CacheCounts, LoadCounts, NodeDetails, NodeStatus, RegistryState},
};
use glimpse_workers::WorkerControl;
use http::StatusCode;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::{
    app::App,
    backup::{self, BackupError},
    readiness::Disks,
};

/// State shared by the admin handlers.
pub(crate) struct Admin {
    /// The components of the running node.
    pub app: Arc<App>,
    /// The node's cluster ID and Raft ID.
    pub identity: Identity,
    /// The address of the API listener.
    pub api: SocketAddr,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// When the node started.
    pub started: Instant,
    /// Cancelled when the node closes its API listener.
    pub stopping: CancellationToken,
    /// Health checks for the disks that the node writes to.
    pub disks: Disks,
    /// Held while `POST /snapshot` writes a registry backup, so that only one is written at a time.
    pub saving: tokio::sync::Mutex<()>,
    /// Limits how many `/doctor` checks run at the same time.
    pub examining: tokio::sync::Semaphore,
    /// Control handles for this node's workers.
    pub workers: Vec<Arc<WorkerControl>>,
    /// The recent traffic, for the console's plots and the share of failed requests.
    pub history: Arc<History>,
}

impl Admin {
    /// Builds the response of `/status`. It needs no admin token, so the texts must name no image.
    fn status(&self, not_ready: Vec<String>, warnings: Vec<Problem>) -> NodeStatus {
        let config = &self.app.config;
        let registry = self.app.registry.status();
        let cache = self.app.cache.stats();
        let images = self.app.registry.read_local().image_count();
        let limits = &config.limits;
        let metrics = self.app.metrics.group::<ConnectionMetrics>();
        // The connections of waiting transfers do not count towards the limit.
        let waiting = self.app.upload_slots.waiting()
            + self.app.download_slots.waiting()
            + self.app.data.downloads.overload_queue.waiting();

        let details = NodeDetails {
            uptime_seconds: self.started.elapsed().as_secs(),
            api: self.api,
            data_dir: self.data_dir.clone(),
            cluster_id: self.identity.cluster_id.clone(),
            raft_id: self.identity.raft_id,
            registry: RegistryState {
                term: registry.term,
                leader: registry.leader,
                committed: registry.committed,
                applied: registry.applied,
                durable: registry.durable,
                first: registry.first,
                images,
            },
            cache: CacheCounts {
                slots: cache.slots,
                used_slots: cache.used_slots,
                hits: cache.hits,
                misses: cache.misses,
                corrupt: cache.corrupt_slots + cache.corrupt_sources,
            },
            images: Some(cluster::image_counts(&self.app)),
            service: service::assess(&self.app, not_ready.is_empty()),
            cluster: cluster::membership(&self.app),
            load: LoadCounts {
                connections: (metrics.http_connections.get() - waiting as i64).max(0),
                max_connections: limits.connections,
                uploads: self.app.upload_slots.running(),
                max_uploads: limits.concurrent_uploads,
                downloads: self.app.download_slots.running(),
                max_downloads: limits.concurrent_downloads,
            },
            warnings,
        };
        node_status(&config.node.name, not_ready, Some(details))
    }

    /// Builds the router for the admin listener.
    pub(crate) fn router(self) -> Router {
        let naming_images = Router::new()
            .route("/holds", get(holds::list_held_images))
            .route("/usage/{image}", get(usage::show_image_usage))
            .route("/workers", get(workers::list_workers))
            .route("/workers/{name}", get(workers::show_worker))
            .route_layer(middleware::from_fn(require_admin_token_for_reads));
        let routes = console::console_router(Arc::clone(&self.history))
            .merge(naming_images)
            .route("/reload", post(reload))
            .route("/snapshot", post(handle_registry_backup_request))
            .route("/doctor", get(doctor::list_doctor_checks))
            .route("/doctor/{check}", post(doctor::run_doctor_check))
            .route("/clock/reset", post(clock::reset_clock))
            .route("/holds/{image}/end", post(holds::release_image_holds))
            .route("/usage", get(usage::show_storage_usage))
            .route(
                "/workers/{name}/{order}",
                post(workers::handle_worker_command),
            );
        glimpse_http::admin::router(
            routes,
            get(handle_readiness_request),
            get(metrics::serve_metrics),
            get(handle_status_request),
        )
        .with_state(Arc::new(self))
    }
}

/// Adds the identity of this build and process to a status.
pub(crate) fn node_status(
    name: &str,
    not_ready: Vec<String>,
    details: Option<NodeDetails>,
) -> NodeStatus {
    NodeStatus {
        name: name.to_owned(),
        version: build::VERSION.to_owned(),
        commit: build::commit().map(str::to_owned),
        feature_level: Some(glimpse_base::formats::FEATURES),
        pid: std::process::id(),
        not_ready,
        details,
    }
}

async fn handle_readiness_request(
    State(admin): State<Arc<Admin>>,
    RawQuery(query): RawQuery,
) -> Response {
    #[derive(Serialize)]
    struct Ready {
        ready: bool,
        reasons: Vec<String>,
        /// Stores that are unavailable. They do not affect readiness, because a store outage affects all nodes alike,
        /// and each can still serve from its cache and the other stores.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        degraded: Vec<String>,
    }

    let (not_ready, _) = readiness::check(&admin).await;
    let mut reasons = Vec::from_iter(not_ready.into_iter().map(|finding| finding.message));
    // In Kubernetes this one probe is also the load balancer's health check.
    if reasons.is_empty() && query.as_deref() == Some("faults=all") {
        reasons.extend(
            admin
                .app
                .disabling_faults()
                .into_iter()
                .map(|fault| fault.cause),
        );
    }

    let ready = reasons.is_empty();
    let status = if ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let degraded = admin.app.stores.failing().collect();
    let body = Ready {
        ready,
        reasons,
        degraded,
    };
    json(status, &body)
}

async fn handle_status_request(State(admin): State<Arc<Admin>>) -> Response {
    let findings = findings::list(&admin, findings::Scope::Status, false).await;
    let (not_ready, warnings) = findings::split_for_status(findings);
    blocking(move || json(StatusCode::OK, &admin.status(not_ready, warnings))).await
}

async fn reload(State(admin): State<Arc<Admin>>) -> Response {
    blocking(move || match crate::reload::reload(&admin.app) {
        Ok(done) => json(StatusCode::OK, &done),
        Err(cause) => error_response(StatusCode::BAD_REQUEST, cause),
    })
    .await
}

/// Writes a backup of the registry to the data directory, readable only by the node's user. Only one backup is written
/// at a time, and it replaces the previous one.
async fn handle_registry_backup_request(State(admin): State<Arc<Admin>>) -> Response {
    let Ok(_guard) = admin.saving.try_lock() else {
        return service_unavailable_response("another snapshot is being written");
    };
    let view = match admin.app.registry.read_last().await {
        Ok(view) => view,
        Err(error) => return service_unavailable_response(error),
    };
    let admin = Arc::clone(&admin);
    blocking(move || {
        let path = admin.data_dir.join(backup::MADE);
        backup::remove_previous(&admin.data_dir);
        let (cluster_id, name) = (&admin.identity.cluster_id, &admin.app.config.node.name);
        let stores = read_store_roots(&admin.data_dir).map_err(BackupError::from);
        match stores.and_then(|stores| backup::write(&path, cluster_id, name, stores, &view)) {
            Ok(bytes) => {
                let path = std::path::absolute(&path).unwrap_or(path);
                let body = SnapshotWritten {
                    path,
                    bytes: Some(bytes),
                };
                json(StatusCode::OK, &body)
            }
            Err(error) => service_unavailable_response(error),
        }
    })
    .await
}

fn service_unavailable_response(why: impl ToString) -> Response {
    error_response(StatusCode::SERVICE_UNAVAILABLE, why)
}
