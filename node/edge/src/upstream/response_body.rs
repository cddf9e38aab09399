//! The body of a response from an [`Endpoint`]. Its bytes are counted and throttled to the link's rate limit, and every
//! read has a timeout.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt as _, future::BoxFuture};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{Endpoint, Link};
use crate::Failure;

pub(super) fn given_up() -> Failure {
    Failure::Unreachable("nothing is heard of it any more".to_owned())
}

/// A response body from the upstream or from another edge. Trailers are dropped.
pub(crate) struct Answer {
    pub body: Incoming,
    endpoint: Arc<Endpoint>,
    /// The link whose byte counter and rate limit apply to this body.
    link: Option<Arc<Link>>,
    given_up: CancellationToken,
    /// The throttle delay before the link's rate limit allows the next read.
    rest: Option<Pin<Box<tokio::time::Sleep>>>,
    /// The timeout, which runs only while waiting for data.
    alarm: Option<BoxFuture<'static, Failure>>,
    _kept: Option<Box<dyn Send>>,
}

impl Answer {
    pub(super) fn new(
        body: Incoming,
        endpoint: Arc<Endpoint>,
        link: Option<Arc<Link>>,
        given_up: CancellationToken,
    ) -> Self {
        Self {
            link,
            body,
            endpoint,
            given_up,
            rest: None,
            alarm: None,
            _kept: None,
        }
    }

    /// Returns the endpoint that sends this response.
    pub(crate) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// Attaches a value that stays alive for as long as this body does.
    pub(crate) fn keeping(mut self, kept: impl Send + 'static) -> Self {
        self._kept = Some(Box::new(kept));
        self
    }

    /// Returns the next bytes of the body, or `None` at its end.
    pub(crate) async fn piece(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.is_end_stream() {
            return Ok(None);
        }
        let frame = self.frame().await.transpose()?;
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    /// Reads the whole body. Fails if it is longer than `most` bytes or arrives too slowly.
    pub(crate) async fn whole(mut self, most: usize) -> Result<Bytes, Failure> {
        let told = usize::try_from(self.size_hint().lower()).unwrap_or(most);
        let mut all = BytesMut::with_capacity(told.min(most));
        let patience = self.endpoint.answer_timeout;
        let mut pace = glimpse_host::min_rate::Pace::default();
        let mut last = Instant::now();
        while let Some(piece) = self.piece().await? {
            if all.len() + piece.len() > most {
                return Err(Failure::Wrong("it is too long"));
            }
            let waited = std::mem::replace(&mut last, Instant::now()).elapsed();
            pace.add(waited, piece.len(), patience, LEAST_RATE)
                .or(Err(Failure::Silent))?;
            all.extend_from_slice(&piece);
        }
        Ok(all.freeze())
    }
}

/// Minimum rate in bytes per second for a response that other requests wait for. A slower response counts as a timeout.
const LEAST_RATE: u64 = 128;

impl Body for Answer {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Failure>>> {
        let this = self.get_mut();
        if let Some(rest) = &mut this.rest {
            ready!(rest.poll_unpin(context));
            this.rest = None;
        }
        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(context) else {
            let alarm = this.alarm.get_or_insert_with(|| {
                let over = this.given_up.clone().cancelled_owned();
                let over = timeout(this.endpoint.answer_timeout, over);
                over.map(|over| over.map_or(Failure::Silent, |()| given_up()))
                    .boxed()
            });
            let failure = ready!(alarm.poll_unpin(context));
            this.alarm = None;
            return Poll::Ready(Some(Err(failure)));
        };
        this.alarm = None;
        let frame = frame
            .transpose()
            .map_err(|error| Failure::unreachable(&error))?;
        let Some(piece) = frame.and_then(|frame| frame.into_data().ok()) else {
            return Poll::Ready(None);
        };
        this.endpoint.note_heard();
        let free = this.link.as_ref().and_then(|link| link.carry(piece.len()));
        this.rest = free.map(|free| Box::pin(sleep_until(free)));
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
