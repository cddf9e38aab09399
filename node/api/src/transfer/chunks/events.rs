//! `POST /v2/glimpse/v1/events`: tells an edge when its cached authorizations may no longer be valid. The edge submits
//! the ticket that it got with each image's download (see `tickets`), and receives a line with the image's ID as soon
//! as the image's record, its members or the policy change.
//!
//! No token is required: unknown images and wrong tickets are reported immediately and identically, and the stream ends
//! once no valid ticket remains. It also ends if this node shuts down or cannot be sure that it has seen all changes,
//! so an empty line (a heartbeat) guarantees that nothing changed. Requests without a subscriber key (see
//! `subscribers`) may use at most half of the stream slots. A project may use a quarter, and its further requests count
//! as having no key.
//!
//! An edge also uses this route, without tickets, to report its state (see `glimpse_data::edges`).

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use axum::{
    body::{Body, to_bytes},
    response::Response,
};
use blake3::Hash;
use futures_util::{StreamExt as _, stream};
use glimpse_base::ImageId;
use glimpse_http::serve::Client;
use glimpse_protocol::tickets::MAX_TICKETS;
use http::{HeaderName, HeaderValue, Request, StatusCode};
use serde::Deserialize;
use serde_json::Value;
use tokio::{
    sync::{Mutex, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep, timeout},
};

use super::{subscribers, tickets::TicketIssuer};
use crate::{
    ApiError, ApiResult, concurrency,
    metrics::ApiMetrics,
    responses::{self, with_connection_close},
    state::ApiState,
};

const MAX_BODY_BYTES: usize = 256 << 10;

/// How long an event stream may be silent before the node sends an empty line as a heartbeat.
pub(super) const HEARTBEAT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct Subscription {
    tickets: BTreeMap<String, String>,
    edge: Option<Value>,
}

/// The latest registry snapshot for checking tickets. All event streams share it, so that the work scales with the
/// number of images rather than of edges. The mutex serializes the checks, which limits them to one CPU core.
pub(super) type SharedSnapshot = Mutex<Option<TicketSnapshot>>;

pub(super) struct TicketSnapshot {
    taken_at: Instant,
    issuer: TicketIssuer,
    /// The current tickets of the images that any stream has checked against this snapshot.
    tickets: HashMap<ImageId, Hash>,
}

impl TicketSnapshot {
    async fn take(app: &ApiState) -> ApiResult<Self> {
        Ok(Self {
            taken_at: Instant::now(),
            issuer: TicketIssuer::new(app, app.registry.read().await?)?,
            tickets: HashMap::new(),
        })
    }

    /// Returns whether `ticket` is the image's current ticket. A registry read error counts as not current.
    fn check_ticket_is_current(&mut self, id: ImageId, ticket: Hash) -> bool {
        let known = self.tickets.get(&id).copied();
        let current = known.or_else(|| self.issuer.compute_image_ticket(id).ok()?);
        self.tickets.extend(current.map(|current| (id, current)));
        // `Hash` compares in constant time.
        current == Some(ticket)
    }
}

pub(crate) async fn events(app: &Arc<ApiState>, request: Request<Body>) -> ApiResult {
    // Take the permits before reading the body, because this endpoint is unauthenticated.
    let edges = &app.edges;
    let projects =
        subscribers::verified_subscriber_projects(&app.registry.read_local(), request.headers());
    let projects = Vec::from_iter(projects.into_iter().map(str::to_owned));
    let project_permit = projects
        .iter()
        .find_map(|project| edges.try_acquire_project_stream_permit(project));
    let anonymous_permit = project_permit
        .is_none()
        .then(|| try_acquire_or_503(&edges.anonymous_streams, "anonymous event streams"))
        .transpose()?;
    let permit = try_acquire_or_503(&edges.streams, "event streams")?;

    let address = request.extensions().get::<Client>().map(Client::address);
    let (tickets, report) = read_subscription(app, request.into_body()).await?;
    if let Some(report) = report {
        if let Err(cause) = glimpse_data::edges::record(app, &report, address, &projects) {
            tracing::debug!(category = ?cause.classify(), "ignored a malformed report of an edge");
        }
        // A report alone needs no registry, so edges stay listed without a quorum.
        if tickets.is_empty() {
            return Ok(responses::typed_body_response("text/plain", Body::empty()));
        }
    }

    app.metrics.group::<ApiMetrics>().http_event_streams.inc();
    let mut watch = EventStream {
        app: Arc::clone(app),
        snapshot: edges.shared_ticket_snapshot(),
        tickets,
        seen: None,
        anonymous_permit,
        _project_permit: project_permit,
        _permit: permit,
    };
    let first = watch
        .remove_outdated_tickets_with_timeout(Instant::now())
        .await?;

    let rest = stream::unfold(watch, |mut watch| async move {
        let stopping = watch.app.edges.stopping.clone();
        let lines = stopping
            .run_until_cancelled(watch.wait_for_invalidations_or_heartbeat())
            .await??;
        Some((lines, watch))
    });
    let lines = stream::iter([first]).chain(rest).map(|lines| {
        Ok::<_, !>(if lines.is_empty() {
            "\n".to_owned()
        } else {
            lines
        })
    });

    Ok(line_stream_response(Body::from_stream(lines)))
}

pub(super) fn line_stream_response(lines: Body) -> Response {
    let response = responses::typed_body_response("text/plain", lines);
    // Stop an nginx in front of this node from buffering the lines.
    let buffering = HeaderName::from_static("x-accel-buffering");
    let off = HeaderValue::from_static("no");
    responses::with_header(response, buffering, off)
}

pub(super) fn try_acquire_or_503(
    permits: &Arc<Semaphore>,
    what: &'static str,
) -> ApiResult<OwnedSemaphorePermit> {
    let permit = Arc::clone(permits).try_acquire_owned();
    permit.map_err(|_| with_connection_close(ApiError::busy(what)))
}

/// Returns the tickets and the edge's report. A malformed ticket is treated as a wrong ticket, not as an error.
async fn read_subscription(
    app: &ApiState,
    body: Body,
) -> ApiResult<(Vec<(ImageId, Hash)>, Option<Value>)> {
    let malformed = || {
        ApiError::bad_request(format!(
            "The body must be {{\"tickets\": {{ID: TICKET}}}}, with at most {MAX_TICKETS} images."
        ))
    };
    let read = to_bytes(body, MAX_BODY_BYTES);
    let body = timeout(app.config.limits.json_timeout, read).await;
    let body =
        body.map_err(|_| with_connection_close(ApiError::new(StatusCode::REQUEST_TIMEOUT, "")))?;
    let body = body.map_err(|_| with_connection_close(malformed()))?;
    let Subscription { tickets, edge } = serde_json::from_slice(&body).map_err(|_| malformed())?;
    if tickets.len() > MAX_TICKETS {
        return Err(malformed());
    }
    let parsed = tickets.iter().map(|(id, ticket)| {
        let ticket = Hash::from_hex(ticket).unwrap_or(Hash::from_bytes([0; 32]));
        Ok((id.parse().map_err(|_| malformed())?, ticket))
    });
    let parsed: ApiResult<Vec<(ImageId, Hash)>> = parsed.collect();
    Ok((parsed?, edge))
}

/// The state of one event stream.
struct EventStream {
    app: Arc<ApiState>,
    snapshot: Arc<SharedSnapshot>,
    /// The tickets that were still current at the last check.
    tickets: Vec<(ImageId, Hash)>,
    /// The ID of the snapshot used in the last check. While it is unchanged, no ticket needs checking again.
    seen: Option<(u64, Hash)>,
    /// Set if the request had no valid subscriber key of a project with a free slot.
    anonymous_permit: Option<OwnedSemaphorePermit>,
    _project_permit: Option<OwnedSemaphorePermit>,
    _permit: OwnedSemaphorePermit,
}

impl EventStream {
    /// Waits for the next invalidation lines. Returns an empty string for a heartbeat, or `None` to end the stream.
    async fn wait_for_invalidations_or_heartbeat(&mut self) -> Option<String> {
        let silent_since = Instant::now();
        while !self.tickets.is_empty() {
            let since = Instant::now();
            sleep(self.app.edges.config.interval).await;
            let lines = self
                .remove_outdated_tickets_with_timeout(since)
                .await
                .ok()?;
            if !lines.is_empty() || silent_since.elapsed() >= HEARTBEAT {
                return Some(lines);
            }
        }
        None
    }

    /// Checks this stream's tickets against a registry snapshot taken after `since`. Removes the outdated ones, and
    /// returns one line with the image ID for each of them.
    async fn remove_outdated_tickets_with_timeout(&mut self, since: Instant) -> ApiResult<String> {
        let limit = self.app.edges.config.timeout;
        let late = |_| {
            ApiError::unavailable(
                "This node timed out while checking the registry for changes. Retry later.",
            )
        };
        timeout(limit, self.drain_outdated_tickets(since))
            .await
            .map_err(late)?
    }

    async fn drain_outdated_tickets(&mut self, since: Instant) -> ApiResult<String> {
        let edges = Arc::clone(&self.app.edges);
        let _turn = if self.anonymous_permit.is_some() {
            Some(edges.anonymous_check_lock.lock().await)
        } else {
            None
        };
        let mut last = Arc::clone(&self.snapshot).lock_owned().await;
        let mut snapshot = match last.take().filter(|snapshot| snapshot.taken_at > since) {
            Some(snapshot) => snapshot,
            None => TicketSnapshot::take(&self.app).await?,
        };
        let snapshot_id = Some(snapshot.issuer.snapshot_id());
        if std::mem::replace(&mut self.seen, snapshot_id) == snapshot_id {
            *last = Some(snapshot);
            return Ok(String::new());
        }
        let mut tickets = std::mem::take(&mut self.tickets);
        let sorted = concurrency::run_blocking(move || {
            let old = tickets.extract_if(.., |(id, ticket)| {
                !snapshot.check_ticket_is_current(*id, *ticket)
            });
            let lines: String = old.map(|(id, _)| format!("{id}\n")).collect();
            *last = Some(snapshot);
            (tickets, lines)
        });
        let lines;
        (self.tickets, lines) = sorted.await?;
        Ok(lines)
    }
}

impl Drop for EventStream {
    fn drop(&mut self) {
        let metrics = self.app.metrics.group::<ApiMetrics>();
        metrics.http_event_streams.dec();
    }
}
