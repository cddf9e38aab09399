//! The routes that the web console reads on a node. They use the local copy of the registry, so that the console also
//! works without a quorum. Times are seconds since the Unix epoch.

mod cache;
mod images;
mod search;
mod space;
mod summary;
mod tasks;

use std::{cmp::Reverse, sync::Arc};

use axum::{
    Extension, Router,
    extract::{Request, State},
    response::Response,
    routing::get,
};
use glimpse_base::Timestamp;
use glimpse_http::admin::{
    console::{self, History, Totals, has_token},
    json,
};
use http::StatusCode;
use serde_json::{Value, json};

pub(super) use self::tasks::failed_imports;
use super::{Admin, doctor, findings, service_unavailable_response, usage};
use crate::app::App;

/// How many findings the overview shows.
const MAX_FINDINGS: usize = 30;

pub(super) fn console_router(history: Arc<History>) -> Router<Arc<Admin>> {
    let public = Router::new()
        .route("/console/api/space", get(space::show_space))
        .route_layer(Extension(space::Latest::default()))
        .route("/console/api/findings", get(list_findings))
        .route("/console/api/summary", get(summary::show_node_summary))
        .route("/console/api/workers", get(summary::list_workers));
    let tenant_data = Router::new()
        .route("/console/api/cache", get(cache::list_cached_images))
        .route("/console/api/doctor", get(doctor::list_doctor_checks))
        .route("/console/api/doctor/{check}", get(doctor::run_doctor_check))
        .route("/console/api/edges", get(list_edges))
        .route("/console/api/usage", get(usage::show_storage_usage))
        .route("/console/api/usage/{image}", get(usage::show_image_usage))
        .route("/console/api/images", get(images::list_images))
        .route("/console/api/image", get(images::show_image))
        .route("/console/api/tasks", get(tasks::list_tasks));
    console::router(public, tenant_data, history)
}

/// Starts sampling the node's traffic.
pub(crate) fn start_history(app: &Arc<App>) -> Arc<History> {
    let requests = Some(Arc::clone(&app.requests));
    History::start_with_requests(app, cache_and_download_totals, requests)
}

/// `GET /console/api/findings`: the worst come first, and advice on the configuration last.
async fn list_findings(State(admin): State<Arc<Admin>>, request: Request) -> Response {
    let authorized = has_token(&request);
    let mut listed = findings::list(&admin, findings::Scope::All, authorized).await;
    listed.sort_by_key(|entry| {
        (
            Reverse(entry.finding.severity),
            entry.finding.code == "configuration",
        )
    });

    let total = listed.len();
    let mut shown = Vec::from_iter(
        listed
            .into_iter()
            .take(MAX_FINDINGS)
            .map(|entry| entry.finding),
    );
    // A public finding can quote an error that has an image's ID in it.
    if authorized {
        doctor::name_images(&admin.app.registry.read_local(), &mut shown);
    }
    json(StatusCode::OK, &json!({"findings": shown, "total": total}))
}

/// The problems of edges can name images and instances, so the list needs the token.
async fn list_edges(State(admin): State<Arc<Admin>>) -> Response {
    let edges = glimpse_data::edges::on_all_nodes(&admin.app).await;
    json(StatusCode::OK, &edges)
}

fn cache_and_download_totals(app: &App) -> Totals {
    let cache = app.cache.stats();
    Totals {
        hits: cache.hits,
        misses: cache.misses,
        sent: app.data.metrics.download_bytes.get(),
        fetched: cache.fill_bytes,
    }
}

/// Responds with the JSON, or with 503 if the registry could not be read.
fn json_response_or_503(result: glimpse_registry::Result<Value>) -> Response {
    match result {
        Ok(body) => json(StatusCode::OK, &body),
        Err(error) => service_unavailable_response(error),
    }
}

fn timestamp_to_unix_seconds(time: Timestamp) -> u64 {
    time.0 / 1_000_000
}
