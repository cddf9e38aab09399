//! The health check behind `/healthcheck` and `OPTIONS /`, which need no token. It fails if a marker file disables the
//! node, if the node cannot use its registry or has never been let into Keystone and so can serve nothing, or if it has
//! a fault that its peers do not have. Unlike `/ready` on the admin listener, it ignores an ordinary election, a panic
//! and a password that was changed while it ran, which could take all nodes out of a load balancer at once.

use std::net::IpAddr;

use axum::response::IntoResponse as _;
use glimpse_cluster::membership_controller::FRESHNESS_INTERVAL;
use glimpse_config::{ApiConfig, Network};
use glimpse_data::{plane::DataPlane, services::Services};
use glimpse_http::error::{ErrorFormat, preferred_format};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};

use crate::{
    ApiError, ApiResult,
    responses::{typed_body_response, with_status},
};

/// Headers that mark a request as having come through a proxy.
const PROXY_HEADERS: [&str; 5] = [
    "x-forwarded",
    "x-forwarded-proto",
    "x-forwarded-host",
    "x-forwarded-for",
    "x-forwarded-prefix",
];

/// The number of election timeouts that a node may go without a leader. An election takes up to two, and a split vote
/// repeats it.
const MAX_ELECTION_TIMEOUTS: u32 = 4;

/// Returns why the health check fails. It reads only local state. The reasons name no details, because the caller has no
/// token.
pub(crate) async fn unhealthy_reason(services: &Services) -> Option<&'static str> {
    let is_degraded = !services.disabling_faults().is_empty();
    own_failure(services)
        .await
        .or(is_degraded.then_some("NODE DEGRADED"))
}

/// Returns true if the node is not stopping and passes the health check when its faults are ignored, so that a peer may
/// leave its clients to this node.
pub async fn can_serve(services: &Services) -> bool {
    !services.data.uploads.incoming.is_shutting_down() && own_failure(services).await.is_none()
}

/// Returns why the health check fails whatever the state of the other nodes.
async fn own_failure(services: &Services) -> Option<&'static str> {
    let tokens = services.auth.tokens();
    let is_refused = tokens.is_some_and(|tokens| tokens.keystone().is_refused_since_start());
    health_marker_file_failure(&services.config.api)
        .await
        .or_else(|| registry_failure(services))
        .or(is_refused.then_some("KEYSTONE LOGIN REFUSED"))
}

/// Returns why the node cannot use its registry.
fn registry_failure(plane: &DataPlane) -> Option<&'static str> {
    let (registry, config) = (&plane.registry, &plane.config.registry);
    let status = registry.status();
    let ticks = u32::try_from(config.election_ticks).unwrap_or(u32::MAX);
    let election = config
        .tick
        .saturating_mul(ticks.saturating_mul(MAX_ELECTION_TIMEOUTS));
    // While there is a leader, slow reads mean overload, which gets worse for the other nodes if this one drops out.
    let max_wait = if status.leader == 0 || status.away.is_some() {
        election
    } else {
        election.max(config.timeout)
    };
    let max_age = max_wait.saturating_add(FRESHNESS_INTERVAL * 2);
    let is_stale = registry
        .last_read()
        .is_none_or(|read| read.elapsed() > max_age);

    if status.stopped.is_some() {
        return Some("REGISTRY STOPPED");
    }
    // A lost connection to a database is usually restored at once.
    let outage_start = registry.last_outage_start();
    if status.away.is_some() && outage_start.is_none_or(|start| start.elapsed() > max_age) {
        return Some("REGISTRY UNAVAILABLE");
    }

    // Only a member of a cluster reads its registry periodically, so `is_stale` says nothing about an idle single node.
    let cluster = plane.cluster.as_ref()?;
    let known = registry.read_local().cluster().unwrap_or_default();
    let own = known
        .nodes
        .iter()
        .find(|node| node.raft_id == registry.node());
    if own.is_some_and(|node| node.removed) {
        return Some("REMOVED FROM CLUSTER");
    }
    if cluster.joining_problem(&known).is_some() {
        return Some("NOT JOINED");
    }
    if cluster.has_lost_data_dir() {
        return Some("DATA DIRECTORY LOST");
    }

    is_stale.then_some(if config.is_database() {
        "REGISTRY UNAVAILABLE"
    } else {
        "NO QUORUM"
    })
}

/// Responds to a health check with 200 in the format that `Accept` selects, or 204 for HEAD. Both become 503 if there
/// is a `failure`. Clients that the configuration excludes get 404.
pub(crate) fn handle_healthcheck(
    method: &Method,
    headers: &HeaderMap,
    client: Option<IpAddr>,
    config: &ApiConfig,
    failure: Option<&'static str>,
) -> ApiResult {
    let accept = headers.get(header::ACCEPT);
    let networks = &config.healthcheck_allowed_sources;
    let is_allowed = networks.is_empty()
        || client.is_some_and(|client| {
            let mut networks = networks.iter().filter_map(|text| Network::parse(text));
            networks.any(|network| network.contains(client))
        });
    let proxied = || PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
    if !is_allowed || config.healthcheck_ignore_proxied && proxied() {
        return Err(ApiError::not_found("The resource could not be found."));
    }

    let unavailable = StatusCode::SERVICE_UNAVAILABLE;
    let (reason, get, head) = match failure {
        Some(reason) => (reason, unavailable, unavailable),
        None => ("OK", StatusCode::OK, StatusCode::NO_CONTENT),
    };

    match *method {
        Method::HEAD => Ok(head.into_response()),
        Method::GET => {
            let (content_type, body) = match preferred_format(accept) {
                ErrorFormat::Json => (
                    "application/json",
                    format!("{{\"detailed\":false,\"reasons\":[\"{reason}\"]}}"),
                ),
                ErrorFormat::Html if accepts_html_explicitly(accept) => (
                    "text/html; charset=UTF-8",
                    format!(
                        "<!DOCTYPE html>\n<html><head><title>Healthcheck Status</title></head>\n\
                         <body><h1>Result of 1 checks:</h1><p>{reason}</p></body></html>\n"
                    ),
                ),
                ErrorFormat::Html | ErrorFormat::Plain => {
                    ("text/plain; charset=UTF-8", reason.to_owned())
                }
            };
            Ok(with_status(typed_body_response(content_type, body), get))
        }
        _ => Err(ApiError::method_not_allowed("GET, HEAD")),
    }
}

/// Returns why the health check must fail, if the configured disable file exists or an enable file is missing. As in
/// Glance, a file that cannot be accessed counts as missing.
async fn health_marker_file_failure(config: &ApiConfig) -> Option<&'static str> {
    let exists = async |path| tokio::fs::try_exists(path).await.unwrap_or(false);
    if let Some(path) = &config.healthcheck_disable_file
        && exists(path).await
    {
        return Some("DISABLED BY FILE");
    }
    for path in &config.healthcheck_enable_files {
        if !exists(path).await {
            return Some("FILE PATH MISSING");
        }
    }
    None
}

/// Returns whether `Accept` names HTML explicitly. Probes send `*/*` and expect a plain `OK`, so a wildcard must not
/// select HTML.
fn accepts_html_explicitly(accept: Option<&HeaderValue>) -> bool {
    accept
        .and_then(|value| value.to_str().ok())
        .is_some_and(|accept| accept.contains("html"))
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    fn send_healthcheck(method: Method, accept: Option<&'static str>) -> ApiResult {
        let mut headers = HeaderMap::new();
        if let Some(accept) = accept {
            headers.insert(header::ACCEPT, HeaderValue::from_static(accept));
        }
        handle_healthcheck(&method, &headers, None, &ApiConfig::default(), None)
    }

    async fn read_body(accept: Option<&'static str>) -> String {
        let response = send_healthcheck(Method::GET, accept).unwrap();
        let bytes = response.into_body().collect().await.unwrap().to_bytes();
        String::from_utf8(bytes.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn healthcheck_format_follows_accept_header() {
        assert_eq!(read_body(None).await, "OK");
        assert_eq!(read_body(Some("*/*")).await, "OK");
        assert_eq!(
            read_body(Some("application/json")).await,
            "{\"detailed\":false,\"reasons\":[\"OK\"]}"
        );
        assert!(read_body(Some("text/html")).await.contains("<html>"));
    }

    #[test]
    fn healthcheck_status_depends_on_method() {
        let head = send_healthcheck(Method::HEAD, None).unwrap();
        assert_eq!(head.status(), 204);
        let post = send_healthcheck(Method::POST, None).unwrap_err();
        assert_eq!(post.status, 405);
    }
}
