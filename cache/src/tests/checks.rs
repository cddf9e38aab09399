//! Tests that reads detect bytes that changed on disk.

use super::*;

#[tokio::test]
async fn corrupt_disk_chunk_is_never_served() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let (name, data) = full_chunk(1);
    fill_numbered_chunk(&cache, 1).await;
    drop(cache);
    let segment = dir.path().join("pool/segments/00000000");
    let mut bytes = fs::read(&segment).unwrap();
    let at = bytes
        .windows(64)
        .position(|window| *window == data[..64])
        .unwrap();
    bytes[at + MIB - 1] ^= 0x80;
    fs::write(&segment, bytes).unwrap();
    let cache = Cache::open(config(dir.path(), 8)).unwrap();
    let got = cache.read(name, CHUNK_SIZE, Arc::new(FailingSource)).await;
    assert!(
        matches!(got, Err(Error::Source(_))),
        "served, or not asked for again"
    );
    let stats = cache.stats();
    assert_eq!((stats.corrupt_slots, stats.used_slots), (1, 0));
    fill_numbered_chunk(&cache, 1).await;
    assert_eq!(cache.stats().used_slots, 1);
}

#[tokio::test]
async fn live_corruption_is_detected_within_audit_interval() {
    let dir = tempfile::tempdir().unwrap();
    let audited = Config {
        audit_interval: Duration::from_millis(1),
        ..config(dir.path(), 8)
    };
    let cache = Cache::open(audited).unwrap();
    let (name, data) = full_chunk(1);
    let source = CountingSource::new(data.clone());
    let chunk = || cache.read(name, CHUNK_SIZE, Arc::clone(&source));
    drop(chunk().await.unwrap());
    flip_bit(dir.path(), &data);
    wait_until("the check is due", || cache.get(name).is_none()).await;
    assert!(chunk().await.unwrap() == data);
    let stats = cache.stats();
    assert_eq!((stats.corrupt_slots, stats.used_slots), (1, 1));
    assert_eq!(source.reads(), 2);
    // An intact chunk passes verification without a read of its source.
    wait_until("the check is due", || cache.get(name).is_none()).await;
    let checks = cache.stats().checks;
    assert!(chunk().await.unwrap() == data);
    assert_eq!((cache.stats().checks, source.reads()), (checks + 1, 2));
}

#[tokio::test]
async fn zero_audit_interval_verifies_every_read() {
    let dir = tempfile::tempdir().unwrap();
    let audited = Config {
        audit_interval: Duration::ZERO,
        ..config(dir.path(), 8)
    };
    let cache = Cache::open(audited).unwrap();
    let (name, data) = full_chunk(1);
    let source = CountingSource::new(data.clone());
    for _ in 0..4 {
        let bytes = cache.read(name, CHUNK_SIZE, Arc::clone(&source)).await;
        assert!(bytes.unwrap() == data);
        assert!(cache.get(name).is_none());
    }
    assert_eq!((cache.stats().checks, source.reads()), (3, 1));
    assert_eq!(cache.stats().unpooled, 0);
}
