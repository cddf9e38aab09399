//! Caches an upload as it passes through the edge, so that the image need not be fetched back over the link. The cached
//! bytes become the image's data only if their hash matches the one that the upstream recorded.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use glimpse_cache::{CHUNK_SIZE, Keep, Manifest};
use glimpse_protocol::hashes::{Algorithm, ImageHashers};
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::{EdgePlane, Image, Reader, VerifiedBy, splitter::ChunkSplitter};
use crate::{caller::Caller, upstream::Priority};

/// Maximum number of upload buffers that wait to be hashed and cached.
const QUEUE_CAPACITY: usize = 16;

/// A background task that hashes and caches a copy of one upload.
pub(crate) struct Tee {
    /// The channel into which the upload's bytes are copied.
    pub(crate) input: mpsc::Sender<Bytes>,
    task: AbortOnDropHandle<Option<CapturedUpload>>,
}

struct CapturedUpload {
    manifest: Manifest,
    hashes: [(Algorithm, Vec<u8>); 2],
}

impl Tee {
    /// Starts the task. Returns `None` if `limits.concurrent_uploads` uploads are already being cached.
    pub(crate) fn new(plane: &Arc<EdgePlane>) -> Option<Self> {
        let permit = Arc::clone(&plane.images.tees).try_acquire_owned().ok()?;
        let plane = Arc::clone(plane);
        let (input, pieces) = mpsc::channel(QUEUE_CAPACITY);
        let task = glimpse_base::concurrency::spawn(async move {
            let _permit = permit;
            hash_and_cache_upload(&plane, pieces).await
        });
        Some(Self {
            input,
            task: AbortOnDropHandle::new(task),
        })
    }

    /// After the upstream has accepted the upload, makes the cached chunks the data of `image` if their hash matches
    /// its record. Data staged for an import has no hash yet, but its chunks stay cached and are later found by digest.
    pub(crate) async fn adopt_upload_if_hash_matches(
        self,
        plane: &Arc<EdgePlane>,
        caller: &Arc<Caller>,
        image: impl Future<Output = Option<Arc<Image>>>,
    ) {
        drop(self.input);
        let upload = tokio::time::timeout(plane.config.edge.health_timeout, self.task);
        let (Ok(Ok(Some(upload))), Some(image)) = tokio::join!(upload, image) else {
            return;
        };
        if upload.manifest.length() != image.size() {
            return;
        }
        let matches = |algorithm: Algorithm, expected: &str| {
            let mut hashes = upload.hashes.iter().filter(|(used, _)| *used == algorithm);
            hashes.any(|(_, hash)| hex::encode(hash).eq_ignore_ascii_case(expected))
        };
        if let Some((algorithm, expected)) = image.attributes.strongest_checksum()
            && matches(algorithm, expected)
        {
            image.mark_verified(upload.manifest, VerifiedBy::from_algorithm(algorithm));
        } else if let Some(checksum) = &image.attributes.checksum
            && matches(Algorithm::Md5, checksum)
        {
            // The MD5 matches, but the record's stronger hash uses another algorithm. Verify it from the cached chunks.
            for index in 0..image.chunk_count() {
                image.record_chunk_digest(index, upload.manifest.chunk(index));
            }
            Reader::new(plane, caller, Arc::clone(&image), Priority::Bulk).verify_in_background();
        }
    }
}

async fn hash_and_cache_upload(
    plane: &EdgePlane,
    mut pieces: mpsc::Receiver<Bytes>,
) -> Option<CapturedUpload> {
    // Guess that the upstream hashes with this edge's algorithm. The image record reveals that only after the upload.
    let algorithm = plane.config.api.hashing_algorithm;
    let pieces = stream::poll_fn(|context| pieces.poll_recv(context));
    let mut splitter = ChunkSplitter::new(pieces.map(Ok::<_, !>));
    let Ok(mut chunk) = splitter.next(CHUNK_SIZE).await;
    // Start the hashing threads only once data arrives, because the upstream may reject the upload before its body.
    if chunk.is_empty() {
        return None;
    }
    let mut manifest = Manifest::default();
    let hashes = ImageHashers::start(algorithm).ok()?;
    while !chunk.is_empty() {
        let len = chunk.len() as u32;
        hashes.update(&chunk).await.ok()?;
        manifest.append(plane.cache.keep(vec![chunk], Keep::Both).await.ok()?, len)?;
        Ok(chunk) = splitter.next(CHUNK_SIZE).await;
    }
    let (md5, hash) = hashes.finish().await.ok()?;
    Some(CapturedUpload {
        manifest,
        hashes: [(Algorithm::Md5, md5), (algorithm, hash)],
    })
}
