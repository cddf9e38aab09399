//! `POST /v2/glimpse/v1/events`: an invalidation stream for edges. The client submits a ticket for each image and
//! receives a line with the image's ID as soon as that ticket is no longer current.
//!
//! No token is required: unknown images and wrong tickets are reported immediately and identically, and the stream ends
//! once no valid ticket remains. It also ends if this node shuts down or cannot be sure that it has seen all changes,
//! so an empty line (a heartbeat) guarantees that nothing changed.

use std::{
    collections::{BTreeMap, HashMap},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use axum::{
    body::{Body, to_bytes},
    response::Response,
};
use blake3::Hash;
use futures_util::{StreamExt as _, stream};
use glimpse_http::error::ApiError;
use glimpse_protocol::tickets::MOST_TICKETS;
use glimpse_registry::image::ImageId;
use http::{HeaderValue, StatusCode, header};
use serde::Deserialize;
use tokio::{
    sync::{Mutex, OwnedSemaphorePermit},
    time::{Instant, sleep, timeout},
};

use super::{edges::Edges, tickets::Issuer};
use crate::{
    common::{concurrency, responses::closing},
    state::ApiState,
};

const BODY_BYTES: usize = 256 << 10;

/// An empty line is sent after this long without output.
const HEARTBEAT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
struct Subscription {
    tickets: BTreeMap<String, String>,
}

/// The latest registry snapshot, shared by all streams so that the work scales with the number of images rather than
/// edges. The mutex serializes the checks, which limits them to one CPU core.
pub(super) type LastLook = Mutex<Option<Look>>;

pub(super) struct Look {
    began: Instant,
    issuer: Issuer,
    /// The current tickets of the images that any stream has checked against this snapshot.
    known: HashMap<ImageId, Hash>,
}

impl Look {
    async fn take(app: &ApiState) -> Result<Self, ApiError> {
        Ok(Self {
            began: Instant::now(),
            issuer: Issuer::new(app, app.registry.read().await?)?,
            known: HashMap::new(),
        })
    }

    /// Returns whether `ticket` is the image's current ticket. A registry read error counts as not current.
    fn is_current(&mut self, id: ImageId, ticket: Hash) -> bool {
        let known = self.known.get(&id).copied();
        let current = known.or_else(|| self.issuer.ticket(id).ok()?);
        self.known.extend(current.map(|current| (id, current)));
        // `Hash` compares in constant time.
        current == Some(ticket)
    }
}

pub(crate) async fn events(
    app: &Arc<ApiState>,
    edges: &Arc<Edges>,
    body: Body,
) -> Result<Response, ApiError> {
    // Take the permit before reading the body, because this endpoint is unauthenticated.
    let place = Arc::clone(&edges.streams).try_acquire_owned();
    let place = place.map_err(|_| closing(ApiError::busy("streams of events")))?;
    let tickets = tickets_in(app, body).await?;
    app.metrics.http_event_streams.inc();
    let mut watch = Watch {
        app: Arc::clone(app),
        edges: Arc::clone(edges),
        last_look: edges.last_look(),
        tickets,
        seen: None,
        _place: place,
    };
    let first = watch.outdated(Instant::now()).await?;
    let rest = stream::unfold(watch, |mut watch| async move {
        let stopping = watch.edges.stopping.clone();
        let lines = stopping.run_until_cancelled(watch.next()).await??;
        Some((lines, watch))
    });
    let lines = stream::iter([first]).chain(rest).map(|lines| {
        Ok::<_, Infallible>(match lines.is_empty() {
            true => "\n".to_owned(),
            false => lines,
        })
    });
    let mut response = Response::new(Body::from_stream(lines));
    for (name, value) in [
        (header::CONTENT_TYPE, "text/plain"),
        // Stop an nginx in front of this node from buffering the lines.
        (header::HeaderName::from_static("x-accel-buffering"), "no"),
    ] {
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
    Ok(response)
}

/// Parses the subscription body. A malformed ticket is treated as a wrong ticket, not as an error.
async fn tickets_in(app: &ApiState, body: Body) -> Result<Vec<(ImageId, Hash)>, ApiError> {
    let malformed = || {
        ApiError::bad_request(format!(
            "The body must be {{\"tickets\": {{ID: TICKET}}}}, with {MOST_TICKETS} images at most."
        ))
    };
    let body = timeout(app.config.limits.json_timeout, to_bytes(body, BODY_BYTES)).await;
    let body = body.map_err(|_| closing(ApiError::new(StatusCode::REQUEST_TIMEOUT, "")))?;
    let body = body.map_err(|_| closing(malformed()))?;
    let Subscription { tickets } = serde_json::from_slice(&body).map_err(|_| malformed())?;
    if tickets.len() > MOST_TICKETS {
        return Err(malformed());
    }
    let parsed = tickets.iter().map(|(id, ticket)| {
        let ticket = Hash::from_hex(ticket).unwrap_or(Hash::from_bytes([0; 32]));
        Ok((id.parse().map_err(|_| malformed())?, ticket))
    });
    parsed.collect()
}

/// The state of one event stream.
struct Watch {
    app: Arc<ApiState>,
    edges: Arc<Edges>,
    last_look: Arc<LastLook>,
    /// The tickets that were still current at the last check.
    tickets: Vec<(ImageId, Hash)>,
    seen: Option<(u64, Hash)>,
    _place: OwnedSemaphorePermit,
}

impl Watch {
    /// Waits for the next invalidation lines. Returns an empty string for a heartbeat, or `None` to end the stream.
    async fn next(&mut self) -> Option<String> {
        let silent_since = Instant::now();
        while !self.tickets.is_empty() {
            let since = Instant::now();
            sleep(self.edges.config.interval).await;
            let lines = self.outdated(since).await.ok()?;
            if !lines.is_empty() || silent_since.elapsed() >= HEARTBEAT {
                return Some(lines);
            }
        }
        None
    }

    /// Checks the tickets against a snapshot taken after `since`, removes the outdated ones, and returns a line for
    /// each.
    async fn outdated(&mut self, since: Instant) -> Result<String, ApiError> {
        let patience = self.edges.config.patience;
        let late = |_| ApiError::unavailable("This node cannot be sure what has changed.");
        timeout(patience, self.look(since)).await.map_err(late)?
    }

    async fn look(&mut self, since: Instant) -> Result<String, ApiError> {
        let mut last = Arc::clone(&self.last_look).lock_owned().await;
        let mut look = match last.take().filter(|look| look.began > since) {
            Some(look) => look,
            None => Look::take(&self.app).await?,
        };
        let moment = Some(look.issuer.moment());
        if std::mem::replace(&mut self.seen, moment) == moment {
            *last = Some(look);
            return Ok(String::new());
        }
        let mut tickets = std::mem::take(&mut self.tickets);
        let sorted = concurrency::blocking(move || {
            let old = tickets.extract_if(.., |(id, ticket)| !look.is_current(*id, *ticket));
            let lines: String = old.map(|(id, _)| format!("{id}\n")).collect();
            *last = Some(look);
            (tickets, lines)
        });
        let lines;
        (self.tickets, lines) = sorted.await?;
        Ok(lines)
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.app.metrics.http_event_streams.dec();
    }
}
