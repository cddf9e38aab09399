//! Tests of shared fills, including readers that cancel and sources that fail.

use super::*;

#[tokio::test]
async fn second_read_is_cache_hit() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    for len in [1, 4095, 4096, MIB - 1, MIB] {
        let data = seeded_bytes(len as u64, len);
        let name = ChunkName::of([&data]);
        let source = CountingSource::new(data.clone());
        for _ in 0..3 {
            let got = cache
                .read(name, len as u32, Arc::clone(&source))
                .await
                .unwrap();
            assert!(got == data);
        }
        assert_eq!(source.reads(), 1);
        assert!(cache.get(name).unwrap() == data);
    }
    let stats = cache.stats();
    assert_eq!(
        (stats.hits, stats.misses, stats.used_slots, stats.slots),
        (15, 5, 5, 8)
    );
    assert_eq!(stats.fill_bytes, (1 + 4095 + 4096 + MIB - 1 + MIB) as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_misses_share_one_fill() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let (name, data) = full_chunk(1);
    let source = CountingSource::with_read_limit(data.clone(), 0);
    let readers: Vec<_> = (0..32)
        .map(|_| {
            let cache = Arc::clone(&cache);
            let source = Arc::clone(&source);
            tokio::spawn(async move { cache.read(name, CHUNK_SIZE, source).await })
        })
        .collect();
    wait_until("all wait", || cache.stats().shared_fills == 31).await;
    source.gate.add_permits(1);
    for reader in readers {
        assert!(reader.await.unwrap().unwrap() == data);
    }
    assert_eq!(source.reads(), 1);
    assert_eq!(cache.stats().misses, 1);
}

#[tokio::test]
async fn fill_survives_cancelled_caller() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let (name, data) = full_chunk(1);
    let source = CountingSource::with_read_limit(data.clone(), 0);
    let first = tokio::spawn({
        let cache = Arc::clone(&cache);
        let source = Arc::clone(&source);
        async move { cache.read(name, CHUNK_SIZE, source).await }
    });
    wait_until("the fill began", || source.reads() == 1).await;
    first.abort();
    assert!(first.await.unwrap_err().is_cancelled());
    source.gate.add_permits(1);
    wait_until("the fill ended", || cache.get(name).is_some()).await;
    assert!(cache.get(name).unwrap() == data);
    assert_eq!(source.reads(), 1);
}

#[tokio::test]
async fn abandoned_queued_fill_never_starts() {
    let dir = tempfile::tempdir().unwrap();
    let config = Config {
        max_fills: 1,
        ..config(dir.path(), 8)
    };
    let cache = Cache::open(config).unwrap();
    let (slow_name, slow_data) = full_chunk(1);
    let slow = CountingSource::with_read_limit(slow_data, 0);
    let blocker = tokio::spawn({
        let cache = Arc::clone(&cache);
        let slow = Arc::clone(&slow);
        async move { cache.read(slow_name, CHUNK_SIZE, slow).await }
    });
    wait_until("the slow fill began", || slow.reads() == 1).await;
    let (name, data) = full_chunk(2);
    let queued = CountingSource::new(data);
    let caller = tokio::spawn({
        let cache = Arc::clone(&cache);
        let queued = Arc::clone(&queued);
        async move { cache.read(name, CHUNK_SIZE, queued).await }
    });
    tokio::task::yield_now().await;
    caller.abort();
    assert!(caller.await.unwrap_err().is_cancelled());
    slow.gate.add_permits(1);
    blocker.await.unwrap().unwrap();
    // A fill that was queued later completes.
    fill_numbered_chunk(&cache, 3).await;
    assert_eq!(queued.reads(), 0);
    // The abandoned chunk can still be fetched.
    fill_numbered_chunk(&cache, 2).await;
}

#[tokio::test]
async fn corrupt_source_fails_after_three_reads() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let (name, good) = full_chunk(1);
    let mut bad = good.to_vec();
    bad[777_777] ^= 1;
    let bad = CountingSource::new(bad.into());
    let refused = cache.read(name, CHUNK_SIZE, Arc::clone(&bad)).await;
    assert_eq!(refused, Err(Error::Damaged));
    assert_eq!(bad.reads(), 3);
    let stats = cache.stats();
    assert_eq!(
        (stats.corrupt_sources, stats.used_slots, stats.fill_bytes),
        (3, 0, 0)
    );
    assert!(cache.get(name).is_none());
    fill_numbered_chunk(&cache, 1).await;
}

#[tokio::test]
async fn short_or_failed_source_read_is_error() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let (name, data) = full_chunk(1);
    for wrong in [
        data.slice(1..),
        Bytes::new(),
        [&data[..], b"x"].concat().into(),
    ] {
        let got = cache
            .read(name, CHUNK_SIZE, CountingSource::new(wrong))
            .await;
        assert!(matches!(got, Err(Error::Source(_))), "{got:?}");
    }
    let got = cache.read(name, CHUNK_SIZE, Arc::new(FailingSource)).await;
    assert_eq!(got, Err(Error::Source("asked the source".into())));
    for len in [0, CHUNK_SIZE + 1, u32::MAX] {
        let got = cache
            .read(name, len, CountingSource::new(data.clone()))
            .await;
        assert!(matches!(got, Err(Error::Source(_))), "{got:?}");
    }
}

#[tokio::test]
async fn source_panic_fails_only_its_readers() {
    struct Panics;
    impl Source for Panics {
        async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
            panic!("as told");
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let (name, _) = full_chunk(1);
    let got = cache.read(name, CHUNK_SIZE, Arc::new(Panics)).await;
    assert!(matches!(got, Err(Error::Source(_))), "{got:?}");
    fill_numbered_chunk(&cache, 1).await;
}

#[tokio::test]
async fn failed_shared_fill_retries_with_own_source() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let (name, data) = full_chunk(1);
    let bad = CountingSource::with_read_limit(Bytes::from_static(b"short"), 0);
    let first = tokio::spawn({
        let cache = Arc::clone(&cache);
        let bad = Arc::clone(&bad);
        async move { cache.read(name, CHUNK_SIZE, bad).await }
    });
    wait_until("the fill began", || bad.reads() == 1).await;
    let second = tokio::spawn({
        let cache = Arc::clone(&cache);
        let good = CountingSource::new(data.clone());
        async move { cache.read(name, CHUNK_SIZE, good).await }
    });
    wait_until("the second waits", || cache.stats().shared_fills == 1).await;
    bad.gate.add_permits(1);
    assert!(first.await.unwrap().is_err());
    assert!(second.await.unwrap().unwrap() == data);
}

#[tokio::test]
async fn only_fill_starter_gets_typed_source_error() {
    struct Denied;
    impl Source for Denied {
        async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
            Err("untyped".into())
        }

        async fn read_typed(&self, _len: u32) -> Result<Vec<Bytes>, crate::FillError> {
            Err(crate::FillError::Source(Arc::new(std::io::Error::other(
                "denied",
            ))))
        }
    }
    let dir = dir_on_disk();
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    let (name, _) = full_chunk(1);
    let read = || cache.read_chunk_with_typed_error(name, CHUNK_SIZE, Arc::new(Denied), Turn::Due);
    // One reader starts the fill and another the retry. The third shares both.
    let results: [_; 3] = tokio::join!(read(), read(), read()).into();
    let mut untyped = Vec::new();
    for result in results {
        match result.unwrap_err() {
            crate::FillError::Source(error) => assert!(error.is::<std::io::Error>()),
            crate::FillError::Cache(error) => untyped.push(error),
        }
    }
    assert_eq!(untyped, [Error::Source("denied".into())]);
}
