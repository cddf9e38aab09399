//! The records of raw copies, and how a copy is checked and removed.
//!
//! Each RBD image has a record of its own, which is written before the image and removed after it, so a crash leaves
//! nothing unrecorded. Its name is random and never used again. A location that a consumer has read therefore leads to
//! the right data or to nothing, whatever happens before the consumer clones it.

use std::{cmp::Reverse, ops::Range, time::Duration};

use futures_util::TryStreamExt as _;
use glimpse_base::{ImageId, Timestamp, sparse::is_zero};
use glimpse_cache::{chunk_index, chunk_offset};
use glimpse_data::stores::named::{NamedStore, Stores};
use glimpse_model::image::Image;
use glimpse_protocol::chunk_runs::ChunkRuns;
use glimpse_registry::{Registry, View, note::Note};
use glimpse_store::{Capacity, StoreError, rbd};
use serde::{Deserialize, Serialize};

use super::{
    RawError,
    eligibility::data_tag,
    summary::{Summary, known_summary},
};
use crate::records::RAW_COPIES;

/// A copy that is being written counts as abandoned if its record is not renewed for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(30);

/// How long Ceph's monitors may take to report a pool's free space.
const CAPACITY_TIMEOUT: Duration = Duration::from_secs(10);

/// How much of a copy one query for its holes covers. It bounds the query's time and the size of its result.
const BYTES_PER_QUERY: u64 = 4 << 30;

/// One raw copy of an image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RawCopy {
    /// The image that was copied.
    pub image: ImageId,
    pub(super) id: u64,
    /// The [`data_tag`] of the data that was copied.
    pub(super) data: String,
    /// The location that consumers clone.
    pub url: String,
    /// The size of the disk in bytes.
    pub(super) size: u64,
    /// How many bytes have been written, without replicas.
    pub used_bytes: u64,
    /// Whether the copy can be used.
    pub state: CopyState,
    /// When the record was made.
    pub(super) created_at: Timestamp,
    /// When the copy was last written to or audited.
    pub updated_at: Timestamp,
}

/// The stages in the life of a raw copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyState {
    /// The copy is incomplete.
    Writing {
        /// The Raft ID of the node that writes it.
        node: u64,
        /// How much of the disk has been converted.
        percent: u64,
    },
    /// The copy is complete and protected.
    Ready {
        /// The version tag of the RBD image, which an image that replaces it does not have.
        version: Option<String>,
        /// The digest of the disk's content.
        digest: String,
    },
    /// The copy is never shown again, and waits for its removal.
    Discarded,
    /// The copy was found without a record. It is never shown, and is removed once it has no clones.
    Stranded,
}

/// Computes the digest of a disk from its chunks. Chunks of zeros do not count, so the writer may leave them out.
#[derive(Default)]
pub(super) struct DiskHasher(blake3::Hasher);

impl DiskHasher {
    pub(super) fn add_chunk(&mut self, offset: u64, chunk: &[u8]) {
        if !is_zero(chunk) {
            self.0.update(&offset.to_be_bytes());
            self.0.update(blake3::hash(chunk).as_bytes());
        }
    }

    pub(super) fn finish(&self) -> String {
        hex::encode(self.0.finalize().as_bytes())
    }
}

/// Returns the chunks that the ranges touch. The ranges may overlap, and be in any order.
fn chunks_of(mut ranges: Vec<Range<u64>>) -> ChunkRuns {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by_key(|range| range.start);
    let chunks = |range: Range<u64>| chunk_index(range.start)..chunk_index(range.end - 1) + 1;
    ranges.into_iter().map(chunks).collect()
}

/// Returns the records of all raw copies, with those of one image adjacent.
pub fn all_copies(view: &View) -> glimpse_registry::Result<Vec<RawCopy>> {
    let found = Note::<RawCopy>::all_under(view, RAW_COPIES.prefix())?;
    Ok(found.into_iter().map(|(_, copy)| copy).collect())
}

/// Returns the records of the copies that were made under this ID, even of data that has been deleted.
pub(crate) fn copies_under_id(
    view: &View,
    image: ImageId,
) -> glimpse_registry::Result<Vec<RawCopy>> {
    let found = Note::<RawCopy>::all_under(view, RAW_COPIES.note(format!("{image}/")).key())?;
    Ok(found.into_iter().map(|(_, copy)| copy).collect())
}

/// Returns the records of the copies of the image's present data, in any state.
pub fn copies_of(view: &View, image: &Image) -> glimpse_registry::Result<Vec<RawCopy>> {
    let mut copies = copies_under_id(view, image.id)?;
    copies.retain(|copy| copy.is_of(image));
    Ok(copies)
}

/// Returns the store that gets the copies in each Ceph cluster that this node has reached: the one with the highest
/// weight.
pub(super) fn target_stores(stores: &Stores) -> Vec<&NamedStore> {
    let mut targets = Vec::from_iter(stores.by_name.values());
    targets.sort_by_key(|named| Reverse(named.weight));

    let mut clusters = Vec::new();
    targets.retain(|named| match rbd::fsid(named.store.as_ref()) {
        Some(cluster) if !clusters.contains(&cluster) => {
            clusters.push(cluster);
            true
        }
        Some(_) | None => false,
    });
    targets
}

/// Returns the capacity of a store's pool, or `None` if Ceph does not report it in time.
pub(super) async fn pool_capacity(named: &NamedStore) -> Option<Capacity> {
    let capacity = tokio::time::timeout(CAPACITY_TIMEOUT, named.store.capacity()).await;
    capacity.ok().flatten()
}

/// Returns how many bytes copies may still take in a store's pool, or `None` if Ceph does not report it in time.
pub async fn room_for_copies(named: &NamedStore) -> Option<u64> {
    let room = tokio::time::timeout(CAPACITY_TIMEOUT, named.store.room_for_raw_copies()).await;
    room.ok().flatten()
}

pub(super) fn record_note(image: ImageId, id: u64) -> Note<RawCopy> {
    RAW_COPIES.note(format!("{image}/{id:016x}"))
}

impl RawCopy {
    fn note(&self) -> Note<Self> {
        record_note(self.image, self.id)
    }

    /// Returns true if this is a copy of the image's present data.
    pub fn is_of(&self, image: &Image) -> bool {
        self.image == image.id && self.data == data_tag(image)
    }

    /// Returns true if consumers may clone the copy.
    pub fn is_ready(&self) -> bool {
        matches!(self.state, CopyState::Ready { .. })
    }

    /// Returns true if the copy is incomplete and its writer has lately reported progress.
    pub fn is_being_written(&self, now: Timestamp) -> bool {
        // The time of the record is in the future after the clock has been set back.
        let age = now.since(self.updated_at).max(self.updated_at.since(now));
        matches!(self.state, CopyState::Writing { .. }) && age < ABANDONED_AFTER
    }

    /// Returns true if the copy is in the same Ceph cluster as the store.
    pub fn is_in_cluster_of(&self, named: &NamedStore) -> bool {
        let cluster = rbd::fsid(named.store.as_ref());
        cluster.is_some_and(|cluster| self.url.starts_with(&format!("rbd://{cluster}/")))
    }

    /// Returns true if the copy is in the store's pool.
    pub(crate) fn is_in_pool_of(&self, named: &NamedStore) -> bool {
        self.is_in_cluster_of(named) && named.store.locate(&self.url).is_some()
    }

    /// Returns the store whose pool has the copy, if this node has reached it.
    pub fn store<'a>(&self, stores: &'a Stores) -> Option<&'a NamedStore> {
        let mut stores = stores.by_name.values();
        stores.find(|named| self.is_in_pool_of(named))
    }

    /// Returns the name of the RBD image.
    pub(crate) fn rbd_name(&self) -> &str {
        self.url.rsplit('/').nth(1).unwrap_or_default()
    }

    /// Stores the record with this state and the present time.
    pub(super) async fn save(
        &mut self,
        registry: &Registry,
        state: CopyState,
    ) -> glimpse_registry::Result<()> {
        self.state = state;
        self.updated_at = registry.shared_clock();
        self.note().put(registry, self).await
    }

    /// Returns true if the copy is ready, and the pool still has the RBD image that was written. Discards the copy if
    /// the pool does not.
    pub(super) async fn confirm(
        &mut self,
        registry: &Registry,
        named: &NamedStore,
    ) -> Result<bool, RawError> {
        let CopyState::Ready { version, .. } = &self.state else {
            return Ok(false);
        };
        let is_there = match named.store.stat(&self.url).await {
            Ok(stat) => stat.size == self.size && stat.parts == *version,
            Err(StoreError::NotFound) => false,
            Err(error) => return Err(error.into()),
        };

        if !is_there {
            tracing::info!(image.id = %self.image, url = self.url, "a raw copy is gone");
            self.save(registry, CopyState::Discarded).await?;
        }
        Ok(is_there)
    }

    /// Reads the copy's data, and discards it unless it is as it was written. Returns false if its content was wrong.
    pub async fn audit(
        mut self,
        registry: &Registry,
        named: &NamedStore,
    ) -> Result<bool, RawError> {
        if !self.confirm(registry, named).await? {
            return Ok(true);
        }

        let ranges = self.data_ranges(&registry.read_local())?;
        let found = self.read_digest(named, ranges).await?;

        // The copy may have been discarded during the read, and must then stay so.
        let current = self.note().get(&registry.read().await?)?;
        let Some(CopyState::Ready { version, digest }) = current.map(|copy| copy.state) else {
            return Ok(true);
        };
        let is_intact = digest == found;
        let state = if is_intact {
            CopyState::Ready { version, digest }
        } else {
            CopyState::Discarded
        };
        self.save(registry, state).await?;
        Ok(is_intact)
    }

    /// Returns the parts of the copy that may have been written. Ceph can take a request for each object to find holes.
    fn data_ranges(&self, view: &View) -> glimpse_registry::Result<Vec<Range<u64>>> {
        if let Some(image) = view.image(self.image)?
            && self.is_of(&image)
            && let Some(Summary::Valid(summary)) = known_summary(view, &image)?
        {
            let offset = |index: u32| chunk_offset(index).min(self.size);
            let runs = summary.data_chunks.runs().iter();
            return Ok(runs.map(|run| offset(run.start)..offset(run.end)).collect());
        }
        Ok(Vec::from_iter(std::iter::once(0..self.size)))
    }

    /// Computes the digest of what the pool has in the ranges. It skips their holes, which can be terabytes.
    async fn read_digest(
        &self,
        named: &NamedStore,
        ranges: Vec<Range<u64>>,
    ) -> Result<String, RawError> {
        let mut spans = Vec::new();
        for Range { start, end } in ranges {
            let starts = (start..end).step_by(BYTES_PER_QUERY as usize);
            spans.extend(starts.map(|start| start..end.min(start + BYTES_PER_QUERY)));
        }

        let mut hasher = DiskHasher::default();
        for span in spans {
            let allocated = match &self.state {
                CopyState::Ready {
                    version: Some(version),
                    ..
                } => {
                    named
                        .store
                        .allocated_ranges(&self.url, span, version)
                        .await?
                }
                CopyState::Ready { version: None, .. }
                | CopyState::Writing { .. }
                | CopyState::Discarded
                | CopyState::Stranded => Vec::from([span]),
            };

            for run in chunks_of(allocated).runs() {
                // The RBD driver reads a range that starts at a chunk in pieces of one chunk.
                let mut offset = chunk_offset(run.start);
                let range = offset..chunk_offset(run.end).min(self.size);
                let mut pieces = named.store.get(&self.url, range).await?;
                while let Some(piece) = pieces.try_next().await? {
                    hasher.add_chunk(offset, &piece);
                    offset += piece.len() as u64;
                }
            }
        }
        Ok(hasher.finish())
    }

    /// Stops showing the copy, and removes it. Returns false if clones of format 1 keep it, together with its record.
    /// With clones of format 2, Ceph keeps its data in the trash until they are gone.
    pub async fn remove(
        mut self,
        registry: &Registry,
        named: &NamedStore,
    ) -> Result<bool, RawError> {
        if self.state != CopyState::Discarded {
            self.save(registry, CopyState::Discarded).await?;
        }

        match named.store.delete(&self.url).await {
            Ok(()) | Err(StoreError::NotFound) => {}
            Err(StoreError::InUse) => {
                if named.store.has_clones(&self.url).await? {
                    return Ok(false);
                }
                return Err(RawError::unavailable("a client of Ceph still has it open"));
            }
            Err(error) => return Err(error.into()),
        }
        self.note().remove(registry).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_reads_each_allocated_chunk_once_and_in_order() {
        const MIB: u64 = 1 << 20;
        let allocated = vec![9 * MIB..10 * MIB, 5..MIB + 1, 0..10, 5 * MIB..5 * MIB];
        assert_eq!(chunks_of(allocated).runs(), [0..2, 9..10]);
    }
}
