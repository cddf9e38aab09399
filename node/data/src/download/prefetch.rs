//! Prefetches the chunks after the end of a range for a client that reads consecutive ranges.

use std::{sync::Arc, time::Instant};

use glimpse_cache::{ChunkRef, Turn, chunk_len, chunk_offset};

use super::{locations::Locations, sequential::SequentialStream, source::ChunkSource};
use crate::{manifests::LoadedManifest, plane::DataPlane};

impl SequentialStream {
    /// Prefetches `count` chunks from index `first` on in the background, at a lower priority than reads that clients
    /// are waiting for.
    pub(crate) fn prefetch(
        self: &Arc<Self>,
        plane: &Arc<DataPlane>,
        known: &LoadedManifest,
        locations: &Arc<Locations>,
        first: u32,
        count: usize,
    ) {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let end = first
            .saturating_add(count)
            .min(known.manifest.chunk_count());
        let begin = first.max(self.0.lock().prefetched_until);
        for index in begin..end {
            if let ChunkRef::Data(name) = known.manifest.chunk(index)
                && !plane.cache.has_or_gets(name)
            {
                let limiter = locations.local_limiter();
                // If no prefetch permit is free, stop here. A later call fetches the remaining chunks.
                let Some(permit) = limiter.and_then(|limiter| limiter.room_ahead()) else {
                    return;
                };
                let offset = chunk_offset(index);
                let source =
                    ChunkSource::from_plane(Arc::clone(plane), Arc::clone(locations), name, offset);
                let source = Arc::new(source.into_prefetch());
                let len = chunk_len(known.manifest.length(), index);
                let (plane, stream) = (Arc::clone(plane), Arc::clone(self));
                tokio::spawn(async move {
                    let began = Instant::now();
                    let fetched = plane.cache.chunk(name, len, source, Turn::Ahead).await;
                    // Errors are ignored; the client that needs the chunk fetches it again.
                    if fetched.is_ok() {
                        stream.record_fetch_time(began.elapsed());
                    }
                    drop(permit);
                });
            }
            let mut state = self.0.lock();
            state.prefetched_until = state.prefetched_until.max(index + 1);
        }
    }
}
