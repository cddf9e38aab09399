//! Tests of cache misses: the budget for unpooled chunks, miss causes, corruption reports and a lost segment.

use std::{fs, sync::Arc, time::Duration};

use bytes::Bytes;

use super::{
    CountingSource, FailingSource, MIB, TIMEOUT, config, fill_numbered_chunk, flip_bit, full_chunk,
    wait_until,
};
use crate::{CHUNK_SIZE, Cache, Cause, Config, Damage, Error, Source, Turn, Whereabouts};

#[tokio::test]
async fn fill_waits_for_overflow_memory() {
    let dir = tempfile::tempdir().unwrap();
    let bounded = |unpooled_wait| Config {
        unpooled_size: 3 * MIB as u64,
        unpooled_wait,
        ..config(dir.path(), 4)
    };
    let cache = Cache::open(bounded(Duration::from_millis(1))).unwrap();
    let mut held = Vec::new();
    for number in 0..7 {
        held.push(fill_numbered_chunk(&cache, number).await);
    }
    let (name, data) = full_chunk(7);
    for _ in 0..3 {
        let refused = cache
            .chunk(
                name,
                CHUNK_SIZE,
                CountingSource::new(data.clone()),
                Turn::Due,
            )
            .await;
        assert_eq!(refused, Err(Error::NoRoom));
    }
    let stats = cache.stats();
    assert_eq!((stats.unpooled, stats.refused_unpooled), (3, 3));
    // Releasing a chunk, whether unpooled or in a slot, makes room for the next one.
    for freed in [6, 0] {
        held.remove(freed);
        held.push(fill_numbered_chunk(&cache, 10 + freed as u64).await);
    }
    drop((held, cache));
    let cache = Cache::open(bounded(TIMEOUT)).unwrap();
    let mut held = Vec::new();
    for number in 20..27 {
        held.push(fill_numbered_chunk(&cache, number).await);
    }
    let source = CountingSource::new(data.clone());
    let waiting = tokio::spawn({
        let cache = Arc::clone(&cache);
        let source = Arc::clone(&source);
        async move { cache.chunk(name, CHUNK_SIZE, source, Turn::Due).await }
    });
    wait_until("it has found no room", || source.reads() == 1).await;
    held.pop();
    let found = waiting.await.unwrap().unwrap();
    assert!(found.bytes == data);
    assert!(!found.pooled);
    drop((held, found));
    fill_numbered_chunk(&cache, 7).await;
    assert!(cache.get(name).is_some(), "memory where a slot was free");
}

#[tokio::test]
async fn prefetch_fails_instead_of_using_overflow_memory() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(Config {
        unpooled_size: MIB as u64,
        unpooled_wait: TIMEOUT,
        ..config(dir.path(), 4)
    });
    let cache = cache.unwrap();
    let mut held = Vec::new();
    for number in 0..4 {
        held.push(fill_numbered_chunk(&cache, number).await);
    }
    let (name, data) = full_chunk(7);
    let source = CountingSource::new(data.clone());
    let ahead = cache.chunk(name, CHUNK_SIZE, Arc::clone(&source), Turn::Ahead);
    assert_eq!(ahead.await, Err(Error::NoRoom));
    assert_eq!(source.reads(), 1, "it waited for room");
    let stats = cache.stats();
    assert_eq!((stats.unpooled, stats.refused_unpooled), (0, 0));
    // An urgent reader joins the fill of a prefetch.
    let source = CountingSource::with_read_limit(data.clone(), 0);
    let ahead = tokio::spawn({
        let cache = Arc::clone(&cache);
        let source = Arc::clone(&source);
        async move { cache.chunk(name, CHUNK_SIZE, source, Turn::Ahead).await }
    });
    wait_until("the fill has begun", || source.reads() == 1).await;
    let due = tokio::spawn({
        let cache = Arc::clone(&cache);
        async move {
            let nothing = Arc::new(FailingSource);
            cache.chunk(name, CHUNK_SIZE, nothing, Turn::Due).await
        }
    });
    wait_until("it is shared", || cache.stats().shared_fills == 1).await;
    source.gate.add_permits(1);
    assert!(due.await.unwrap().unwrap().bytes == data);
    assert_eq!(ahead.await.unwrap(), Err(Error::NoRoom));
    // Another reader takes the heap budget that was just released. A prefetch does not wait for it in this case either.
    let beside = fill_numbered_chunk(&cache, 8).await;
    let source = CountingSource::new(data);
    let refused = cache.chunk(name, CHUNK_SIZE, source, Turn::Ahead).await;
    assert_eq!(refused, Err(Error::NoRoom));
    drop((beside, held));
}

/// A source that records the corruption reported to it.
struct DamageRecorder {
    source: Arc<CountingSource>,
    damage: parking_lot::Mutex<Vec<Damage>>,
}

impl Source for DamageRecorder {
    async fn read(&self, len: u32) -> Result<Vec<Bytes>, String> {
        Source::read(&*self.source, len).await
    }
    fn damaged(&self, damage: Damage) {
        self.damage.lock().push(damage);
    }
}

#[tokio::test]
async fn read_reports_cause_of_miss() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    let told = |data: &Bytes| {
        Arc::new(DamageRecorder {
            source: CountingSource::new(data.clone()),
            damage: parking_lot::Mutex::default(),
        })
    };
    let cause = async |cache: &Arc<Cache>, number| {
        let (name, data) = full_chunk(number);
        let source = told(&data);
        let found = cache
            .chunk(name, CHUNK_SIZE, Arc::clone(&source), Turn::Due)
            .await;
        let found = found.unwrap();
        assert!(found.bytes == data);
        (found.cause, std::mem::take(&mut *source.damage.lock()))
    };
    assert_eq!(cause(&cache, 0).await, (Cause::Absent, vec![]));
    assert_eq!(cause(&cache, 0).await, (Cause::Hit, vec![]));
    for number in 1..5 {
        assert_eq!(cause(&cache, number).await.0, Cause::Absent);
    }
    // The first chunk was read again, so the second was evicted instead.
    assert_eq!(cause(&cache, 1).await.0, Cause::Evicted);
    cache.checkpoint().unwrap();
    drop(cache);
    flip_bit(dir.path(), &full_chunk(0).1);
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    assert_eq!(cause(&cache, 4).await, (Cause::Check, vec![]));
    let (found, damage) = cause(&cache, 0).await;
    assert_eq!(found, Cause::Damaged);
    let [Damage::Slot { segment: 0, slot }] = damage.as_slice() else {
        panic!("{damage:?}");
    };
    assert!(*slot < 4);
    let (name, _) = full_chunk(9);
    let wrong = told(&full_chunk(8).1);
    let refused = cache
        .chunk(name, CHUNK_SIZE, Arc::clone(&wrong), Turn::Due)
        .await;
    assert_eq!(refused, Err(Error::Damaged));
    assert_eq!(*wrong.damage.lock(), [Damage::Source; 3]);
    let failed = cache
        .chunk(name, CHUNK_SIZE, Arc::new(FailingSource), Turn::Due)
        .await;
    assert!(matches!(failed, Err(Error::Source(_))));
    assert_eq!(cache.stats().failed_sources, 1);
}

#[tokio::test]
async fn unopenable_segment_causes_only_misses() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    fill_numbered_chunk(&cache, 1).await;
    drop(cache);
    let segment = dir.path().join("pool/segments/00000000");
    fs::remove_file(&segment).unwrap();
    fs::create_dir(&segment).unwrap();
    fs::write(segment.join("note"), "why").unwrap();
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    assert_eq!(cache.stats().used_slots, 0);
    fill_numbered_chunk(&cache, 1).await;
    assert_eq!(cache.stats().corrupt_slots, 0);
    assert!(segment.is_file());
    assert!(dir.path().join("pool/lost-00000000/note").exists());
    // The quarantined segment does not stop the directory from being recognized as a pool.
    drop(cache);
    fs::write(dir.path().join("pool/FORMAT"), "?").unwrap();
    fill_numbered_chunk(&Cache::open(config(dir.path(), 4)).unwrap(), 1).await;
}

#[tokio::test]
async fn pinned_chunks_stay_until_unpinned() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let names = [0, 1].map(|number| full_chunk(number).0);
    // Pin the chunks before they are cached.
    cache.pin(names);
    fill_numbered_chunk(&cache, 0).await;
    fill_numbered_chunk(&cache, 1).await;
    for number in 10..40 {
        fill_numbered_chunk(&cache, number).await;
        assert_eq!(cache.count_held(&names), 2);
    }
    assert_eq!(cache.whereabouts(names[0]), Whereabouts::Disk);
    cache.pin([]);
    // Once unpinned, chunks are evicted in favor of chunks that are read repeatedly.
    for number in 40..70 {
        for _ in 0..3 {
            fill_numbered_chunk(&cache, number).await;
        }
    }
    assert_eq!(cache.count_held(&names), 0);
    let gone = [full_chunk(69).0, full_chunk(99).0].map(|name| cache.whereabouts(name));
    assert_eq!(gone, [Whereabouts::Disk, Whereabouts::Absent]);
}
