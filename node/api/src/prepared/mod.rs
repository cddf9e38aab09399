//! Prepared ranges and shows, for a connection that repeats one request (see `glimpse_http::serve::prepared`).
//!
//! The usual handlers respond to the request first. If they succeed, their decision is kept together with everything
//! that it depended on (`decision`). Each repetition checks that none of that has changed, and is then served and
//! recorded without routing, policy or rendering (`reads`).

mod decision;
mod reads;

use std::sync::Arc;

use axum::{body::Body, response::Response};
use glimpse_auth::Context;
use glimpse_data::download::cached_ranges::{CachedRanges, MAX_RANGE_BYTES};
use glimpse_http::{access::AccessLogEntry, serve::Client};
use http::{HeaderValue, Request, StatusCode, header};
use http_body::Body as _;

use self::{
    decision::{Decision, Inputs, MAX_RECORD_BYTES},
    reads::{Content, PreparedImageRead},
};
use crate::{
    images::image_view,
    resource::Resource,
    service::Api,
    transfer::{
        cache_status,
        chunks::{continuation, tickets},
    },
};

/// The response headers that are known to stay the same while the decision holds, or that are filled in for each
/// response. Any other, such as `Age` or those of CORS and gzip, rules out a prepared read.
const REPEATABLE_HEADERS: [&str; 8] = [
    "accept-ranges",
    "cache-status",
    "content-length",
    "content-md5",
    "content-range",
    "content-type",
    "etag",
    "x-openstack-request-id",
];

/// A repeated request that is about to be handled as usual, and may get a prepared read afterwards.
pub(crate) struct Candidate {
    request: Request<()>,
    is_range: bool,
    inputs: Inputs,
    /// The caller, once authenticated.
    pub(crate) context: Option<Arc<Context>>,
}

impl Candidate {
    /// Returns `None` unless the connection is repeating a show or a range request that could be prepared.
    pub(crate) fn of(api: &Api, client: &Client, request: &Request<Body>) -> Option<Box<Self>> {
        if !client.count_repetition(request) {
            return None;
        }
        let (app, headers) = (&api.app, request.headers());
        let rest = request.uri().path().strip_prefix("/v2/images/")?;
        let file = rest.strip_suffix("/file");
        let id = file.unwrap_or(rest).parse().ok()?;
        if file.is_some() != headers.contains_key(header::RANGE)
            || request.uri().query().is_some()
            || headers.contains_key(header::IF_RANGE)
            || headers.contains_key("x-service-token")
            || tickets::is_requested(app, headers)
            || continuation::is_requested(app, headers)
            || app.stores.has_multi_tenant()
        {
            return None;
        }
        client.record_attempt();
        let inputs = Inputs::read(app, id)?;
        Some(Box::new(Self {
            request: copy_head(request)?,
            is_range: file.is_some(),
            inputs,
            context: None,
        }))
    }

    /// Offers the connection a prepared read, if the finished response can be repeated.
    pub(crate) fn offer(self, api: &Api, line: &AccessLogEntry, response: Response) -> Response {
        let request = self.request.clone();
        match (&line.client, self.prepare(api, line, &response)) {
            (Some(client), Some(reads)) => client.offer(Box::new(reads), &request, response),
            _ => response,
        }
    }

    fn prepare(
        self,
        api: &Api,
        line: &AccessLogEntry,
        response: &Response,
    ) -> Option<PreparedImageRead> {
        let (app, headers) = (&api.app, response.headers());
        let (resource, status) = match self.is_range {
            true => (Resource::File(""), StatusCode::PARTIAL_CONTENT),
            false => (Resource::Image(""), StatusCode::OK),
        };
        let image = &self.inputs.image;
        if (line.route, line.image) != (resource.template(), Some(image.id))
            || response.status() != status
            || !headers
                .keys()
                .all(|name| REPEATABLE_HEADERS.contains(&name.as_str()))
        {
            return None;
        }
        let context = self.context?;
        let length = response.body().size_hint().exact()?;
        let content = if self.is_range {
            // After a miss, the next range is likely to miss too.
            if length > MAX_RANGE_BYTES
                || line.chunks.as_ref()?.waited()
                || headers
                    .get("cache-status")
                    .is_some_and(|value| value != cache_status::HIT)
            {
                return None;
            }
            let (project, client) = (context.project_id.as_deref(), line.client.as_ref()?);
            let etag = headers.get(header::ETAG)?;
            let ranges = CachedRanges::new(&app.plane, image, etag, project, client.address())?;
            Content::Ranges(ranges)
        } else {
            if length > MAX_RECORD_BYTES as u64 {
                return None;
            }
            let mut json = Vec::with_capacity(length as usize);
            image_view::write(&mut json, app, &context, image);
            (json.len() as u64 == length).then(|| Content::Record(json.into()))?
        };
        let headers = self.request.headers();
        let decision = Decision::new(app, self.inputs, context, headers, self.is_range)?;
        Some(PreparedImageRead {
            metrics: app.metrics.route(line.route, self.request.method(), status),
            app: Arc::clone(app),
            log: api.log,
            route: line.route,
            status,
            request: self.request,
            decision,
            content,
        })
    }
}

/// Copies the head of a request. A clone would keep the connection's whole read buffer in memory.
fn copy_head(request: &Request<Body>) -> Option<Request<()>> {
    let mut head = Request::new(());
    *head.uri_mut() = request.uri().to_string().parse().ok()?;
    *head.version_mut() = request.version();
    for (name, value) in request.headers() {
        let mut copy = HeaderValue::from_bytes(value.as_bytes()).ok()?;
        copy.set_sensitive(value.is_sensitive());
        head.headers_mut().append(name, copy);
    }
    Some(head)
}
