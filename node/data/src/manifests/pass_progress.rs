//! Publishes the progress of an image's first read, so that clients can stream the data while its manifest is being
//! computed.
//!
//! The last chunk is published only after the whole image has been validated and recorded. If the data is rejected in
//! the end, those downloads are aborted, and no client mistakes them for complete.

use std::sync::Arc;

use glimpse_cache::{CHUNK_SIZE, ChunkRef, Manifest, ManifestName, chunk_len};
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::loaded::{LoadedManifest, ManifestError};

/// The progress and outcome of one full read of an image that computes its manifest, shared with waiting downloads.
pub struct PassProgress {
    length: u64,
    state: watch::Sender<PassState>,
    demand: Mutex<Demand>,
}

/// What the callers want from a pass. The highest demand so far applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Demand {
    /// Nobody waits, so the pass reads slowly and leaves the CPUs and the store to requests.
    #[default]
    Background,
    /// A caller waits for the manifest or the hashes, and will not read the data through the cache.
    Hashes,
    /// A caller will read the data, so the pass caches it.
    Data,
    /// A download that Glance would start at once follows the pass, which therefore does not wait for a permit.
    Download,
}

#[derive(Default)]
struct PassState {
    found: Manifest,
    /// Whether a retry from another location returned chunks that differ from those already published to downloads.
    differs: bool,
    outcome: Option<Result<Arc<LoadedManifest>, ManifestError>>,
}

impl PassProgress {
    /// Creates the initial state for an image of `length` bytes.
    pub(crate) fn new(length: u64) -> Self {
        Self {
            length,
            state: watch::Sender::default(),
            demand: Mutex::default(),
        }
    }

    pub(crate) fn demand(&self) -> Demand {
        *self.demand.lock()
    }

    pub(crate) fn raise_demand(&self, demand: Demand) {
        let mut current = self.demand.lock();
        *current = demand.max(*current);
    }

    /// Returns the image size in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Waits until the chunk at `index` (which must be in range) may be served, and returns its manifest entry.
    pub async fn chunk(&self, index: u32) -> Result<ChunkRef, ManifestError> {
        let is_last = (u64::from(index) + 1) * u64::from(CHUNK_SIZE) >= self.length;
        let mut state = self.state.subscribe();
        let is_ready = |state: &PassState| {
            let found = !is_last && index < state.found.chunk_count();
            found || state.differs || state.outcome.is_some()
        };
        let state = state
            .wait_for(is_ready)
            .await
            .map_err(|_| manifest_computation_stopped_error())?;
        match &state.outcome {
            _ if state.differs => Err(ManifestError::Differs),
            Some(Err(error)) => Err(error.clone()),
            Some(Ok(known)) => Ok(known.manifest.chunk(index)),
            None => Ok(state.found.chunk(index)),
        }
    }

    /// Returns the computed manifest or the error, or `None` if the image is still being read.
    pub fn ended(&self) -> Option<Result<Arc<LoadedManifest>, ManifestError>> {
        self.state.borrow().outcome.clone()
    }

    /// Waits until the image has been read, and returns the computed manifest or the error.
    pub async fn outcome(&self) -> Result<Arc<LoadedManifest>, ManifestError> {
        let mut state = self.state.subscribe();
        let ended = state.wait_for(|state| state.outcome.is_some()).await;
        let outcome = ended.ok().and_then(|state| state.outcome.clone());
        outcome.unwrap_or_else(|| Err(manifest_computation_stopped_error()))
    }

    /// Publishes the digest of the chunk at `index`, which has `len` bytes. A retry from another location starts again
    /// at index 0, so a repeated index is compared with the digest published before.
    pub fn publish_chunk(&self, index: u32, chunk: ChunkRef, len: u32) {
        self.state.send_modify(|state| {
            if index < state.found.chunk_count() {
                state.differs |= state.found.chunk(index) != chunk;
            } else if state.found.append(chunk, len).is_none() {
                state.differs = true;
            }
        });
    }

    /// Hands the computed manifest or the error to all waiters. Only the first call has an effect.
    pub(crate) fn publish_outcome(&self, outcome: Result<Arc<LoadedManifest>, ManifestError>) {
        self.state.send_modify(|state| {
            state.outcome.get_or_insert(outcome);
            state.found = Manifest::default();
        });
    }
}

fn manifest_computation_stopped_error() -> ManifestError {
    ManifestError::Task("the computation of the manifest has stopped".into())
}

/// The chunk digests of an image, either complete or still being computed.
#[derive(Clone)]
pub enum ChunkDigests {
    /// The whole manifest is available.
    Known(Arc<LoadedManifest>),
    /// The digests arrive as the image is read for the first time.
    Coming(Arc<PassProgress>),
}

impl ChunkDigests {
    /// Stands in for the digests of an image of `length` bytes whose pass has not been started. It yields no chunk.
    pub(crate) fn not_started(length: u64) -> Self {
        let progress = PassProgress::new(length);
        progress.publish_outcome(Err(ManifestError::Missing));
        Self::Coming(Arc::new(progress))
    }

    /// Returns the image size in bytes.
    pub fn length(&self) -> u64 {
        match self {
            Self::Known(known) => known.manifest.length(),
            Self::Coming(progress) => progress.length(),
        }
    }

    /// Returns the strong ETag of the data, or `None` if the digests are being streamed.
    pub fn etag(&self) -> Option<HeaderValue> {
        match self {
            Self::Known(known) => Some(known.etag.clone()),
            Self::Coming(_) => None,
        }
    }

    /// Returns the manifest's digest if the manifest is complete by now.
    pub fn manifest(&self) -> Option<ManifestName> {
        match self {
            Self::Known(known) => Some(known.name),
            Self::Coming(progress) => Some(progress.ended()?.ok()?.name),
        }
    }

    /// Waits until the chunk at `index` (which must be in range) may be served, and returns its manifest entry.
    pub async fn chunk(&self, index: u32) -> Result<ChunkRef, ManifestError> {
        match self {
            Self::Known(known) => Ok(known.manifest.chunk(index)),
            Self::Coming(progress) => progress.chunk(index).await,
        }
    }

    /// Returns the length in bytes of the chunk at `index`, or 0 past the end of the image.
    pub fn chunk_len(&self, index: u32) -> u32 {
        chunk_len(self.length(), index)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use glimpse_cache::ChunkName;

    use super::*;

    fn chunk(byte: u8) -> ChunkRef {
        ChunkRef::Data(ChunkName([byte; 32]))
    }

    #[test]
    fn last_chunk_is_withheld_until_manifest_is_computed() {
        let progress = PassProgress::new(2 * u64::from(CHUNK_SIZE) + 1);
        let poll = |index| progress.chunk(index).now_or_never();
        assert!(poll(0).is_none());
        for (index, len) in [(0, CHUNK_SIZE), (1, CHUNK_SIZE), (2, 1)] {
            progress.publish_chunk(index, chunk(7), len);
        }
        assert_eq!(poll(1).unwrap().unwrap(), chunk(7));
        assert!(poll(2).is_none() && progress.outcome().now_or_never().is_none());
        progress.publish_chunk(0, chunk(7), CHUNK_SIZE);
        assert_eq!(poll(1).unwrap().unwrap(), chunk(7));
        progress.publish_chunk(1, chunk(8), CHUNK_SIZE);
        assert!(matches!(poll(0), Some(Err(ManifestError::Differs))));
        progress.publish_outcome(Err(ManifestError::Lost));
        progress.publish_outcome(Err(ManifestError::Busy));
        assert!(matches!(progress.ended(), Some(Err(ManifestError::Lost))));
    }
}
