//! The body of a response from an [`Endpoint`]. Its bytes are counted and throttled to the link's rate limit, and every
//! read has a timeout.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_base::{concurrency::min_rate::MinRateMeter, trace::Span};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{Endpoint, Link, rate_meter::RateMeter};
use crate::error::EdgeError;

/// The error for a body that has ended properly, but too early.
pub(crate) const SHORT_BODY: EdgeError = EdgeError::InvalidResponse("the body is too short");
const LONG_BODY: EdgeError = EdgeError::InvalidResponse("the body is too long");

pub(super) fn aborted_error() -> EdgeError {
    EdgeError::Unreachable("it stopped responding".to_owned())
}

/// A response body from the upstream or from another edge. Trailers are dropped.
pub struct UpstreamBody {
    body: Incoming,
    pub(crate) endpoint: Arc<Endpoint>,
    /// The link whose byte counter and rate limit apply to this body.
    link: Option<Arc<Link>>,
    /// Measures the rate of the frames in this body.
    pub(crate) rate_meter: Option<Arc<RateMeter>>,
    aborted: CancellationToken,
    /// The throttle delay before the link's rate limit allows the next read.
    throttle: Option<Pin<Box<tokio::time::Sleep>>>,
    /// Bytes that have arrived, but that the rate limit has not let through yet.
    withheld: Bytes,
    /// The timeout, which runs only while waiting for data.
    timeout: Option<BoxFuture<'static, EdgeError>>,
    /// Bytes that `read_exact` has received but not returned.
    unread: Bytes,
    meter: MinRateMeter,
    _guard: Option<Box<dyn Send>>,
    /// The request's span, which ends with the body.
    span: Span,
}

impl UpstreamBody {
    pub(super) fn new(
        body: Incoming,
        endpoint: Arc<Endpoint>,
        link: Option<Arc<Link>>,
        aborted: CancellationToken,
        span: Span,
    ) -> Self {
        Self {
            rate_meter: link.as_ref().map(|link| Arc::clone(&link.upstream_meter)),
            link,
            body,
            endpoint,
            aborted,
            throttle: None,
            withheld: Bytes::new(),
            timeout: None,
            unread: Bytes::new(),
            meter: MinRateMeter::default(),
            _guard: None,
            span,
        }
    }

    /// Takes the next piece of the withheld bytes, and charges it to the link.
    fn release_piece(&mut self) -> Frame<Bytes> {
        let link = self.link.as_ref();
        let max_len = link.map_or(usize::MAX, |link| link.max_piece_bytes());
        let piece = self.withheld.split_to(max_len.min(self.withheld.len()));
        let until = link.and_then(|link| link.count_bytes_and_throttle(piece.len()));
        self.throttle = until.map(|until| Box::pin(sleep_until(until)));
        Frame::data(piece)
    }

    /// Attaches a value that stays alive for as long as this body does.
    pub(crate) fn with_guard(mut self, guard: impl Send + 'static) -> Self {
        self._guard = Some(Box::new(guard));
        self
    }

    /// Returns the next bytes of the body, or `None` at its end.
    pub async fn next_piece(&mut self) -> Result<Option<Bytes>, EdgeError> {
        if !self.unread.is_empty() {
            return Ok(Some(std::mem::take(&mut self.unread)));
        }
        if self.is_end_stream() {
            return Ok(None);
        }
        let frame = self.frame().await.transpose()?;
        Ok(frame.and_then(|frame| frame.into_data().ok()))
    }

    /// Reads the whole body. Fails if it is longer than `max_bytes` or arrives too slowly.
    pub async fn read_all(mut self, max_bytes: usize) -> Result<Bytes, EdgeError> {
        let declared = usize::try_from(self.size_hint().lower()).unwrap_or(max_bytes);
        let mut all = BytesMut::with_capacity(declared.min(max_bytes));
        while let Some(piece) = self.next_piece_enforcing_min_rate().await? {
            if all.len() + piece.len() > max_bytes {
                return Err(LONG_BODY);
            }
            all.extend_from_slice(&piece);
        }
        Ok(all.freeze())
    }

    /// Passes the next `len` bytes of the body to `on_piece` as they arrive. Fails if the body ends before that or
    /// arrives too slowly.
    pub(crate) async fn read_exact(
        &mut self,
        mut len: usize,
        mut on_piece: impl FnMut(&[u8]),
    ) -> Result<(), EdgeError> {
        while len > 0 {
            if self.unread.is_empty() {
                let piece = self.next_piece_enforcing_min_rate().await?;
                self.unread = piece.ok_or(SHORT_BODY)?;
            }
            let piece = self.unread.split_to(self.unread.len().min(len));
            len -= piece.len();
            on_piece(&piece);
        }
        Ok(())
    }

    /// Works like [`Self::read_exact`], and measures the link's rate. The wait for a frame's header must not count for
    /// that, because it is the sender's time.
    pub(crate) async fn read_payload(
        &mut self,
        len: usize,
        mut on_piece: impl FnMut(&[u8]),
    ) -> Result<(), EdgeError> {
        let meter = self.rate_meter.clone();
        let transfer = meter.as_deref().map(RateMeter::begin_transfer);
        let measure = |piece: &[u8]| {
            if let Some(transfer) = &transfer {
                transfer.record(piece.len());
            }
            on_piece(piece);
        };
        self.read_exact(len, measure).await
    }

    /// Reads to the end of the body, so that the connection can be reused. Fails if there are further bytes.
    pub(crate) async fn expect_end(&mut self) -> Result<(), EdgeError> {
        match self.next_piece().await? {
            Some(_) => Err(LONG_BODY),
            None => Ok(()),
        }
    }

    async fn next_piece_enforcing_min_rate(&mut self) -> Result<Option<Bytes>, EdgeError> {
        let began = Instant::now();
        let grace = self.endpoint.response_timeout;
        let piece = self.next_piece().await?;
        if let Some(piece) = &piece {
            let metered = self
                .meter
                .add(began.elapsed(), piece.len(), grace, MIN_RATE);
            metered.or(Err(EdgeError::Timeout))?;
        }
        Ok(piece)
    }
}

/// Minimum rate in bytes per second at which a body must arrive in `read_all` and `read_exact`, because other requests
/// may be waiting for it. A slower body counts as a timeout.
const MIN_RATE: u64 = 128;

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = EdgeError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, EdgeError>>> {
        let this = self.get_mut();
        if let Some(delay) = &mut this.throttle {
            ready!(delay.poll_unpin(context));
            this.throttle = None;
        }
        if !this.withheld.is_empty() {
            return Poll::Ready(Some(Ok(this.release_piece())));
        }

        let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(context) else {
            let alarm = this.timeout.get_or_insert_with(|| {
                let over = this.aborted.clone().cancelled_owned();
                let over = timeout(this.endpoint.response_timeout, over);
                over.map(|over| over.map_or(EdgeError::Timeout, |()| aborted_error()))
                    .boxed()
            });
            let failure = ready!(alarm.poll_unpin(context));
            this.timeout = None;
            return Poll::Ready(Some(this.span.record(Err(failure))));
        };
        this.timeout = None;
        let frame = frame
            .transpose()
            .map_err(|error| EdgeError::unreachable(&error));
        let frame = this.span.record(frame)?;
        let Some(piece) = frame.and_then(|frame| frame.into_data().ok()) else {
            return Poll::Ready(None);
        };
        this.endpoint.update_last_response_time();
        this.withheld = piece;
        Poll::Ready(Some(Ok(this.release_piece())))
    }

    fn is_end_stream(&self) -> bool {
        self.withheld.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.body.size_hint().exact();
        let total = rest.map(|rest| rest.saturating_add(self.withheld.len() as u64));
        total.map(SizeHint::with_exact).unwrap_or_default()
    }
}
