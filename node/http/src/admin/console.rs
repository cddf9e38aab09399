//! The parts of the web console that nodes and edges share: its files, its history of traffic, and who may read what.
//!
//! The console reads only the routes below `/console/api`. Those that name tenants' images require the admin token,
//! whatever `admin.auth` says. The others require it only under a host name, because a foreign web page can make its
//! own name resolve to this listener (DNS rebinding), but cannot do that with an IP address or `localhost`.

mod files;
mod history;

use std::{net::IpAddr, sync::Arc};

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::{Redirect, Response},
    routing::get,
};
use glimpse_cache::{CHUNK_SIZE, Cache};
use http::{HeaderValue, StatusCode, Uri, header::HOST, uri::Authority};
use serde_json::{Value, json};
use tower_http::compression::CompressionLayer;

pub use self::history::{History, Totals};
use super::{
    auth::{HasToken, unauthorized_response},
    error_response, json,
};

/// Maximum number of rows in a list that has no pages.
pub const MAX_ROWS: usize = 200;

/// The headers of every response of the console.
const HEADERS: [(&str, &str); 5] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
         trusted-types 'none'",
    ),
    ("cache-control", "no-store"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "no-referrer"),
    ("x-content-type-options", "nosniff"),
];

/// Builds the console's routes. `public` and `tenant_data` hold the routes below `/console/api`, with their full paths.
/// Neither may be empty.
pub fn router<S: Clone + Send + Sync + 'static>(
    public: Router<S>,
    tenant_data: Router<S>,
    history: Arc<History>,
) -> Router<S> {
    let samples = move |uri: Uri| std::future::ready(traffic_history_response(&history, &uri));
    let api = public
        .route("/console/api/history", get(samples))
        .route_layer(middleware::from_fn(require_token_for_host_names))
        .merge(tenant_data.route_layer(middleware::from_fn(require_admin_token)));
    // The redirects are relative, so that they also work behind a proxy that adds a prefix.
    api.route("/console", get(async || Redirect::permanent("console/")))
        .route("/", get(async || Redirect::temporary("console/")))
        .merge(files::console_asset_router())
        .route_layer(middleware::map_response(async |response: Response| {
            with_security_headers(response)
        }))
        .route_layer(CompressionLayer::new())
}

/// Returns true if the request carries the admin token.
pub fn has_token(request: &Request) -> bool {
    request.extensions().get::<HasToken>().is_some()
}

/// Returns the decoded value of a query parameter.
pub fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = url::form_urlencoded::parse(uri.query()?.as_bytes());
    let (_, value) = pairs.find(|(key, _)| key == name)?;
    Some(value.into_owned())
}

/// Returns the size and the use of the cache's tiers, in bytes.
pub fn cache_summary(cache: &Cache) -> Value {
    let stats = cache.stats();
    let chunk = u64::from(CHUNK_SIZE);
    json!({
        "disk_used": stats.used_slots * chunk,
        "disk_size": stats.slots * chunk,
        "memory_used": stats.used_memory_slots * chunk,
        "memory_size": stats.memory_slots * chunk,
        "evictions": stats.evictions,
    })
}

fn traffic_history_response(history: &History, uri: &Uri) -> Response {
    match parameter(uri, "seconds").and_then(|seconds| seconds.parse().ok()) {
        Some(seconds) => json(StatusCode::OK, &history.recent_samples(seconds)),
        None => error_response(StatusCode::BAD_REQUEST, "seconds must be a whole number"),
    }
}

async fn require_admin_token(request: Request, next: Next) -> Response {
    if has_token(&request) {
        return next.run(request).await;
    }
    unauthorized_response(&json!({"error": "tenants' data needs the admin token"}))
}

async fn require_token_for_host_names(request: Request, next: Next) -> Response {
    if has_token(&request) || request.headers().get(HOST).is_some_and(is_ip_or_localhost) {
        return next.run(request).await;
    }
    let why = "the console needs the admin token unless it is opened by IP address or as localhost";
    unauthorized_response(&json!({ "error": why }))
}

/// Returns true if DNS has no say in where a `Host` header leads.
fn is_ip_or_localhost(host: &HeaderValue) -> bool {
    Authority::try_from(host.as_bytes()).is_ok_and(|authority| {
        let host = authority.host().trim_matches(['[', ']']);
        host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok()
    })
}

fn with_security_headers(mut response: Response) -> Response {
    for (name, value) in HEADERS {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    response
}
