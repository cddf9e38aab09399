//! Routes requests at an edge. A request is served from the cache, proxied to the upstream, or, while the edge is
//! offline, answered from cached metadata.

use std::{
    net::{IpAddr, Ipv4Addr},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use axum::{body::Body, response::Response};
use glimpse_auth::temp_urls;
use glimpse_base::{ImageId, telemetry};
use glimpse_config::AuthMode;
use glimpse_http::{
    access::AccessLogEntry,
    cors,
    delivery::reject_python_over_http_1_0,
    drain::DrainLimits,
    error::HttpError,
    failure_log::log_failure,
    framing, range,
    request_id::{REQUEST_ID, adopt_or_generate},
    serve::{Client, RunningUploads, Service, is_upload},
    upload_retries::UnsizedUpload,
};
use glimpse_protocol::tickets::CONTINUATION;
use http::{HeaderValue, Method, Request, StatusCode, header, request::Parts};
use http_body::Body as _;
use percent_encoding::percent_decode_str;

use crate::{
    Edge,
    caller::Caller,
    data::{Reader, Tee},
    download,
    error::EdgeError,
    headers::{CACHE_STATUS, edge_names_in_via_header},
    offline, prefetch,
    proxy::{self, fields},
    temp_urls::{Download, serve_temp_url},
    unverified,
    upstream::Priority,
};

/// The kinds of request that an edge may answer itself.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LocalRoute {
    File,
    Manifest,
    Chunks,
    Prefetch,
}

impl LocalRoute {
    /// Recognizes a request that the edge may answer itself. Only the canonical form matches, and any other spelling is
    /// left to the upstream to interpret.
    fn from_request(head: &Parts, body: &Body) -> Option<(Self, ImageId)> {
        let (id, rest) = parse_image_path(head)?;
        let local = match (&head.method, rest) {
            // Only a node can issue the continuation token that a downstream edge asks for.
            (&Method::HEAD, "file") if head.headers.contains_key(CONTINUATION) => return None,
            // Leave a download with a query to the upstream, because the query selects stores. Requests with `Origin`
            // are excluded below, because the upstream decides about CORS.
            (&Method::GET | &Method::HEAD, "file") if head.uri.query().is_none() => Self::File,
            (&Method::GET, "glimpse/v1/manifest") => Self::Manifest,
            (&Method::GET, "glimpse/v1/chunks") => Self::Chunks,
            (&Method::POST, "glimpse/v1/prefetch") => return Some((Self::Prefetch, id)),
            _ => return None,
        };
        (body.is_end_stream() && !head.headers.contains_key(header::ORIGIN)).then_some((local, id))
    }

    const fn template(self) -> &'static str {
        match self {
            Self::File => "/v2/images/{id}/file",
            Self::Manifest => "/v2/images/{id}/glimpse/v1/manifest",
            Self::Chunks => "/v2/images/{id}/glimpse/v1/chunks",
            Self::Prefetch => "/v2/images/{id}/glimpse/v1/prefetch",
        }
    }
}

fn parse_image_path(head: &Parts) -> Option<(ImageId, &str)> {
    let path = head.uri.path().strip_prefix("/v2/images/")?;
    let (id, rest) = path.split_once('/')?;
    Some((id.parse().ok()?, rest))
}

/// The HTTP service for an edge's Image API.
pub(crate) struct Api {
    pub(super) edge: Arc<Edge>,
    pub(super) uploads: RunningUploads,
}

impl Service for Api {
    async fn answer(&self, request: Request<Body>) -> Response {
        let edge = &self.edge;
        let accept = request.headers().get(header::ACCEPT).cloned();
        let limit = edge.config.limits.max_request_id_length;
        // If the client's request id is too long, generate one and leave it to the upstream to reject the request.
        let id = adopt_or_generate(request.headers().get(REQUEST_ID), limit)
            .or_else(|_| adopt_or_generate(None, limit));
        let id = id.unwrap_or(HeaderValue::from_static("req-"));
        let method = request.method().clone();
        let mut line = AccessLogEntry::new(telemetry::access_log(), method.clone(), id.clone());
        line.client = request.extensions().get::<Client>().cloned();
        let upload =
            UnsizedUpload::from_any_request(&method, request.uri().path(), request.headers());
        let trace = line.start_span(&request);
        let result = if is_upload(&request) && self.uploads.refuses_new_uploads() {
            line.route = "proxied";
            Err(refuse_upload_while_stopping(edge, request))
        } else {
            trace
                .scope(pin!(handle_request(edge, request, &mut line)))
                .await
        };
        let mut response = result.unwrap_or_else(|error| {
            log_failure(&line, &error);
            let mut response = error.render(accept.as_ref());
            offline::add_offline_headers(edge, response.headers_mut(), Duration::ZERO, None);
            response
        });

        // This also covers the upstream's responses, because Glance does not keep a client from repeating an upload.
        if let Some(status) = upload.map(|upload| upload.final_status(response.status()))
            && status != response.status()
        {
            *response.status_mut() = status;
            response.headers_mut().remove(header::RETRY_AFTER);
        }

        edge.requests
            .record(line.route, &method, response.status(), line.elapsed());
        // Prefer the upstream's request id, because that is the one in the upstream's log.
        let headers = response.headers_mut();
        line.id = headers.entry(REQUEST_ID).or_insert(id).clone();
        line.record_response(response)
    }
}

/// Returns the error for a new upload, and discards its body so that a client that is still sending sees the response.
fn refuse_upload_while_stopping(edge: &Edge, request: Request<Body>) -> HttpError {
    // Reading the body would send `100 Continue`.
    if !request.headers().contains_key(header::EXPECT) {
        let limits = DrainLimits::from_limits(&edge.config.limits);
        glimpse_base::concurrency::spawn(limits.discard(request.into_body()));
    }
    RunningUploads::refusal().with_header(header::CONNECTION, HeaderValue::from_static("close"))
}

async fn handle_request(
    edge: &Edge,
    request: Request<Body>,
    line: &mut AccessLogEntry,
) -> Result<Response, HttpError> {
    framing::check(&request)?;
    let (mut head, body) = request.into_parts();
    validate_request_target(&head)?;
    if edge_names_in_via_header(&head.headers).any(|hop| hop == edge.pseudonym) {
        return Err(HttpError::new(
            StatusCode::LOOP_DETECTED,
            "The request looped back to this edge. Check edge.upstream on each edge in the chain.",
        ));
    }

    fields::remove_hop_by_hop(&mut head.headers);
    let passes_identity = edge.config.auth.mode == AuthMode::TrustedHeaders;
    fields::remove_spoofable_headers(&mut head.headers, passes_identity);
    if let Err(refusal) = cors::check_origin(&edge.config.api, &head.method, &head.headers)
        && !Box::pin(upstream_allows_origin(edge, &head)).await
    {
        return Err(refusal);
    }

    let client = line.client.as_ref();
    let address = client.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), Client::address);
    let temp_url_config = &edge.config.api.temp_urls;
    if let Some(id) = temp_urls::requested_temp_url_image(temp_url_config, &head.method, &head.uri)
    {
        line.route = temp_urls::ROUTE;
        line.image = Some(id);
        temp_urls::verify_and_rewrite_temp_url(temp_url_config, id, &mut head)?;
        wait_if_overloaded(edge, LocalRoute::File, &head, None).await?;
        let response = match Box::pin(serve_temp_url(edge, id, &head, address)).await? {
            Download::Local(response) => response,
            Download::Proxied(response) => {
                check_proxied_response(edge, &head, address, response).await?
            }
        };
        return temp_urls::adapt_temp_url_response(response);
    }

    let local = LocalRoute::from_request(&head, &body);
    line.route = local.map_or("proxied", |(local, _)| local.template());
    let Some((local, id)) = local else {
        let response = Box::pin(proxy_and_invalidate(edge, &head, body, address)).await?;
        return check_proxied_response(edge, &head, address, response).await;
    };

    line.image = Some(id);
    let caller = edge.identify_caller(&head.headers, address);
    wait_if_overloaded(edge, local, &head, Some(&*caller)).await?;
    match serve_local_route(edge, &caller, local, id, &head).await {
        Err(failure) if failure.should_proxy() && local != LocalRoute::Prefetch => {}
        served => return Ok(served?),
    }

    let mut response = Box::pin(proxy::proxy_request(edge, &head, body, None)).await?;
    // A request that succeeds with a continuation token does not show that its auth token is valid.
    if response.status().is_success() && !head.headers.contains_key(CONTINUATION) {
        edge.authorizations.clear_denial(id, &caller);
    }
    response
        .headers_mut()
        .append(CACHE_STATUS, HeaderValue::from_static("edge; fwd=bypass"));
    check_proxied_response(edge, &head, address, response).await
}

/// Delays a request while the edge is overloaded, unless it is for a small range. The wait precedes authorization, so
/// the project is unknown and callers take turns by their credentials. Temporary URLs have no caller.
async fn wait_if_overloaded(
    edge: &Edge,
    local: LocalRoute,
    head: &Parts,
    caller: Option<&Caller>,
) -> Result<(), HttpError> {
    let max_delay = edge.config.limits.max_scheduling_delay;
    if edge.overload.should_reject(max_delay)
        && !(local == LocalRoute::File && range::is_small(&head.headers))
    {
        let name = caller.map(Caller::project_for_limits);
        let turn = edge
            .overload_queue
            .wait(&edge.overload, max_delay, name.as_deref());
        Box::pin(turn)
            .await
            .inspect_err(|_| edge.transfer_metrics.refuse_download("overload"))?;
    }
    Ok(())
}

/// Asks the upstream, with a CORS preflight, whether it allows the request's `Origin`. Just forwarding the request
/// would not do, because Glance executes it whatever its origin.
async fn upstream_allows_origin(edge: &Edge, head: &Parts) -> bool {
    let mut origins = head.headers.get_all(header::ORIGIN).iter();
    let (Some(origin), None) = (origins.next(), origins.next()) else {
        return false;
    };
    let preflight = Request::options(head.uri.clone())
        .header(header::ORIGIN, origin)
        .header(header::ACCESS_CONTROL_REQUEST_METHOD, head.method.as_str());
    let Ok((preflight, body)) = preflight.body(Body::empty()).map(Request::into_parts) else {
        return false;
    };
    let response = proxy::proxy_request(edge, &preflight, body, None).await;
    response.is_ok_and(|response| {
        let allowed = response.headers().get(header::ACCESS_CONTROL_ALLOW_ORIGIN);
        allowed.is_some_and(|allowed| allowed == origin || allowed == "*")
    })
}

/// Marks proxied image data as unverified, or rejects it, depending on `edge.unverified`.
async fn check_proxied_response(
    edge: &Edge,
    head: &Parts,
    address: IpAddr,
    response: Response,
) -> Result<Response, HttpError> {
    let has_data = [StatusCode::OK, StatusCode::PARTIAL_CONTENT].contains(&response.status());
    let is_file = |parts: &[&str]| matches!(parts, ["images", _, file] if file.starts_with("file"));
    let is_download =
        || with_path_segments(head, is_file) || temp_urls::temp_url_image_id(&head.uri).is_some();
    if head.method != Method::GET || !has_data || !is_download() {
        return Ok(response);
    }
    if !response.headers().contains_key(header::CONTENT_LENGTH) {
        reject_python_over_http_1_0(head)?;
    }

    let caller = edge.identify_caller(&head.headers, address);
    let id = with_path_segments(head, |parts| parts.get(1)?.parse().ok());
    let checked = unverified::mark_or_reject_proxied_download(&edge.plane, &caller, id, response);
    Box::pin(checked).await
}

/// Rejects a request target that is not a path, or that could escape the upstream's path prefix, however the upstream's
/// server interprets it.
fn validate_request_target(head: &Parts) -> Result<(), HttpError> {
    let path = percent_decode_str(head.uri.path()).decode_utf8_lossy();
    let is_parent = |part: &str| part == ".." || part.starts_with("..;");
    let escapes = path.contains('.') && path.split(['/', '\\']).any(is_parent);
    if head.method == Method::CONNECT || !path.starts_with('/') || escapes {
        Err(HttpError::bad_request(
            "The request target is not a path of the Image API.",
        ))
    } else {
        Ok(())
    }
}

async fn serve_local_route(
    edge: &Edge,
    caller: &Arc<Caller>,
    local: LocalRoute,
    id: ImageId,
    head: &Parts,
) -> Result<Response, EdgeError> {
    let (plane, authorizer) = (&edge.plane, &edge.authorizer);
    let granted = authorizer.authorize(caller, id).await?;
    let reader = |image| Reader::new(plane, caller, image, Priority::Prefetch);
    match local {
        LocalRoute::File => {
            download::serve_image_data(plane, authorizer, caller, granted, head).await
        }
        LocalRoute::Manifest => download::serve_manifest(&granted),
        LocalRoute::Chunks => {
            Box::pin(download::serve_chunks(
                reader(granted.image),
                authorizer,
                head,
            ))
            .await
        }
        LocalRoute::Prefetch => {
            Box::pin(prefetch::serve_prefetch(
                reader(granted.image),
                granted.is_admin,
                authorizer,
                head,
            ))
            .await
        }
    }
}

/// Proxies a request. After a successful write, invalidates the image's authorizations and keeps any uploaded data in
/// the cache.
async fn proxy_and_invalidate(
    edge: &Edge,
    head: &Parts,
    body: Body,
    address: IpAddr,
) -> Result<Response, EdgeError> {
    let caller = || edge.identify_caller(&head.headers, address);
    let upload = parse_image_path(head)
        .filter(|(_, rest)| head.method == Method::PUT && matches!(*rest, "file" | "stage"));
    let tee = upload.and_then(|_| Tee::new(&edge.plane));
    let response = match proxy::proxy_request(edge, head, body, tee.as_ref()).await {
        Err(EdgeError::Offline) => {
            return offline::serve_metadata_offline(edge, &caller(), head).await;
        }
        result => result?,
    };
    if head.method.is_safe() || !response.status().is_success() {
        return Ok(response);
    }
    if let Some(id) = image_modified_by_request(head) {
        edge.authorizations.invalidate_image(id);
        if head.method == Method::DELETE
            && with_path_segments(head, |parts| matches!(parts, ["images", _]))
            && let Some(image) = edge.images.get_by_id(id)
        {
            image.mark_gone();
        }
    }
    if let (Some(tee), Some((id, _))) = (tee, upload) {
        let caller = caller();
        let image = async { Some(edge.authorizer.authorize(&caller, id).await.ok()?.image) };
        tee.adopt_upload_if_hash_matches(&edge.plane, &caller, image)
            .await;
    }
    Ok(response)
}

/// Returns the id of the image that a write request modifies, for cache invalidation (RFC 9111 4.4). Ids at other
/// positions in the path are ignored, because any client could put one there.
fn image_modified_by_request(head: &Parts) -> Option<ImageId> {
    with_path_segments(head, |parts| match parts {
        ["images", _, "glimpse", _, "bootset" | "hold", ..] => None,
        ["images", id, ..] | ["stores", _, id] => id.parse().ok(),
        _ => None,
    })
}

/// Calls `inspect` with the path segments after the API version, percent-decoded and without empty segments.
fn with_path_segments<T>(head: &Parts, inspect: impl FnOnce(&[&str]) -> T) -> T {
    let path = percent_decode_str(head.uri.path()).decode_utf8_lossy();
    let parts: Vec<_> = path.split('/').filter(|part| !part.is_empty()).collect();
    // Requests for the raw view are only passed on, but its writes and downloads need the same care.
    let parts = parts.strip_prefix(&["raw"]).unwrap_or(&parts);
    let has_version = parts.first().is_some_and(|first| first.starts_with("v2"));
    inspect(&parts[usize::from(has_version)..])
}
