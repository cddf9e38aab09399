//! Tests that the audit finds corruption in chunks that are not being read.

use super::*;

fn audit_all_slots(cache: &Cache) -> Vec<u32> {
    (0..cache.places())
        .map(|position| cache.audit(position, crate::Reach::Memory))
        .collect()
}

#[tokio::test]
async fn audit_drops_corrupt_disk_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 128)).unwrap();
    for number in 0..3 {
        fill_numbered_chunk(&cache, number).await;
    }
    assert_eq!(audit_all_slots(&cache).iter().sum::<u32>(), 3 * CHUNK_SIZE);
    assert_eq!(cache.stats().corrupt_slots, 0);
    let (name, data) = full_chunk(1);
    flip_bit(dir.path(), &data);
    // The chunk is still served, because its last verification is recent.
    assert!(cache.get(name).is_some());
    audit_all_slots(&cache);
    let stats = cache.stats();
    assert_eq!((stats.audits, stats.corrupt_slots), (6, 1));
    assert_eq!((stats.used_slots, stats.aside_slots), (2, 1));
    assert!(cache.get(name).is_none());
    assert!(fill_numbered_chunk(&cache, 1).await == data);
    audit_all_slots(&cache);
    assert_eq!(cache.stats().corrupt_slots, 1);
}

#[tokio::test]
async fn audit_finds_corruption_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(Config {
        memory: 2 * MIB as u64,
        ..config(dir.path(), 8)
    });
    let cache = cache.unwrap();
    fill_numbered_chunk(&cache, 1).await;
    wait_until("it is on the disk", || cache.stats().used_slots == 1).await;
    let (name, data) = full_chunk(1);
    cache.corrupt_in_memory(name);
    audit_all_slots(&cache);
    let stats = cache.stats();
    assert_eq!((stats.corrupt_slots, stats.used_memory_slots), (1, 0));
    // The disk has a good copy.
    let bytes = cache.read(name, CHUNK_SIZE, Arc::new(FailingSource)).await;
    assert!(bytes.unwrap() == data);
}

#[tokio::test]
async fn audited_chunks_are_read_without_reverification() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(Config {
        audit_interval: Duration::from_secs(1),
        ..config(dir.path(), 8)
    });
    let cache = cache.unwrap();
    fill_numbered_chunk(&cache, 1).await;
    let name = full_chunk(1).0;
    wait_until("the check is too old", || cache.get(name).is_none()).await;
    wait_until("an audit makes up for it", || {
        audit_all_slots(&cache);
        cache.get(name).is_some()
    })
    .await;
    assert_eq!(cache.stats().checks, 0);
}

#[tokio::test]
async fn audit_does_not_affect_eviction() {
    let dir = tempfile::tempdir().unwrap();
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    for number in 0..4 {
        fill_numbered_chunk(&cache, number).await;
    }
    audit_all_slots(&cache);
    audit_all_slots(&cache);
    // The oldest chunk is evicted, unless it was read. Audits do not count as reads.
    fill_numbered_chunk(&cache, 4).await;
    assert_eq!(cache.count_held(&[full_chunk(0).0]), 0);
    assert!(cache.get(full_chunk(1).0).is_some());
    fill_numbered_chunk(&cache, 5).await;
    assert_eq!(cache.count_held(&[full_chunk(1).0, full_chunk(2).0]), 1);
}
