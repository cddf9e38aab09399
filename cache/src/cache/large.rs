//! Fills the chunks of large images straight into the disk tier's page cache.
//!
//! Such chunks would leave the memory tier before they are read again, and would then have to be read from disk and
//! verified a second time. A buffered write is their only copy, and gives them large folios, which the kernel sends
//! cheaply. If the disk is slow, full or failing, they go through the memory tier like other chunks.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    Cache, Keep,
    tiers::{Filled, record_write_failure},
};
use crate::{
    chunk::ChunkName,
    eviction::Victims,
    sync::{spawn_blocking, timeout},
};

/// How long readers wait for the write to the disk tier before they get the chunk from the memory tier. A write that
/// takes longer keeps its permit, so a stalled disk soon gets no more of them.
const MAX_WRITE_WAIT: Duration = Duration::from_millis(250);

/// The result of trying to fill a chunk straight into the disk tier.
pub(super) enum DiskFill {
    /// The chunk matches its digest and is stored.
    Stored(Filled),
    /// The chunk matches its digest, but the disk tier did not take it.
    Verified,
    /// The chunk is not known to match its digest.
    Unverified,
}

impl Cache {
    /// Verifies a chunk of a large image and writes it to the disk tier, if `keep` allows that and a write permit is
    /// free.
    pub(super) async fn fill_to_disk(
        self: &Arc<Self>,
        name: ChunkName,
        pieces: &[Bytes],
        keep: Keep,
    ) -> DiskFill {
        let victims = match keep {
            Keep::Memory => return DiskFill::Unverified,
            // The source is as fast as the disk tier, so a first read is not worth an eviction.
            Keep::Again if !self.pool.was_evicted(name) => Victims::None,
            Keep::Again | Keep::Both => Victims::Any,
        };
        let Ok(permit) = Arc::clone(&self.write_permits).try_acquire_owned() else {
            return DiskFill::Unverified;
        };
        let (cache, pieces) = (Arc::clone(self), pieces.to_vec());
        let write = spawn_blocking(move || {
            let _permit = permit;
            if ChunkName::of(&pieces) != name {
                return DiskFill::Unverified;
            }
            let filled = cache.admit_to_disk(name, &pieces, victims);
            filled.map_or(DiskFill::Verified, DiskFill::Stored)
        });
        let written = timeout(MAX_WRITE_WAIT, write).await.ok();
        written.and_then(Result::ok).unwrap_or(DiskFill::Unverified)
    }

    /// Stores verified bytes in the disk tier, through the page cache. Blocks.
    fn admit_to_disk(&self, name: ChunkName, pieces: &[Bytes], victims: Victims) -> Option<Filled> {
        let written = self.pool.write_unnamed(pieces, victims);
        let unnamed = written.inspect_err(record_write_failure).ok()??;
        let slot = self.pool.publish(unnamed, name);
        Some(Filled {
            bytes: self.pool.slot_table.bytes(&slot)?,
            pooled: true,
            unwritten_slot: None,
        })
    }
}
