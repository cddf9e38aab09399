//! The cache of one node: chunks from the pool, or from their source by way of the pool.

mod audit;
mod hot;
mod source;
mod stats;
mod tiers;
mod work;

use std::{
    collections::HashSet,
    future::Future,
    path::PathBuf,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};

use self::stats::{Counters, count};
pub use self::{
    audit::Reach,
    source::{Damage, Keep, Permit, Source, Work},
    stats::Stats,
};
use crate::{
    chunk::{CHUNK_SIZE, ChunkName, ChunkRef, ZEROS},
    errors::Error,
    fill::{Fills, Joined},
    pool::{Checks, Mappings, Memory, Pool, Settings},
    sync::{Mutex, spawn, spawn_blocking},
};

/// Chunks that are looked up under one lock.
const LOOKUPS_AT_ONCE: usize = 4096;

/// Settings.
#[derive(Debug, Clone)]
pub struct Config {
    /// Directory of the pool.
    pub dir: PathBuf,
    /// Bytes of the memory tier; a hard bound. What is filled is served from there while it is written to
    /// the disk. 0: none, and fills wait for the disk.
    pub memory: u64,
    /// Bytes of the disk tier; a hard bound (but at least four chunks). Taken from the file system
    /// as they are needed, 256 MiB at a time. What a pool had that was larger is given back beside everything else.
    pub size: u64,
    /// Bytes of the file system that the pool leaves free when it grows; it gives back nothing.
    pub keep_free: u64,
    /// Keep the disk tier so that its bytes can be sent from its files ([`Cache::mappings`]), where
    /// the file system is found fit for that.
    pub sendfile: bool,
    /// Serve what is read often from the disk tier's pages, if they can be sent from: worth it where most of what goes
    /// out is not encrypted.
    pub hot_on_disk: bool,
    /// At once at most: writes from memory to the disk, chunks that [`Cache::keep`] takes, and, for sources without
    /// permits of their own ([`Source::permit`]), checks of slots and fills.
    pub max_fills: usize,
    /// A chunk is verified again when it is read and was not for so long. Zero: at every read.
    pub audit_interval: Duration,
    /// How long the pages of a chunk that were seen in memory are taken to be there still; pages
    /// found missing are verified once they are back. Zero: looked up at every read.
    pub residency_interval: Duration,
    /// Bytes of chunks that are served from memory because no slot could be had (at least a chunk);
    /// beside them there are those of the fills under way.
    pub unpooled_size: u64,
    /// How long a fill waits for room among them; then there is [`Error::NoRoom`].
    pub unpooled_wait: Duration,
}

/// A chunk's verified bytes, and how they came.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Found {
    /// A slice of the mapping that pins its slot while it lives, or memory.
    pub bytes: Bytes,
    /// Why it was not at hand.
    pub cause: Cause,
    /// Whether it lies in one of the tiers.
    pub pooled: bool,
}

/// When the one who asks for a chunk needs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Turn {
    /// Now.
    Due,
    /// Later: it is fetched only as far as there is a slot for it. Else there is
    /// [`Error::NoRoom`], without any wait, and it is asked for again when it is due.
    Ahead,
}

/// Why a chunk was not at hand; the later in this list, the worse.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// It was.
    #[default]
    Hit,
    /// It was held and had to be verified first: after a start, because its pages had left memory,
    /// or because its last check was too old.
    Check,
    /// Another reader's fill was under way.
    Shared,
    /// It was never held, or so long ago that nobody remembers.
    Absent,
    /// It had to leave, not long ago.
    Evicted,
    /// Its slot held something else after a process that did not stop in order.
    Stale,
    /// Its slot was damaged.
    Damaged,
}

/// Where a chunk is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// In memory, and maybe on the disk.
    Memory,
    /// In the disk tier alone.
    Disk,
    /// Nowhere: it had to leave lately.
    Evicted,
    /// Nowhere, for longer than anybody remembers.
    Absent,
}

/// The cache of one node.
pub struct Cache {
    memory: Memory,
    pool: Arc<Pool>,
    /// Why there is no disk tier.
    no_pool: Option<Error>,
    /// Chunks that only memory has and the disk is still to get.
    behind: Mutex<HashSet<ChunkName>>,
    fills: Arc<Fills>,
    /// For [`Cache::keep`], and for fills of sources without permits of their own.
    fill_permits: Arc<Semaphore>,
    /// For checks of slots; apart, so that no slow source holds them up.
    check_permits: Arc<Semaphore>,
    /// Chunks of the memory tier that may be written to the disk at once.
    write_permits: Arc<Semaphore>,
    /// Bytes that chunks outside the pool may still take.
    unpooled: Arc<Semaphore>,
    unpooled_wait: Duration,
    hot_on_disk: bool,
    counters: Counters,
    /// Makes the pool smaller, if it was larger.
    shrinker: Option<JoinHandle<()>>,
    indexer: Option<JoinHandle<()>>,
}

/// Where a slot is.
#[derive(Clone, Copy)]
enum Tier {
    Memory,
    Disk,
}

impl Cache {
    /// Opens or makes the pool. The index is read; no chunk is. Blocks; call it at start.
    ///
    /// Where the disk is to blame that there is no pool, the memory tier has to do ([`Cache::no_pool`]). Where it is
    /// the configuration, that is an error: another process has the pool, it may not be read, or it is something else.
    pub fn open(config: Config) -> Result<Arc<Self>, Error> {
        let mut cache = Self::without_indexer(config)?;
        let start = |name: &str, work: fn(&Pool)| {
            let pool = Arc::clone(&cache.pool);
            let thread = thread::Builder::new().name(name.into());
            let thread = thread.spawn(move || work(&pool));
            thread.map_err(|error| Error::disk(name, &error))
        };
        let indexer = start("cache-index", Pool::keep_index)?;
        let too_large = cache.pool.is_too_large();
        let shrinker = too_large.then(|| start("cache-shrink", Pool::shrink));
        cache.indexer = Some(indexer);
        cache.shrinker = shrinker.transpose()?;
        Ok(Arc::new(cache))
    }

    /// One whose index is written by [`Cache::checkpoint`] alone.
    pub(crate) fn without_indexer(config: Config) -> Result<Self, Error> {
        let checks = || Checks::new(config.audit_interval, config.residency_interval);
        let opened = Pool::open(Settings {
            dir: config.dir,
            size: config.size,
            keep_free: config.keep_free,
            sendfile: config.sendfile,
            checks: checks(),
        });
        let (pool, no_pool) = match opened {
            Ok(pool) => (pool, None),
            Err(error) if error.is_of_disk() => {
                tracing::error!(%error, "the cache has no pool until the next start: its disk cannot be used");
                (Pool::without_disk(checks()), Some(error))
            }
            Err(error) => return Err(error),
        };
        let pool = Arc::new(pool);
        let memory = Memory::open(config.memory, checks());
        let unpooled = usize::try_from(config.unpooled_size.max(CHUNK_SIZE.into()));
        let unpooled = unpooled.unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        let permits = config.max_fills.clamp(1, Semaphore::MAX_PERMITS);
        Ok(Self {
            hot_on_disk: config.hot_on_disk && pool.can_be_sent_from(),
            memory,
            pool,
            no_pool,
            behind: Mutex::default(),
            fills: Arc::default(),
            fill_permits: Arc::new(Semaphore::new(permits)),
            check_permits: Arc::new(Semaphore::new(permits)),
            write_permits: Arc::new(Semaphore::new(permits)),
            unpooled: Arc::new(Semaphore::new(unpooled)),
            unpooled_wait: config.unpooled_wait,
            counters: Counters::default(),
            shrinker: None,
            indexer: None,
        })
    }

    /// The verified bytes of a chunk, and why they were not at hand. Readers of one missing chunk share
    /// one fill, which survives its first caller.
    pub async fn chunk<S: Source>(
        self: &Arc<Self>,
        name: ChunkName,
        len: u32,
        source: Arc<S>,
        turn: Turn,
    ) -> Result<Found, Error> {
        let hit = |bytes| {
            let found = Found {
                bytes,
                cause: Cause::Hit,
                pooled: true,
            };
            fitting(found, len, turn)
        };
        if let Some(bytes) = self.get(name) {
            return hit(bytes);
        }
        if !(1..=CHUNK_SIZE).contains(&len) {
            return Err(Error::Source(format!("no chunk has {len} bytes")));
        }
        let mut shared = 0;
        loop {
            match self.fills.join(name, turn, || self.get(name)) {
                Joined::Held(bytes) => return hit(bytes),
                Joined::Begun(waiting, fill) => {
                    spawn(Arc::clone(self).work(fill, name, len, source));
                    return fitting(waiting.outcome().await?, len, turn);
                }
                Joined::Shared(waiting) => {
                    count(&self.counters.shared_fills, 1);
                    shared += 1;
                    match waiting.outcome().await {
                        Ok(found) => {
                            let cause = Cause::Shared;
                            return fitting(Found { cause, ..found }, len, turn);
                        }
                        Err(Error::NoRoom) if turn == Turn::Ahead => return Err(Error::NoRoom),
                        // It read another's source; ours may be better.
                        Err(_) if shared == 1 => {}
                        Err(error) => return Err(error),
                    }
                }
            }
        }
    }

    /// The chunk if it is held, in memory, and was verified lately: without waiting for anything.
    /// Another may be held and need a look at it, for which [`Cache::chunk`] waits.
    pub fn get(self: &Arc<Self>, name: ChunkName) -> Option<Bytes> {
        self.get_from(name).map(|(bytes, _)| bytes)
    }

    /// The same, and which tier gave it.
    pub fn get_from(self: &Arc<Self>, name: ChunkName) -> Option<(Bytes, Whereabouts)> {
        // A read counts there whoever serves it: what memory has must not leave the disk unseen.
        let on_disk = self.pool.find(name);
        let from_disk = on_disk.as_ref().and_then(|slot| self.pool.bytes(slot));
        let found = match from_disk {
            Some(bytes) => (bytes, Whereabouts::Disk),
            None => (self.from_memory(name, on_disk)?, Whereabouts::Memory),
        };
        count(&self.counters.hits, 1);
        Some(found)
    }

    /// Names a chunk that somebody reads anyway, and takes it in if there is a slot for it. The work
    /// begins at once, whether the outcome is waited for or not.
    pub fn keep(
        self: &Arc<Self>,
        pieces: Vec<Bytes>,
        keep: Keep,
    ) -> impl Future<Output = Result<ChunkRef, Error>> + Send + use<> {
        let cache = Arc::clone(self);
        let (named, name) = oneshot::channel();
        spawn(async move {
            let permit = cache.fill_permits.acquire().await;
            let taking = Arc::clone(&cache);
            let taken = spawn_blocking(move || taking.name_and_take_in(pieces, keep));
            let Ok((chunk, behind)) = taken.await else {
                return;
            };
            drop(permit);
            // Nobody listens when the reading was given up.
            let _ = named.send(chunk);
            if let Some(slot) = behind {
                cache.write_behind(slot).await;
            }
        });
        async {
            name.await
                .map_err(|_| Error::Disk("a fill did not end".into()))
        }
    }

    /// Why there is no disk tier, though there should be one: its disk could not be used at the start.
    pub fn no_pool(&self) -> Option<&Error> {
        self.no_pool.as_ref()
    }

    /// The files that bytes of the disk tier are mapped from. None may be sent from where the file system is
    /// not fit for it or [`Config::sendfile`] is off.
    pub fn mappings(&self) -> &Mappings {
        self.pool.mappings()
    }

    /// How many of these chunks are held, repeated ones as often as they stand there. Not
    /// verified, and no read: it changes nothing about who leaves next.
    pub fn count_held(&self, names: &[ChunkName]) -> usize {
        // In pieces, so that nobody waits long for the lock.
        let missing = names.chunks(LOOKUPS_AT_ONCE).map(|piece| {
            let missing = self.pool.missing(piece);
            self.memory.missing(&missing).len()
        });
        names.len() - missing.sum::<usize>()
    }

    /// Where a chunk is; as little a read as [`Cache::count_held`].
    pub fn whereabouts(&self, name: ChunkName) -> Whereabouts {
        if self.memory.missing(&[name]).is_empty() {
            Whereabouts::Memory
        } else if self.pool.missing(&[name]).is_empty() {
            Whereabouts::Disk
        } else if self.pool.was_evicted(name) {
            Whereabouts::Evicted
        } else {
            Whereabouts::Absent
        }
    }

    /// Has these chunks stay in the disk tier once they are there, and no others: whatever else is read, they are
    /// not evicted. They are to leave room for others.
    pub fn pin(&self, names: impl IntoIterator<Item = ChunkName>) {
        self.pool
            .keep(names.into_iter().map(ChunkName::short).collect());
    }

    /// Drops these chunks; those that are being sent stay readable until they are. The bytes dropped.
    pub fn forget(&self, names: impl IntoIterator<Item = ChunkName>) -> u64 {
        let forget = |name| {
            // In this order: see `write`.
            let in_memory = self.memory.forget(name);
            self.pool.forget(name).or(in_memory)
        };
        names.into_iter().filter_map(forget).map(u64::from).sum()
    }

    /// The names of all chunks that are held; those in both tiers stand there twice.
    pub fn names(&self) -> Vec<ChunkName> {
        let mut names = self.memory.names();
        names.extend(self.pool.names());
        names
    }

    /// Whether a chunk is held, or being filled.
    pub fn has_or_gets(&self, name: ChunkName) -> bool {
        self.fills.has(name) || self.count_held(&[name]) > 0
    }

    /// Drops every chunk that is held now. The bytes dropped.
    pub fn clear(&self) -> u64 {
        self.forget(self.names())
    }

    /// `len` zeros (at most [`CHUNK_SIZE`]) without allocation.
    pub fn zeros(len: usize) -> Bytes {
        Bytes::from_static(ZEROS.get(..len).unwrap_or(&ZEROS))
    }

    /// Damages a chunk in the memory tier behind everybody's back.
    #[cfg(test)]
    pub(crate) fn spoil_memory(&self, name: ChunkName) {
        self.memory.find(name).unwrap().spoil();
    }

    /// Takes a chunk's pages of the disk tier out of memory.
    #[cfg(test)]
    pub(crate) fn page_out(&self, name: ChunkName) {
        self.pool.find(name).unwrap().page_out();
    }

    /// Damages one on the disk.
    #[cfg(test)]
    pub(crate) fn spoil_on_disk(&self, name: ChunkName) {
        self.pool.find(name).unwrap().spoil();
    }

    /// Writes what only memory has to the disk, and the index durably, for an orderly stop. Blocks.
    pub fn checkpoint(&self) -> Result<(), Error> {
        let behind: Vec<_> = self.behind.lock().iter().copied().collect();
        for name in behind {
            if let Some(slot) = self.memory.find(name) {
                self.write(&slot);
            }
        }
        self.pool.checkpoint()
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        // A panic in either has been reported already.
        self.pool.stop_shrinking();
        let _ = self.shrinker.take().map(JoinHandle::join);
        // Writes last.
        self.pool.stop_indexing();
        let _ = self.indexer.take().map(JoinHandle::join);
    }
}

/// A name that stands for bytes of another length is of no image. And who is ahead of its turn gets
/// no bytes outside the pool, not even those of a fill that others needed.
fn fitting(found: Found, len: u32, turn: Turn) -> Result<Found, Error> {
    if turn == Turn::Ahead && !found.pooled {
        return Err(Error::NoRoom);
    }
    if found.bytes.len() == len as usize {
        return Ok(found);
    }
    Err(Error::Damaged)
}
