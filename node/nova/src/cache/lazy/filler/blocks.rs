//! Fills single blocks, for a guest's small read and for the boot set.
//!
//! This is only a shortcut. It uses the login, makes one attempt and reports no reason, because after any failure the
//! caller fills the whole chunk, which handles outages, denials and bad data.
//!
//! An *extent* is the smallest range of the disk that can be filled alone: a block, or a qcow2 cluster if that is larger.

use std::{
    collections::{BTreeSet, HashMap, HashSet, hash_map::Entry},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use glimpse_base::concurrency::spawn;
use glimpse_edge::upstream::Priority;
use glimpse_http::qcow2;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Filler, locate::Located};
use crate::{
    cache::lazy::error::LazyError,
    mount::block_map::{BLOCK_BYTES, block_offsets},
};

/// A read that lacks this many blocks of a chunk waits for all of it, so that little crosses the link twice.
const WHOLE_CHUNK_BLOCKS: usize = 8;

/// Maximum number of chunks of one image that are fetched at the same time because a guest has read a part of them.
const MAX_FOLLOW_UPS: usize = 32;

/// The fetches of one image that a guest's read can join.
#[derive(Default)]
pub(super) struct Fetches {
    /// The extents that are being filled, by their start. The token is cancelled when that attempt ends.
    extents: Mutex<HashMap<u64, CancellationToken>>,
    /// The source chunks that have been requested whole, other than in the background.
    pub(super) urgent_sources: Mutex<HashSet<u32>>,
    /// The chunks whose rest is being fetched after a guest's read.
    follow_ups: Mutex<HashSet<u32>>,
}

/// The extents that one attempt fills. Dropping it wakes those who wait for them.
struct Claim<'a> {
    fetches: &'a Fetches,
    extents: Vec<Range<u64>>,
    done: CancellationToken,
}

impl Fetches {
    /// Claims the extents that nobody is filling. Also returns the tokens of the others.
    fn claim(&self, extents: Vec<Range<u64>>) -> (Claim<'_>, Vec<CancellationToken>) {
        let mut claim = Claim {
            fetches: self,
            extents: Vec::new(),
            done: CancellationToken::new(),
        };
        let mut others = Vec::new();
        let mut running = self.extents.lock();
        for extent in extents {
            match running.entry(extent.start) {
                Entry::Occupied(other) => others.push(other.get().clone()),
                Entry::Vacant(free) => {
                    free.insert(claim.done.clone());
                    claim.extents.push(extent);
                }
            }
        }
        (claim, others)
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut running = self.fetches.extents.lock();
        for extent in &self.extents {
            running.remove(&extent.start);
        }
        self.done.cancel();
    }
}

impl Filler {
    /// Returns the extent that contains the byte at `offset`.
    pub(super) fn extent_at(&self, offset: u64) -> Range<u64> {
        let length = match &self.translation {
            Some(translation) => translation.layout().cluster_size().max(BLOCK_BYTES),
            None => BLOCK_BYTES,
        };
        let start = offset - offset % length;
        start..self.backing.size().min(start + length)
    }

    /// Returns the extents that contain the blocks in a chunk's mask.
    pub(super) fn extents_of_blocks(&self, index: u32, mask: u16) -> Vec<Range<u64>> {
        let offsets = block_offsets(index, mask).filter(|offset| *offset < self.backing.size());
        let mut extents = Vec::from_iter(offsets.map(|offset| self.extent_at(offset)));
        extents.dedup();
        extents
    }

    fn missing_extents(&self, extents: &[Range<u64>]) -> Vec<Range<u64>> {
        let missing = extents.iter().filter(|extent| !self.backing.has(extent));
        missing.cloned().collect()
    }

    /// Fills the blocks of a chunk that a guest waits for. Returns false if the caller must fill the whole chunk.
    pub(super) async fn try_fill_blocks(self: &Arc<Self>, index: u32, mask: u16) -> bool {
        let extents = self.missing_extents(&self.extents_of_blocks(index, mask));
        if extents.is_empty()
            || self
                .reuse_chunk_already_on_disk(index, Priority::Boot)
                .await
        {
            return true;
        }

        let Ok(located) = self.locate(&extents, Priority::Boot).await else {
            return false;
        };

        // The link is better spent on the rest of the boot set than on the rest of this chunk.
        let mut with_data = Vec::new();
        for extent in &located {
            if !extent.sources().is_empty() {
                with_data.push(extent.range());
            }
        }
        let is_expected = self.boot_set.record_miss(&with_data);
        if !is_expected && with_data.len() >= WHOLE_CHUNK_BLOCKS {
            return false;
        }

        // The blocks are requested first, so that they are ahead on the link.
        let follow_up = async {
            if !is_expected && !self.are_misses_cheap() {
                self.start_follow_up(index, &located);
            }
        };
        let fill = self.try_fill_extents(&extents, Priority::Boot).boxed();
        tokio::join!(biased; fill, follow_up).0
    }

    /// Fetches the source chunks of `extents` in the background, because a guest's next reads are likely to be near.
    fn start_follow_up(self: &Arc<Self>, index: u32, extents: &[Located]) {
        // In a site, the guest's own read fetches the whole chunk.
        if !self.can_fill_extents() || self.nova.plane.is_in_site() {
            return;
        }
        let mut running = self.fetches.follow_ups.lock();
        if running.len() >= MAX_FOLLOW_UPS || !running.insert(index) {
            return;
        }

        let sources = qcow2::source_chunks(&all_sources(extents));
        let filler = Arc::clone(self);
        spawn(async move {
            let work = filler.follow_up(index, sources).boxed();
            filler.stopping.run_until_cancelled(work).await;
            filler.fetches.follow_ups.lock().remove(&index);
        });
    }

    async fn follow_up(self: &Arc<Self>, index: u32, sources: BTreeSet<u32>) {
        let reader = self.reader(Priority::Interactive);
        for source in sources {
            if !self.is_cached(source) {
                let _urgent = self.pacer.begin_urgent_fetch();
                self.fetches.urgent_sources.lock().insert(source);
                drop(Box::pin(reader.read_chunk_with_retries(source, Duration::ZERO)).await);
            }
        }
        if self.has_cached_sources(index).await {
            drop(self.fill_chunk(index, Priority::Interactive).await);
        }
    }

    /// A hold serves only whole chunks, and only a manifest can verify less than a chunk.
    fn can_fill_extents(&self) -> bool {
        self.image.has_verified_chunks() && !self.needs_hold()
    }

    /// Fills extents with one request, and waits for those that are being filled already. Returns false after a failure.
    pub(super) async fn try_fill_extents(
        self: &Arc<Self>,
        extents: &[Range<u64>],
        priority: Priority,
    ) -> bool {
        let (claim, others) = self.fetches.claim(self.missing_extents(extents));
        if !claim.extents.is_empty() {
            let Ok(claimed) = self.locate(&claim.extents, priority).await else {
                return false;
            };
            let ranges = all_sources(&claimed);
            let Some(stored) = self.try_fetch_ranges(&ranges, priority).await else {
                return false;
            };
            self.retry_disk_io(move |filler| filler.write_extents(&claimed, &stored))
                .await;
        }
        drop(claim);

        for other in others {
            other.cancelled().await;
        }
        self.missing_extents(extents).is_empty()
    }

    /// Returns the bytes of ranges of the image's data.
    pub(super) async fn try_fetch_ranges(
        &self,
        ranges: &[Range<u64>],
        priority: Priority,
    ) -> Option<Vec<Bytes>> {
        if !self.can_fill_extents() {
            return None;
        }
        let mut sources = qcow2::source_chunks(ranges);
        sources.retain(|source| !self.is_cached(*source));
        let is_urgent = priority != Priority::Prefetch && !sources.is_empty();
        let _urgent = is_urgent.then(|| self.pacer.begin_urgent_fetch());
        let is_miss = priority == Priority::Boot;
        let mut reader = self.reader(priority);
        reader.shares_parts = !(is_miss && self.is_upstream_quicker_than_peers());
        let reader = &reader;

        // A chunk that is on its way is likely to arrive before the response to a new request. That does not hold for a
        // background fetch, which keeps its low priority when a guest joins it.
        let is_on_its_way = |source: &u32| {
            let is_urgent = self.fetches.urgent_sources.lock().contains(source);
            is_urgent && reader.is_cached_or_filling(*source)
        };
        if sources.iter().all(is_on_its_way) {
            let fetch = |source: u32| async move {
                let chunk = Box::pin(reader.read_chunk_with_retries(source, Duration::ZERO)).await;
                chunk.map_err(LazyError::Denied)
            };
            return qcow2::read_ranges(ranges, &fetch).await.ok();
        }

        let began = Instant::now();
        let fetched = Box::pin(reader.read_ranges_with_retries(ranges, Duration::ZERO)).await;
        if is_miss {
            self.fast_fill.record_miss_time(began.elapsed());
        }
        if fetched.is_ok() {
            *self.denial.lock() = None;
        }
        fetched.ok()
    }

    /// Writes extents, given the bytes of all their source ranges. Leaves out those that cannot be decoded. Blocks.
    fn write_extents(&self, extents: &[Located], mut stored: &[Bytes]) -> std::io::Result<()> {
        for extent in extents {
            let Some(own) = stored.split_off(..extent.sources().len()) else {
                break;
            };
            if let Some(data) = extent.assemble(own) {
                self.backing.write_blocks(extent.range().start, &data)?;
            }
        }
        Ok(())
    }
}

fn all_sources(extents: &[Located]) -> Vec<Range<u64>> {
    extents.iter().flat_map(Located::sources).collect()
}
