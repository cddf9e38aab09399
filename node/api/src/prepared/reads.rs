//! Serves the repetitions of a show or a range request, and records each like any other request.

use std::{io, panic::AssertUnwindSafe, pin::pin, sync::Arc, time::Instant};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_data::{download::cached_ranges::CachedRanges, usage::last_use};
use glimpse_host::metrics::RouteMetrics;
use glimpse_http::{
    access::AccessLogTemplate,
    range,
    request_id::adopt_or_generate,
    serve::prepared::{PreparedConnection, PreparedRead, ResponseParts},
};
use glimpse_protocol::chunk_use::ChunkUse;
use http::{HeaderValue, Request, StatusCode};

use super::decision::Decision;
use crate::{recording, state::ApiState};

/// Everything that is the same for all repetitions of a request.
pub(super) struct PreparedImageRead {
    pub(super) app: Arc<ApiState>,
    pub(super) log: AccessLogTemplate,
    pub(super) request: Request<()>,
    pub(super) status: StatusCode,
    pub(super) metrics: RouteMetrics,
    pub(super) decision: Decision,
    pub(super) content: Content,
    /// Whether the request counts as a use of the image.
    pub(super) is_use: bool,
}

/// Where the response bodies come from.
pub(super) enum Content {
    /// The image's record as JSON.
    Record(Bytes),
    Ranges(CachedRanges),
}

impl PreparedRead for PreparedImageRead {
    fn serve<'a>(
        &'a mut self,
        connection: PreparedConnection<'a>,
    ) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let served = {
                let serving = pin!(self.serve_repetitions(connection));
                // Unwinding is safe, because the connection is closed afterwards.
                AssertUnwindSafe(serving).catch_unwind().await
            };
            served.unwrap_or_else(|panic| {
                recording::record_panic(&self.app.metrics, panic.as_ref());
                Err(io::Error::other("a handler panicked"))
            })
        })
    }
}

impl PreparedImageRead {
    /// Responds to requests until one needs the usual handlers. Nothing is recorded of that one.
    async fn serve_repetitions(
        &mut self,
        mut connection: PreparedConnection<'_>,
    ) -> io::Result<()> {
        let app = &*self.app;
        let empty = Bytes::new();
        while let Some(request) = connection.next_request().await? {
            let started = Instant::now();
            let limits = &app.config.limits;
            let sent_id = request
                .request_id
                .and_then(|id| HeaderValue::from_str(id).ok());
            let Ok(id) = adopt_or_generate(sent_id.as_ref(), limits.max_request_id_length) else {
                break;
            };
            if !self.decision.revalidate_read_access(app).await {
                break;
            }

            let pieces;
            let (body, content_range, chunks) = match &self.content {
                Content::Record(json) => ([json, &empty], None, None),
                Content::Ranges(ranges) => {
                    let wanted = request.range.unwrap_or_default();
                    let Some(part) = range::parse_range(wanted, ranges.length()) else {
                        break;
                    };
                    if app.overload.should_reject(limits.max_scheduling_delay)
                        && !range::is_small_value(wanted)
                    {
                        break;
                    }
                    let chunks = Arc::new(ChunkUse::new(id.clone()));
                    let Some(read) = ranges.read(&part, &chunks) else {
                        break;
                    };
                    pieces = read;
                    let content_range = (part, ranges.length());
                    (pieces.each_ref(), Some(content_range), Some(chunks))
                }
            };

            if self.is_use {
                last_use::record_image_use(app, self.decision.grant.image.id);
            }
            recording::record_request_duration(app, &self.metrics, started.elapsed());
            app.metrics.http_prepared_responses.inc();
            if let Some(token) = &self.decision.token {
                token.count_hit();
            }

            let mut entry = self.log.begin_entry(started, &self.request, &id);
            if let Some(entry) = &mut entry {
                entry.client = Some(connection.client().clone());
                entry.chunks = chunks;
                let bytes = body.iter().map(|piece| piece.len() as u64).sum();
                entry.record_whole_response(self.status, bytes);
            }

            let parts = ResponseParts {
                request_id: &id,
                content_range,
                body,
            };
            if let Err(error) = connection.respond(&parts).await {
                if let Content::Ranges(ranges) = &self.content {
                    ranges.record_left();
                }
                return Err(error);
            }
            if let Some(entry) = entry {
                entry.complete();
            }
        }
        Ok(())
    }
}
