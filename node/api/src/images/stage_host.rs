//! Forwards requests for images that were staged by a Glance worker. The staged data is on that worker's local disk, so
//! import and delete requests are proxied to it with the caller's credentials, as another Glance worker would do.

use axum::{body::Body, response::IntoResponse as _};
use glimpse_auth::keystone::transport::{Transport, TransportSettings};
use glimpse_model::{image::Image, import::STAGE_HOST, status::Status};
use http::{HeaderMap, Method, StatusCode, header};
use serde_json::Value;

use crate::{ApiError, ApiResult, state::ApiState};

/// The `Via` value that marks a forwarded request, so that it is not forwarded again. Such a loop would occur if a
/// Glance worker recorded the load balancer's URL as its own.
const VIA: &str = "1.1 glimpse-stage";
/// The headers to forward, which identify the caller and the target store. Without an identity service, all `x-`
/// headers are forwarded.
const FORWARDED_HEADERS: [&str; 3] = ["x-auth-token", "x-service-token", "x-image-meta-store"];

/// Returns the URL of the Glance worker that holds the image's staged data, if the request should be forwarded. Clients
/// cannot set this URL through either Glance or Glimpse.
pub(crate) fn find_staging_glance_worker<'i>(
    app: &ApiState,
    image: &'i Image,
    headers: &HeaderMap,
) -> Option<&'i str> {
    let import = image.import.as_ref();
    let is_staged_here = import.is_some_and(|import| import.staged.is_some());
    if !app.config.registry.is_database() || image.status != Status::Uploading || is_staged_here {
        return None;
    }
    let mut via = headers.get_all(header::VIA).iter();
    let is_loop = via.any(|via| via.to_str().is_ok_and(|via| via.contains(VIA)));
    let host = image.attributes.properties.get(STAGE_HOST)?.as_deref();
    host.filter(|host| !is_loop && !host.is_empty())
}

/// Forwards the import request `import`, or else the image's deletion, to the Glance worker at `host`, and returns its
/// response status.
///
/// # Errors
/// 504 if the worker does not respond within the `outbound` timeouts, or the worker's own status if it rejects the
/// request.
pub(crate) async fn forward_to_staging_glance_worker(
    app: &ApiState,
    host: &str,
    image: &Image,
    headers: &HeaderMap,
    import: Option<&Value>,
) -> ApiResult {
    let unavailable = |cause: String| {
        ApiError::new(StatusCode::GATEWAY_TIMEOUT, "Stage host is unavailable").with_cause(cause)
    };
    let limits = &app.config.outbound;
    let settings = TransportSettings {
        section: "outbound",
        base: host.trim_end_matches('/').to_owned(),
        plain: host.starts_with("http://"),
        cafile: None,
        identity: None,
        insecure: false,
        connect_timeout: limits.connect_timeout,
        retries: 0,
        concurrent_calls: 1,
        max_response_bytes: app.config.limits.json_body,
    };
    let transport = Transport::new(settings).map_err(|cause| unavailable(cause.to_string()))?;

    let trusts_headers = app.auth.tokens().is_none();
    let forwarded = headers.iter().filter(|(name, _)| {
        FORWARDED_HEADERS.contains(&name.as_str())
            || (trusts_headers && name.as_str().starts_with("x-"))
    });
    let forwarded: HeaderMap = forwarded
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();

    let path = format!("/v2/images/{}", image.id);
    let make = || {
        let request = match import {
            Some(body) => transport
                .request(Method::POST, &format!("{path}/import"))
                .header(header::CONTENT_TYPE, "application/json")
                .body(body.to_string()),
            None => transport.request(Method::DELETE, &path),
        };
        let request = request.headers(forwarded.clone()).header(header::VIA, VIA);
        request.timeout(limits.connect_timeout + limits.idle_timeout)
    };
    let reply = transport.call(make).await;
    let reply = reply.map_err(|cause| unavailable(cause.to_string()))?;

    let status = reply.status;
    match status.as_u16() {
        200..300 => Ok((status, Body::empty()).into_response()),
        409 if import.is_some() => Err(ApiError::conflict(
            "The stage host rejected the request. If it no longer has the staged data, \
             delete the image and create it again.",
        )),
        400.. => Err(ApiError::new(status, "The stage host rejected the request")),
        _ => Err(unavailable(format!("the stage host returned {status}"))),
    }
}
