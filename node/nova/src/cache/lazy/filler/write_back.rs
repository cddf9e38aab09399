//! Syncs the chunks that no guest has asked for, and drops them and their source chunks from the page cache.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, atomic::Ordering},
};

use glimpse_edge::upstream::Priority;
use parking_lot::Mutex;

use super::Filler;
use crate::cache::{blocking, lazy::error::LazyError, page_cache::Unsynced};

/// What the background fetch has put into the page cache since the last sync.
#[derive(Default)]
pub(super) struct WriteBack {
    chunks: Unsynced,
    /// The source chunks, which may be in the chunk cache's files.
    sources: Mutex<BTreeSet<u32>>,
}

impl WriteBack {
    pub(super) fn record_source(&self, index: u32) {
        self.sources.lock().insert(index);
    }
}

impl Filler {
    /// Fills a chunk that no guest waits for. Waits if the disk has fallen behind.
    pub(super) async fn fill_in_background(self: &Arc<Self>, index: u32) -> Result<(), LazyError> {
        // The pages of a chunk stay if a guest or the boot set has needed any of it.
        let is_unneeded = self.backing.has_nothing_of(index);
        self.fill_chunk(index, Priority::Prefetch).await?;
        if is_unneeded {
            let filler = Arc::clone(self);
            let sync = move |chunks| filler.sync(chunks);
            // After a failure the chunks are missing again, which the completion notices at its end.
            drop(self.write_back.chunks.add(index, sync).await);
        }
        Ok(())
    }

    /// Syncs all that has been written. Returns false if that fails.
    pub(super) async fn sync_rest(self: &Arc<Self>) -> bool {
        let filler = Arc::clone(self);
        let sync = move || filler.sync(filler.write_back.chunks.take());
        blocking(sync).await.is_ok()
    }

    fn sync(&self, unneeded: Vec<u32>) -> io::Result<()> {
        let sources = std::mem::take(&mut *self.write_back.sources.lock());
        self.nova.plane.drop_cached_pages(&self.image, sources);

        let is_verified = !self.needs_read_back.load(Ordering::Relaxed);
        let synced = self.backing.sync(&self.data_chunks, unneeded, is_verified);
        if let Err(cause) = &synced {
            tracing::warn!(image.id = %self.name.id, %cause, "cannot sync a lazy image; fetching its latest chunks again");
        }
        synced
    }
}
