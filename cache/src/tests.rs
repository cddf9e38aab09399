//! Tests of the cache through its public interface, and the helpers that they share.

mod audit;
mod checks;
mod disk_faults;
mod fills;
mod in_place;
mod large;
mod memory;
mod misses;
mod readers;
mod restart;
#[cfg(feature = "shuttle")]
mod schedules;
mod size;
mod soak;
pub(crate) mod split_mix;

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use proptest::prelude::*;
use tokio::sync::Semaphore;

use crate::{CHUNK_SIZE, Cache, ChunkName, Config, Error, Source, Turn};

const MIB: usize = CHUNK_SIZE as usize;
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns `len` pseudo-random bytes that are unique to `number`.
fn seeded_bytes(number: u64, len: usize) -> Bytes {
    let mut out = vec![0; len];
    blake3::Hasher::new()
        .update(&number.to_le_bytes())
        .finalize_xof()
        .fill(&mut out);
    out.into()
}

fn full_chunk(number: u64) -> (ChunkName, Bytes) {
    let data = seeded_bytes(number, MIB);
    (ChunkName::of([&data]), data)
}

/// A source of one chunk that counts its reads.
struct CountingSource {
    data: Bytes,
    reads: AtomicU32,
    /// One permit for each read that may proceed.
    gate: Semaphore,
}

impl CountingSource {
    fn new(data: Bytes) -> Arc<Self> {
        Self::with_read_limit(data, 1_000)
    }

    fn with_read_limit(data: Bytes, reads: usize) -> Arc<Self> {
        Arc::new(Self {
            data,
            reads: AtomicU32::new(0),
            gate: Semaphore::new(reads),
        })
    }

    fn reads(&self) -> u32 {
        self.reads.load(Ordering::SeqCst)
    }
}

impl Source for CountingSource {
    async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        self.gate.acquire().await.unwrap().forget();
        // Return several pieces, as a network read would.
        Ok(self
            .data
            .chunks(300_001)
            .map(|piece| self.data.slice_ref(piece))
            .collect())
    }
}

/// Shorthand for reading only the bytes of a chunk.
trait Read {
    async fn read<S: Source>(
        &self,
        name: ChunkName,
        len: u32,
        source: Arc<S>,
    ) -> Result<Bytes, Error>;
}

impl Read for Arc<Cache> {
    async fn read<S: Source>(
        &self,
        name: ChunkName,
        len: u32,
        source: Arc<S>,
    ) -> Result<Bytes, Error> {
        let found = self.chunk(name, len, source, Turn::Due).await?;
        Ok(found.bytes)
    }
}

/// A source that always fails, for reads that must be served from the cache.
struct FailingSource;

impl Source for FailingSource {
    async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
        Err("asked the source".into())
    }
}

/// Creates a temporary directory next to the test binary, because the system's temporary directory may be in memory.
pub(crate) fn dir_on_disk() -> tempfile::TempDir {
    let program = std::env::current_exe().unwrap();
    tempfile::tempdir_in(program.parent().unwrap()).unwrap()
}

fn config(dir: &Path, slots: u64) -> Config {
    Config {
        dir: dir.join("pool"),
        memory: 0,
        size: slots * MIB as u64,
        keep_free: 0,
        sendfile: true,
        hot_on_disk: true,
        max_fills: 4,
        audit_interval: Duration::from_secs(600),
        residency_interval: Duration::from_secs(600),
        unpooled_size: 64 << 20,
        unpooled_wait: Duration::from_millis(1),
    }
}

async fn fill_numbered_chunk(cache: &Arc<Cache>, number: u64) -> Bytes {
    let (name, data) = full_chunk(number);
    let bytes = cache
        .read(name, CHUNK_SIZE, CountingSource::new(data.clone()))
        .await
        .unwrap();
    assert!(bytes == data);
    bytes
}

async fn wait_until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "never: {what}");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Copies an open pool, giving the state that `kill -9` would leave.
fn copy_as_if_killed(from: &Path, to: &Path) {
    fs::create_dir_all(to.join("segments")).unwrap();
    for name in ["FORMAT", "index.redb", "segments/00000000"] {
        fs::copy(from.join(name), to.join(name)).unwrap();
    }
}

/// Flips one bit of a chunk directly in the segment file.
fn flip_bit(dir: &Path, data: &[u8]) {
    let file = fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(dir.join("pool/segments/00000000"))
        .unwrap();
    let slots = file.metadata().unwrap().len() / MIB as u64;
    let mut head = [0; 64];
    let begins = (0..slots).map(|slot| slot * MIB as u64).find(|at| {
        file.read_exact_at(&mut head, *at).unwrap();
        head[..] == data[..64]
    });
    let at = begins.expect("the chunk is in no slot") + data.len() as u64 - 1;
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 1], at).unwrap();
}
