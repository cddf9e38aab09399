//! Serves image data directly from a store, without verifying or caching it: from a trusted store
//! (`[[stores]] cache = "trust"`), or a range of an image without a hash (`manifests::early`).

use std::{
    ops::Range,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{Stream as _, StreamExt as _, stream::BoxStream};
use glimpse_base::ImageId;
use glimpse_cache::overlapping_chunks;
use glimpse_http::slots::Slot;
use glimpse_protocol::chunk_use::{ChunkUse, Phase};
use glimpse_store::StoreError;
use http_body::{Body, Frame, SizeHint};
use tokio::time::timeout;

use super::recents::RecentDownload;
use crate::{plane::DataPlane, stores::locations::ReadLocation};

/// A response body that streams a byte range directly from a store.
pub struct TrustedBody {
    plane: Arc<DataPlane>,
    image: ImageId,
    chunks: Arc<ChunkUse>,
    /// The first piece, which was read before the response started.
    first: Option<Bytes>,
    rest: BoxStream<'static, Result<Bytes, StoreError>>,
    sent_bytes: u64,
    /// Bytes still to be sent.
    left: u64,
    /// Counts this download against the limit on concurrent downloads until the body is dropped.
    _permit: Option<Slot>,
}

impl TrustedBody {
    /// Creates a body for `range`, which must be within the image. Waits for the first bytes, so that an immediate
    /// failure can still be reported with an HTTP status.
    pub async fn open(
        plane: Arc<DataPlane>,
        image: ImageId,
        location: &ReadLocation,
        range: Range<u64>,
        chunks: Arc<ChunkUse>,
    ) -> Result<Self, StoreError> {
        let left = range.end - range.start;
        let all = overlapping_chunks(&range);
        let time_limit = plane.config.cache.fill_timeout;
        chunks.enter(Phase::Reading);
        let first_read = timeout(time_limit, async {
            let mut rest = match left {
                0 => futures_util::stream::empty().boxed(),
                _ => location.store.get(&location.url, range).await?,
            };
            let first = rest.next().await.transpose()?;
            Ok((first, rest))
        });
        let too_slow =
            |_| StoreError::unavailable(format!("the read took longer than {time_limit:?}"));
        let (first, rest) = first_read.await.map_err(too_slow)??;
        chunks.record_bypass(all, &location.name);
        Ok(Self {
            plane,
            image,
            chunks,
            first,
            rest,
            sent_bytes: 0,
            left,
            _permit: None,
        })
    }

    /// Makes the body hold the download permit `slot` until it is dropped, and counts the download as started.
    pub(crate) fn holding(mut self, slot: Slot) -> Self {
        self.plane.data.metrics.download_begun.inc();
        self._permit = Some(slot);
        self
    }
}

impl Drop for TrustedBody {
    fn drop(&mut self) {
        self.chunks.record_end(self.sent_bytes);
        self.plane.data.downloads.recents.record(RecentDownload {
            image: self.image,
            at: self.plane.registry.clock(),
            chunks: Arc::clone(&self.chunks),
        });
    }
}

impl Body for TrustedBody {
    type Data = Bytes;
    type Error = StoreError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StoreError>>> {
        let this = self.get_mut();
        if this.left == 0 {
            return Poll::Ready(None);
        }
        let next = if let Some(first) = this.first.take() {
            Some(Ok(first))
        } else {
            this.chunks.enter(Phase::Reading);
            ready!(Pin::new(&mut this.rest).poll_next(cx))
        };
        this.chunks.enter(Phase::Sending);
        let truncated = || StoreError::Damaged("the object ends too early".to_owned());
        let part = next.unwrap_or_else(|| Err(truncated())).and_then(|part| {
            let left = this.left.checked_sub(part.len() as u64);
            this.left = left.ok_or_else(|| {
                StoreError::Damaged("the store returned more data than requested".to_owned())
            })?;
            Ok(part)
        });
        let metrics = &this.plane.data.metrics;
        if let Err(error) = &part {
            this.left = 0;
            this.chunks.record_failure(error);
            metrics.download_broken.inc();
            let throttle = &this.plane.data.log_throttle;
            if throttle.should_log(this.image, "broken off") {
                tracing::error!(image.id = %this.image, %error, "download aborted");
            }
        }
        let part = part?;
        this.sent_bytes += part.len() as u64;
        metrics.download_bytes.inc_by(part.len() as u64);
        Poll::Ready(Some(Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}
