//! The proof of an image without a manifest: all its chunks, in order, against the hash of its record.
//!
//! There is one at a time for an image, and it ends when nobody waits for it. What came till then stays.

use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio_util::task::AbortOnDropHandle;

use super::{Proof, Reader, Run};
use crate::{
    data::hashes::{Algorithm, Hashers},
    edge::{Failure, upstream::Priority},
};

type Work = BoxFuture<'static, Result<(), Failure>>;

/// The one that runs.
#[derive(Default)]
pub(super) struct Proving(Mutex<Option<(WeakShared<Work>, AbortHandle)>>);

impl Proof {
    /// That of a hash.
    pub(super) fn by(algorithm: Algorithm) -> Self {
        match algorithm == Algorithm::Md5 {
            true => Self::Checksum,
            false => Self::Hash,
        }
    }
}

impl Reader {
    /// Begins the proof, or joins it; it runs while this is kept.
    pub(in crate::edge) fn prove(&self) -> Shared<Work> {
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

    /// All chunks have come, in whatever order: nobody may be waiting for the proof. Not where they would have to come again.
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

/// The hash of an image's chunks, with the manifest of the very bytes that are hashed.
pub(in crate::edge) struct Hashing(Hashers);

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

/// How a read of a whole image comes by its proof.
pub(in crate::edge) enum Witness {
    /// By the one of all readers, which runs ahead while this is kept.
    Shared { _running: Shared<Work> },
    /// By its own bytes: what ran ahead of a slow client would be gone from the cache when it is due.
    Own(Hashing),
}

impl Witness {
    pub(in crate::edge) fn of(reader: &Reader) -> Result<Self, Failure> {
        match reader.edge.has_room_for(&reader.image) {
            true => Ok(Self::Shared {
                _running: reader.prove(),
            }),
            false => Hashing::start(reader).map(Self::Own),
        }
    }

    /// The next chunk.
    pub(in crate::edge) async fn take(&self, chunk: &Bytes) -> Result<(), Failure> {
        match self {
            Self::Shared { .. } => Ok(()),
            Self::Own(hashing) => hashing.take(chunk).await,
        }
    }

    /// That was the last one.
    pub(in crate::edge) async fn conclude(self, reader: &Reader) -> Result<(), Failure> {
        match self {
            // Anew, if the one that ran beside this has failed by another's token.
            Self::Shared { _running } => reader.prove().await,
            Self::Own(hashing) => hashing.conclude(reader).await,
        }
    }
}
