//! CORS, modelled on oslo.middleware's `cors`: decides which web origins may send requests and read the responses.
//! Browsers send some POST requests without a preflight, so the node itself also rejects changes from origins that are
//! not allowed.
//!
//! tower-http's `CorsLayer` cannot respond as Glance does:
//! - It answers every `OPTIONS` request itself with an empty 200, even one without `Origin`. That would hide the limits
//!   of resumable uploads.
//! - It does not check the method and headers that a preflight asks for, whereas a rejected preflight here gets no CORS
//!   headers at all.
//! - It adds `Vary`, and the configured lists, even if the origin is missing or not allowed.
//! - It cannot combine named origins with `*`, and it panics if `*` is combined with credentials.

use std::{
    sync::LazyLock,
    time::{Duration, Instant},
};

use glimpse_base::concurrency::log_throttle::LogThrottle;
use glimpse_config::{ApiConfig, CorsConfig};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method,
    header::{
        ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS,
        ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS,
        ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD,
        ORIGIN, VARY,
    },
};
use parking_lot::Mutex;

use crate::error::HttpError;

/// Limits the warnings about refused preflights, which anybody can send.
static REFUSALS: LazyLock<Mutex<LogThrottle>> =
    LazyLock::new(|| Mutex::new(LogThrottle::new(Duration::from_secs(1))));

/// The maximum number of characters of a header that such a warning shows.
const MAX_LOGGED_CHARS: usize = 256;

/// Request headers that are always allowed.
const SAFELISTED_HEADERS: [&str; 8] = [
    "accept",
    "accept-language",
    "content-type",
    "cache-control",
    "content-language",
    "expires",
    "last-modified",
    "pragma",
];

/// The CORS headers to add to a response.
pub struct CorsHeaders(Vec<(HeaderName, HeaderValue)>);

impl CorsHeaders {
    /// Adds the CORS headers and `Vary: Origin` to a response's headers.
    pub fn apply(self, headers: &mut HeaderMap) {
        headers.append(VARY, HeaderValue::from_static("Origin"));
        headers.extend(self.0);
    }
}

/// Rejects a state-changing request whose `Origin` is not allowed. The origin of `api.public_endpoint` is always
/// allowed. An origin that merely matches the `Host` header is not, because a malicious page can make its own host name
/// resolve to this node (DNS rebinding).
pub fn check_origin(
    config: &ApiConfig,
    method: &Method,
    request: &HeaderMap,
) -> Result<(), HttpError> {
    let is_allowed = |origin: &HeaderValue| {
        let own = || reqwest::Url::parse(&config.public_endpoint).map(|url| url.origin());
        let mut allowed = config.cors.allowed_origin.iter();
        allowed.any(|allowed| allowed == origin || allowed == "*")
            || own().is_ok_and(|own| own.is_tuple() && own.ascii_serialization() == *origin)
    };
    if method.is_safe() || request.get_all(ORIGIN).iter().all(is_allowed) {
        Ok(())
    } else {
        Err(HttpError::forbidden(
            "Web pages from this origin are not allowed to make changes (api.cors.allowed_origin).",
        ))
    }
}

/// Returns true if a request has a token and comes from a page with the API's own origin, as it does from a dashboard
/// that proxies the API. A server that validates the token can skip [`check_origin`] for it: DNS rebinding gives a
/// page the origin, but no token.
pub fn is_same_origin_with_token(request: &HeaderMap) -> bool {
    if !request.contains_key("x-auth-token") {
        return false;
    }
    if let Some(site) = request.get("sec-fetch-site") {
        return site == "same-origin";
    }

    // Browsers send that header only over HTTPS.
    header_text(request, "origin")
        .split_once("://")
        .is_some_and(|(_, authority)| {
            !authority.is_empty()
                && ["host", "x-forwarded-host"]
                    .into_iter()
                    .any(|name| header_text(request, name).eq_ignore_ascii_case(authority))
        })
}

/// Logs why an `OPTIONS` request got no CORS headers, if it is a preflight. Its status is 200 all the same.
pub fn log_refused_preflight(config: &CorsConfig, request: &HeaderMap, id: &HeaderValue) {
    let origin = header_text(request, "origin");
    let method = header_text(request, "access-control-request-method");
    if origin.is_empty() || method.is_empty() {
        return;
    }
    let Some(count) = REFUSALS.lock().record(Instant::now()) else {
        return;
    };

    let key = if !config
        .allowed_origin
        .iter()
        .any(|allowed| allowed == origin || allowed == "*")
    {
        "api.cors.allowed_origin"
    } else if !config.allow_methods.iter().any(|allowed| allowed == method) {
        "api.cors.allow_methods"
    } else {
        "api.cors.allow_headers"
    };
    let shorten = |text: &str| String::from_iter(text.chars().take(MAX_LOGGED_CHARS));
    tracing::warn!(
        request.id = id.to_str().unwrap_or_default(),
        origin = shorten(origin),
        method = shorten(method),
        headers = shorten(header_text(request, "access-control-request-headers")),
        count,
        "refused a CORS preflight; to allow it, change {key} and restart the node"
    );
}

/// Returns a header's first value, or an empty string if it is missing or not text.
fn header_text<'a>(request: &'a HeaderMap, name: &str) -> &'a str {
    request
        .get(name)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default()
}

/// Returns the CORS headers for a request, or `None` if it has no `Origin` or is not allowed.
pub fn cors_headers(
    config: &CorsConfig,
    method: &Method,
    request: &HeaderMap,
) -> Option<CorsHeaders> {
    let origins = &config.allowed_origin;
    if origins.is_empty() {
        return None;
    }
    let origin = request.get(ORIGIN)?;
    let origin = match origins.iter().any(|allowed| allowed == origin) {
        true => origin.clone(),
        false if origins.iter().any(|allowed| allowed == "*") => HeaderValue::from_static("*"),
        false => return None,
    };
    let mut granted = vec![(ACCESS_CONTROL_ALLOW_ORIGIN, origin)];
    if config.allow_credentials {
        let value = HeaderValue::from_static("true");
        granted.push((ACCESS_CONTROL_ALLOW_CREDENTIALS, value));
    }
    if *method == Method::OPTIONS {
        build_cors_preflight_headers(config, request, &mut granted)?;
    } else if !config.expose_headers.is_empty() {
        let names = HeaderValue::try_from(config.expose_headers.join(",").into_bytes()).ok()?;
        granted.push((ACCESS_CONTROL_EXPOSE_HEADERS, names));
    }
    Some(CorsHeaders(granted))
}

/// Checks a preflight request and appends its response headers to `granted`. Returns `None` if the requested method or
/// headers are not allowed.
fn build_cors_preflight_headers(
    config: &CorsConfig,
    request: &HeaderMap,
    granted: &mut Vec<(HeaderName, HeaderValue)>,
) -> Option<()> {
    let method = request.get(ACCESS_CONTROL_REQUEST_METHOD)?;
    if !config.allow_methods.iter().any(|allowed| allowed == method) {
        return None;
    }
    let mut names = Vec::new();
    for value in request.get_all(ACCESS_CONTROL_REQUEST_HEADERS) {
        let value = value.to_str().ok()?.split(',').map(str::trim);
        names.extend(value.filter(|name| !name.is_empty()));
    }
    let allowed = config.allow_headers.iter().map(String::as_str);
    let allowed: Vec<&str> = allowed.chain(SAFELISTED_HEADERS).collect();
    let is_allowed = |name: &&str| allowed.iter().any(|known| known.eq_ignore_ascii_case(name));
    if !names.iter().all(is_allowed) {
        return None;
    }
    let age = config.max_age.as_secs();
    if age != 0 {
        granted.push((ACCESS_CONTROL_MAX_AGE, age.into()));
    }
    granted.push((ACCESS_CONTROL_ALLOW_METHODS, method.clone()));
    if !names.is_empty() {
        let names = HeaderValue::try_from(names.join(",")).ok()?;
        granted.push((ACCESS_CONTROL_ALLOW_HEADERS, names));
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers_for(
        config: &CorsConfig,
        method: &str,
        sent: &[(&'static str, &str)],
    ) -> Option<String> {
        let mut request = HeaderMap::new();
        for (name, value) in sent {
            request.append(*name, HeaderValue::from_str(value).unwrap());
        }
        let method = method.parse().unwrap();
        let CorsHeaders(headers) = cors_headers(config, &method, &request)?;
        let lines = headers
            .iter()
            .map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
        Some(lines.collect::<Vec<_>>().join("; "))
    }

    fn config(origins: &[&str]) -> CorsConfig {
        CorsConfig {
            allowed_origin: origins.iter().map(|origin| (*origin).to_owned()).collect(),
            ..CorsConfig::default()
        }
    }

    const PAGE: (&str, &str) = ("origin", "https://a");

    #[test]
    fn empty_origin_list_disables_cors() {
        assert_eq!(headers_for(&config(&[]), "GET", &[PAGE]), None);
        assert_eq!(headers_for(&config(&["https://b"]), "GET", &[PAGE]), None);
        assert_eq!(headers_for(&config(&["https://a"]), "GET", &[]), None);
    }

    #[test]
    fn cors_prefers_named_origin_over_wildcard() {
        let mut config = config(&["*", "https://a"]);
        config.expose_headers.clear();
        let by_name = headers_for(&config, "GET", &[PAGE]).unwrap();
        assert_eq!(by_name, "access-control-allow-origin: https://a");
        let star = headers_for(&config, "GET", &[("origin", "https://b")]).unwrap();
        assert_eq!(star, "access-control-allow-origin: *");
        config.allow_credentials = true;
        let trusted = headers_for(&config, "GET", &[PAGE]).unwrap();
        assert!(trusted.ends_with("; access-control-allow-credentials: true"));
    }

    #[test]
    fn preflight_enforces_allow_lists() {
        let mut config = config(&["https://a"]);
        config.max_age = std::time::Duration::ZERO;
        let method = ("access-control-request-method", "PUT");
        let may = headers_for(
            &config,
            "OPTIONS",
            &[
                PAGE,
                method,
                (
                    "access-control-request-headers",
                    "x-auth-token, Content-Type",
                ),
            ],
        );
        assert_eq!(
            may.unwrap(),
            "access-control-allow-origin: https://a; access-control-allow-methods: PUT; \
             access-control-allow-headers: x-auth-token,Content-Type"
        );
        for wrong in [
            &[PAGE][..],
            &[PAGE, ("access-control-request-method", "TRACE")],
            &[PAGE, method, ("access-control-request-headers", "x-other")],
        ] {
            assert_eq!(headers_for(&config, "OPTIONS", wrong), None, "{wrong:?}");
        }
    }
}
