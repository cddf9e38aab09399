//! Interleavings in which fills are shared, abandoned, refused for lack of room, or race with dropping the chunk.

use std::sync::atomic::AtomicBool;

use shuttle::{
    future::{block_on, spawn, yield_now},
    thread,
};

use super::*;
use crate::{
    fill::{Fill, Fills, Joined},
    read::{Cause, Found},
    sync::Mutex,
};

/// Simulates a reader's timeout: randomly completes after a few yields, or never.
async fn random_timeout() {
    match random_below(8) {
        0..4 => std::future::pending().await,
        turns => {
            for _ in 4..turns {
                yield_now().await;
            }
        }
    }
}

/// Randomly chooses between an urgent read and a prefetch.
fn random_urgency() -> Turn {
    match random_below(2) {
        0 => Turn::Ahead,
        _ => Turn::Due,
    }
}

/// A minimal model of a cache that holds one chunk.
#[derive(Default)]
struct Work {
    fills: Arc<Fills>,
    held: Mutex<Option<Bytes>>,
    busy: AtomicBool,
}

impl Work {
    async fn read(self: Arc<Self>) {
        let turn = random_urgency();
        let waiting = match self
            .fills
            .join_or_start(short_chunk(0).0, turn, || self.held.lock().clone())
        {
            Joined::Cached(_) => return,
            Joined::Shared(waiting) => waiting,
            Joined::Started(waiting, fill) => {
                drop(spawn(Arc::clone(&self).fill(fill)));
                waiting
            }
        };
        tokio::select! {
            biased;
            outcome = waiting.wait_for_outcome() => match outcome.map_err(crate::FillError::into_untyped) {
                Ok(_) => {}
                Err(Error::NoRoom) if turn == Turn::Ahead => {}
                Err(error) => panic!("{turn:?}: {error}"),
            },
            () = random_timeout() => {}
        }
    }

    /// Runs a fill the way the cache does: it first waits in a queue, and may then find no room.
    async fn fill(self: Arc<Self>, fill: Fill) {
        let queue = async {
            for _ in 0..random_below(4) {
                yield_now().await;
            }
        };
        tokio::select! {
            biased;
            () = queue => {}
            () = fill.wait_until_abandoned() => return,
        }
        let busy = self.busy.swap(true, Ordering::SeqCst);
        assert!(!busy, "two fills of one chunk at once");
        yield_now().await;
        self.busy.store(false, Ordering::SeqCst);
        if random_below(2) == 0 && fill.close_if_prefetch_only() {
            return fill.finish(Err(Error::NoRoom.into()));
        }
        let bytes = short_chunk(0).1;
        *self.held.lock() = Some(bytes.clone());
        fill.finish(Ok(Found {
            bytes,
            cause: Cause::Absent,
            pooled: true,
        }));
    }
}

#[test]
fn fill_waiters_get_outcome_despite_cancellations() {
    explore_schedules(|| {
        let work = Arc::new(Work::default());
        let readers: Vec<_> = (0..4).map(|_| spawn(Arc::clone(&work).read())).collect();
        for reader in readers {
            block_on(reader).unwrap();
        }
        while Arc::strong_count(&work) > 1 {
            thread::yield_now();
        }
        assert!(work.fills.is_empty(), "a fill was left");
    });
}

/// Creates a cache with `memory` slots in memory and four on disk, which reads one source at a time.
fn cache(memory: u64) -> (tempfile::TempDir, Arc<Cache>) {
    // Use tmpfs, since each schedule creates a new index.
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let cache = Cache::open_without_indexer(Config {
        memory: memory * MIB as u64,
        max_fills: 1,
        ..config(dir.path(), 4)
    });
    (dir, Arc::new(cache.unwrap()))
}

/// Waits until all background tasks of the cache have finished.
fn wait_for_background_work(cache: &Arc<Cache>) {
    while Arc::strong_count(cache) > 1 {
        thread::yield_now();
    }
}

/// A source that asserts that its chunk is never read concurrently, and that can be set to fail.
struct Alone {
    data: Bytes,
    /// Set during a read. Shared by all sources of the same chunk.
    busy: Arc<AtomicBool>,
    fails: bool,
}

impl Source for Alone {
    fn is_large(&self) -> bool {
        random_below(2) == 0
    }

    async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
        let busy = self.busy.swap(true, Ordering::SeqCst);
        assert!(!busy, "two fills of one chunk at once");
        yield_now().await;
        self.busy.store(false, Ordering::SeqCst);
        if self.fails {
            Err("as told".into())
        } else {
            Ok(vec![self.data.clone()])
        }
    }
}

#[test]
fn every_miss_yields_chunk_or_error() {
    explore_schedules(|| {
        let (_dir, cache) = cache(random_below(2).into());
        // In some schedules, other readers hold every slot.
        let others = if random_below(2) == 0 { 10..15 } else { 10..10 };
        let others = others.map(|number| {
            let (name, data) = short_chunk(number);
            block_on(cache.read(name, data.len() as u32, CountingSource::new(data))).unwrap()
        });
        let others: Vec<_> = others.collect();
        let busy = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let readers = (0..4).map(|_| {
            let cache = Arc::clone(&cache);
            let number = random_below(2);
            let (name, data) = short_chunk(number);
            let source = Arc::new(Alone {
                data: data.clone(),
                busy: Arc::clone(&busy[usize::from(number)]),
                fails: random_below(4) == 0,
            });
            let turn = random_urgency();
            spawn(async move {
                tokio::select! {
                    biased;
                    found = cache.chunk(name, data.len() as u32, source, turn) => match found {
                        Ok(found) => {
                            yield_now().await;
                            assert!(found.bytes == data);
                        }
                        Err(Error::Source(cause)) => assert!(cause == "as told", "{cause}"),
                        Err(Error::NoRoom) if turn == Turn::Ahead => {}
                        Err(error) => panic!("{error}"),
                    },
                    () = random_timeout() => {}
                }
            })
        });
        let readers: Vec<_> = readers.collect();
        for reader in readers {
            block_on(reader).unwrap();
        }
        wait_for_background_work(&cache);
        assert!(!cache.is_waited_for(), "a fill was left");
        drop(others);
    });
}

#[test]
fn write_behind_never_restores_dropped_chunk() {
    explore_schedules(|| {
        let (_dir, cache) = cache(1);
        let source = |number| CountingSource::new(short_chunk(number).1);
        let (name, data) = short_chunk(0);
        // The chunk may still be waiting to be written to disk.
        drop(block_on(cache.read(name, 10, source(0))).unwrap());
        let other = spawn({
            let cache = Arc::clone(&cache);
            async move { cache.read(short_chunk(1).0, 10, source(1)).await.map(drop) }
        });
        assert_eq!(cache.forget([name]), data.len() as u64);
        block_on(other).unwrap().unwrap();
        wait_for_background_work(&cache);
        assert_eq!(cache.count_held(&[name]), 0, "it came back");
        assert_eq!(cache.count_held(&[short_chunk(1).0]), 1);
    });
}
