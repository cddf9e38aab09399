//! The admin listener of an edge: `/live`, `/ready`, `/metrics`, `/status`, `/boot-sets`, `/doctor`, `/reload` and
//! `/console/`. Without the admin token, no route names an image that is not public.

mod console;

use std::sync::Arc;

use axum::{
    Router,
    extract::{Path, Request, State},
    middleware,
    response::{IntoResponse as _, Response},
    routing::{get, post},
};
use glimpse_http::{
    admin::{
        blocking, error_response, may_name_images, metrics_response, require_admin_token_for_reads,
    },
    metrics::{CacheMetrics, DiskMetrics, ProcessMetrics},
};
use glimpse_protocol::reports::edge::{BootSets, EdgeStatus};
use http::{StatusCode, header::CONTENT_TYPE};
use serde::Serialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{Edge, data::boots, doctor, inventory, reload, status};

/// The error for every other path, such as a node's `/workers` or `/snapshot`. Commands print it.
const NO_SUCH_ROUTE: &str = "this is an edge, which has no registry and no workers; \
    use `glimpse edge status` or `glimpse doctor`, or run the command on a node of the upstream";

struct Admin {
    edge: Arc<Edge>,
    stopping: CancellationToken,
}

pub(crate) fn admin_router(edge: Arc<Edge>, stopping: CancellationToken) -> Router {
    let sets = get(async |State(admin)| build_json_off_thread(admin, Admin::boot_sets).await);
    // A command finds the token only through a 401 response, which `/status` must not give.
    let naming_images = Router::new()
        .route("/status/all", get(serve_status))
        .route("/boot-sets", sets)
        .route_layer(middleware::from_fn(require_admin_token_for_reads));
    let routes = console::console_router(&edge)
        .merge(naming_images)
        .fallback(async || error_response(StatusCode::NOT_FOUND, NO_SUCH_ROUTE))
        .route("/reload", post(reload_configuration))
        .route("/doctor", get(list_checks))
        .route("/doctor/{check}", post(run_check))
        .route("/boot-sets/learn", post(learn_boot_sets));
    glimpse_http::admin::router(
        routes,
        get(serve_ready),
        get(serve_metrics),
        get(serve_status),
    )
    .with_state(Arc::new(Admin { edge, stopping }))
}

/// Serves `/ready`. An offline edge is still ready, because serving while offline is its purpose.
async fn serve_ready(State(admin): State<Arc<Admin>>) -> Response {
    match admin.not_ready_reason() {
        None => "ready\n".into_response(),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

async fn serve_status(State(admin): State<Arc<Admin>>, request: Request) -> Response {
    let shows_all = may_name_images(&request);
    build_json_off_thread(admin, move |admin| {
        let mut report = admin.status();
        if !shows_all {
            status::hide_tenants_images(&admin.edge, &mut report);
        }
        report
    })
    .await
}

async fn serve_metrics(State(admin): State<Arc<Admin>>) -> Response {
    let directories = vec![admin.edge.config.node.data_dir.clone()];
    let disks = admin.edge.all_metrics.group::<DiskMetrics>();
    disks.observe(directories, 0).await;
    blocking(move || {
        let edge = &admin.edge;
        let metrics = &edge.all_metrics;
        let is_ready = admin.not_ready_reason().is_none();
        metrics
            .group::<ProcessMetrics>()
            .observe(is_ready, &edge.overload);
        edge.transfer_metrics
            .observe(0, &edge.downloads, &edge.overload_queue);
        metrics.group::<CacheMetrics>().observe(&edge.cache);
        edge.metrics.observe(edge);
        metrics_response(metrics)
    })
    .await
}

async fn reload_configuration(State(admin): State<Arc<Admin>>) -> Response {
    blocking(move || match reload::reload_config_and_tls(&admin.edge) {
        Ok(report) => glimpse_http::admin::json(StatusCode::OK, &report),
        Err(cause) => error_response(StatusCode::BAD_REQUEST, cause),
    })
    .await
}

async fn list_checks() -> Response {
    glimpse_http::admin::json(StatusCode::OK, &doctor::doctor_check_names())
}

async fn run_check(State(admin): State<Arc<Admin>>, Path(name): Path<String>) -> Response {
    blocking(move || match doctor::run_check(&admin.edge, &name) {
        Some(result) => glimpse_http::admin::json(StatusCode::OK, &result),
        None => error_response(StatusCode::NOT_FOUND, "an edge has no such check"),
    })
    .await
}

async fn learn_boot_sets(State(admin): State<Arc<Admin>>) -> Response {
    let learned = boots::merge_recordings_into_boot_sets(&admin.edge.plane, true).await;
    build_json_off_thread(admin, move |_| json!({ "learned": learned })).await
}

/// Builds a JSON response on a blocking thread, because looking up what is cached is too slow for the threads that
/// serve requests.
async fn build_json_off_thread<T: Serialize>(
    admin: Arc<Admin>,
    describe: impl FnOnce(&Admin) -> T + Send + 'static,
) -> Response {
    let headers = [(CONTENT_TYPE, "application/json")];
    blocking(move || (headers, json!(describe(&admin)).to_string()).into_response()).await
}

impl Admin {
    fn not_ready_reason(&self) -> Option<&'static str> {
        self.stopping
            .is_cancelled()
            .then_some("the edge is stopping")
    }

    fn boot_sets(&self) -> BootSets {
        BootSets {
            boot_sets: inventory::list_boot_sets(&self.edge),
        }
    }

    fn status(&self) -> EdgeStatus {
        status::collect(&self.edge, self.not_ready_reason())
    }
}
