//! Tests of reopening the pool after a clean shutdown, a crash or corruption.

use super::*;
use crate::Keep;

#[tokio::test]
async fn cached_chunks_are_verified_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 300)).unwrap();
    for number in 0..5 {
        fill_numbered_chunk(&cache, number).await;
    }
    drop(cache);
    let cache = Cache::open(config(dir.path(), 300)).unwrap();
    assert_eq!(cache.stats().used_slots, 5);
    for number in 0..5 {
        let (name, data) = full_chunk(number);
        assert!(cache.get(name).is_none(), "served before it was verified");
        let got = cache
            .read(name, CHUNK_SIZE, Arc::new(FailingSource))
            .await
            .unwrap();
        assert!(got == data);
        assert!(cache.get(name).unwrap() == data);
    }
    assert_eq!(cache.stats().misses, 0);
}

#[tokio::test]
async fn indexed_chunks_survive_kill() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Arc::new(Cache::open_without_indexer(config(dir.path(), 4)).unwrap());
    for number in 0..4 {
        fill_numbered_chunk(&cache, number).await;
    }
    cache.checkpoint().unwrap();
    // This fill comes after the last index write. It costs a miss and leaves a stale entry for the slot of chunk 0.
    fill_numbered_chunk(&cache, 9).await;
    assert!(cache.get(full_chunk(0).0).is_none());
    let killed = dir.path().join("killed");
    copy_as_if_killed(&dir.path().join("pool"), &killed.join("pool"));
    let after = Cache::open(config(&killed, 4)).unwrap();
    for number in [1, 2, 3] {
        let (name, data) = full_chunk(number);
        let got = after
            .read(name, CHUNK_SIZE, Arc::new(FailingSource))
            .await
            .unwrap();
        assert!(got == data);
    }
    for number in [0, 9] {
        fill_numbered_chunk(&after, number).await;
    }
    let stats = after.stats();
    assert_eq!(stats.used_slots, 4);
    // The stale entry is not counted as corruption.
    assert_eq!((stats.stale_slots, stats.corrupt_slots), (1, 0));
    // After a clean shutdown, a mismatch counts as corruption.
    drop(after);
    let (name, data) = full_chunk(3);
    flip_bit(&killed, &data);
    let after = Cache::open(config(&killed, 4)).unwrap();
    assert!(fill_numbered_chunk(&after, 3).await == data);
    let stats = after.stats();
    assert_eq!((stats.stale_slots, stats.corrupt_slots), (0, 1));
    assert!(after.get(name).is_some());
}

#[tokio::test]
async fn index_is_written_in_background() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    fill_numbered_chunk(&cache, 1).await;
    let round = AtomicU64::new(0);
    wait_until("a killed cache finds the chunk", || {
        let number = round.fetch_add(1, Ordering::Relaxed);
        let killed = dir.path().join(format!("killed-{number}"));
        copy_as_if_killed(&dir.path().join("pool"), &killed.join("pool"));
        let after = Cache::open(config(&killed, 8)).unwrap();
        let found = after.stats().used_slots == 1;
        drop(after);
        fs::remove_dir_all(&killed).unwrap();
        found
    })
    .await;
}

#[tokio::test]
async fn corrupt_index_causes_only_misses() {
    let dir = tempfile::tempdir().unwrap();
    let index = dir.path().join("pool/index.redb");
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    fill_numbered_chunk(&cache, 1).await;
    drop(cache);
    let good = fs::read(&index).unwrap();
    let mut damages: Vec<Vec<u8>> = vec![vec![], good[..good.len() / 2].to_vec(), vec![7; 5000]];
    for at in (0..good.len()).step_by(good.len() / 40) {
        let mut flipped = good.clone();
        flipped[at] ^= 0x55;
        damages.push(flipped);
    }
    for (number, damaged) in damages.into_iter().enumerate() {
        fs::write(&index, damaged).unwrap();
        let cache = Cache::open(config(dir.path(), 8)).unwrap_or_else(|e| panic!("{number}: {e}"));
        fill_numbered_chunk(&cache, 1).await;
        fill_numbered_chunk(&cache, 2).await;
    }
}

#[tokio::test]
async fn borrowed_chunk_prevents_reopening_pool() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    let again = Cache::open(config(dir.path(), 4)).map(drop);
    assert_eq!(again, Err(Error::InUse));
    let bytes = fill_numbered_chunk(&cache, 1).await;
    drop(cache);
    let again = Cache::open(config(dir.path(), 4)).map(drop);
    assert_eq!(again, Err(Error::InUse));
    assert!(bytes == full_chunk(1).1);
    drop(bytes);
    Cache::open(config(dir.path(), 4)).unwrap();
}

#[tokio::test]
async fn memory_tier_serves_without_disk() {
    let dir = tempfile::tempdir().unwrap();
    // A dangling symlink simulates a pool whose disk is gone.
    std::os::unix::fs::symlink(dir.path().join("gone/pool"), dir.path().join("pool")).unwrap();
    for memory in [0, 2] {
        let cache = Cache::open(Config {
            memory: memory * MIB as u64,
            ..config(dir.path(), 4)
        });
        let cache = cache.unwrap();
        assert!(cache.no_pool().is_some());
        for number in (0..6).chain(0..6) {
            fill_numbered_chunk(&cache, number).await;
        }
        for number in 6..9 {
            let kept = cache.keep(vec![full_chunk(number).1], Keep::DiskOnRefetch);
            kept.await.unwrap();
        }
        wait_until("no fill is under way", || Arc::strong_count(&cache) == 1).await;
        cache.checkpoint().unwrap();
        let stats = cache.stats();
        assert_eq!((stats.slots, stats.used_memory_slots), (0, memory));
    }
    fs::create_dir(dir.path().join("gone")).unwrap();
    fs::create_dir(dir.path().join("gone/pool")).unwrap();
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    assert_eq!((cache.no_pool(), cache.stats().slots), (None, 4));
}

#[tokio::test]
async fn unknown_pool_format_is_rejected_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let pool = dir.path().join("pool");
    drop(Cache::open(config(dir.path(), 4)).unwrap());
    let entries = || {
        let mut names: Vec<PathBuf> = fs::read_dir(&pool)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        names.sort();
        names
    };
    for text in ["glimpse cache pool 2\n", "glimpse cache pool 2"] {
        fs::remove_dir_all(&pool).unwrap();
        fs::create_dir(&pool).unwrap();
        fs::write(pool.join("FORMAT"), text).unwrap();
        let before = entries();
        let refused = Cache::open(config(dir.path(), 4)).map(drop);
        assert_eq!(refused, Err(Error::Format { found: 2, known: 1 }));
        assert_eq!(entries(), before);
    }
    // A directory with unrelated files is rejected too, whatever its `FORMAT` file contains.
    fs::write(pool.join("thesis.txt"), "dear").unwrap();
    for text in [None, Some("ISO 216"), Some("")] {
        fs::remove_file(pool.join("FORMAT")).unwrap();
        if let Some(text) = text {
            fs::write(pool.join("FORMAT"), text).unwrap();
        }
        let before = entries();
        let refused = Cache::open(config(dir.path(), 4)).map(drop);
        assert_eq!(refused, Err(Error::Format { found: 0, known: 1 }));
        assert_eq!(entries(), before);
        fs::write(pool.join("FORMAT"), "").unwrap();
    }
}

#[tokio::test]
async fn corrupt_format_file_resets_pool() {
    let dir = tempfile::tempdir().unwrap();
    let pool = dir.path().join("pool");
    for text in [&b""[..], b"\xff\x00noise", b"glimpse cache p"] {
        let cache = Cache::open(config(dir.path(), 4)).unwrap();
        fill_numbered_chunk(&cache, 1).await;
        drop(cache);
        fs::write(pool.join("FORMAT"), text).unwrap();
        let cache = Cache::open(config(dir.path(), 4)).unwrap();
        assert_eq!(cache.stats().used_slots, 0);
        fill_numbered_chunk(&cache, 1).await;
        assert_eq!(cache.stats().used_slots, 1);
        drop(cache);
        assert!(
            fs::read_to_string(pool.join("FORMAT"))
                .unwrap()
                .ends_with(" 1\n")
        );
    }
}
