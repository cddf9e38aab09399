//! Prepared ranges and shows, for a connection that repeats one request (see `glimpse_http::serve::prepared`).
//!
//! The usual handler responds to the request first, and returns a `ReadGrant` with its own access rules. Each
//! repetition checks that the grant still holds (`decision`), and is then served and recorded without routing or
//! rendering (`reads`). This module has no access rules.

mod decision;
mod reads;

use std::sync::Arc;

use axum::{body::Body, response::Response};
use glimpse_auth::{Context, policy::Rules};
use glimpse_data::{
    download::cached_ranges::{CachedRanges, MAX_RANGE_BYTES},
    stores::location_repair,
};
use glimpse_http::{access::AccessLogEntry, serve::Client};
use glimpse_protocol::image_use;
use glimpse_registry::image::ImageId;
use http::{HeaderValue, Request, header};
use http_body::Body as _;

use self::{
    decision::Decision,
    reads::{Content, PreparedImageRead},
};
use crate::{
    authorize::ReadGrant,
    images::{image_view, last_use},
    state::ApiState,
    transfer::cache_status,
};

/// Size limit for the image record that a prepared read keeps, and for the record's JSON. It is small because idle
/// connections keep both, outside of any memory budget.
const MAX_RECORD_BYTES: usize = 8 << 10;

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
    // These two are read before the handler runs, so if they are unchanged later, the handler has seen the same.
    config_version: usize,
    rules: Arc<Rules>,
    /// The caller and the handler's grant, if it has given one.
    pub(crate) granted: Option<(Arc<Context>, ReadGrant)>,
}

impl Candidate {
    /// Returns `None` unless the connection is repeating a show or a range request that could be prepared.
    pub(crate) fn from_repeated_request(
        app: &ApiState,
        client: &Client,
        request: &Request<Body>,
    ) -> Option<Box<Self>> {
        if !client.count_repetition(request) {
            return None;
        }
        let headers = request.headers();
        let rest = request.uri().path().strip_prefix("/v2/images/")?;
        let file = rest.strip_suffix("/file");
        file.unwrap_or(rest).parse::<ImageId>().ok()?;
        if file.is_some() != headers.contains_key(header::RANGE)
            || request.uri().query().is_some()
            || headers.contains_key(header::IF_RANGE)
            || headers.contains_key("x-service-token")
            || app.stores.has_multi_tenant()
            // With a database, each request waits for a query, which a prepared read would not save.
            || app.config.registry.is_database()
        {
            return None;
        }
        client.record_attempt();
        Some(Box::new(Self {
            request: copy_request_head(request)?,
            is_range: file.is_some(),
            config_version: app.config.version(),
            rules: app.policy.rules(),
            granted: None,
        }))
    }

    /// Offers the connection a prepared read, if the finished response can be repeated.
    pub(crate) fn offer_prepared_read(
        self,
        app: &Arc<ApiState>,
        entry: &AccessLogEntry,
        response: Response,
    ) -> Response {
        let request = self.request.clone();
        match (
            &entry.client,
            self.build_read_if_repeatable(app, entry, &response),
        ) {
            (Some(client), Some(reads)) => client.offer(Box::new(reads), &request, response),
            _ => response,
        }
    }

    fn build_read_if_repeatable(
        self,
        app: &Arc<ApiState>,
        entry: &AccessLogEntry,
        response: &Response,
    ) -> Option<PreparedImageRead> {
        let headers = response.headers();
        let (context, grant) = self.granted?;
        let image = &grant.image;
        let status = response.status();
        let repeatable_status = if self.is_range { 206 } else { 200 };
        if status.as_u16() != repeatable_status
            || image.weight() > MAX_RECORD_BYTES
            // A repair and a remote check can give another result although nothing has changed on this node.
            || !location_repair::never_needs_repair(&app.stores, image)
            || self.rules.has_remote_checks()
            || !headers
                .keys()
                .all(|name| REPEATABLE_HEADERS.contains(&name.as_str()))
        {
            return None;
        }

        let length = response.body().size_hint().exact()?;
        let content = if self.is_range {
            // After a miss, the next range is likely to miss too.
            if length > MAX_RANGE_BYTES
                || entry.chunks.as_ref()?.waited()
                || headers
                    .get("cache-status")
                    .is_some_and(|value| value != cache_status::HIT)
            {
                return None;
            }
            let project = context.project_id.as_deref();
            let client = entry.client.as_ref()?;
            let etag = headers.get(header::ETAG)?;
            let ranges = CachedRanges::new(&app.plane, image, etag, project, client.address())?;
            Content::Ranges(ranges.with_local_file())
        } else {
            if length > MAX_RECORD_BYTES as u64 {
                return None;
            }
            let mut json = Vec::with_capacity(length as usize);
            image_view::write_image_json(&mut json, app, &context, image);
            (json.len() as u64 == length).then(|| Content::Record(json.into()))?
        };

        let headers = self.request.headers();
        let token = match app.auth.tokens().zip(glimpse_auth::token(headers)) {
            Some((tokens, _)) => Some(tokens.cached_token(headers, &context)?),
            None => None,
        };
        let is_use = if self.is_range {
            image_use::counts_as_image_use(self.request.method(), headers)
        } else {
            last_use::show_counts_as_use(app, &context, image, headers)
        };

        let decision = Decision {
            grant,
            context,
            token,
            config_version: self.config_version,
            rules: self.rules,
            checked_at: None,
        };
        Some(PreparedImageRead {
            metrics: app
                .metrics
                .route(entry.route, self.request.method(), status),
            app: Arc::clone(app),
            log: entry.template(),
            status,
            request: self.request,
            decision,
            content,
            is_use,
        })
    }
}

/// Copies the head of a request. A clone would keep the connection's whole read buffer in memory.
fn copy_request_head(request: &Request<Body>) -> Option<Request<()>> {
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
