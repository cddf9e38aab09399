//! Decides when a part of an upload is streamed, and whether the server has received a streamed part intact.
//!
//! A part's checksum goes into the request's headers, so it can be sent only once the whole part has arrived. The link
//! to the server is idle meanwhile. A part that arrives slowly is therefore streamed: its request starts early and has
//! no checksum. The ETag in the response must then be the part's MD5. Otherwise, the part is sent again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use glimpse_base::concurrency::spawn_blocking;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::body::md5_hex;
use crate::{Result, StoreError};

/// A part is streamed once it has been arriving for this long. A faster one would gain little, and with S3 its MD5 can
/// cost more CPU time than its SHA-256.
const SLOW_PART: Duration = Duration::from_millis(250);

/// How long a store streams no part after a wrong ETag. With some settings, such as SSE-KMS, no ETag is an MD5.
const PAUSE: Duration = Duration::from_hours(1);

/// The running request of a streamed part. Its result is the ETag.
pub(super) type StreamedPart = AbortOnDropHandle<Result<String>>;

/// When a store last returned a wrong ETag. All uploads to the store share it.
pub(super) type LastWrongEtag = Arc<Mutex<Option<Instant>>>;

/// The state of one upload.
pub(super) struct Streaming {
    last_wrong_etag: LastWrongEtag,
    /// Whether a streamed request has failed. That affects no other upload, because a stalled client can cause it.
    has_failed: AtomicBool,
}

impl Streaming {
    pub(super) fn new(last_wrong_etag: LastWrongEtag) -> Self {
        Self {
            last_wrong_etag,
            has_failed: AtomicBool::new(false),
        }
    }

    /// Returns whether an incomplete part that began to arrive at `began` should now be streamed.
    pub(super) fn should_start(&self, began: Instant) -> bool {
        began.elapsed() >= SLOW_PART
            && !self.has_failed.load(Ordering::Relaxed)
            && self
                .last_wrong_etag
                .lock()
                .is_none_or(|at| at.elapsed() >= PAUSE)
    }

    /// Waits for `request`, and compares its ETag with the MD5 of `blocks` if they are given. Returns the ETag, or `None`
    /// if the part must be sent again.
    pub(super) async fn confirm(
        &self,
        request: StreamedPart,
        blocks: Option<Vec<Bytes>>,
    ) -> Option<String> {
        let md5 = spawn_blocking(move || blocks.as_deref().map(md5_hex));
        let etag = match request.await.map_err(StoreError::unavailable).flatten() {
            Ok(etag) => etag,
            Err(error) => {
                self.has_failed.store(true, Ordering::Relaxed);
                tracing::debug!(%error, "the request for a streamed part failed; sending the part again");
                return None;
            }
        };

        if md5
            .await
            .ok()?
            .is_some_and(|md5| !etag.eq_ignore_ascii_case(&md5))
        {
            *self.last_wrong_etag.lock() = Some(Instant::now());
            tracing::info!(
                "the ETag of a streamed part is not its MD5; sending the part again, and streaming no part to that \
                 store for an hour"
            );
            return None;
        }
        Some(etag)
    }
}
