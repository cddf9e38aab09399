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
use glimpse_base::concurrency::spawn;
use glimpse_cache::{chunk_index, chunk_offset};
use glimpse_edge::upstream::Priority;
use glimpse_protocol::parts::{PART_BYTES, parts_of};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use super::Filler;
use crate::cache::lazy::{error::LazyError, translation::Translation};

/// The size of one request. A guest that reads a block of a running request waits for all of it.
const BATCH_BYTES: u64 = 512 << 10;

/// Maximum number of requests at the same time. They must fill the link during a round trip.
const MAX_PARALLEL_BATCHES: usize = 6;

/// This many extents in a row are sorted by their offsets. Neighbours share a part, which then crosses the link once.
const SORTED_EXTENTS: usize = 64;

/// Maximum number of parts that are taken from a set, which is 4 GiB.
const MAX_PARTS: usize = 1 << 18;

/// Limits on the qcow2 tables in which a set is looked up: their number, and how many are fetched at the same time.
const MAX_TABLES: usize = 1024;
const MAX_PARALLEL_TABLES: usize = 32;

/// Maximum number of reads that wait to be recorded, and how long each may wait for its qcow2 table.
const MAX_QUEUED_READS: usize = 4096;
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// How often, and for how long after the first open, the edge asks for the set again while guests wait for other data.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const REFRESH_PERIOD: Duration = Duration::from_secs(60);

/// The position of each part of the image's data in a set.
type Ranks = HashMap<u64, usize>;

/// A missing extent that a set names.
struct Wanted {
    /// Its position in the set.
    rank: usize,
    extent: Range<u64>,
    /// The size of its sources.
    bytes: u64,
}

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
    /// Returns a queue for a guest's reads, each the index of a chunk and the mask of its blocks. A task adds them in their
    /// order to the recording from which boot sets are learned, and ends with the queue.
    pub(in crate::cache::lazy) fn start_recorder(self: &Arc<Self>) -> mpsc::Sender<(u32, u16)> {
        let (queue, mut reads) = mpsc::channel(MAX_QUEUED_READS);
        let filler = Arc::clone(self);
        spawn(async move {
            while let Some((index, mask)) = reads.recv().await {
                drop(timeout(RECORD_TIMEOUT, filler.record_read(index, mask).boxed()).await);
            }
        });
        queue
    }

    async fn record_read(&self, index: u32, mask: u16) {
        self.image.touch();
        let reader = self.reader(Priority::Boot);
        // A read of the first byte starts a recording. Only a read of the disk's first block must do that.
        if index == 0 && mask & 1 != 0 {
            reader.record_lazy_read(0..1);
        }
        // No table is fetched for a hole, or after the boot.
        let is_hole = self.translation.is_some() && !self.data_chunks.contains(index);
        if is_hole || !reader.is_recording_boot() {
            return;
        }

        let extents = self.extents_of_blocks(index, mask);
        let Ok(located) = self.locate(&extents, Priority::Boot).await else {
            return;
        };
        // The next host finds the sources' place in the disk only through this table.
        if let Some(translation) = &self.translation
            && let Some(table) = translation.table_range_at(chunk_offset(index))
        {
            reader.record_lazy_read(table.start..table.start + 1);
        }
        for extent in located {
            for range in extent.sources() {
                if range.start > 0 || extent.range().start == 0 {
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
        let batches = split_into_batches(self.find_wanted(set).boxed().await);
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
            self.reuse_chunk_already_on_disk(index, Priority::Interactive)
                .await;
        }
        if !self.try_fill_extents(&extents, Priority::Interactive).await {
            for index in chunks {
                self.fill_chunk(index, Priority::Interactive).await?;
            }
        }
        Ok(())
    }

    /// Returns the missing extents that a set names, in any order.
    async fn find_wanted(self: &Arc<Self>, set: Vec<Range<u64>>) -> Vec<Wanted> {
        let Some(translation) = &self.translation else {
            return self
                .retry_disk_io(move |filler| Ok(filler.wanted_blocks(&set)))
                .await;
        };
        let translated = Arc::clone(translation);
        let plan = move |_: &Self| Ok((Arc::new(rank_parts(&set)), translated.tables_near(&set)));
        let (ranks, mut tables) = self.retry_disk_io(plan).await;
        tables.truncate(MAX_TABLES);

        let mut wanted = Vec::new();
        let mut tables = tables.into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            while running.len() < MAX_PARALLEL_TABLES
                && let Some(index) = tables.next()
            {
                running.push(
                    self.wanted_in_table(translation, index, Arc::clone(&ranks))
                        .boxed(),
                );
            }
            match running.next().await {
                Some(Ok(found)) => wanted.extend(found),
                Some(Err(_)) | None => return wanted,
            }
        }
    }

    /// Returns the missing blocks that a set touches, if the backing file is the image's data.
    fn wanted_blocks(&self, set: &[Range<u64>]) -> Vec<Wanted> {
        let mut seen = HashSet::new();
        let mut wanted = Vec::new();
        for (rank, part) in set.iter().flat_map(parts_of).take(MAX_PARTS).enumerate() {
            let extent = self.extent_at(part * PART_BYTES);
            if seen.insert(extent.start) && !self.backing.has(&extent) {
                let bytes = extent.end - extent.start;
                wanted.push(Wanted {
                    rank,
                    extent,
                    bytes,
                });
            }
        }
        wanted
    }

    /// Returns the missing extents that one L2 table maps to a set's parts.
    async fn wanted_in_table(
        self: &Arc<Self>,
        translation: &Arc<Translation>,
        index: u64,
        ranks: Arc<Ranks>,
    ) -> Result<Vec<Wanted>, LazyError> {
        let table = self
            .table(translation, index, Priority::Interactive)
            .await?;
        let layout = translation.layout().clone();
        let find = move |filler: &Self| {
            let mut wanted = Vec::new();
            let chunks = layout.chunks_of_table(index);
            for chunk in chunks.filter(|chunk| !filler.backing.has_chunk(*chunk)) {
                for extent in filler.extents_of_blocks(chunk, u16::MAX) {
                    let clusters = layout.extent(extent.clone(), &table);
                    let sources = clusters
                        .map(|clusters| clusters.sources())
                        .unwrap_or_default();
                    if let Some(rank) = rank_of_clusters(&sources, &ranks)
                        && !filler.backing.has(&extent)
                    {
                        let bytes = sources.iter().map(|range| range.end - range.start).sum();
                        wanted.push(Wanted {
                            rank,
                            extent,
                            bytes,
                        });
                    }
                }
            }
            Ok(wanted)
        };
        Ok(self.retry_disk_io(find).await)
    }
}

fn rank_parts(set: &[Range<u64>]) -> Ranks {
    let mut ranks = Ranks::new();
    for (rank, part) in set.iter().flat_map(parts_of).take(MAX_PARTS).enumerate() {
        ranks.entry(part).or_insert(rank);
    }
    ranks
}

/// Returns the position of the last part of `sources`, if the set has all of them. A cluster that was not read may share
/// its first and last part with ones that were.
fn rank_of_clusters(sources: &[Range<u64>], ranks: &Ranks) -> Option<usize> {
    let mut last = None;
    for part in sources.iter().flat_map(parts_of) {
        last = last.max(Some(*ranks.get(&part)?));
    }
    last
}

fn split_into_batches(mut wanted: Vec<Wanted>) -> Vec<Vec<Range<u64>>> {
    wanted.sort_by_key(|wanted| (wanted.rank, wanted.extent.start));
    let mut batches = Vec::new();
    for window in wanted.chunks_mut(SORTED_EXTENTS) {
        window.sort_by_key(|wanted| wanted.extent.start);
        let mut batch = Vec::new();
        let mut bytes = 0;
        for wanted in &*window {
            if bytes >= BATCH_BYTES {
                batches.push(std::mem::take(&mut batch));
                bytes = 0;
            }
            bytes += wanted.bytes;
            batch.push(wanted.extent.clone());
        }
        batches.push(batch);
    }
    batches
}
