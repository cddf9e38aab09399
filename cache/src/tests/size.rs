//! Tests of the pool's disk usage, including size changes between starts.

use super::*;

/// Returns the total size of the segment files, in slots.
fn allocated_slots(dir: &Path) -> u64 {
    let files = fs::read_dir(dir.join("pool/segments")).unwrap();
    let bytes = files.map(|file| file.unwrap().metadata().unwrap().len());
    bytes.sum::<u64>() / MIB as u64
}

fn open(dir: &Path, slots: u64) -> Arc<Cache> {
    Cache::open(config(dir, slots)).unwrap()
}

/// Returns which of these chunks the cache can serve, asserting that their bytes are correct.
async fn cached_chunks(cache: &Arc<Cache>, numbers: std::ops::Range<u64>) -> Vec<u64> {
    let mut held = Vec::new();
    for number in numbers {
        let (name, data) = full_chunk(number);
        if let Ok(bytes) = cache.read(name, CHUNK_SIZE, Arc::new(FailingSource)).await {
            assert!(bytes == data);
            held.push(number);
        }
    }
    held
}

#[tokio::test]
async fn pool_can_be_resized() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 10);
    for number in 0..10 {
        fill_numbered_chunk(&cache, number).await;
    }
    drop(cache);
    let cache = open(dir.path(), 5);
    wait_until("the rest is given back", || {
        allocated_slots(dir.path()) == 5
    })
    .await;
    assert_eq!((cache.stats().slots, cache.stats().used_slots), (5, 5));
    for number in 0..10 {
        fill_numbered_chunk(&cache, number).await;
    }
    drop(cache);
    let cache = open(dir.path(), 8);
    assert_eq!((cache.stats().slots, cache.stats().used_slots), (8, 5));
    for number in 0..10 {
        fill_numbered_chunk(&cache, number).await;
    }
    assert_eq!(
        (cache.stats().used_slots, allocated_slots(dir.path())),
        (8, 8)
    );
}

#[tokio::test]
async fn interrupted_shrink_keeps_chunks_that_fit() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 24);
    for number in 0..24 {
        fill_numbered_chunk(&cache, number).await;
    }
    // Leave chunks only in the upper half.
    cache.forget((0..12).map(|number| full_chunk(number).0));
    drop(cache);
    // Interrupt shrinking once before any chunk has moved but after a slot within the limit has changed, and then at
    // several later points.
    let cache = Arc::new(Cache::open_without_indexer(config(dir.path(), 12)).unwrap());
    fill_numbered_chunk(&cache, 24).await;
    cache.forget([full_chunk(24).0]);
    wait_until("no fill is under way", || Arc::strong_count(&cache) == 1).await;
    cache.checkpoint().unwrap();
    drop(cache);
    for moved in [0, 1, 5, 9] {
        let cache = open(dir.path(), 12);
        wait_until("some have moved", || cache.stats().used_slots >= moved).await;
        assert!(cache.stats().used_slots <= 12);
    }
    let cache = open(dir.path(), 12);
    wait_until("the rest is given back", || {
        allocated_slots(dir.path()) == 12
    })
    .await;
    assert_eq!(cached_chunks(&cache, 0..24).await, Vec::from_iter(12..24));
    assert_eq!(cache.stats().corrupt_slots, 0);
    drop(cache);
    // The moved chunks survive another restart.
    let cache = open(dir.path(), 12);
    assert_eq!(cached_chunks(&cache, 0..24).await, Vec::from_iter(12..24));
}

#[tokio::test]
async fn kill_during_shrink_leaves_pool_consistent() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 16);
    for number in 0..16 {
        fill_numbered_chunk(&cache, number).await;
    }
    cache.forget((0..8).map(|number| full_chunk(number).0));
    drop(cache);
    let cache = open(dir.path(), 8);
    for round in 0..5 {
        // The cache keeps shrinking while its files are copied one by one, so the copy mixes several points in time.
        let killed = dir.path().join(format!("killed-{round}"));
        copy_as_if_killed(&dir.path().join("pool"), &killed.join("pool"));
        let after = open(&killed, 8);
        wait_until("the rest is given back", || allocated_slots(&killed) == 8).await;
        cached_chunks(&after, 0..16).await;
        for number in 20..28 {
            fill_numbered_chunk(&after, number).await;
        }
        let stats = after.stats();
        assert_eq!((stats.used_slots, stats.unpooled), (8, 0));
        drop(after);
        fs::remove_dir_all(&killed).unwrap();
    }
    drop(cache);
}

#[tokio::test]
async fn shrink_keeps_most_valuable_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let cache = open(dir.path(), 16);
    for number in 0..16 {
        fill_numbered_chunk(&cache, number).await;
    }
    cache.pin([full_chunk(15).0]);
    for number in 9..13 {
        fill_numbered_chunk(&cache, number).await;
    }
    drop(cache);
    let cache = open(dir.path(), 8);
    wait_until("the rest is given back", || {
        allocated_slots(dir.path()) == 8
    })
    .await;
    let held = cached_chunks(&cache, 0..16).await;
    assert_eq!(held.len(), 8);
    assert!(held.ends_with(&[9, 10, 11, 12, 15]), "{held:?}");
}

#[tokio::test]
async fn pool_growth_respects_keep_free() {
    let dir = tempfile::tempdir().unwrap();
    let modest = |slots| Config {
        keep_free: u64::MAX,
        ..config(dir.path(), slots)
    };
    let segments = dir.path().join("pool/segments");
    let cache = Cache::open(modest(8)).unwrap();
    for number in 0..3 {
        fill_numbered_chunk(&cache, number).await;
    }
    let stats = cache.stats();
    assert_eq!((stats.refused_growth, stats.unpooled), (1, 3));
    assert_eq!((stats.used_slots, stats.slots), (0, 8));
    assert_eq!(fs::read_dir(&segments).unwrap().count(), 0);
    drop(cache);
    // The pool keeps and uses the space that it already has, but does not grow.
    let cache = Cache::open(config(dir.path(), 5)).unwrap();
    for number in 0..5 {
        fill_numbered_chunk(&cache, number).await;
    }
    drop(cache);
    let cache = Cache::open(modest(8)).unwrap();
    assert_eq!(cache.stats().used_slots, 5);
    for number in 0..10 {
        fill_numbered_chunk(&cache, number).await;
    }
    let stats = cache.stats();
    assert_eq!((stats.used_slots, stats.unpooled), (5, 0));
    let taken = fs::metadata(segments.join("00000000")).unwrap().len();
    assert_eq!(taken, 5 * MIB as u64);
}
