//! The parts of the admin listener that nodes and edges share: binding it, the token check, the monitoring routes, the
//! web console, the middleware around every route, and the response formats.

mod auth;
pub mod console;

use std::{any::Any, sync::Arc};

use axum::{
    Router,
    extract::Request,
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
    routing::{MethodRouter, get},
};
use glimpse_base::metrics::Metrics;
use glimpse_cache::Mappings;
use glimpse_config::Config;
use glimpse_protocol::reports::error::ErrorBody;
use http::{
    StatusCode,
    header::{CONTENT_TYPE, ORIGIN},
};
use serde::Serialize;
use tokio_util::sync::CancellationToken;
use tower_http::{
    catch_panic::CatchPanicLayer, compression::CompressionLayer, limit::RequestBodyLimitLayer,
};

pub use self::auth::{
    ListenerToken, listener_token, may_name_images, require_admin_token_for_reads,
};
use crate::serve::{self, Counters, ListenError, RunningListener, Server, Settings};

/// Maximum size of a request body. No admin route reads a body.
const MAX_BODY_BYTES: usize = 64 << 10;

/// An admin listener that is bound but not started yet.
pub struct AdminServer {
    /// The bound socket.
    pub server: Server,
    token: Option<ListenerToken>,
}

/// Binds the admin listener, or returns `None` if `admin.listen` is empty. `token` is the result of [`listener_token`].
pub fn bind(
    config: &Config,
    token: Option<ListenerToken>,
) -> Result<Option<AdminServer>, ListenError> {
    let listen = config.admin.listen.as_str();
    if listen.is_empty() {
        return Ok(None);
    }
    let settings = Settings::admin(&config.admin, &config.limits);
    let server = serve::bind("admin.listen", listen, settings, Counters::default())?;
    Ok(Some(AdminServer { server, token }))
}

/// Starts the admin listener with its own stop signal, so that it keeps responding while the API drains. The token
/// check wraps the whole router, so that no route can omit it.
pub fn spawn(admin: AdminServer, mut router: Router) -> RunningListener {
    let AdminServer { server, token } = admin;
    if let Some(token) = token {
        let state = (Arc::new(token), server.address());
        router = router.layer(middleware::from_fn_with_state(
            state,
            auth::require_admin_token_for_writes,
        ));
    }
    server.spawn(router, Mappings::default(), CancellationToken::new())
}

/// Adds `/live`, `/ready`, `/metrics` and `/status` to `routes`, and wraps all routes in the shared middleware.
pub fn router<S: Clone + Send + Sync + 'static>(
    routes: Router<S>,
    ready: MethodRouter<S>,
    metrics: MethodRouter<S>,
    status: MethodRouter<S>,
) -> Router<S> {
    routes
        .route("/live", get(async || "alive\n"))
        .route("/ready", ready)
        .route("/metrics", metrics.layer(CompressionLayer::new()))
        .route("/status", status.layer(CompressionLayer::new()))
        .layer(middleware::from_fn(reject_browser_write_requests))
        .layer(RequestBodyLimitLayer::new(MAX_BODY_BYTES))
        .layer(CatchPanicLayer::custom(panic_response))
}

/// Rejects state-changing requests that a browser sent on behalf of a web page, recognized by the `Origin` header.
async fn reject_browser_write_requests(request: Request, next: Next) -> Response {
    if !request.method().is_safe() && request.headers().contains_key(ORIGIN) {
        let message = "the admin listener accepts no changes from web pages";
        return error_response(StatusCode::FORBIDDEN, message);
    }
    next.run(request).await
}

fn panic_response(panic: Box<dyn Any + Send>) -> Response {
    tracing::error!(panic = panic_message(&*panic), "a handler panicked");
    StatusCode::INTERNAL_SERVER_ERROR.into_response()
}

/// Returns the message of a caught panic, or an empty string if its payload is not text.
pub fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    formatted.or(literal).unwrap_or_default()
}

/// Builds a response on a blocking thread, so that slow work does not delay other requests. A panic is logged and
/// becomes a 500, as in any other admin handler.
pub async fn blocking(respond: impl FnOnce() -> Response + Send + 'static) -> Response {
    let response = glimpse_base::concurrency::spawn_blocking(respond).await;
    response.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => panic_response(panic),
        // The runtime is shutting down and cancelled the task.
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    })
}

/// Builds the response of `/metrics`.
pub fn metrics_response(metrics: &Metrics) -> Response {
    let media_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    ([(CONTENT_TYPE, media_type)], metrics.encode()).into_response()
}

/// Builds an error response with the JSON body `{"error": why}`.
pub fn error_response(status: StatusCode, why: impl ToString) -> Response {
    let error = why.to_string();
    json(status, &ErrorBody { error })
}

/// Builds a JSON response, or a 500 response if `value` cannot be serialized.
pub fn json(status: StatusCode, value: &impl Serialize) -> Response {
    match serde_json::to_string(value) {
        Ok(text) => (status, [(CONTENT_TYPE, "application/json")], text + "\n").into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::body::Body;
    use tracing::{Event, Metadata, Subscriber, span};

    use super::*;
    use crate::serve::Service as _;

    /// Counts the log events that report a panic.
    #[derive(Default)]
    struct LoggedPanics(AtomicUsize);

    impl Subscriber for LoggedPanics {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            metadata.fields().field("panic").is_some()
        }
        fn event(&self, _: &Event<'_>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
        fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
            span::Id::from_u64(1)
        }
        fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
        fn enter(&self, _: &span::Id) {}
        fn exit(&self, _: &span::Id) {}
    }

    #[tokio::test]
    async fn admin_handler_panic_gives_logged_500() {
        fn fail() -> Response {
            panic!("a bug")
        }
        let panics = Arc::new(LoggedPanics::default());
        let _log = tracing::subscriber::set_default(Arc::clone(&panics));
        let router: Router = router(
            Router::new().route("/own", get(async || fail())),
            get(async || fail()),
            get(async || blocking(fail).await),
            get(async || "fine"),
        );
        for (path, status) in [
            ("/own", 500_u16),
            ("/ready", 500),
            ("/metrics", 500),
            ("/status", 200),
            ("/live", 200),
        ] {
            let request = http::Request::get(path).body(Body::empty()).unwrap();
            assert_eq!(router.answer(request).await.status(), status, "{path}");
            let logged = panics.0.swap(0, Ordering::Relaxed);
            assert_eq!(logged, usize::from(status == 500), "{path}");
        }
    }
}
