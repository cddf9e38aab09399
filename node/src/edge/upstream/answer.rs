//! The body of an answer from an [`Endpoint`]: counted, held to the link's rate, and never waited for without end.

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
use crate::edge::Failure;

pub(super) fn given_up() -> Failure {
    Failure::Unreachable("nothing is heard of it any more".to_owned())
}

/// See the module. Trailers are dropped.
pub(in crate::edge) struct Answer {
    body: Incoming,
    endpoint: Arc<Endpoint>,
    /// What it is counted for and held to.
    link: Option<Arc<Link>>,
    given_up: CancellationToken,
    /// Until the link's rate allows the next piece.
    rest: Option<Pin<Box<tokio::time::Sleep>>>,
    /// Runs while a piece is waited for.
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

    /// Who sends it.
    pub(in crate::edge) fn endpoint(&self) -> &Arc<Endpoint> {
        &self.endpoint
    }

    /// The same, which keeps something alive as long as it lives.
    pub(in crate::edge) fn keeping(mut self, kept: impl Send + 'static) -> Self {
        self._kept = Some(Box::new(kept));
        self
    }

    /// The next bytes; none: that was all.
    pub(in crate::edge) async fn piece(&mut self) -> Result<Option<Bytes>, Failure> {
        if self.is_end_stream() {
            return Ok(None);
        }
        let frame = self.frame().await.transpose()?;
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    /// All of it, which is so many bytes at `most`.
    pub(in crate::edge) async fn whole(mut self, most: usize) -> Result<Bytes, Failure> {
        let told = usize::try_from(self.size_hint().lower()).unwrap_or(most);
        let mut all = BytesMut::with_capacity(told.min(most));
        let patience = self.endpoint.answer_timeout;
        let mut pace = crate::pace::Pace::default();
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

/// Bytes a second below which an answer that others wait for counts as none.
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
