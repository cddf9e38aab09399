//! The routes that the web console reads on a node. They use the local copy of the registry, so that the console also
//! works without a quorum. Times are seconds since the Unix epoch.

mod cache;
mod images;
mod search;
mod space;
mod summary;
mod tasks;

use std::sync::Arc;

use axum::{Extension, Router, extract::State, response::Response, routing::get};
use glimpse_base::Timestamp;
use glimpse_http::admin::{
    console::{self, History, Totals},
    json,
};
use http::StatusCode;
use serde_json::Value;

use super::{Admin, doctor, service_unavailable_response, usage};
use crate::app::App;

pub(super) fn console_router(app: &Arc<App>) -> Router<Arc<Admin>> {
    let public = Router::new()
        .route("/console/api/space", get(space::show_space))
        .route_layer(Extension(space::Latest::default()))
        .route(
            "/console/api/failed-imports",
            get(tasks::list_failed_imports),
        )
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
    let requests = Some(Arc::clone(&app.requests));
    let history = History::start_with_requests(app, cache_and_download_totals, requests);
    console::router(public, tenant_data, history)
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
