//! Tests with many readers of a small pool: the size limit holds, and no reader sees another chunk's bytes.

use super::*;

#[tokio::test]
async fn size_limit_holds_with_all_slots_busy() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 6)).unwrap();
    let mut pinned = Vec::new();
    for number in 0..6 {
        pinned.push(fill_numbered_chunk(&cache, number).await);
    }
    // These chunks are served but not cached.
    for number in 10..14 {
        pinned.push(fill_numbered_chunk(&cache, number).await);
        assert!(cache.get(full_chunk(number).0).is_none());
    }
    let stats = cache.stats();
    assert_eq!(
        (stats.used_slots, stats.unpooled, stats.evictions),
        (6, 4, 0)
    );
    for (number, bytes) in (0..6).chain(10..14).zip(&pinned) {
        assert!(
            *bytes == full_chunk(number).1,
            "a slot was written while it was read"
        );
    }
    let on_disk: u64 = fs::read_dir(dir.path().join("pool/segments"))
        .unwrap()
        .map(|entry| entry.unwrap().metadata().unwrap().len())
        .sum();
    assert_eq!(on_disk, 6 * MIB as u64);
    // When one reader finishes, only its slot is reused.
    pinned.remove(3);
    fill_numbered_chunk(&cache, 20).await;
    assert!(cache.get(full_chunk(20).0).is_some());
    assert!(cache.get(full_chunk(3).0).is_none());
    assert_eq!(cache.stats().evictions, 1);
}

/// Readers on many threads hold slices of a small pool while its slots are constantly reused.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn bytes_stay_intact_under_concurrent_readers() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 6)).unwrap();
    let chunks: Arc<Vec<_>> = Arc::new((0..24).map(full_chunk).collect());
    let readers: Vec<_> = (0..8_usize)
        .map(|reader| {
            let cache = Arc::clone(&cache);
            let chunks = Arc::clone(&chunks);
            tokio::spawn(async move {
                let mut before: Option<(usize, Bytes)> = None;
                for step in 0..150_usize {
                    let number = (step * (2 * reader + 1) + step * step / 7) % chunks.len();
                    let (name, data) = &chunks[number];
                    let source = CountingSource::new(data.clone());
                    let bytes = cache.read(*name, CHUNK_SIZE, source).await.unwrap();
                    // The previous slice was held while other readers filled slots.
                    if let Some((number, bytes)) = before.replace((number, bytes)) {
                        assert!(bytes == chunks[number].1);
                    }
                }
            })
        })
        .collect();
    for reader in readers {
        reader.await.unwrap();
    }
    let stats = cache.stats();
    assert!(stats.evictions > 0 && stats.used_slots <= 6, "{stats:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// For any mix of readers, some of which hold on to their slices, every byte stays correct.
    #[test]
    fn readers_never_see_another_chunk(
        reads in prop::collection::vec((0..12_u64, 0..4_usize, any::<bool>()), 1..60),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let dir = tempfile::tempdir().unwrap();
        runtime.block_on(async {
            let cache = Cache::open(config(dir.path(), 5)).unwrap();
            let mut kept: Vec<Option<(u64, Bytes)>> = vec![None; 4];
            for (number, place, keep) in reads {
                let (name, data) = full_chunk(number);
                let bytes = cache.read(name, CHUNK_SIZE, CountingSource::new(data)).await.unwrap();
                kept[place] = keep.then_some((number, bytes));
                for (number, bytes) in kept.iter().flatten() {
                    assert_eq!(ChunkName::of([bytes]), full_chunk(*number).0);
                }
                assert!(cache.stats().used_slots <= 5);
            }
        });
    }
}

#[test]
fn zero_chunk_contains_only_zeros() {
    for len in [0, 1, MIB] {
        assert!(Cache::zeros(len) == vec![0; len]);
    }
}
