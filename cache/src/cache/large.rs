//! Fills the chunks of large images straight into the disk tier's page cache.
//!
//! Such chunks would leave the memory tier before they are read again, and would then have to be read from disk and
//! verified a second time. A buffered write is their only copy, and gives them large folios, which the kernel sends
//! cheaply. If the disk is slow, full or failing, they go through the memory tier like other chunks.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    Cache, Keep,
    fill_task::Fetched,
    tiers::{Filled, log_cache_write_failure},
};
use crate::{
    chunk::ChunkName,
    eviction::Victims,
    sync::{spawn_blocking, timeout},
};

/// How long readers wait for the write to the disk tier before they get the chunk from the memory tier. A write that
/// takes longer keeps its permit, so a stalled disk soon gets no more of them.
const MAX_WRITE_WAIT: Duration = Duration::from_millis(250);

impl Cache {
    /// Verifies a chunk of a large image and writes it to the disk tier, if `keep` allows that and a write permit is
    /// free. Returns `None` if the chunk is corrupt or was not stored in time.
    pub(super) async fn verify_and_store_on_disk(
        self: &Arc<Self>,
        fetched: &Arc<Fetched>,
        keep: Keep,
    ) -> Option<Filled> {
        let name = fetched.name;
        let victims = match keep {
            Keep::Memory => return None,
            // The source is as fast as the disk tier, so a first read is not worth an eviction.
            Keep::DiskOnRefetch if !self.pool.was_evicted(name) => Victims::None,
            Keep::DiskOnRefetch | Keep::Both => Victims::Any,
        };
        let permit = Arc::clone(&self.write_permits).try_acquire_owned().ok()?;
        let cache = Arc::clone(self);
        let fetched = Arc::clone(fetched);
        let write = spawn_blocking(move || {
            let _permit = permit;
            cache.admit_to_disk(name, fetched.verified_pieces()?, victims)
        });
        timeout(MAX_WRITE_WAIT, write).await.ok()?.ok()?
    }

    /// Writes these chunks of the disk tier back and drops their pages, for a caller that will not read them again. They
    /// stay cached. Blocks.
    pub fn drop_pages(&self, names: impl IntoIterator<Item = ChunkName>) {
        for name in names {
            self.pool.slot_table.drop_pages(name);
        }
    }

    /// Stores verified bytes in the disk tier, through the page cache. Blocks.
    fn admit_to_disk(&self, name: ChunkName, pieces: &[Bytes], victims: Victims) -> Option<Filled> {
        let written = self.pool.write_unpublished_chunk(pieces, victims);
        let unnamed = written.inspect_err(log_cache_write_failure).ok()??;
        Some(Filled {
            bytes: self.pool.publish_and_pin(unnamed, name)?,
            pooled: true,
            unwritten_slot: None,
        })
    }
}
