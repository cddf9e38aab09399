//! Verifies an image that has no manifest, by hashing all its chunks in order and comparing the result with the hash in
//! its record.
//!
//! Each image has at most one shared verification task, which is cancelled when no reader waits for it. Chunks that
//! were fetched until then stay cached.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use glimpse_protocol::hashes::{Algorithm, Hashers};
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio_util::task::AbortOnDropHandle;

use super::{ChunkStream, Reader, VerifiedBy};
use crate::{error::EdgeError, upstream::Priority};

type VerificationFuture = BoxFuture<'static, Result<(), EdgeError>>;

/// The shared verification task of an image, if one is running.
#[derive(Default)]
pub(super) struct VerificationTask(Mutex<Option<(WeakShared<VerificationFuture>, AbortHandle)>>);

fn join_unless_finished(
    (work, task): &(WeakShared<VerificationFuture>, AbortHandle),
) -> Option<Shared<VerificationFuture>> {
    if task.is_finished() {
        None
    } else {
        work.upgrade()
    }
}

impl VerifiedBy {
    /// Returns the verification level that a hash with this algorithm gives.
    pub(super) fn from_algorithm(algorithm: Algorithm) -> Self {
        if algorithm == Algorithm::Md5 {
            Self::Checksum
        } else {
            Self::Hash
        }
    }
}

impl Reader {
    /// Starts verifying the image, or joins the verification in progress. The task runs while the returned future or a
    /// clone of it exists.
    pub fn start_or_join_verification(&self) -> Shared<VerificationFuture> {
        let mut current = self.image.verification.0.lock();
        if let Some(running) = current.as_ref().and_then(join_unless_finished) {
            return running;
        }
        // Hashing a whole image must not compete with interactive reads, so use bulk priority or lower.
        let priority = self.priority.max(Priority::Bulk);
        let reader = Self::new(&self.plane, &self.caller, Arc::clone(&self.image), priority);
        let task = AbortOnDropHandle::new(glimpse_base::concurrency::spawn(
            glimpse_base::trace::propagate(verify_image(reader)),
        ));
        let handle = task.abort_handle();
        let work = task
            .map(|ended| ended.unwrap_or(Err(EdgeError::Busy)))
            .boxed()
            .shared();
        *current = work.downgrade().zip(Some(handle));
        work
    }

    /// Joins the verification in progress, if there is one.
    pub(crate) fn running_verification(&self) -> Option<Shared<VerificationFuture>> {
        let current = self.image.verification.0.lock();
        current.as_ref().and_then(join_unless_finished)
    }

    /// Starts a verification that keeps running even if no reader waits for it. Call it once all chunks have arrived.
    /// Does nothing if the image is so large that its chunks might have been evicted and need fetching again.
    pub(super) fn verify_in_background(&self) {
        if self.plane.fits_in_cache(&self.image) {
            glimpse_base::concurrency::spawn(self.start_or_join_verification());
        }
    }
}

async fn verify_image(reader: Reader) -> Result<(), EdgeError> {
    if reader.image.verification_and_etag().is_some() {
        return Ok(());
    }
    let hasher = ImageHasher::start(&reader)?;
    let mut chunks = ChunkStream::new(reader.clone(), 0..reader.image.chunk_count());
    while let Some(chunk) = chunks.next().await? {
        hasher.update(&chunk.bytes).await?;
    }
    hasher.finish(&reader).await
}

/// Computes the hash of an image's chunks, together with a manifest of exactly the bytes that were hashed.
pub struct ImageHasher(Hashers);

impl ImageHasher {
    /// Starts to compute the strongest hash that the image's record has.
    pub fn start(reader: &Reader) -> Result<Self, EdgeError> {
        let hash = reader.image.attributes.strongest_checksum();
        let (algorithm, _) = hash.ok_or(EdgeError::Uncacheable("it has no hash"))?;
        let hashers = Hashers::start(None, Some(algorithm));
        hashers.map(Self).or(Err(EdgeError::Busy))
    }

    /// Adds the next chunk.
    pub async fn update(&self, chunk: &Bytes) -> Result<(), EdgeError> {
        self.0.update(chunk).await.or(Err(EdgeError::Busy))
    }

    /// Compares the hash with the record's, and marks the image as verified if they are equal.
    pub async fn finish(self, reader: &Reader) -> Result<(), EdgeError> {
        let image = &reader.image;
        let digests = self.0.finish().await.or(Err(EdgeError::Busy))?;
        if let Some((algorithm, expected)) = image.attributes.strongest_checksum()
            && hex::encode(digests.signed).eq_ignore_ascii_case(expected)
            && image.mark_verified(digests.manifest, VerifiedBy::from_algorithm(algorithm))
        {
            tracing::info!(image.id = %image.id, hash = algorithm.as_str(), "verified an image");
            return Ok(());
        }
        Err(reader.plane.discard_corrupt_image(image))
    }
}

/// How a full download of an unverified image gets verified.
pub(crate) enum DownloadVerifier {
    /// Uses the image's shared verification task, which reads ahead of the client for as long as this value exists.
    Shared {
        _running: Shared<VerificationFuture>,
    },
    /// Hashes the bytes as they are sent to the client. This is for large images, where chunks fetched ahead of a slow
    /// client would be evicted before it needs them.
    Inline(ImageHasher),
}

impl DownloadVerifier {
    pub(crate) fn new(reader: &Reader) -> Result<Self, EdgeError> {
        if reader.plane.fits_in_cache(&reader.image) {
            Ok(Self::Shared {
                _running: reader.start_or_join_verification(),
            })
        } else {
            ImageHasher::start(reader).map(Self::Inline)
        }
    }

    /// Feeds the next chunk to the verification.
    pub(crate) async fn update(&self, chunk: &Bytes) -> Result<(), EdgeError> {
        match self {
            Self::Shared { .. } => Ok(()),
            Self::Inline(hasher) => hasher.update(chunk).await,
        }
    }

    /// Completes the verification after the last chunk, and returns its result.
    pub(crate) async fn finish(self, reader: &Reader) -> Result<(), EdgeError> {
        match self {
            // If the shared task failed because it used another client's token, verify again with this client's.
            Self::Shared { _running } => reader.start_or_join_verification().await,
            Self::Inline(hasher) => hasher.finish(reader).await,
        }
    }
}
