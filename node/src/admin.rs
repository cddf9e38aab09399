//! The admin listener, which serves `/metrics`, `/live`, `/ready`, `/status`, `/workers`, `/doctor`, `/console/`,
//! `POST /reload` and `POST /snapshot`. A reload reads only the operator's own files, and a snapshot is written only to
//! the data directory, so neither lets a caller supply or extract data.
//!
//! The listener is separate from the API and binds to loopback by default. It has its own connections, so it keeps
//! responding while the API is at its limits or draining.

mod catalog;
mod clock;
pub(crate) mod cluster;
mod console;
pub(crate) mod doctor;
pub(crate) mod holds;
mod marker_files;
pub(crate) mod metrics;
mod service;
mod usage;
mod workers;

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::{RawQuery, State},
    middleware,
    response::Response,
    routing::{get, post},
};
use glimpse_api::metrics::ApiMetrics;
use glimpse_base::{
    build,
    data_dir::{Identity, read_store_roots},
};
use glimpse_cluster::membership_controller;
use glimpse_config::Problem;
use glimpse_http::{
    admin::{blocking, error_response, json, require_admin_token_for_reads},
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
    readiness::{Disks, Found},
};

/// How long a node reports itself as not ready after a handler panics. It is long enough to be noticed, but short
/// enough that a request which panics on every node does not take them all out of service permanently.
const NOT_READY_AFTER_PANIC: Duration = Duration::from_secs(60);

/// The start of the reason that a node without a leader gives for not being ready.
const NO_LEADER: &str = "the registry has no leader";

/// The reason that a former member gives for not being ready.
const REMOVED: &str = "this node was removed from its cluster";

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
}

impl Admin {
    /// Returns the reasons why the node must not receive requests, appended to the `reasons` from the disk checks.
    fn not_ready_reasons(&self, mut reasons: Vec<String>) -> Vec<String> {
        if self.stopping.is_cancelled() || self.app.data.incoming.is_shutting_down() {
            reasons.push("the node is stopping".to_owned());
        }
        let registry = self.app.registry.status();
        let cluster = self.app.cluster.as_ref();
        if let Some(cause) = registry.stopped {
            reasons.push(format!("the registry has stopped: {cause}"));
        } else if let Some(cause) = registry.away {
            reasons.push(cause.to_string());
        } else if registry.leader == 0 {
            let last_error = cluster.and_then(|cluster| cluster.last_connect_error());
            let last_error =
                last_error.map_or(String::new(), |cause| format!("; last error: {cause}"));
            reasons.push(format!("{NO_LEADER}{last_error}"));
        } else if cluster.is_some() {
            // Require a recent successful registry read: a node that cannot keep up with its leader cannot serve reads.
            let max_age =
                self.app.config.registry.timeout + membership_controller::FRESHNESS_INTERVAL * 2;
            let read = self.app.registry.last_read();
            if read.is_none_or(|read| read.elapsed() > max_age) {
                reasons.push("the registry is not responding on this node".to_owned());
            }
        }
        let own = self.identity.raft_id;
        let mut members = registry.members.iter();
        if !registry.members.is_empty() && members.all(|member| member.raft_id != own) {
            reasons.push(REMOVED.to_owned());
        }
        if let Some(cluster) = cluster
            && let Ok(known) = self.app.registry.read_local().cluster()
        {
            reasons.extend(cluster.joining_problem(&known));
        }
        if cluster.is_some_and(|cluster| cluster.has_lost_data_dir()) {
            let text = "this node started without images, but nodes of another cluster are trying to reach it: if its \
                disk is not mounted, stop the node and mount it; if its data directory was lost, move the new one away \
                and rejoin (`glimpse cluster join --replace --token TOKEN`)";
            reasons.push(text.to_owned());
        }
        // A member with peers compares its login with theirs instead.
        if cluster.is_none_or(|cluster| cluster.others(None).is_empty())
            && let Some(tokens) = self.app.auth.tokens()
        {
            let refusal = tokens.keystone().login_refusal();
            reasons.extend(refusal.map(|problem| problem.message));
        }
        let metrics = self.app.metrics.group::<ApiMetrics>();
        if metrics.has_recent_panic(NOT_READY_AFTER_PANIC) {
            reasons.push("a handler panicked less than a minute ago; see the log".to_owned());
        }
        reasons
    }

    /// Returns the problems with the cache disk, including the `warnings` from the disk checks. They do not stop the
    /// node from serving.
    fn disk_cache_problems(&self, warnings: Vec<String>) -> Vec<Problem> {
        let since_start = self.app.cache.no_pool();
        let since_start = since_start
            .map(|cause| format!("the node started without its disk cache (pool): {cause}"));
        let problems = since_start.into_iter().chain(warnings);
        problems
            .map(|problem| Problem::new("node.data_dir", problem))
            .collect()
    }

    /// Builds the response of `/status`.
    fn status(&self, disks: Found, markers: Vec<Problem>) -> NodeStatus {
        let not_ready = self.not_ready_reasons(disks.reasons);
        let more_warnings = self.disk_cache_problems(disks.warnings);
        let config = &self.app.config;
        let registry = self.app.registry.status();
        let cache = self.app.cache.stats();
        let images = self.app.registry.read_local().image_count();
        let limits = &config.limits;
        let metrics = self.app.metrics.group::<ConnectionMetrics>();
        // The connections of waiting transfers do not count towards the limit.
        let waiting = self.app.upload_slots.waiting()
            + self.app.download_slots.waiting()
            + self.app.data.overload_queue.waiting();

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
            warnings: [self.app.warnings(), more_warnings, markers].concat(),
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
        let routes = console::console_router(&self.app)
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

    let mut reasons = admin.not_ready_reasons(admin.disks.check_directories().await.reasons);
    // In Kubernetes this one probe is also the load balancer's health check.
    if reasons.is_empty() && query.as_deref() == Some("faults=all") {
        reasons.extend(admin.app.disabling_faults().into_iter().map(|it| it.cause));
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
    let disks = admin.disks.check_directories().await;
    let markers = marker_files::warnings(&admin.app).await;
    blocking(move || json(StatusCode::OK, &admin.status(disks, markers))).await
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
