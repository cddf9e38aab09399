//! Records a guest's reads for the boot set, and fills the blocks of that set ahead of the guest.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use glimpse_cache::chunk_index;
use glimpse_edge::upstream::Priority;
use glimpse_protocol::parts::parts_of;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Filler;
use crate::cache::lazy::error::LazyError;

/// The size of one request. A guest that reads a block of a running request waits for all of it.
const BATCH_BYTES: u64 = 512 << 10;

/// Maximum number of requests at the same time. They must fill the link during a round trip.
const MAX_PARALLEL_BATCHES: usize = 6;

/// This many extents in a row are sorted by their offsets. Neighbours share a part, which then crosses the link once.
const SORTED_EXTENTS: usize = 64;

/// Maximum number of parts that are taken from a set, which is 4 GiB.
const MAX_PARTS: usize = 1 << 18;

/// How often, and for how long after the first open, the edge asks for the set again while guests wait for other data.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const REFRESH_PERIOD: Duration = Duration::from_secs(60);

/// How far the boot set has been fetched.
#[derive(Default)]
pub(super) struct BootSetProgress {
    /// The starts of the extents in the set, while it is being fetched.
    expected: Mutex<HashSet<u64>>,
    /// True if a guest has waited for data outside the set since the edge last asked for it.
    has_missed: AtomicBool,
}

impl BootSetProgress {
    /// Notes that a guest waits for `extents`. Returns true if they are all in the set that is being fetched.
    pub(super) fn record_miss(&self, extents: &[Range<u64>]) -> bool {
        let expected = self.expected.lock();
        let is_expected = extents
            .iter()
            .all(|extent| expected.contains(&extent.start));
        self.has_missed.fetch_or(!is_expected, Ordering::Relaxed);
        is_expected
    }
}

impl Filler {
    /// Adds a guest's read of blocks of a chunk to the recording from which boot sets are learned.
    pub(in crate::cache::lazy) fn record_read_for_boot_set(&self, index: u32, mask: u16) {
        let reader = self.reader(Priority::Boot);
        self.image.touch();
        for extent in self.extents_of_blocks(index, mask) {
            // A read of the first byte starts a recording. Only a read of the disk's first block must do that.
            if extent.start == 0 {
                reader.record_lazy_read(0..1);
            }
            for range in self.source_ranges(&extent) {
                if range.start > 0 || extent.start == 0 {
                    reader.record_lazy_read(range);
                }
            }
        }
    }

    pub(in crate::cache::lazy) fn is_fetching_boot_set(&self) -> bool {
        !self.boot_set.expected.lock().is_empty()
    }

    /// Fills the blocks of the boot set that the lookup has asked for. Without one, asks for the set.
    pub(super) async fn fill_boot_set(self: &Arc<Self>) {
        let set = match self.nova.lookup_cache.take_boot_set(self.name).await {
            Some(set) if !set.is_empty() => set,
            Some(_) | None => self.reader(Priority::Interactive).fetch_boot_set().await,
        };
        self.fill_source_ranges(set).await;
    }

    /// Follows a set that appears or grows during the boot: another host may be booting too, and a node needs some
    /// seconds to derive a set from a related image.
    pub(super) async fn refresh_boot_set(self: &Arc<Self>) {
        let began = Instant::now();
        while began.elapsed() < REFRESH_PERIOD {
            sleep(REFRESH_INTERVAL).await;
            if self.boot_set.has_missed.swap(false, Ordering::Relaxed) {
                self.fill_boot_set().await;
            }
        }
    }

    /// Stops at the first failure. The completion of the image runs into that too, and handles it.
    async fn fill_source_ranges(self: &Arc<Self>, set: Vec<Range<u64>>) {
        if set.is_empty() {
            return;
        }
        let plan = move |filler: &Self| Ok(filler.split_into_batches(filler.extents_in(&set)));
        let batches = self.retry_disk_io(plan).await;
        *self.boot_set.expected.lock() = batches
            .iter()
            .flatten()
            .map(|extent| extent.start)
            .collect();

        let mut batches = batches.into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < MAX_PARALLEL_BATCHES
                && let Some(batch) = batches.next()
            {
                running.push(self.fill_batch(batch).boxed());
            }
            if !matches!(running.next().await, Some(Ok(()))) {
                break;
            }
        }
        *self.boot_set.expected.lock() = HashSet::new();
    }

    async fn fill_batch(self: &Arc<Self>, extents: Vec<Range<u64>>) -> Result<(), LazyError> {
        let chunks = BTreeSet::from_iter(extents.iter().map(|extent| chunk_index(extent.start)));
        for index in chunks.clone() {
            self.reuse_chunk_already_on_disk(index).await;
        }
        if !self.try_fill_extents(&extents, Priority::Interactive).await {
            for index in chunks {
                self.fill_chunk(index, Priority::Interactive).await?;
            }
        }
        Ok(())
    }

    /// Returns the missing extents that a set names, in its order. Takes some CPU time for a large qcow2 image.
    fn extents_in(&self, set: &[Range<u64>]) -> Vec<Range<u64>> {
        let mut ranks = HashMap::new();
        for (rank, part) in set.iter().flat_map(parts_of).take(MAX_PARTS).enumerate() {
            ranks.entry(part).or_insert(rank);
        }

        let mut ranked = Vec::new();
        for index in self.backing.missing_chunks() {
            for extent in self.extents_of_blocks(index, u16::MAX) {
                let ranges = self.source_ranges(&extent);
                let found = ranges
                    .iter()
                    .flat_map(parts_of)
                    .map(|part| ranks.get(&part));
                let rank = match self.translation {
                    // A cluster that was not read may share its first and last part with ones that were.
                    Some(_) => found
                        .collect::<Option<Vec<_>>>()
                        .and_then(|all| all.into_iter().max()),
                    None => found.flatten().min(),
                };
                if let Some(rank) = rank
                    && !self.backing.has(&extent)
                {
                    ranked.push((*rank, extent));
                }
            }
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, extent)| extent).collect()
    }

    fn split_into_batches(&self, mut extents: Vec<Range<u64>>) -> Vec<Vec<Range<u64>>> {
        let mut batches = Vec::new();
        for window in extents.chunks_mut(SORTED_EXTENTS) {
            window.sort_by_key(|extent| extent.start);
            let mut batch = Vec::new();
            let mut bytes = 0;
            for extent in &*window {
                if bytes >= BATCH_BYTES {
                    batches.push(std::mem::take(&mut batch));
                    bytes = 0;
                }
                let ranges = self.source_ranges(extent);
                bytes += ranges
                    .iter()
                    .map(|range| range.end - range.start)
                    .sum::<u64>();
                batch.push(extent.clone());
            }
            batches.push(batch);
        }
        batches
    }
}
