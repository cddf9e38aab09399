//! The routes that the web console reads on a node. They use the local copy of the registry, so that the console also
//! works without a quorum. Times are seconds since the Unix epoch.

mod cache;
mod images;
mod search;
mod summary;
mod tasks;

use std::sync::Arc;

use axum::{Router, response::Response, routing::get};
use glimpse_http::admin::{
    console::{self, History, Totals},
    json,
};
use glimpse_registry::image::Timestamp;
use http::StatusCode;
use serde_json::Value;

use super::{Admin, unavailable};
use crate::app::App;

pub(super) fn router(app: &Arc<App>) -> Router<Arc<Admin>> {
    let public = Router::new()
        .route("/console/api/summary", get(summary::node))
        .route("/console/api/workers", get(summary::workers));
    let tenant_data = Router::new()
        .route("/console/api/cache", get(cache::contents))
        .route("/console/api/images", get(images::list))
        .route("/console/api/image", get(images::show))
        .route("/console/api/tasks", get(tasks::list));
    console::router(public, tenant_data, History::start(app, totals))
}

fn totals(app: &App) -> Totals {
    let cache = app.cache.stats();
    Totals {
        hits: cache.hits,
        misses: cache.misses,
        sent: app.data.counters.download_bytes.get(),
        fetched: cache.fill_bytes,
    }
}

/// Responds with the JSON, or with 503 if the registry could not be read.
fn respond(result: glimpse_registry::Result<Value>) -> Response {
    match result {
        Ok(body) => json(StatusCode::OK, &body),
        Err(error) => unavailable(error),
    }
}

fn seconds(time: Timestamp) -> u64 {
    time.0 / 1_000_000
}
