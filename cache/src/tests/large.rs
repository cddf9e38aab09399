//! Tests of the chunks that go straight to the disk tier: those of large images, and those of uploads.

use super::*;
use crate::{Keep, ManifestBuilder, PendingChunks, Whereabouts};

/// A source for a chunk of a large image.
struct LargeSource(Arc<CountingSource>, Keep);

impl Source for LargeSource {
    fn keep(&self) -> Keep {
        self.1
    }

    fn is_large(&self) -> bool {
        true
    }

    async fn read(&self, len: u32) -> Result<Vec<Bytes>, String> {
        Source::read(&*self.0, len).await
    }
}

/// Opens a cache with one slot in memory and four on disk.
fn open_small_cache(dir: &Path) -> Arc<Cache> {
    let config = Config {
        memory: MIB as u64,
        residency_interval: Duration::ZERO,
        ..config(dir, 4)
    };
    Cache::open(config).unwrap()
}

async fn fill_large(cache: &Arc<Cache>, number: u64, keep: Keep) -> Bytes {
    let (name, data) = full_chunk(number);
    let source = Arc::new(LargeSource(CountingSource::new(data.clone()), keep));
    let bytes = cache.read(name, CHUNK_SIZE, source).await.unwrap();
    assert!(bytes == data);
    wait_until("all is written", || Arc::strong_count(cache) == 1).await;
    bytes
}

fn is_chunk_cached(cache: &Cache, number: u64) -> bool {
    cache.count_held(&[full_chunk(number).0]) == 1
}

/// Offers the chunks one at a time. Returns them with a builder that has hashed the same data.
async fn offer_upload_chunks(
    cache: &Arc<Cache>,
    numbers: &[u64],
) -> (Arc<PendingChunks>, ManifestBuilder) {
    let pending = PendingChunks::new(Arc::clone(cache), 1);
    let mut builder = ManifestBuilder::new();
    for (index, number) in (0..).zip(numbers) {
        let data = seeded_bytes(*number, MIB);
        builder.update(&data);
        pending.offer(index, data);
        wait_until("it is written", || Arc::strong_count(&pending) == 1).await;
    }
    (pending, builder)
}

#[tokio::test]
async fn large_chunk_is_reverified_after_page_out() {
    let dir = dir_on_disk();
    let cache = open_small_cache(dir.path());
    let name = full_chunk(0).0;
    fill_large(&cache, 0, Keep::Both).await;
    assert_eq!(cache.get_from(name).unwrap().1, Whereabouts::Disk);
    assert_eq!(cache.stats().checks, 0);
    // On a busy machine, the write may have been too slow, which leaves a copy in the memory tier too.
    fill_large(&cache, 1, Keep::Memory).await;
    cache.corrupt_on_disk(name);
    wait_until("its pages left", || {
        cache.page_out(name);
        cache.get(name).is_none()
    })
    .await;
    fill_large(&cache, 0, Keep::Both).await;
    assert_eq!(cache.stats().corrupt_slots, 1);
}

// The paused clock keeps a slow write from timing out.
#[tokio::test(start_paused = true)]
async fn large_chunk_skips_memory_with_zero_audit_interval() {
    let dir = dir_on_disk();
    let config = Config {
        memory: MIB as u64,
        audit_interval: Duration::ZERO,
        ..config(dir.path(), 4)
    };
    let cache = Cache::open(config).unwrap();
    let (name, data) = full_chunk(0);
    let source = Arc::new(LargeSource(CountingSource::new(data.clone()), Keep::Both));
    assert!(cache.read(name, CHUNK_SIZE, source).await.unwrap() == data);
    assert_eq!(cache.whereabouts(name), Whereabouts::Disk);
}

#[tokio::test]
async fn corrupt_large_chunk_is_not_stored() {
    let dir = dir_on_disk();
    let cache = open_small_cache(dir.path());
    let source = Arc::new(LargeSource(
        CountingSource::new(seeded_bytes(1, MIB)),
        Keep::Both,
    ));
    let got = cache.read(full_chunk(0).0, CHUNK_SIZE, source).await;
    assert!(matches!(got, Err(Error::Damaged)));
    assert!(cache.names().is_empty());
}

#[tokio::test]
async fn large_chunk_falls_back_to_memory() {
    let dir = dir_on_disk();
    let cache = open_small_cache(dir.path());
    cache.pin((0..4).map(|number| full_chunk(number).0));
    for number in 0..5 {
        fill_large(&cache, number, Keep::Both).await;
    }
    assert_eq!(cache.whereabouts(full_chunk(4).0), Whereabouts::Memory);
    assert_eq!(cache.stats().unpooled, 0);
}

#[tokio::test]
async fn large_local_image_evicts_others_only_when_reread() {
    let dir = dir_on_disk();
    let cache = open_small_cache(dir.path());
    for number in 0..6 {
        fill_large(&cache, number, Keep::DiskOnRefetch).await;
    }
    assert_eq!((cache.stats().used_slots, cache.stats().evictions), (4, 0));
    fill_large(&cache, 4, Keep::DiskOnRefetch).await;
    assert!(cache.stats().evictions > 0);
}

#[tokio::test]
async fn uploaded_chunks_are_hidden_until_commit() {
    let dir = dir_on_disk();
    let cache = open_small_cache(dir.path());
    // Together, the failed uploads would use up all slots if they kept them.
    for _ in 0..3 {
        drop(offer_upload_chunks(&cache, &[0, 1]).await);
        assert!(cache.names().is_empty());
    }
    let (pending, builder) = offer_upload_chunks(&cache, &[2, 3, 4]).await;
    assert!(cache.names().is_empty());
    pending.commit(&builder.finish()).await;
    for number in [2, 3] {
        let (name, data) = full_chunk(number);
        assert!(cache.get(name).unwrap() == data);
    }
    assert!(!is_chunk_cached(&cache, 4), "more than half of the slots");
}

#[tokio::test]
async fn upload_commit_publishes_chunks_despite_running_cache_writes() {
    let dir = dir_on_disk();
    let cache = open_small_cache(dir.path());
    let (pending, builder) = offer_upload_chunks(&cache, &[0]).await;
    // A running write holds such a reference.
    let _write = Arc::clone(&pending);
    pending.commit(&builder.finish()).await;
    assert!(is_chunk_cached(&cache, 0));
}

#[tokio::test]
async fn uploaded_chunk_is_verified_after_page_out() {
    let dir = dir_on_disk();
    let cache = open_small_cache(dir.path());
    let (pending, builder) = offer_upload_chunks(&cache, &[0]).await;
    pending.commit(&builder.finish()).await;
    let name = full_chunk(0).0;
    cache.corrupt_on_disk(name);
    wait_until("its pages left", || {
        cache.page_out(name);
        cache.get(name).is_none()
    })
    .await;
    fill_numbered_chunk(&cache, 0).await;
    assert_eq!(cache.stats().corrupt_slots, 1);
}

#[tokio::test]
async fn upload_evicts_only_cold_chunks() {
    let dir = dir_on_disk();
    let cache = Cache::open(config(dir.path(), 4)).unwrap();
    for number in [0, 1, 2, 3, 0, 1] {
        fill_numbered_chunk(&cache, number).await;
    }
    wait_until("no fill is under way", || Arc::strong_count(&cache) == 1).await;
    let (pending, builder) = offer_upload_chunks(&cache, &[10, 11]).await;
    pending.commit(&builder.finish()).await;
    let held = [0, 1, 2, 3, 10, 11].map(|number| is_chunk_cached(&cache, number));
    assert_eq!(held, [true, true, false, true, true, false]);
}
