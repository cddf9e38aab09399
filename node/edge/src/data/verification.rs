//! Verifies an image that has no manifest, by hashing all its chunks in order and comparing the result with the hash in
//! its record.
//!
//! Each image has at most one shared verification task, which is cancelled when no reader waits for it. Chunks that
//! were fetched until then stay cached.

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use glimpse_protocol::hashes::{Algorithm, Hashers};
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio_util::task::AbortOnDropHandle;

use super::{Proof, Reader, Run};
use crate::{Failure, upstream::Priority};

type Work = BoxFuture<'static, Result<(), Failure>>;

/// The shared verification task of an image, if one is running.
#[derive(Default)]
pub(super) struct Proving(Mutex<Option<(WeakShared<Work>, AbortHandle)>>);

impl Proof {
    /// Returns the verification level that a hash with this algorithm gives.
    pub(super) fn by(algorithm: Algorithm) -> Self {
        match algorithm == Algorithm::Md5 {
            true => Self::Checksum,
            false => Self::Hash,
        }
    }
}

impl Reader {
    /// Starts verifying the image, or joins the verification in progress. The task runs while the returned future or a
    /// clone of it exists.
    pub(crate) fn prove(&self) -> Shared<Work> {
        let mut proving = self.image.proving.0.lock();
        let running = proving.as_ref().filter(|(_, task)| !task.is_finished());
        if let Some(running) = running.and_then(|(work, _)| work.upgrade()) {
            return running;
        }
        let priority = if self.priority == Priority::Prefetch {
            Priority::Prefetch
        } else {
            Priority::Bulk
        };
        let reader = Self {
            for_peer: false,
            ..self.at(priority)
        };
        let task = AbortOnDropHandle::new(tokio::spawn(prove(reader)));
        let handle = task.abort_handle();
        let work = task
            .map(|ended| ended.unwrap_or(Err(Failure::Busy)))
            .boxed()
            .shared();
        *proving = work.downgrade().zip(Some(handle));
        work
    }

    /// Verifies the image in the background once all its chunks have arrived, because no reader may be waiting for the
    /// result. Does nothing if the image is so large that chunks might have to be fetched again.
    pub(super) fn prove_aside(&self) {
        if self.edge.has_room_for(&self.image) {
            tokio::spawn(self.prove());
        }
    }
}

async fn prove(reader: Reader) -> Result<(), Failure> {
    if reader.image.proof().is_some() {
        return Ok(());
    }
    let hashing = Hashing::start(&reader)?;
    let mut chunks = Run::new(reader.clone(), 0..reader.image.count());
    while let Some(chunk) = chunks.next().await? {
        hashing.take(&chunk.bytes).await?;
    }
    hashing.conclude(&reader).await
}

/// Computes the hash of an image's chunks, together with a manifest of exactly the bytes that were hashed.
pub(crate) struct Hashing(Hashers);

impl Hashing {
    fn start(reader: &Reader) -> Result<Self, Failure> {
        let (algorithm, _) = reader
            .image
            .facts
            .hash()
            .ok_or(Failure::Unfit("it has no hash"))?;
        Hashers::start(None, Some(algorithm))
            .map(Self)
            .or(Err(Failure::Busy))
    }

    async fn take(&self, chunk: &Bytes) -> Result<(), Failure> {
        self.0.update(chunk).await.or(Err(Failure::Busy))
    }

    async fn conclude(self, reader: &Reader) -> Result<(), Failure> {
        let (image, digests) = (&reader.image, self.0.finish().await.or(Err(Failure::Busy))?);
        let made = hex::encode(digests.signed);
        match image
            .facts
            .hash()
            .filter(|(_, wanted)| made.eq_ignore_ascii_case(wanted))
        {
            Some((algorithm, _)) if image.prove(digests.manifest, Proof::by(algorithm)) => {
                tracing::info!(image.id = %image.id, hash = algorithm.as_str(), "an image is verified");
                Ok(())
            }
            Some(_) | None => Err(reader.edge.discard(image)),
        }
    }
}

/// How a full download of an unverified image gets verified.
pub(crate) enum Witness {
    /// By the verification task that all readers share. It runs ahead of the client for as long as this value exists.
    Shared { _running: Shared<Work> },
    /// By hashing the bytes as they are sent. This is for large images, where chunks fetched ahead of a slow client
    /// would be evicted before it needs them.
    Own(Hashing),
}

impl Witness {
    pub(crate) fn of(reader: &Reader) -> Result<Self, Failure> {
        match reader.edge.has_room_for(&reader.image) {
            true => Ok(Self::Shared {
                _running: reader.prove(),
            }),
            false => Hashing::start(reader).map(Self::Own),
        }
    }

    /// Feeds the next chunk to the verification.
    pub(crate) async fn take(&self, chunk: &Bytes) -> Result<(), Failure> {
        match self {
            Self::Shared { .. } => Ok(()),
            Self::Own(hashing) => hashing.take(chunk).await,
        }
    }

    /// Completes the verification after the last chunk, and returns its result.
    pub(crate) async fn conclude(self, reader: &Reader) -> Result<(), Failure> {
        match self {
            // This restarts the verification if the shared task failed because of another client's token.
            Self::Shared { _running } => reader.prove().await,
            Self::Own(hashing) => hashing.conclude(reader).await,
        }
    }
}
