//! Seeded fault injection into the files of the pool and of the store. Whatever the fault, no wrong byte may be served,
//! and a chunk that has a good copy must be served and cached again.
//!
//! `GLIMPSE_FAULTS` and `GLIMPSE_CRASH_POINTS` set the number of faults and crash points. `GLIMPSE_SEED` sets the seed.

use std::{
    collections::HashSet,
    fs::File,
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    sync::atomic::AtomicBool,
};

use super::*;
use crate::tests::split_mix::SplitMix64;

const SLOTS: u64 = 6;
/// Maximum number of slots in the memory tier. The actual number is random.
const MAX_MEMORY_SLOTS: u64 = 3;
/// Number of distinct chunks. They do not all fit in the pool.
const CHUNKS: u64 = 9;
/// Length of a chunk: more than a disk block, but small enough to run many rounds quickly.
const LEN: usize = 4 * BLOCK + 100;
const BLOCK: usize = 4 << 10;

fn env_number_or(name: &str, usual: u64) -> u64 {
    let asked = std::env::var(name).ok();
    asked.map_or(usual, |text| text.parse().expect("a number"))
}

/// The source of the chunks: one file that holds them back to back. Faults are injected into it too.
struct Store(PathBuf);

impl Store {
    fn restore(&self) {
        let all: Vec<_> = (0..CHUNKS)
            .map(|number| seeded_bytes(number, LEN))
            .collect();
        fs::write(&self.0, all.concat()).unwrap();
    }

    /// Reads the current, possibly corrupt, contents of a chunk.
    fn chunk(&self, number: u64) -> io::Result<Vec<u8>> {
        let mut data = vec![0; LEN];
        File::open(&self.0)?.read_exact_at(&mut data, number * LEN as u64)?;
        Ok(data)
    }

    /// Injects one random fault and returns its description.
    fn inject_fault(&self, numbers: &mut SplitMix64) -> String {
        let mut all = fs::read(&self.0).unwrap();
        let mut chunk = || numbers.below(CHUNKS) as usize * LEN;
        let (one, other) = (chunk(), chunk());
        let at = one + numbers.below(LEN as u64) as usize;
        let what = match numbers.below(4) {
            0 => {
                all.truncate(at);
                format!("cut at {at}")
            }
            1 if all.len() == CHUNKS as usize * LEN => {
                let (first, second) = (all[one..][..LEN].to_vec(), all[other..][..LEN].to_vec());
                all[one..][..LEN].copy_from_slice(&second);
                all[other..][..LEN].copy_from_slice(&first);
                format!("the chunks at {one} and {other} changed places")
            }
            _ => {
                if let Some(byte) = all.get_mut(at) {
                    *byte ^= 1 << numbers.below(8);
                }
                format!("a bit turned at {at}")
            }
        };
        fs::write(&self.0, all).unwrap();
        format!("the store: {what}")
    }
}

/// A source for one chunk of the store.
struct StoreSource {
    store: Arc<Store>,
    number: u64,
    /// Whether the next read is corrupted in transit.
    damaged: AtomicBool,
}

impl Source for StoreSource {
    fn is_large(&self) -> bool {
        self.number % 2 == 1
    }

    async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
        let read = self.store.chunk(self.number);
        let mut data = read.map_err(|error| error.to_string())?;
        if self.damaged.swap(false, Ordering::Relaxed) {
            data[LEN / 2] ^= 4;
        }
        Ok(vec![data.into()])
    }
}

/// An open cache, and what the test expects it to contain.
struct OpenedCache {
    cache: Arc<Cache>,
    store: Arc<Store>,
    /// Chunks read since the cache was opened. Every cached copy of them must be intact.
    good: HashSet<u64>,
}

impl OpenedCache {
    fn new(config: Config, store: &Arc<Store>) -> Self {
        let cache = Cache::open(config).unwrap();
        assert_eq!(cache.no_pool(), None);
        Self {
            cache,
            store: Arc::clone(store),
            good: HashSet::new(),
        }
    }

    /// Waits until all background writes to disk have finished.
    async fn wait_for_writes(&self) {
        wait_until("the disk has all", || Arc::strong_count(&self.cache) == 1).await;
    }

    /// Reads a chunk. Asserts that any bytes returned are correct, and that the read succeeds if the store or the cache
    /// has a good copy.
    async fn read(&mut self, number: u64, damaged: bool) {
        let data = seeded_bytes(number, LEN);
        let name = ChunkName::of([&data]);
        let mut has_copy = self.store.chunk(number).is_ok_and(|stored| stored == data);
        if !has_copy && self.good.contains(&number) {
            // Wait first, or the chunk could be evicted between this check and the read.
            self.wait_for_writes().await;
            has_copy = self.cache.count_held(&[name]) == 1;
        }
        let source = Arc::new(StoreSource {
            store: Arc::clone(&self.store),
            number,
            damaged: damaged.into(),
        });
        match self.cache.read(name, LEN as u32, source).await {
            Ok(bytes) => {
                assert!(bytes == data, "wrong bytes of chunk {number}");
                self.good.insert(number);
            }
            Err(error) => assert!(
                !has_copy,
                "chunk {number}, of which there is a copy: {error}"
            ),
        }
    }

    /// Repairs the store, then asserts that every chunk is served and that no slot was leaked.
    async fn assert_recovers(&mut self) {
        self.store.restore();
        for number in 0..CHUNKS {
            // Wait first, or a pending write could take the chunk's slot.
            self.wait_for_writes().await;
            self.read(number, false).await;
            let data = seeded_bytes(number, LEN);
            let nothing = Arc::new(FailingSource);
            // The chunk is cached again.
            let name = ChunkName::of([&data]);
            let held = self.cache.read(name, LEN as u32, nothing).await;
            assert!(held.unwrap() == data);
        }
        self.wait_for_writes().await;
        let stats = self.cache.stats();
        assert_eq!(
            (stats.used_slots, stats.slots, stats.unpooled),
            (SLOTS, SLOTS, 0)
        );
    }
}

/// The pool's files.
struct PoolFiles {
    dir: PathBuf,
}

impl PoolFiles {
    fn index(&self) -> PathBuf {
        self.dir.join("pool/index.redb")
    }

    fn segment(&self) -> PathBuf {
        self.dir.join("pool/segments/00000000")
    }

    fn random_file(&self, numbers: &mut SplitMix64) -> PathBuf {
        match numbers.below(3) {
            0 => self.index(),
            _ => self.segment(),
        }
    }

    /// Picks a random offset that holds data: in the used part of a slot, or anywhere in the index.
    fn random_offset(path: &Path, numbers: &mut SplitMix64) -> u64 {
        let len = fs::metadata(path).map_or(0, |found| found.len()).max(1);
        if path.ends_with("index.redb") {
            numbers.below(len)
        } else {
            (numbers.below(SLOTS) * MIB as u64 + numbers.below(LEN as u64)).min(len - 1)
        }
    }

    /// Injects one random fault and returns its description. `old` is an earlier copy of the index.
    fn inject_fault(&self, numbers: &mut SplitMix64, old: &[u8]) -> String {
        let path = self.random_file(numbers);
        let at = Self::random_offset(&path, numbers);
        let Ok(file) = File::options().read(true).write(true).open(&path) else {
            return "nothing to damage".to_owned();
        };
        let what = match numbers.below(9) {
            0..=2 => {
                let mut byte = [0];
                file.read_at(&mut byte, at).unwrap();
                file.write_all_at(&[byte[0] ^ (1 << numbers.below(8))], at)
                    .unwrap();
                "a bit turned"
            }
            3 => {
                file.set_len(at).unwrap();
                "cut"
            }
            4 => {
                let lost = vec![0; 1 + numbers.below(3 * BLOCK as u64) as usize];
                file.write_all_at(&lost, at).unwrap();
                "zeros"
            }
            5 => {
                let mut slots = [vec![0; LEN], vec![0; LEN]];
                let offsets = [0; 2].map(|_| numbers.below(SLOTS) * MIB as u64);
                let segment = File::options().read(true).write(true).open(self.segment());
                let Ok(segment) = segment else {
                    return "no slots".to_owned();
                };
                for (slot, offset) in slots.iter_mut().zip(offsets) {
                    segment.read_at(slot, offset).unwrap();
                }
                for (slot, offset) in slots.iter().rev().zip(offsets) {
                    segment.write_all_at(slot, offset).unwrap();
                }
                return "two slots changed places".to_owned();
            }
            6 if !old.is_empty() => {
                fs::write(self.index(), old).unwrap();
                return "an old index".to_owned();
            }
            7 => {
                fs::remove_file(&path).unwrap();
                "gone"
            }
            _ => {
                let mut file = File::options().append(true).open(&path).unwrap();
                file.write_all(&[7; 100]).unwrap();
                "longer"
            }
        };
        format!("{}: {what} at {at}", path.display())
    }

    /// Overwrites the start of a slot while the pool is open, bypassing the page cache.
    fn overwrite_slot(&self, numbers: &mut SplitMix64) {
        #[repr(align(4096))]
        struct Block([u8; BLOCK]);
        let mut options = File::options();
        options.write(true).custom_flags(libc::O_DIRECT);
        let at = numbers.below(SLOTS) * MIB as u64;
        // The segment may not exist yet.
        if let Ok(file) = options.open(self.segment()) {
            file.write_all_at(&Block([3; BLOCK]).0, at).unwrap();
        }
    }
}

#[tokio::test]
async fn disk_faults_never_yield_wrong_bytes() {
    let dir = dir_on_disk();
    let media = PoolFiles {
        dir: dir.path().to_owned(),
    };
    let store = Arc::new(Store(dir.path().join("store")));
    store.restore();
    let seed = env_number_or("GLIMPSE_SEED", 1);
    let mut numbers = SplitMix64(seed);
    let open = |memory| {
        let config = Config {
            memory: memory * MIB as u64,
            residency_interval: Duration::ZERO,
            ..config(dir.path(), SLOTS)
        };
        OpenedCache::new(config, &store)
    };
    let mut old = Vec::new();
    let mut faults = 0;
    let wanted = env_number_or("GLIMPSE_FAULTS", 200);
    while faults < wanted {
        let mut outcomes = Vec::new();
        for _ in 0..1 + numbers.below(3) {
            outcomes.push(match numbers.below(4) {
                0 => store.inject_fault(&mut numbers),
                _ => media.inject_fault(&mut numbers, &old),
            });
            faults += 1;
        }
        let memory = numbers.below(MAX_MEMORY_SLOTS + 1);
        // Print this context if an assertion fails.
        let _said = print_on_panic(format!(
            "seed {seed}, after {faults} faults, with {memory} slots in memory: {outcomes:?}"
        ));
        let mut opened = open(memory);
        let mut struck = false;
        for _ in 0..numbers.below(24) {
            match numbers.below(32) {
                0 | 1 => {
                    media.overwrite_slot(&mut numbers);
                    struck = true;
                    faults += 1;
                }
                2..=4 => {
                    store.inject_fault(&mut numbers);
                    faults += 1;
                }
                5..=8 => store.restore(),
                _ => {}
            }
            if struck {
                // The overwrite may have hit any copy on disk.
                opened.good.clear();
            }
            let damaged = numbers.below(4) == 0;
            opened.read(numbers.below(CHUNKS), damaged).await;
        }
        if numbers.below(4) == 0 {
            opened.cache.checkpoint().unwrap();
            old = fs::read(media.index()).unwrap();
        }
        if numbers.below(4) == 0 {
            opened.assert_recovers().await;
        }
        opened.wait_for_writes().await;
    }
    open(MAX_MEMORY_SLOTS).assert_recovers().await;
}

/// Returns a guard that prints `what` if it is dropped during a panic.
fn print_on_panic(what: String) -> impl Drop {
    struct Tell(String);
    impl Drop for Tell {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!("{}", self.0);
            }
        }
    }
    Tell(what)
}

/// A snapshot of the pool's files, without the parts of slots that are never written.
struct FilesSnapshot {
    index: Vec<u8>,
    slots: Vec<Vec<u8>>,
}

impl FilesSnapshot {
    fn capture(media: &PoolFiles) -> Self {
        let segment = File::open(media.segment()).unwrap();
        let slot = |number: u64| {
            let mut slot = vec![0; LEN];
            segment
                .read_exact_at(&mut slot, number * MIB as u64)
                .unwrap();
            slot
        };
        Self {
            index: fs::read(media.index()).unwrap(),
            slots: (0..SLOTS).map(slot).collect(),
        }
    }

    /// Writes what a power failure between the snapshots `self` and `later` could leave: each block comes from one or
    /// the other.
    fn simulate_power_cut(&self, later: &Self, numbers: &mut SplitMix64, media: &PoolFiles) {
        // Vary the share of blocks that keep their old contents.
        let share = 1 + numbers.below(15);
        let mut mix = |before: &[u8], after: &[u8]| {
            let mut mixed = after.to_vec();
            for (mixed, before) in mixed.chunks_mut(BLOCK).zip(before.chunks(BLOCK)) {
                if numbers.below(16) < share && mixed.len() == before.len() {
                    mixed.copy_from_slice(before);
                }
            }
            mixed
        };
        fs::write(media.index(), mix(&self.index, &later.index)).unwrap();
        let mut options = File::options();
        let segment = options.write(true).create(true).truncate(false);
        let segment = segment.open(media.segment()).unwrap();
        segment.set_len(SLOTS * MIB as u64).unwrap();
        for (number, (before, after)) in (0..).zip(self.slots.iter().zip(&later.slots)) {
            let mixed = mix(before, after);
            segment.write_all_at(&mixed, number * MIB as u64).unwrap();
        }
    }
}

#[tokio::test]
async fn power_loss_causes_only_misses() {
    // Use tmpfs if possible, since this test does not depend on real syncs.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let dir = dir.unwrap();
    let [work, left] = ["work", "left"].map(|name| PoolFiles {
        dir: dir.path().join(name),
    });
    let seed = env_number_or("GLIMPSE_SEED", 1);
    let mut numbers = SplitMix64(seed);
    let store = Arc::new(Store(dir.path().join("store")));
    let open = |media: &PoolFiles, memory| {
        let config = Config {
            memory: memory * MIB as u64,
            ..config(&media.dir, SLOTS)
        };
        OpenedCache::new(config, &store)
    };
    drop(open(&left, 0));
    let mut opened = open(&work, MAX_MEMORY_SLOTS);
    opened.assert_recovers().await;
    let mut before = FilesSnapshot::capture(&work);
    for point in 0..env_number_or("GLIMPSE_CRASH_POINTS", 200) {
        if point % 10 == 0 {
            opened.wait_for_writes().await;
            drop(opened);
            opened = open(&work, numbers.below(MAX_MEMORY_SLOTS + 1));
            for _ in 0..1 + numbers.below(6) {
                opened.read(numbers.below(CHUNKS), false).await;
            }
            opened.wait_for_writes().await;
            if numbers.below(2) == 0 {
                opened.cache.checkpoint().unwrap();
            }
        }
        let now = FilesSnapshot::capture(&work);
        before.simulate_power_cut(&now, &mut numbers, &left);
        if point % 10 == 9 {
            before = now;
        }
        let memory = numbers.below(MAX_MEMORY_SLOTS + 1);
        let _said = print_on_panic(format!(
            "seed {seed}, point {point}, with {memory} slots in memory"
        ));
        open(&left, memory).assert_recovers().await;
    }
}
