//! Simulates a week of reads in a few seconds, and checks after each day that the cache stays within its limits.

use super::{split_mix::SplitMix64, *};

const LEN: usize = 10_000;
const CHUNKS: u64 = 60;
const SLOTS: u64 = 12;
const MEMORY: u64 = 3;
/// Maximum size of the index in bytes, however often it is written.
const MAX_INDEX_BYTES: u64 = 256 << 10;

/// Simulates a day of concurrent reads. Some clients hold their chunks for a while, and images are added and removed.
async fn simulate_day(cache: &Arc<Cache>, numbers: &mut SplitMix64) {
    let mut kept = std::collections::VecDeque::new();
    for _ in 0..400 {
        let popular = numbers.below(3) > 0;
        let reads = (0..4).map(|_| numbers.below(if popular { SLOTS } else { CHUNKS }));
        let reads: Vec<_> = reads
            .map(|number| {
                let cache = Arc::clone(cache);
                let data = seeded_bytes(number, LEN);
                tokio::spawn(async move {
                    let name = ChunkName::of([&data]);
                    let held = CountingSource::new(data.clone());
                    let bytes = cache.read(name, LEN as u32, held).await.unwrap();
                    assert!(bytes == data);
                    bytes
                })
            })
            .collect();
        for read in reads {
            kept.push_back(read.await.unwrap());
        }
        kept.truncate(numbers.below(8) as usize);
        if numbers.below(10) == 0 {
            let gone = seeded_bytes(numbers.below(CHUNKS), LEN);
            cache.forget([ChunkName::of([&gone])]);
        }
        if numbers.below(100) == 0 {
            cache.checkpoint().unwrap();
        }
        let stats = cache.stats();
        assert!(stats.used_slots <= SLOTS && stats.used_memory_slots <= MEMORY);
        assert!(stats.behind <= MEMORY);
    }
}

/// Asserts after a simulated day that no work is pending, that all slots can be held at once, and that the files are
/// within their size limits.
async fn assert_within_limits(cache: &Arc<Cache>, dir: &Path) {
    let quiet = || Arc::strong_count(cache) == 1;
    wait_until("nothing is under way", quiet).await;
    assert!(!cache.is_waited_for());
    let mut all = Vec::new();
    for number in 0..SLOTS + MEMORY {
        let data = seeded_bytes(CHUNKS + number, LEN);
        let name = ChunkName::of([&data]);
        let held = CountingSource::new(data);
        let found = cache.chunk(name, LEN as u32, held, Turn::Due).await;
        all.push(found.unwrap());
        wait_until("it is written", quiet).await;
    }
    assert!(all.iter().all(|found| found.pooled));
    assert_eq!(cache.stats().behind, 0);
    let segments = fs::read_dir(dir.join("pool/segments")).unwrap();
    let bytes = segments.map(|file| file.unwrap().metadata().unwrap().len());
    assert_eq!(bytes.sum::<u64>(), SLOTS * MIB as u64);
    cache.checkpoint().unwrap();
    let index = fs::metadata(dir.join("pool/index.redb")).unwrap().len();
    assert!(index <= MAX_INDEX_BYTES, "the index has {index} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simulated_week_leaks_no_slots() {
    let [lasting, restarted] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let open = |dir: &Path| {
        let cache = Cache::open(Config {
            memory: MEMORY * MIB as u64,
            ..config(dir, SLOTS)
        });
        cache.unwrap()
    };
    let mut numbers = SplitMix64(1);
    let all_week = open(lasting.path());
    for _ in 0..7 {
        simulate_day(&all_week, &mut numbers).await;
        assert_within_limits(&all_week, lasting.path()).await;
        let today = open(restarted.path());
        simulate_day(&today, &mut numbers).await;
        assert_within_limits(&today, restarted.path()).await;
    }
}
