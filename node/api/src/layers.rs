//! The processing common to all requests, done in a single pass instead of as separate middleware: request ID, version
//! negotiation, authentication, error rendering and access logging.

use std::{borrow::Cow, panic::AssertUnwindSafe, pin::pin, sync::Arc};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_auth::{AuthRequest, Context, temp_urls};
use glimpse_base::{ImageId, metrics::Metrics};
use glimpse_cache::Mappings;
use glimpse_config::AuthMode;
use glimpse_http::{
    access::AccessLogEntry,
    admin::panic_message,
    cors,
    failure_log::log_failure,
    framing, range,
    request_id::{REQUEST_ID, adopt_or_generate, generate_id},
    serve::{Client, RunningListener, Server, Service},
};
use glimpse_protocol::chunk_use::{ChunkUse, Phase};
use http::{Method, Request, StatusCode, header};
use percent_encoding::percent_decode_str;
use tokio_util::sync::CancellationToken;

use crate::{
    ApiError, ApiResult,
    discovery::{
        healthcheck,
        versions::{self, Negotiated, OfferedVersions},
    },
    gzip, memory,
    metrics::ApiMetrics,
    openapi, raw_view,
    request::caller,
    resource::{Flag, Resource},
    responses, router,
    state::ApiState,
    transfer::{
        image_data::{drain_body_and_reject, enter_phase},
        issued_urls, resumable,
        retries::GuardedUpload,
    },
};

// Rust compiles an `async` or generic function in the crate that calls it. These two functions are neither, so the
// handlers are compiled in this crate and not with every rebuild of the binary's crate.
impl ApiState {
    /// Serves the API on `server` in a new task, until `stop` is cancelled.
    pub fn spawn(
        self: Arc<Self>,
        server: Server,
        mappings: Mappings,
        stop: CancellationToken,
    ) -> RunningListener {
        server.spawn(ApiService(self), mappings, stop)
    }

    /// Handles a request that another node has forwarded.
    pub fn answer_forwarded(self: &Arc<Self>, request: Request<Body>) -> BoxFuture<'_, Response> {
        Box::pin(handle_and_log_request(self, request))
    }
}

/// The API as a listener runs it. Handlers need the `Arc`, because some responses outlive their request.
struct ApiService(Arc<ApiState>);

impl Service for ApiService {
    async fn answer(&self, request: Request<Body>) -> Response {
        handle_and_log_request(&self.0, request).await
    }
}

/// Handles one request, from assigning its ID to logging its response.
async fn handle_and_log_request(app: &Arc<ApiState>, mut request: Request<Body>) -> Response {
    let method = request.method().clone();
    let accept = request.headers().get(header::ACCEPT).cloned();
    let limit = app.config.limits.max_request_id_length;
    let (id, refused) = match adopt_or_generate(request.headers().get(&REQUEST_ID), limit) {
        Ok(id) => (id, None),
        Err(error) => (generate_id(), Some(ApiError(error))),
    };
    if method == Method::POST {
        // Pass the ID to the handler, because a task records the ID of the request that created it.
        request.headers_mut().insert(REQUEST_ID, id.clone());
    }

    let mut entry = AccessLogEntry::new(app.log, method.clone(), id.clone());
    entry.client = request.extensions().get::<Client>().cloned();
    if !method.is_safe() && app.config.api.enable_proxy_headers_parsing {
        entry.record_forwarded_for(request.headers());
    }
    let cors_headers = cors::cors_headers(&app.config.api.cors, &method, request.headers());
    if method == Method::OPTIONS && cors_headers.is_none() {
        cors::log_refused_preflight(&app.config.api.cors, request.headers(), &id);
    }
    let uses_gzip = app.config.api.gzip;
    let accepts_gzip = uses_gzip && gzip::client_accepts_gzip(request.headers());

    let trace = entry.start_span(&request);
    let result = match refused {
        None => {
            // Unwinding is safe: a panic can leave only the handler's own state incomplete.
            let answer = pin!(authenticate_and_route_request(app, request, &mut entry));
            let answer = AssertUnwindSafe(trace.scope(answer));
            let caught = answer.catch_unwind().await;
            caught.unwrap_or_else(|panic| Err(record_panic_as_500(&app.metrics, panic.as_ref())))
        }
        Some(error) => Err(error),
    };

    let result = match result {
        Ok(response) if uses_gzip => {
            let project = entry
                .caller
                .as_deref()
                .and_then(|caller| caller.project_id());
            let caller = Arc::new(Context {
                project_id: project.map(str::to_owned),
                ..Context::default()
            });
            let encoded = gzip::compress_response(&app.memory, response, accepts_gzip);
            memory::with_memory_charged_to_caller(caller, encoded).await
        }
        other => other,
    };
    let mut response = result.unwrap_or_else(|error| {
        log_failure(&entry, &error);
        error.0.render(accept.as_ref())
    });

    if response.status() == StatusCode::CREATED && entry.route == "/v2/images" {
        entry.image = created_image_id(&response);
    }

    let elapsed = entry.elapsed();
    app.overload.record_request(elapsed);
    app.requests
        .record(entry.route, &method, response.status(), elapsed);

    // Add the request ID only if there is none, so that a response relayed from another node keeps that node's ID.
    response.headers_mut().entry(REQUEST_ID).or_insert(id);
    if let Some(cors_headers) = cors_headers {
        cors_headers.apply(response.headers_mut());
    }

    entry.record_response(response)
}

/// Returns the ID of the image that a response's `Location` names.
fn created_image_id(response: &Response) -> Option<ImageId> {
    let location = response.headers().get(header::LOCATION)?.to_str().ok()?;
    location.rsplit('/').next()?.parse().ok()
}

/// Records a handler panic and returns a 500. A panic caused by corrupt data may recur, so the node reports itself as
/// not ready for a while.
fn record_panic_as_500(metrics: &Metrics, panic: &(dyn std::any::Any + Send)) -> ApiError {
    tracing::error!(panic = panic_message(panic), "a handler panicked");
    metrics.group::<ApiMetrics>().record_panic();
    responses::with_connection_close(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, ""))
}

async fn authenticate_and_route_request(
    app: &Arc<ApiState>,
    mut request: Request<Body>,
    entry: &mut AccessLogEntry,
) -> ApiResult {
    framing::check(&request)?;
    if let Err(refusal) = cors::check_origin(&app.config.api, request.method(), request.headers())
        && !(app.config.auth.mode == AuthMode::Keystone
            && cors::is_same_origin_with_token(request.headers()))
    {
        return Err(refusal.into());
    }

    let mut temp_url = None;
    if let Some(id) = issued_urls::requested_image(app, request.method(), request.uri()) {
        entry.route = temp_urls::ROUTE;
        entry.image = Some(id);
        let (mut head, _) = request.into_parts();
        temp_url = Some(Box::pin(issued_urls::verify_and_rewrite(app, id, &mut head)).await?);
        request = Request::from_parts(head, Body::empty());
    }

    let options = request.method() == Method::OPTIONS;
    let uri = request.uri().clone();
    // Decode the path before splitting it, so that an escaped slash is also a separator.
    let path: Cow<'_, str> = match percent_decode_str(uri.path()).decode_utf8() {
        Ok(path) => path,
        Err(_) if options => Cow::Borrowed(""),
        Err(_) => {
            return Err(ApiError::bad_request(
                "The path contains characters that are not UTF-8.",
            ));
        }
    };

    // HAProxy's `option httpchk` sends `OPTIONS /` unless it is given a method and a path, and Kolla-Ansible 2025.1 and
    // 2025.2 give it neither. A browser's preflight request, which has an `Origin`, is no health check.
    let is_options_check = options && !request.headers().contains_key(header::ORIGIN);
    if path == "/healthcheck" || (path == "/" && is_options_check) {
        entry.route = "/healthcheck";
        let failure = healthcheck::unhealthy_reason(app).await;
        if is_options_check && failure.is_some() {
            return Ok(StatusCode::SERVICE_UNAVAILABLE.into_response());
        }
        if options {
            return Ok(Response::new(Body::empty()));
        }

        let client = entry.client.as_ref().map(Client::address);
        let (method, headers) = (request.method(), request.headers());
        return healthcheck::handle_healthcheck(method, headers, client, &app.config.api, failure);
    }

    if path == openapi::PATH {
        entry.route = openapi::PATH;
        return match *request.method() {
            Method::GET => Ok(responses::json(app.openapi_document())),
            Method::OPTIONS => Ok(Response::new(Body::empty())),
            _ => Err(ApiError::method_not_allowed("GET")),
        };
    }

    let (path, is_raw_view) = raw_view::strip_prefix(&path);
    entry.is_raw_view = is_raw_view;
    let prefix = if is_raw_view { raw_view::PREFIX } else { "" };

    let cache_api = app.config.cache.api;
    let offer = OfferedVersions { cache_api };
    let negotiated = versions::negotiate_version(path, request.headers(), offer);
    let resource = match &negotiated {
        Negotiated::Resource(rest) => Resource::from_path(rest),
        Negotiated::Versions(_) | Negotiated::Root => None,
    };
    // Chunks and manifests are those of the stored data, so the raw view has none.
    let resource = resource.filter(|resource| !(is_raw_view && resource.has_flag(Flag::ChunkApi)));
    let resource = resource.as_ref();
    let has_flag = |flag: Flag| resource.is_some_and(|resource| resource.has_flag(flag));
    entry.route = match &negotiated {
        Negotiated::Versions(_) => "/versions",
        Negotiated::Root => "/v2",
        Negotiated::Resource(_) if temp_url.is_some() => temp_urls::ROUTE,
        Negotiated::Resource(_) => resource.map_or("unknown", |resource| resource.route.label),
    };
    entry.image = resource.and_then(Resource::image_id);

    if options {
        let mut response = Response::new(Body::empty());
        if has_flag(Flag::ImageFile) {
            let limits = resumable::initial_upload_limit_header(app);
            response.headers_mut().insert(resumable::LIMIT, limits);
        }
        return Ok(response);
    }

    let is_upload = matches!(*request.method(), Method::PUT | Method::PATCH)
        && resource.is_some_and(Resource::accepts_image_data);
    let guarded_upload =
        resource.and_then(|resource| GuardedUpload::from_request(resource, &request));
    let cluster = app.cluster.as_ref();
    if resource.is_some() && cluster.is_some_and(|cluster| cluster.has_lost_data_dir()) {
        let error = "This node appears to have lost its data directory: it started empty, but \
                     its former cluster still contacts it. Use another node until this one has \
                     rejoined the cluster.";
        let error = ApiError::unavailable(error);
        if is_upload {
            return reject_upload(app, request, guarded_upload.as_ref(), error);
        }
        return Err(error);
    }

    match negotiated {
        Negotiated::Versions(status) => {
            let base = app.base_url(request.headers()) + prefix;
            let mut response = versions::versions_response(status, &base, offer);
            if app.config.api.chunks && !is_raw_view {
                versions::offer_edge_reports(request.headers(), response.headers_mut());
            }
            return Ok(response);
        }
        Negotiated::Root => {
            let location = [(header::LOCATION, format!("{prefix}/v2/"))];
            return Ok((StatusCode::FOUND, location).into_response());
        }
        Negotiated::Resource(_) => {}
    }

    let is_download = has_flag(Flag::Download) && request.method() == Method::GET;
    if is_download {
        let chunks = Arc::new(ChunkUse::new(entry.id.clone()));
        request.extensions_mut().insert(Arc::clone(&chunks));
        entry.chunks = Some(chunks);
    }

    let call = AuthRequest {
        method: request.method(),
        path,
        headers: request.headers(),
    };
    let authenticated = match &temp_url {
        Some(context) => Ok(Arc::clone(context)),
        None => caller::authenticate_caller(app, resource, &call).await,
    };
    let authenticated = authenticated.and_then(|context| {
        crate::authorize::reject_user_before_confirmation(app, resource, &context)?;
        Ok(context)
    });
    let mut context = match authenticated {
        Err(error) if is_upload => {
            return reject_upload(app, request, guarded_upload.as_ref(), error);
        }
        other => other?,
    };
    if is_raw_view {
        Arc::make_mut(&mut context).sees_raw_view = true;
    }
    entry.caller = Some(context.clone());

    if let Some((upload, resource)) = guarded_upload.zip(resource) {
        return Box::pin(upload.route(app, &context, resource, request)).await;
    }

    // This follows authentication, so that projects can take turns. It precedes authorization, which must be current.
    let max_delay = app.config.limits.max_scheduling_delay;
    if is_download
        && app.overload.should_reject(max_delay)
        && !(has_flag(Flag::ImageFile) && range::is_small(request.headers()))
    {
        enter_phase(request.extensions(), Phase::Queued);
        let project = context.project_id.as_deref();
        let turn = app
            .data
            .downloads
            .overload_queue
            .wait(&app.overload, max_delay, project);
        Box::pin(turn)
            .await
            .inspect_err(|_| app.transfer_metrics.refuse_download("overload"))?;
        enter_phase(request.extensions(), Phase::Authorizing);
    }

    let mut response = router::route_request(app, &context, resource, request).await?;
    if is_raw_view {
        raw_view::prefix_location_header(&mut response);
    }
    if temp_url.is_some() {
        return Ok(temp_urls::adapt_temp_url_response(response)?);
    }
    Ok(response)
}

/// Rejects an upload whose caller is not known.
fn reject_upload(
    app: &ApiState,
    request: Request<Body>,
    guarded_upload: Option<&GuardedUpload>,
    error: ApiError,
) -> ApiResult {
    let error = match guarded_upload {
        Some(upload) => upload.final_error(error),
        None => error,
    };
    let expects_continue = request.headers().contains_key(header::EXPECT);
    let anonymous = Context::default();
    drain_body_and_reject(
        app,
        &anonymous,
        error,
        request.into_body(),
        expects_continue,
    )
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn adopt_request_id(text: &'static str) -> Result<HeaderValue, u16> {
        adopt_or_generate(Some(&HeaderValue::from_static(text)), 64)
            .map_err(|error| error.status.as_u16())
    }

    #[test]
    fn handler_panic_gives_counted_500() {
        let metrics = Metrics::default();
        let error = record_panic_as_500(&metrics, &"asked for");
        assert_eq!(error.status, 500);
        assert_eq!(error.message, "");
        assert_eq!(error.headers[0].1, "close");
        let metrics = metrics.group::<ApiMetrics>();
        assert_eq!(metrics.http_panics.get(), 1);
        assert!(metrics.http_last_panic.get() > 1_700_000_000);
    }

    #[test]
    fn client_request_id_is_adopted() {
        assert_eq!(adopt_request_id("req-1").unwrap(), "req-1");
        assert_eq!(adopt_request_id("1").unwrap(), "req-1");
        assert_eq!(adopt_request_id(" ").unwrap().len(), 40);
        assert!(
            adopt_request_id("0123456789012345678901234567890123456789012345678901234567890123")
                .is_ok()
        );
        assert_eq!(
            adopt_request_id("01234567890123456789012345678901234567890123456789012345678901234"),
            Err(431)
        );
    }

    #[test]
    fn missing_request_id_is_generated() {
        let one = adopt_or_generate(None, 64).unwrap();
        let two = adopt_or_generate(None, 64).unwrap();
        assert_ne!(one, two);
        let text = one.to_str().unwrap();
        assert_eq!(text.len(), 40);
        assert!(uuid::Uuid::parse_str(text.strip_prefix("req-").unwrap()).is_ok());
    }
}
