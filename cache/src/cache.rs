//! The chunk cache of one node, with a memory tier and a disk tier (the pool).
//!
//! A read is served from a tier that holds the chunk. On a miss, a fill reads the chunk from its source, verifies it
//! against its digest and stores it. Concurrent readers of a missing chunk share one fill, and only verified bytes are
//! returned.

mod audit;
mod fill_task;
mod hot;
mod in_place;
mod large;
mod pending;
mod source;
mod stats;
mod tiers;

use std::{
    collections::HashSet,
    path::PathBuf,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};

use self::stats::{Counters, add_to_counter};
pub use self::{
    pending::PendingChunks,
    source::{Damage, Keep, Permit, Source, Work},
    stats::Stats,
};
use crate::{
    chunk::{CHUNK_SIZE, ChunkName, ChunkRef, ZEROS},
    errors::{Error, FillError},
    fill::{Fills, Joined},
    pool::{Mappings, Memory, Pool, Settings, VerifyIntervals},
    read::{Cause, Found, Turn},
    sync::{Mutex, spawn, spawn_blocking},
};

/// Maximum number of chunks looked up per lock acquisition.
const LOOKUP_BATCH_SIZE: usize = 4096;

/// Configuration of the cache.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory of the disk tier.
    pub dir: PathBuf,
    /// Hard limit of the memory tier, in bytes. A newly filled chunk is served from memory while it is written to disk,
    /// unless its image is large ([`Source::is_large`]). With 0 there is no memory tier, and fills wait for the disk.
    pub memory: u64,
    /// Hard limit of the disk tier, in bytes (but at least four chunks). Space is allocated on demand, 256 MiB at a
    /// time. If the existing disk tier is larger, the excess is released in the background.
    pub size: u64,
    /// Bytes that the disk tier leaves free on the file system when it grows. It never shrinks to restore this margin.
    pub keep_free: u64,
    /// Manage the disk tier so that chunks can be sent directly from its files ([`Cache::mappings`]), if the file
    /// system supports that.
    pub sendfile: bool,
    /// Serve frequently read chunks from the disk tier's pages, if `sendfile` can be used on them. This pays off when
    /// most traffic is unencrypted.
    pub hot_on_disk: bool,
    /// Concurrency limit for each of these: writes to the disk tier, slot verifications, and source reads together
    /// with [`Cache::keep`] calls. A source can replace the last two with its own permits ([`Source::permit`]).
    pub max_fills: usize,
    /// A read verifies a chunk again if its last verification is older than this. Zero verifies on every read.
    pub audit_interval: Duration,
    /// How long a chunk's pages are assumed to stay in memory after they were seen there. Pages found missing are
    /// verified after they are read back. Zero checks residency on every read.
    pub residency_interval: Duration,
    /// Maximum bytes of "unpooled" chunks, which are served from heap memory because no slot was available. At least
    /// one chunk is always allowed. The buffers of fills in progress do not count.
    pub unpooled_size: u64,
    /// How long a fill waits for room within `unpooled_size` before it fails with [`Error::NoRoom`].
    pub unpooled_wait: Duration,
}

/// Where a chunk is cached, if at all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// In the memory tier, and possibly also in the disk tier.
    Memory,
    /// Only in the disk tier.
    Disk,
    /// Not cached; evicted recently.
    Evicted,
    /// Not cached, and there is no record of a recent eviction.
    Absent,
}

/// The chunk cache of one node.
pub struct Cache {
    memory: Memory,
    pool: Arc<Pool>,
    /// The error that prevented the disk tier from opening, if any.
    disk_tier_error: Option<Error>,
    /// Chunks in the memory tier that are waiting to be written to disk.
    pending_writes: Mutex<HashSet<ChunkName>>,
    fills: Arc<Fills>,
    /// Permits for [`Cache::keep`] and for fills from sources that have no permits of their own.
    fill_permits: Arc<Semaphore>,
    /// Permits for verifying slots. They are separate so that a slow source cannot delay verification.
    check_permits: Arc<Semaphore>,
    /// Permits for writing chunks to the disk tier.
    write_permits: Arc<Semaphore>,
    /// Permits for the slots of running uploads ([`PendingChunks`]). These cannot be evicted, so they may fill only
    /// half of the disk tier.
    pending_slots: Arc<Semaphore>,
    /// Remaining budget, in bytes, for chunks held outside both tiers.
    unpooled_budget: Arc<Semaphore>,
    unpooled_wait: Duration,
    hot_on_disk: bool,
    counters: Counters,
    /// Thread that shrinks the disk tier if it exceeds the configured size.
    shrinker: Option<JoinHandle<()>>,
    /// Thread that writes the disk tier's index.
    indexer: Option<JoinHandle<()>>,
}

/// The tier that a slot belongs to.
#[derive(Clone, Copy)]
enum Tier {
    Memory,
    Disk,
}

impl Cache {
    /// Opens the cache, creating the disk tier if needed. Reads the index but no chunks. Blocks, so call it at startup.
    ///
    /// If a disk failure prevents the disk tier from opening, the cache runs with only the memory tier
    /// ([`Cache::no_pool`]). Configuration problems are returned as errors: another process is using the directory,
    /// access is denied, or the directory contains something else.
    pub fn open(config: Config) -> Result<Arc<Self>, Error> {
        let mut cache = Self::open_without_indexer(config)?;
        let start = |name: &str, work: fn(&Pool)| {
            let pool = Arc::clone(&cache.pool);
            let thread = thread::Builder::new().name(name.into());
            let thread = thread.spawn(move || work(&pool));
            thread.map_err(|error| Error::from_disk_error(name, &error))
        };
        let indexer = start("cache-index", Pool::run_index_writer)?;
        let too_large = cache.pool.is_too_large();
        let shrinker = too_large.then(|| start("cache-shrink", Pool::shrink));
        cache.indexer = Some(indexer);
        cache.shrinker = shrinker.transpose()?;
        Ok(Arc::new(cache))
    }

    /// Opens a cache without the index thread, so that only [`Cache::checkpoint`] writes the index.
    pub(crate) fn open_without_indexer(config: Config) -> Result<Self, Error> {
        let intervals = || VerifyIntervals::new(config.audit_interval, config.residency_interval);
        let opened = Pool::open(Settings {
            dir: config.dir,
            size: config.size,
            keep_free: config.keep_free,
            sendfile: config.sendfile,
            intervals: intervals(),
        });
        let (pool, disk_tier_error) = match opened {
            Ok(pool) => (pool, None),
            Err(error) if error.is_disk_fault() => {
                tracing::error!(
                    %error,
                    "the disk cache is disabled because its disk cannot be used; check the disk and restart the node"
                );
                (Pool::without_disk(intervals()), Some(error))
            }
            Err(error) => return Err(error),
        };

        let pool = Arc::new(pool);
        let memory = Memory::open(config.memory, intervals());

        let unpooled = usize::try_from(config.unpooled_size.max(CHUNK_SIZE.into()));
        let unpooled = unpooled.unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        let permits = config.max_fills.clamp(1, Semaphore::MAX_PERMITS);
        let (_, slots) = pool.usage();
        let pending_slots = usize::try_from(slots / 2).unwrap_or(0);

        Ok(Self {
            pending_slots: Arc::new(Semaphore::new(pending_slots)),
            hot_on_disk: config.hot_on_disk && pool.supports_sendfile(),
            memory,
            pool,
            disk_tier_error,
            pending_writes: Mutex::default(),
            fills: Arc::default(),
            fill_permits: Arc::new(Semaphore::new(permits)),
            check_permits: Arc::new(Semaphore::new(permits)),
            write_permits: Arc::new(Semaphore::new(permits)),
            unpooled_budget: Arc::new(Semaphore::new(unpooled)),
            unpooled_wait: config.unpooled_wait,
            counters: Counters::default(),
            shrinker: None,
            indexer: None,
        })
    }

    /// Returns the verified bytes of a chunk, and why the read had to wait, if it did. On a miss, concurrent readers
    /// share one fetch from a source (a "fill"), which continues even if the caller that started it is cancelled.
    pub async fn chunk<S: Source>(
        self: &Arc<Self>,
        name: ChunkName,
        len: u32,
        source: Arc<S>,
        turn: Turn,
    ) -> Result<Found, Error> {
        let found = self
            .read_chunk_with_typed_error(name, len, source, turn)
            .await;
        found.map_err(FillError::into_untyped)
    }

    /// Reads a chunk like [`Cache::chunk`], but keeps the typed error of `source`. The error of another reader's source
    /// arrives only as text, because it may not apply to this reader.
    pub async fn read_chunk_with_typed_error<S: Source>(
        self: &Arc<Self>,
        name: ChunkName,
        len: u32,
        source: Arc<S>,
        turn: Turn,
    ) -> Result<Found, FillError> {
        let hit = |bytes| {
            let found = Found {
                bytes,
                cause: Cause::Hit,
                pooled: true,
            };
            validate_found_chunk(found, len, turn)
        };

        if let Some(bytes) = self.get(name) {
            return hit(bytes);
        }
        if !(1..=CHUNK_SIZE).contains(&len) {
            return Err(Error::Source(format!("invalid chunk size of {len} bytes")).into());
        }

        let mut shared = 0;
        loop {
            match self.fills.join_or_start(name, turn, || self.get(name)) {
                Joined::Cached(bytes) => return hit(bytes),
                Joined::Started(waiting, fill) => {
                    spawn(Arc::clone(self).serve_cache_miss(fill, name, len, source));
                    return validate_found_chunk(waiting.wait_for_outcome().await?, len, turn);
                }
                Joined::Shared(waiting) => {
                    add_to_counter(&self.counters.shared_fills, 1);
                    shared += 1;
                    match waiting
                        .wait_for_outcome()
                        .await
                        .map_err(FillError::into_untyped)
                    {
                        Ok(found) => {
                            let cause = Cause::Shared;
                            return validate_found_chunk(Found { cause, ..found }, len, turn);
                        }
                        Err(Error::NoRoom) if turn == Turn::Ahead => {
                            return Err(Error::NoRoom.into());
                        }
                        // The failed fill used another reader's source. Retry once, since this reader's may work.
                        Err(_) if shared == 1 => {}
                        Err(error) => return Err(error.into()),
                    }
                }
            }
        }
    }

    /// Returns the chunk without waiting, if it is cached, resident in memory and recently verified. `None` can also
    /// mean that the chunk is cached but needs verification, which [`Cache::chunk`] waits for.
    pub fn get(self: &Arc<Self>, name: ChunkName) -> Option<Bytes> {
        self.get_from(name).map(|(bytes, _)| bytes)
    }

    /// Returns a chunk that is available without waiting, together with the tier that served it.
    pub fn get_from(self: &Arc<Self>, name: ChunkName) -> Option<(Bytes, Whereabouts)> {
        // Count the read in the disk tier even if memory serves it. Otherwise the disk tier would evict such chunks as
        // unused.
        let disk = &self.pool.slot_table;
        let on_disk = disk.find(name).inspect(|slot| {
            slot.count_read(hot::HOT_READ_THRESHOLD);
        });
        let found = match on_disk.map(|slot| disk.try_into_bytes(slot)) {
            Some(Ok(bytes)) => (bytes, Whereabouts::Disk),
            unverified => {
                let on_disk = unverified.and_then(Result::err);
                (self.read_from_memory(name, on_disk)?, Whereabouts::Memory)
            }
        };
        add_to_counter(&self.counters.hits, 1);
        Some(found)
    }

    /// Computes the digest of a chunk that the caller has already read, and caches the chunk if a slot is available.
    /// The work starts immediately, whether or not the returned future is awaited.
    pub fn keep(
        self: &Arc<Self>,
        pieces: Vec<Bytes>,
        keep: Keep,
    ) -> impl Future<Output = Result<ChunkRef, Error>> + Send + use<> {
        let cache = Arc::clone(self);
        let (digest_sender, name) = oneshot::channel();
        spawn(async move {
            let permit = cache.fill_permits.acquire().await;
            let admitting = Arc::clone(&cache);
            let admitted = spawn_blocking(move || admitting.hash_and_store_chunk(pieces, keep));
            let Ok((chunk, unwritten)) = admitted.await else {
                return;
            };
            drop(permit);
            // The send fails only if the caller has dropped the future and no longer wants the digest.
            let _ = digest_sender.send(chunk);
            if let Some(slot) = unwritten {
                cache.write_behind(slot).await;
            }
        });
        async {
            name.await
                .map_err(|_| Error::Disk("a cache fill panicked or was cancelled".into()))
        }
    }

    /// Returns the disk error that prevented the disk tier from opening at startup, if any.
    pub fn no_pool(&self) -> Option<&Error> {
        self.disk_tier_error.as_ref()
    }

    /// Returns the files that the disk tier is mapped from. None of them may be used with `sendfile` if the file system
    /// does not support it or [`Config::sendfile`] is off.
    pub fn mappings(&self) -> &Mappings {
        self.pool.mappings()
    }

    /// Counts how many of these chunks are cached, counting duplicates each time. Does not verify them and does not
    /// affect eviction order.
    pub fn count_held(&self, names: &[ChunkName]) -> usize {
        // Look up in batches to keep lock hold times short.
        let missing = names.chunks(LOOKUP_BATCH_SIZE).map(|piece| {
            let missing = self.pool.slot_table.filter_uncached(piece);
            self.memory.slot_table.filter_uncached(&missing).len()
        });
        names.len() - missing.sum::<usize>()
    }

    /// Returns where a chunk is cached. Like [`Cache::count_held`], this does not count as a read.
    pub fn whereabouts(&self, name: ChunkName) -> Whereabouts {
        if self.memory.slot_table.filter_uncached(&[name]).is_empty() {
            Whereabouts::Memory
        } else if self.pool.slot_table.filter_uncached(&[name]).is_empty() {
            Whereabouts::Disk
        } else if self.pool.was_evicted(name) {
            Whereabouts::Evicted
        } else {
            Whereabouts::Absent
        }
    }

    /// Replaces the set of pinned chunks. Once in the disk tier, a pinned chunk is never evicted. The caller must leave
    /// room for unpinned chunks.
    pub fn pin(&self, names: impl IntoIterator<Item = ChunkName>) {
        self.pool
            .slot_table
            .set_pinned(names.into_iter().map(ChunkName::short_digest).collect());
    }

    /// Drops these chunks and returns the number of bytes dropped. A chunk that is being sent stays readable until the
    /// send finishes.
    pub fn forget(&self, names: impl IntoIterator<Item = ChunkName>) -> u64 {
        let forget = |name| {
            // Drop from memory first. A concurrent write to disk checks the memory tier when it finishes, and removes
            // its disk copy if the chunk is gone there.
            let in_memory = self.memory.forget(name);
            self.pool.forget(name).or(in_memory)
        };
        names.into_iter().filter_map(forget).map(u64::from).sum()
    }

    /// Returns the digests of all cached chunks. A chunk that is in both tiers appears twice.
    pub fn names(&self) -> Vec<ChunkName> {
        let mut names = self.memory.slot_table.names();
        names.extend(self.pool.slot_table.names());
        names
    }

    /// Returns true if the chunk is cached or a fill for it is in progress.
    pub fn is_cached_or_filling(&self, name: ChunkName) -> bool {
        self.fills.contains(name) || self.count_held(&[name]) > 0
    }

    /// Drops every chunk that is currently cached, frees its disk space and returns the number of bytes dropped. Blocks.
    pub fn clear(&self) -> u64 {
        let bytes = self.forget(self.names());
        self.pool.release_free_slots();
        bytes
    }

    /// Gives up disk space, and evicts chunks for that, until the disk tier's file system has `bytes` free. Does nothing
    /// if the cache is too small for that. Blocks.
    pub fn make_room(&self, bytes: u64) {
        self.pool.free_disk_space(bytes, false);
    }

    /// Gives up disk space as [`Cache::make_room`] does, also if less than `bytes` will then be free. Blocks.
    pub fn free_disk_space_best_effort(&self, bytes: u64) {
        self.pool.free_disk_space(bytes, true);
    }

    /// Returns the most disk space that [`Cache::make_room`] can free.
    pub fn releasable_bytes(&self) -> u64 {
        self.pool.releasable_bytes()
    }

    /// Returns `len` zero bytes (at most [`CHUNK_SIZE`]) without allocating.
    pub fn zeros(len: usize) -> Bytes {
        Bytes::from_static(ZEROS.get(..len).unwrap_or(&ZEROS))
    }

    /// Silently corrupts a chunk in the memory tier.
    #[cfg(test)]
    pub(crate) fn corrupt_in_memory(&self, name: ChunkName) {
        self.memory.slot_table.find(name).unwrap().corrupt();
    }

    /// Evicts the pages of a chunk in the disk tier from memory.
    #[cfg(test)]
    pub(crate) fn page_out(&self, name: ChunkName) {
        self.pool.slot_table.find(name).unwrap().page_out();
    }

    /// Silently corrupts a chunk in the disk tier.
    #[cfg(test)]
    pub(crate) fn corrupt_on_disk(&self, name: ChunkName) {
        self.pool.slot_table.find(name).unwrap().corrupt();
    }

    /// Prepares for a clean shutdown: writes the chunks that are waiting to go to disk, then writes the index durably.
    /// Blocks.
    pub fn checkpoint(&self) -> Result<(), Error> {
        let unwritten: Vec<_> = self.pending_writes.lock().iter().copied().collect();
        for name in unwritten {
            if let Some(slot) = self.memory.slot_table.find(name) {
                self.write_to_disk(&slot);
            }
        }
        self.pool.checkpoint()
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        // Ignore the join results: the panic hook has already reported a panic in either thread.
        self.pool.stop_shrinking();
        let _ = self.shrinker.take().map(JoinHandle::join);
        // Stop the index thread last, so that it records the final state.
        self.pool.stop_indexing();
        let _ = self.indexer.take().map(JoinHandle::join);
    }
}

/// Checks a chunk before it is returned to a reader. Fails if its length is not `len`, which means that the digest
/// belongs to another chunk. Fails for a prefetch if neither tier stores the chunk, even if other readers get it.
fn validate_found_chunk(found: Found, len: u32, turn: Turn) -> Result<Found, FillError> {
    if turn == Turn::Ahead && !found.pooled {
        return Err(Error::NoRoom.into());
    }
    if found.bytes.len() == len as usize {
        return Ok(found);
    }
    Err(Error::Damaged.into())
}
