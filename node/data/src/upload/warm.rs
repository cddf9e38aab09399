//! Leaves the chunks of a large upload in the cache (`cache.warm_uploads`).
//!
//! The store's writer is wrapped, so the cache gets the same buffers as the store and the hash threads. The chunks
//! become readable only after the upload has been committed.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, Keep, Manifest, ManifestName, PendingChunks, chunk_index};
use glimpse_model::import::STAGING;
use glimpse_store::{StoreError, Stored, Write};

use super::UploadJob;
use crate::{
    download::local_files::is_served_in_place, pipeline::max_upload_buffer_bytes, plane::DataPlane,
};

const CHUNK_BYTES: usize = CHUNK_SIZE as usize;

/// The chunks that an upload has offered to the cache. Dropping this value discards them.
pub(super) struct WarmUpload(Arc<PendingChunks>);

impl WarmUpload {
    /// Returns `None` if the upload must not be cached, or is declared to be small.
    pub(super) fn start(plane: &DataPlane, job: &UploadJob) -> Option<Self> {
        let config = &plane.config;
        let store = &job.store;
        let is_cached = store.name != STAGING
            && store.keep != Keep::Memory
            && !store.trusted
            && !is_served_in_place(plane, &store.name);
        let may_be_large = job
            .declared
            .is_none_or(|size| size > config.cache.large_image_size);
        // A stalled cache disk may hold only half of the upload's buffers, so that the upload continues with the rest.
        let window = config.limits.upload_window;
        let max_writes = window / max_upload_buffer_bytes(window).max(CHUNK_BYTES) / 2;
        (config.cache.warm_uploads && is_cached && may_be_large)
            .then(|| Self(PendingChunks::new(Arc::clone(&plane.cache), max_writes)))
    }

    /// Returns a writer that passes all data to `inner` and offers it to the cache.
    pub(super) fn tee_writer_into_cache(
        &self,
        plane: &DataPlane,
        declared: Option<u64>,
        inner: Box<dyn Write>,
    ) -> Box<dyn Write> {
        Box::new(WarmingWriter {
            inner,
            chunks: Arc::clone(&self.0),
            declared,
            large_image_size: plane.config.cache.large_image_size,
            offset: 0,
        })
    }

    /// Makes the chunks readable, and tracks the image so that the cache API can list and evict it.
    pub(super) async fn publish_cached_chunks(
        self,
        plane: &DataPlane,
        image: ImageId,
        name: ManifestName,
        manifest: &Manifest,
    ) {
        if manifest.length() > plane.config.cache.large_image_size {
            self.0.commit(manifest).await;
            let now = plane.registry.clock();
            plane.data.cached.note_fetched(image, name, None, now);
        }
    }
}

struct WarmingWriter {
    inner: Box<dyn Write>,
    chunks: Arc<PendingChunks>,
    declared: Option<u64>,
    large_image_size: u64,
    /// Number of bytes written so far.
    offset: u64,
}

impl WarmingWriter {
    /// Offers the whole chunks in `data` to the cache, once the image is known to be large.
    fn offer_to_cache(&mut self, mut data: Bytes) {
        while !data.is_empty() {
            let index = chunk_index(self.offset);
            let within = (self.offset % u64::from(CHUNK_SIZE)) as usize;
            let part = data.split_to(data.len().min(CHUNK_BYTES - within));
            self.offset += part.len() as u64;
            let ends_chunk = part.len() == CHUNK_BYTES || self.declared == Some(self.offset);
            let is_large = self.declared.unwrap_or(self.offset) > self.large_image_size;
            if within == 0 && ends_chunk && is_large {
                self.chunks.offer(index, part);
            }
        }
    }
}

#[async_trait]
impl Write for WarmingWriter {
    async fn write(&mut self, data: Bytes) -> Result<(), StoreError> {
        self.offer_to_cache(data.clone());
        self.inner.write(data).await
    }

    async fn finish(self: Box<Self>) -> Result<Stored, StoreError> {
        self.inner.finish().await
    }

    async fn abort(self: Box<Self>) -> Result<(), StoreError> {
        self.inner.abort().await
    }
}
