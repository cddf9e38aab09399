//! The proof of an image without a manifest: all its chunks, in order, against the hash of its record.
//!
//! There is one at a time for an image, and it ends when nobody waits for it. What came till then stays.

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
        match algorithm {
            Algorithm::Md5 => Self::Checksum,
            Algorithm::Sha1
            | Algorithm::Sha224
            | Algorithm::Sha256
            | Algorithm::Sha384
            | Algorithm::Sha512
            | Algorithm::Sha512_224
            | Algorithm::Sha512_256
            | Algorithm::Sha3_224
            | Algorithm::Sha3_256
            | Algorithm::Sha3_384
            | Algorithm::Sha3_512
            | Algorithm::Blake2b
            | Algorithm::Blake2s => Self::Hash,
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

    /// All chunks have come, in whatever order: nobody may be waiting for the proof.
    pub(super) fn prove_aside(&self) {
        tokio::spawn(self.prove());
    }
}

async fn prove(reader: Reader) -> Result<(), Failure> {
    let image = &reader.image;
    let (None, Some((algorithm, wanted))) = (image.proof(), image.facts.hash()) else {
        return image.check();
    };
    // With the manifest of the very bytes that are hashed.
    let hashers = Hashers::start(None, Some(algorithm)).or(Err(Failure::Busy))?;
    let mut chunks = Run::new(reader.clone(), 0..image.count());
    while let Some(chunk) = chunks.next().await? {
        hashers.update(&chunk.bytes).await.or(Err(Failure::Busy))?;
    }
    let digests = hashers.finish().await.or(Err(Failure::Busy))?;
    let agrees = hex::encode(digests.signed).eq_ignore_ascii_case(wanted);
    if !(agrees && image.prove(digests.manifest, Proof::by(algorithm))) {
        return Err(reader.edge.discard(image));
    }
    tracing::info!(image.id = %image.id, hash = algorithm.as_str(), "an image is verified");
    Ok(())
}
