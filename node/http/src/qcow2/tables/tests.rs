use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use futures_util::{FutureExt as _, future::try_join_all};

use super::*;

const CLUSTER: usize = 65_536;
const TABLE_SPAN: u64 = 512 << 20;
const TABLES: usize = 400;

/// A file in memory. Each of its tables maps only its first cluster.
struct File {
    bytes: Bytes,
    reads: AtomicUsize,
    fails_once: AtomicBool,
}

impl File {
    fn new() -> Self {
        let mut bytes = vec![0; (3 + TABLES) * CLUSTER];
        let mut set =
            |at: usize, value: u64| bytes[at..at + 8].copy_from_slice(&value.to_be_bytes());
        // The magic number with version 2, the cluster bits, the size, the L1 table and the refcount table.
        set(0, 0x5146_49fb_0000_0002);
        set(16, 16);
        set(24, TABLES as u64 * TABLE_SPAN);
        set(32, TABLES as u64);
        set(40, CLUSTER as u64);
        set(48, 2 * CLUSTER as u64);
        set(56, 1 << 32);
        for index in 0..TABLES {
            let table = (3 + index) * CLUSTER;
            set(CLUSTER + index * 8, table as u64);
            set(table, 2 * CLUSTER as u64);
        }
        Self {
            bytes: bytes.into(),
            reads: AtomicUsize::new(0),
            fails_once: AtomicBool::new(false),
        }
    }

    fn tables(&self, tag: u8) -> Tables {
        Tables::new([tag; 32], &self.bytes, self.bytes.len() as u64).unwrap()
    }
}

impl Source for File {
    type Error = Qcow2Error;

    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, Qcow2Error>> {
        let read = async move {
            tokio::task::yield_now().await;
            if self.fails_once.swap(false, Relaxed) {
                return Err(Qcow2Error::Invalid("store"));
            }
            self.reads.fetch_add(ranges.len(), Relaxed);
            let slice =
                |range: Range<u64>| self.bytes.slice(range.start as usize..range.end as usize);
            Ok(ranges.into_iter().map(slice).collect())
        };
        read.boxed()
    }
}

// This is one test, because its last part pushes everything else out of the cache.
#[tokio::test]
async fn readers_of_a_file_share_one_bounded_cache() {
    let file = File::new();
    file.fails_once.store(true, Relaxed);
    assert!(file.tables(1).chunk(0, &file).await.is_err());

    let readers = Vec::from_iter((0..8).map(|_| file.tables(1)));
    let reads = readers.iter().map(|tables| tables.chunk(0, &file));
    let extents = try_join_all(reads).await.unwrap();
    assert!(extents.iter().all(|extent| extent.clusters().len() == 1));
    assert_eq!(file.reads.load(Relaxed), 2, "one L1 page and one table");

    let other = file.tables(2);
    for index in 0..TABLES as u64 {
        let start = index * TABLE_SPAN;
        other.extent(start..start + 1, &file).await.unwrap();
    }
    assert_eq!(file.reads.load(Relaxed), 2 + 1 + TABLES);
    CACHE.run_pending_tasks();
    assert!(CACHE.weighted_size() <= MAX_CACHED_BYTES);
}

#[tokio::test]
async fn scan_reads_each_table_once_and_goes_on_after_a_failure() {
    let file = File::new();
    let mut scan = file.tables(3).scan(10 * 512 + 1);
    let mut found = Vec::new();
    let mut failures = 0;
    loop {
        match scan.next(&file).await {
            Ok(Some(extent)) => {
                found.push(extent.chunk_index());
                file.fails_once.store(true, Relaxed);
            }
            Ok(None) => break,
            Err(_) => failures += 1,
        }
    }

    assert_eq!(found, Vec::from_iter((11..400).map(|table| table * 512)));
    assert!(failures > 0);
    assert_eq!(file.reads.load(Relaxed), 1 + TABLES - 10);
}

/// Returns a file of 128 MiB whose first tables map every cluster, each to another source chunk than its neighbors.
fn scattered_file(mapped_clusters: usize) -> File {
    let mut file = File::new();
    let mut bytes = file.bytes.to_vec();
    bytes.resize(128 << 20, 0);
    for number in 0..mapped_clusters {
        let offset = (((32 + number % 96) << 20) + number / 96 % 16 * CLUSTER) as u64;
        bytes[3 * CLUSTER + number * 8..][..8].copy_from_slice(&offset.to_be_bytes());
    }
    file.bytes = bytes.into();
    file
}

#[tokio::test]
async fn scan_refuses_only_a_file_that_would_be_read_too_often() {
    // Like a server's disk, this one uses each cluster of its file once, in the worst order.
    let file = scattered_file(96 * 16);
    let summary = file.tables(4).summarize(&file, &|_| false).await.unwrap();
    assert_eq!(summary.allocated, ((96 * 16 + TABLES - 1) * CLUSTER) as u64);

    // This one expands to only 8 times its size, but would fetch 128 times as much.
    let file = scattered_file(16_384);
    let refusal = file
        .tables(5)
        .summarize(&file, &|_| false)
        .await
        .unwrap_err();
    assert!(refusal.to_string().contains("scattered"), "{refusal}");
}
