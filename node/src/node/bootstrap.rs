//! The first start of a node that founds a cluster, alone or with the others in `cluster.bootstrap`.
//!
//! Two clusters may have the same `cluster.bootstrap` list, so the cluster ID cannot be derived from it. Instead, the
//! members agree on a random ID through the registry (`cluster::founders`). Until then, the node opens no store and
//! runs no worker, and its listeners respond with 503.

use std::{sync::Arc, time::Duration};

use axum::{Router, body::Body, response::Response, routing::any};
use glimpse_cluster::Cluster;
use glimpse_http::{
    error::HttpError,
    serve::{ListenError, Server},
};
use glimpse_registry::Registry;
use http::{Request, StatusCode, header};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::StartError;
use crate::{admin::node_status, systemd};

/// How often the node checks whether the founding members have agreed on a cluster ID.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until a quorum of the founding members has agreed on the cluster ID, and returns it.
pub(super) async fn wait_for_cluster_id(
    cluster: &Arc<Cluster>,
    registry: &Registry,
    api: &Server,
    admin: Option<&Server>,
) -> Result<String, StartError> {
    let stop = CancellationToken::new();
    let _stops = stop.clone().drop_guard();
    let unavailable = Router::new().fallback(respond_unavailable);
    serve_until_bootstrapped("api.listen", api, unavailable, &stop)?;
    if let Some(admin) = admin {
        serve_until_bootstrapped(
            "admin.listen",
            admin,
            bootstrap_admin_routes(cluster),
            &stop,
        )?;
    }
    tracing::info!("waiting for a quorum of the nodes in cluster.bootstrap");
    systemd::notify_systemd_ready("Waiting for a quorum of the nodes in cluster.bootstrap").await;
    loop {
        let known = registry.read_local().cluster();
        let known = known.map_err(|error| StartError::Backend(error.to_string()))?;
        if let Some(id) = cluster.agreed_id(&known) {
            return Ok(id);
        }
        if let Some(cause) = registry.status().stopped {
            return Err(StartError::Backend(format!(
                "the registry has stopped: {cause}"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn serve_until_bootstrapped(
    key: &'static str,
    server: &Server,
    routes: Router,
    stop: &CancellationToken,
) -> Result<(), StartError> {
    let server = server.duplicate().map_err(|cause| ListenError {
        key,
        address: server.address().to_string(),
        cause,
    })?;
    server.spawn_router(routes, stop.clone());
    Ok(())
}

async fn respond_unavailable(request: Request<Body>) -> Response {
    HttpError::unavailable("This node is waiting for its cluster to form.")
        .render(request.headers().get(header::ACCEPT))
}

fn bootstrap_admin_routes(cluster: &Arc<Cluster>) -> Router {
    let respond = |status, body: fn(String, String) -> serde_json::Value| {
        let cluster = Arc::clone(cluster);
        any(async move || {
            let last_error = cluster
                .last_connect_error()
                .map(|cause| format!("; last error: {cause}"));
            let reason = format!(
                "the registry has no leader: waiting for a quorum of the nodes in cluster.bootstrap{}",
                last_error.unwrap_or_default()
            );
            glimpse_http::admin::json(status, &body(cluster.name(), reason))
        })
    };
    let unavailable = StatusCode::SERVICE_UNAVAILABLE;
    let ready = respond(
        unavailable,
        |_, reason| json!({"ready": false, "reasons": [reason]}),
    );
    let status = respond(StatusCode::OK, |name, reason| {
        json!(node_status(&name, vec![reason], None))
    });
    let other = respond(unavailable, |_, reason| json!({"error": reason}));
    let routes = Router::new().fallback_service(other.clone());
    glimpse_http::admin::router(routes, ready, other, status)
}
