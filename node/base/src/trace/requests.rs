//! The spans of HTTP requests, with the attributes of OpenTelemetry's semantic conventions. A query is never recorded,
//! and no header other than the trace context is read.

use http::{Method, Request};
use opentelemetry::trace::{SpanKind, Status};

use crate::trace::{
    Span, TraceContext,
    headers::{self, TraceParent},
    tracer::{TRACER, Tracer},
};

impl Span {
    /// Decides whether to sample an API request, and starts its server span.
    #[inline]
    pub fn api_server<B>(request: &Request<B>) -> Self {
        match TRACER.get() {
            Some(tracer) => Self::start_server_span_if_sampled(tracer, request),
            None => Self::default(),
        }
    }

    fn start_server_span_if_sampled<B>(tracer: &Tracer, request: &Request<B>) -> Self {
        let parent = match TraceContext::current().0 {
            // A peer has sampled the request and forwarded it.
            Some(current) => Some((*current).clone()),
            None => {
                let remote = TraceParent::from_headers(request.headers());
                if !tracer.should_sample(remote.map(|remote| remote.is_sampled)) {
                    return Self::default();
                }
                remote.map(|remote| remote.build_span_context(request.headers()))
            }
        };
        let method = standard_http_method_name(request.method());
        let name = if method == OTHER_METHOD {
            "HTTP"
        } else {
            method
        };
        let mut span = Self::start(name.into(), SpanKind::Server, parent.as_ref());
        span.set_text("http.request.method", method);
        span.set_text("url.scheme", tracer.settings.scheme);
        span.set_text("url.path", request.uri().path());
        span
    }

    /// Starts the server span of a request from another node, or from another edge of the site, if the sender has
    /// sampled it.
    pub fn peer_server<B>(request: &Request<B>) -> Self {
        let remote = TRACER
            .get()
            .and_then(|_| TraceParent::from_headers(request.headers()));
        let Some(remote) = remote.filter(|remote| remote.is_sampled) else {
            return Self::default();
        };
        let parent = remote.build_span_context(request.headers());
        let name = peer_span_name(request);
        let mut span = Self::start(name.into(), SpanKind::Server, Some(&parent));
        span.set_text(
            "http.request.method",
            standard_http_method_name(request.method()),
        );
        span
    }

    /// Starts the client span of a request to a peer, and writes its context into the request.
    pub fn peer_client<B>(request: &mut Request<B>) -> Self {
        Self::start_client_span(request, peer_span_name)
    }

    /// Starts the client span of an edge's request to its upstream, and writes its context into the request.
    pub fn upstream_client<B>(request: &mut Request<B>) -> Self {
        let name = |request: &Request<B>| {
            format!("upstream {}", standard_http_method_name(request.method()))
        };
        let mut span = Self::start_client_span(request, name);
        span.set_text("url.path", request.uri().path());
        span
    }

    /// Starts a client span, which counts as failed until [`Span::set_status_code`] is called.
    fn start_client_span<B>(
        request: &mut Request<B>,
        name: impl FnOnce(&Request<B>) -> String,
    ) -> Self {
        let mut span = match TraceContext::current().0 {
            Some(parent) => Self::start(name(request).into(), SpanKind::Client, Some(&*parent)),
            None => Self::default(),
        };
        span.set_text(
            "http.request.method",
            standard_http_method_name(request.method()),
        );
        span.fail("no response");
        span.context()
            .sync_scope(|| headers::inject(request.headers_mut()));
        span
    }

    /// Adds the route template to a server span and its name.
    pub fn set_route(&mut self, route: &str) {
        if let Some(data) = &mut self.data {
            data.name = format!("{} {route}", data.name).into();
        }
        self.set_text("http.route", route);
    }

    /// Records the response's status. A 5xx is a failure, and for a client a 4xx is one too.
    pub fn set_status_code(&mut self, code: u16) {
        let Some(data) = &mut self.data else { return };
        let is_error = code >= 500 || (code >= 400 && data.span_kind == SpanKind::Client);
        data.status = Status::Unset;
        self.set_number("http.response.status_code", code.into());
        if is_error {
            self.set_text("error.type", code);
            self.fail("");
        }
    }
}

/// The name that the semantic conventions give to all methods that are not standard.
const OTHER_METHOD: &str = "_OTHER";

fn standard_http_method_name(method: &Method) -> &'static str {
    let known = [
        "GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "CONNECT", "TRACE",
    ];
    let found = known.into_iter().find(|name| *name == method.as_str());
    found.unwrap_or(OTHER_METHOD)
}

/// Returns a name such as `peer GET /chunks`. The rest of the path is left out, because it may contain a location URL.
fn peer_span_name<B>(request: &Request<B>) -> String {
    let mut segments = request.uri().path().split('/');
    let resource = segments.find(|segment| !matches!(*segment, "" | "v1" | "v2"));
    let method = standard_http_method_name(request.method());
    format!("peer {method} /{:.32}", resource.unwrap_or_default())
}
