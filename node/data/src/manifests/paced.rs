//! Lets the updater run a manifest pass (`pass`) in slices. Such a pass also records the hashes that an image lacks.
//!
//! It is not in the table of jobs, and advances only while the updater reads a slice. Clients never join it, so neither a
//! paused updater nor its failures can hold up a download.

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::Poll,
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_model::image::Image;
use glimpse_store::StoreError;

use super::{ManifestError, checks::find_length, pass::ManifestPass, pass_progress::PassProgress};
use crate::{
    plane::DataPlane,
    stores::{
        locations::Locations,
        read_limiter::{ReadLimiter, Reader},
    },
};

/// Why a pass has recorded nothing.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub struct PassFailure {
    /// What a client may learn.
    pub(super) error: ManifestError,
    /// What went wrong at the last location, for the operator.
    pub(super) cause: String,
    /// Whether every location has wrong or unsafe data, so that another pass would fail too.
    pub is_final: bool,
}

impl PassFailure {
    /// Returns a failure after which another pass may succeed.
    pub fn temporary(cause: impl ToString) -> Self {
        Self {
            error: ManifestError::Lost,
            cause: cause.to_string(),
            is_final: false,
        }
    }
}

impl From<ManifestError> for PassFailure {
    fn from(error: ManifestError) -> Self {
        Self {
            cause: error.to_string(),
            is_final: false,
            error,
        }
    }
}

/// A pass over one image that has not ended yet.
pub struct PacedPass {
    /// The image's record when the pass began.
    pub image: Arc<Image>,
    work: BoxFuture<'static, Result<(), PassFailure>>,
    bytes: Arc<AtomicU64>,
    limiter: Option<Arc<ReadLimiter>>,
}

/// A part of a pass.
pub struct Slice {
    /// How much data was read.
    pub bytes: u64,
    /// Whether the pass has ended, and has recorded its result.
    pub is_last: bool,
}

impl PacedPass {
    /// Prepares a pass. It reads nothing yet.
    pub fn new(plane: &Arc<DataPlane>, image: &Arc<Image>) -> Self {
        let locations = Locations::of(image, &plane.stores, &[]);
        let limiter = locations.limiters.as_ref().map(|(own, _)| Arc::clone(own));
        let bytes = Arc::<AtomicU64>::default();
        let work = {
            let (plane, image, bytes) = (Arc::clone(plane), Arc::clone(image), Arc::clone(&bytes));
            async move {
                let length = find_length(&plane, &image).await?;
                let pass = ManifestPass {
                    plane,
                    image,
                    progress: Arc::new(PassProgress::new(length)),
                    paced_bytes: Some(bytes),
                };
                pass.compute(&locations).await.map(drop)
            }
        };
        Self {
            image: Arc::clone(image),
            work: work.boxed(),
            bytes,
            limiter,
        }
    }

    /// Reads about `size` more bytes, at a lower priority than the store's clients. Do not call it again after the last
    /// slice or a failure.
    pub async fn read(&mut self, size: u64, timeout: Duration) -> Result<Slice, PassFailure> {
        let Self {
            work,
            bytes,
            limiter,
            ..
        } = self;
        let reading = async {
            let _permit = match limiter {
                Some(limiter) => Some(limiter.take(&Reader::BACKGROUND).await),
                None => None,
            };
            poll_fn(|context| match work.poll_unpin(context) {
                Poll::Pending if bytes.load(Ordering::Relaxed) >= size => Poll::Ready(Ok(false)),
                polled @ (Poll::Pending | Poll::Ready(_)) => polled.map_ok(|()| true),
            })
            .await
        };
        let read = tokio::time::timeout(timeout, reading).await;
        let is_last = read.map_err(|_| PassFailure::temporary(StoreError::silent(timeout)))??;
        let bytes = bytes.swap(0, Ordering::Relaxed);
        Ok(Slice { bytes, is_last })
    }
}
