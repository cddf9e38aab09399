//! `GET /console/api/space`: the part of the usage report that names no tenant, for the overview.

use std::{sync::Arc, time::Duration};

use axum::{Extension, extract::State, response::Response};
use glimpse_http::admin::json;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::{sync::Mutex, time::Instant};

use crate::admin::{Admin, service_unavailable_response, usage};

/// How long a response is reused. The route needs no token, and a measurement asks every node and store.
const MAX_AGE: Duration = Duration::from_secs(10);

/// The latest response and its time.
pub(super) type Latest = Arc<Mutex<Option<(Instant, Value)>>>;

pub(super) async fn show_space(
    State(admin): State<Arc<Admin>>,
    Extension(latest): Extension<Latest>,
) -> Response {
    let mut latest = latest.lock().await;
    if let Some((time, body)) = &*latest
        && time.elapsed() < MAX_AGE
    {
        return json(StatusCode::OK, body);
    }

    match usage::measure(&admin.app).await {
        Ok(usage) => {
            let body = json!({"stores": usage.stores, "nodes": usage.nodes});
            json(StatusCode::OK, &latest.insert((Instant::now(), body)).1)
        }
        Err(error) => service_unavailable_response(error),
    }
}
