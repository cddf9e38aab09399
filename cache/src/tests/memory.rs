//! Tests of the memory tier in front of the disk tier.

use std::os::unix::fs::MetadataExt as _;

use super::*;
use crate::Whereabouts;

/// Allowance for the metadata blocks that a file system uses to locate a file's data.
const METADATA_ALLOWANCE: u64 = 64 << 10;

fn with_memory(dir: &Path, memory: u64, slots: u64) -> Config {
    Config {
        memory: memory * MIB as u64,
        ..config(dir, slots)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_fills_persist_across_restart() {
    let dir = dir_on_disk();
    let cache = Cache::open(with_memory(dir.path(), 3, 8)).unwrap();
    let readers: Vec<_> = [
        fill_numbered_chunk(&cache, 0).await,
        fill_numbered_chunk(&cache, 1).await,
    ]
    .into();
    for number in 2..8 {
        fill_numbered_chunk(&cache, number).await;
    }
    wait_until("all are on the disk", || cache.stats().used_slots == 8).await;
    let stats = cache.stats();
    assert_eq!((stats.used_memory_slots, stats.memory_slots), (3, 3));
    for number in 0..8 {
        let (name, data) = full_chunk(number);
        let bytes = cache.read(name, CHUNK_SIZE, Arc::new(FailingSource)).await;
        assert!(bytes.unwrap() == data);
    }
    assert!(readers[0] == full_chunk(0).1 && readers[1] == full_chunk(1).1);
    drop(readers);
    wait_until("no fill is under way", || Arc::strong_count(&cache) == 1).await;
    cache.checkpoint().unwrap();
    drop(cache);
    let cache = Cache::open(with_memory(dir.path(), 3, 8)).unwrap();
    for number in 0..8 {
        let (name, data) = full_chunk(number);
        let bytes = cache.read(name, CHUNK_SIZE, Arc::new(FailingSource)).await;
        assert!(bytes.unwrap() == data);
    }
    assert_eq!(cache.stats().checks, 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forgotten_chunk_leaves_both_cache_tiers() {
    let dir = dir_on_disk();
    let cache = Cache::open(with_memory(dir.path(), 8, 8)).unwrap();
    for round in 0..20 {
        let names: Vec<_> = (0..4)
            .map(|number| full_chunk(4 * round + number).0)
            .collect();
        for number in 0..4 {
            fill_numbered_chunk(&cache, 4 * round + number).await;
        }
        // The chunks may not have reached the disk yet.
        assert_eq!(cache.forget(names.iter().copied()), 4 * MIB as u64);
        wait_until("no fill is under way", || Arc::strong_count(&cache) == 1).await;
        assert_eq!(cache.count_held(&names), 0);
        assert_eq!(cache.stats().used_slots, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_corruption_is_detected_after_audit_interval() {
    let dir = dir_on_disk();
    let interval = Duration::from_millis(300);
    let cache = Cache::open(Config {
        audit_interval: interval,
        ..with_memory(dir.path(), 2, 4)
    });
    let cache = cache.unwrap();
    fill_numbered_chunk(&cache, 1).await;
    wait_until("it is on the disk", || cache.stats().used_slots == 1).await;
    let (name, data) = full_chunk(1);
    cache.corrupt_in_memory(name);
    // Sleep instead of polling, because reads would make the chunk hot.
    tokio::time::sleep(interval).await;
    assert!(cache.get(name).is_none());
    // The disk has a good copy.
    let bytes = cache.read(name, CHUNK_SIZE, Arc::new(FailingSource)).await;
    assert!(bytes.unwrap() == data);
    assert_eq!(cache.stats().corrupt_slots, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_chunk_moves_to_disk_tier() {
    let dir = dir_on_disk();
    let cache = Cache::open(with_memory(dir.path(), 2, 4)).unwrap();
    let from = |name| cache.get_from(name).map(|(_, tier)| tier);
    for number in 0..2 {
        fill_numbered_chunk(&cache, number).await;
    }
    wait_until("they are on the disk", || cache.stats().used_slots == 2).await;
    let ((hot, data), (spoiled, good)) = (full_chunk(0), full_chunk(1));
    wait_until("it moved", || from(hot) == Some(Whereabouts::Disk)).await;
    assert!(cache.get(hot).unwrap() == data);
    wait_until("memory let go of it", || {
        cache.stats().used_memory_slots == 1
    })
    .await;
    // A corrupt disk copy is rewritten from memory, and a corrupt memory copy is not written to disk.
    cache.corrupt_on_disk(spoiled);
    wait_until("it moved", || from(spoiled) == Some(Whereabouts::Disk)).await;
    assert!(cache.get(spoiled).unwrap() == good);
    let (lost, data) = full_chunk(2);
    fill_numbered_chunk(&cache, 2).await;
    wait_until("it is on the disk", || cache.stats().used_slots == 3).await;
    cache.corrupt_in_memory(lost);
    wait_until("the damage is found", || {
        cache.get(lost);
        cache.stats().corrupt_slots == 1
    })
    .await;
    let bytes = cache.read(lost, CHUNK_SIZE, Arc::new(FailingSource)).await;
    assert!(bytes.unwrap() == data);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paged_out_hot_chunk_returns_to_memory() {
    let dir = dir_on_disk();
    let cache = Cache::open(Config {
        residency_interval: Duration::ZERO,
        ..with_memory(dir.path(), 2, 4)
    });
    let cache = cache.unwrap();
    fill_numbered_chunk(&cache, 0).await;
    wait_until("it is on the disk", || cache.stats().used_slots == 1).await;
    let (name, data) = full_chunk(0);
    let from = || cache.get_from(name).map(|(_, tier)| tier);
    wait_until("it moved", || from() == Some(Whereabouts::Disk)).await;
    wait_until("memory let go of it", || {
        cache.stats().used_memory_slots == 0
    })
    .await;
    for _ in 0..2 {
        wait_until("its pages left", || {
            cache.page_out(name);
            from() != Some(Whereabouts::Disk)
        })
        .await;
        let bytes = cache.read(name, CHUNK_SIZE, Arc::new(FailingSource)).await;
        assert!(bytes.unwrap() == data);
    }
    // The chunk stays in the memory tier, however often it is read.
    assert_eq!(cache.stats().used_memory_slots, 1);
    cache.page_out(name);
    for _ in 0..100 {
        assert_eq!(from(), Some(Whereabouts::Memory));
    }
    wait_until("nothing is under way", || Arc::strong_count(&cache) == 1).await;
    assert_eq!(from(), Some(Whereabouts::Memory));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreadable_slot_is_refetched() {
    let dir = dir_on_disk();
    let cache = Cache::open(with_memory(dir.path(), 1, 4)).unwrap();
    for number in 0..2 {
        fill_numbered_chunk(&cache, number).await;
        wait_until("it is written", || Arc::strong_count(&cache) == 1).await;
    }
    assert_eq!(cache.whereabouts(full_chunk(0).0), Whereabouts::Disk);
    // Truncating the file simulates disk errors: accessing the mapping raises SIGBUS.
    for segment in fs::read_dir(dir.path().join("pool/segments")).unwrap() {
        fs::File::create(segment.unwrap().path()).unwrap();
    }
    assert!(fill_numbered_chunk(&cache, 0).await == full_chunk(0).1);
    assert_eq!(cache.stats().corrupt_slots, 1);
}

/// Returns the space allocated to the files, on disk or in memory, regardless of their length.
fn allocated_bytes(files: impl IntoIterator<Item = fs::Metadata>) -> u64 {
    files.into_iter().map(|file| file.blocks() * 512).sum()
}

/// Finds the open file that a slice of the memory tier is mapped from.
fn backing_file(bytes: &[u8]) -> std::path::PathBuf {
    let maps = fs::read_to_string("/proc/self/maps").unwrap();
    let address = |hex| usize::from_str_radix(hex, 16).unwrap();
    let inode = maps.lines().find_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let (from, to) = fields[0].split_once('-')?;
        let is_it = (address(from)..address(to)).contains(&bytes.as_ptr().addr());
        is_it.then(|| fields[4].parse::<u64>().unwrap())
    });
    let open = fs::read_dir("/proc/self/fd").unwrap();
    open.map(|file| file.unwrap().path())
        .filter(|file| fs::read_link(file).is_ok_and(|to| to.to_string_lossy().contains("memfd:")))
        .find(|file| file.metadata().is_ok_and(|file| Some(file.ino()) == inode))
        .unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 20, ..ProptestConfig::with_cases(8) })]

    #[test]
    fn concurrent_fills_respect_size_limits(
        memory in 0..40_u64,
        slots in 4..20_u64,
        lens in prop::collection::vec(1..=MIB, 200),
    ) {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_all().build();
        runtime.unwrap().block_on(assert_within_limits(memory, slots, lens));
    }
}

async fn assert_within_limits(memory: u64, slots: u64, lens: Vec<usize>) {
    let dir = dir_on_disk();
    let cache = Cache::open(Config {
        max_fills: 200,
        unpooled_wait: TIMEOUT,
        ..with_memory(dir.path(), memory, slots)
    });
    let cache = cache.unwrap();
    // The first chunk is in the memory tier, so its address identifies that tier's file.
    let first = fill_numbered_chunk(&cache, 1_000).await;
    let memory_file = (memory > 0).then(|| backing_file(&first));
    drop(first);
    let within = || {
        let segments = fs::read_dir(dir.path().join("pool/segments")).unwrap();
        let on_disk = allocated_bytes(segments.map(|file| file.unwrap().metadata().unwrap()));
        let in_memory = allocated_bytes(memory_file.iter().map(|file| file.metadata().unwrap()));
        assert!(
            on_disk <= slots * MIB as u64 + METADATA_ALLOWANCE,
            "{on_disk} bytes in {slots} slots"
        );
        assert!(
            in_memory <= memory * MIB as u64,
            "{in_memory} bytes in {memory} slots"
        );
        let stats = cache.stats();
        assert!(stats.used_memory_slots <= memory && stats.used_slots <= slots);
        assert!(stats.behind <= memory);
        (on_disk, in_memory)
    };
    let fills = (0..).zip(lens).map(|(number, len)| {
        let cache = Arc::clone(&cache);
        tokio::spawn(async move {
            let data = seeded_bytes(number, len);
            let name = ChunkName::of([&data]);
            let bytes = cache
                .read(name, len as u32, CountingSource::new(data.clone()))
                .await;
            assert!(bytes.unwrap() == data);
        })
    });
    let fills: Vec<_> = fills.collect();
    while !fills.iter().all(tokio::task::JoinHandle::is_finished) {
        within();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for fill in fills {
        fill.await.unwrap();
    }
    wait_until("all is written", || Arc::strong_count(&cache) == 1).await;
    let (on_disk, in_memory) = within();
    // Confirm that the test measured the right files.
    assert!(on_disk >= slots * MIB as u64 && (in_memory > 0) == (memory > 0));
    assert_eq!(cache.stats().behind, 0);
}
