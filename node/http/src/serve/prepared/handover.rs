//! Decides when a connection should get a prepared read, and finds the moment at which hyper can give up its stream.
//!
//! hyper parses the next request only after it has flushed the previous response, and it flushes the stream only when
//! its own buffer is empty. So the first flush after hyper has dropped the response's body is that moment. The stream
//! reports that flush as pending, which stops hyper with nothing left to write and no request in progress.

use std::{
    fmt,
    pin::Pin,
    sync::atomic::{AtomicU8, Ordering},
    task::{Context, Poll},
};

use axum::{body::Body, response::Response};
use bytes::Bytes;
use http::{Method, Request};
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;

use super::{MAX_READS, Offer, PreparedRead, RequestTemplate, ResponseTemplate};
use crate::serve::Client;

/// After each attempt to prepare a read that served no request, twice as many repetitions are needed for the next one.
/// This is the maximum number of doublings.
const MAX_DOUBLINGS: u32 = 6;

/// The length up to which a path is remembered. A longer one never counts as repeated.
const MAX_PATH_BYTES: usize = 256;

/// The stages of a handover: no offer, its response is being sent, hyper has all of the body, and all is flushed.
const NONE: u8 = 0;
const OFFERED: u8 = 1;
const BUFFERED: u8 = 2;
const FLUSHED: u8 = 3;

/// One connection's progress towards a prepared read. Only the connection's own task uses it.
#[derive(Default)]
pub(in crate::serve) struct Handover {
    stage: AtomicU8,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last distinct paths that hyper has parsed since a request that was not a GET, most recent first. Each has
    /// its number of repetitions. An unused entry has an empty path.
    paths: [(String, u32); MAX_READS],
    doublings: u32,
    offer: Option<Offer>,
}

impl fmt::Debug for Handover {
    /// Leaves out the offer, which contains the caller's token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handover").finish_non_exhaustive()
    }
}

impl Client {
    /// Counts the GET requests for each of the last few paths on this connection. Returns true when the count of this
    /// request's path reaches the threshold for offering a prepared read.
    pub fn count_repetition<B>(&self, request: &Request<B>) -> bool {
        let path = request.uri().path();
        let state = &mut *self.handover().state.lock();
        if request.method() != Method::GET || !(1..=MAX_PATH_BYTES).contains(&path.len()) {
            for (known, _) in &mut state.paths {
                known.clear();
            }
            return false;
        }
        let found = state.paths.iter().position(|(known, _)| known == path);
        state.paths[..=found.unwrap_or(MAX_READS - 1)].rotate_right(1);
        let (known, repetitions) = &mut state.paths[0];
        if found.is_none() {
            path.clone_into(known);
            *repetitions = 0;
            return false;
        }
        *repetitions += 1;
        if *repetitions < 1 << state.doublings {
            return false;
        }
        *repetitions = 0;
        true
    }

    /// Records an attempt to prepare a read. Unless it serves a request, the next one needs twice as many repetitions.
    pub fn record_attempt(&self) {
        let doublings = &mut self.handover().state.lock().doublings;
        *doublings = (*doublings + 1).min(MAX_DOUBLINGS);
    }

    /// Offers `read` for the requests that follow `response`, whose headers must be final. The offer is ignored if the
    /// request has a body or a long head, or may end the connection.
    pub fn offer<B>(
        &self,
        read: Box<dyn PreparedRead>,
        request: &Request<B>,
        response: Response,
    ) -> Response {
        let Some(request) = RequestTemplate::from_request(request) else {
            return response;
        };
        let handover = self.handover();
        handover.state.lock().offer = Some(Offer {
            read,
            request,
            response: ResponseTemplate::from_response(&response),
        });
        handover.stage.store(OFFERED, Ordering::Relaxed);
        let client = self.clone();
        response.map(|body| Body::new(LastBody { body, client }))
    }
}

impl Handover {
    /// Cancels the handover, because the response closes the connection.
    pub(in crate::serve) fn cancel(&self) {
        self.stage.store(NONE, Ordering::Relaxed);
    }

    /// Records that the stream is flushed. Returns true if hyper must stop here.
    pub(in crate::serve) fn record_flush_and_check_ready(&self) -> bool {
        let stops = self.stage.load(Ordering::Relaxed) >= BUFFERED;
        if stops {
            self.stage.store(FLUSHED, Ordering::Relaxed);
        }
        stops
    }

    /// Returns the offer once hyper has stopped.
    pub(in crate::serve) fn take_offer_if_flushed(&self) -> Option<Offer> {
        if self.stage.load(Ordering::Relaxed) != FLUSHED {
            return None;
        }
        self.stage.store(NONE, Ordering::Relaxed);
        self.state.lock().offer.take()
    }

    /// Records that a prepared read has served a request, so that the next one is prepared without delay.
    pub(super) fn reset_backoff(&self) {
        self.state.lock().doublings = 0;
    }
}

/// The body of the last response that hyper sends before a handover.
struct LastBody {
    body: Body,
    client: Client,
}

impl http_body::Body for LastBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for LastBody {
    /// hyper also drops a body that has failed, but then it ends the connection without a flush.
    fn drop(&mut self) {
        let stage = &self.client.handover().stage;
        if stage.load(Ordering::Relaxed) == OFFERED {
            stage.store(BUFFERED, Ordering::Relaxed);
        }
    }
}
