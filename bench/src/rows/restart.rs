//! The `restart` benchmark measures the time from a restart after `kill -9` to the first correct response: a download
//! whose chunk is in the disk cache and has not been verified yet. The baseline is opening the same redb tables after
//! `kill -9` without quick repair.
//!
//! Both sides find their files in the page cache, as they would after a kill but not after a power failure. The node
//! has just written its files, and the baseline's tables have just been copied.

use std::{
    fs::OpenOptions,
    path::Path,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use bytes::Bytes;
use glimpse_base::{
    clock::{Clock as _, SystemClock},
    data_dir::DataDir,
};
use glimpse_cache::{Cache, ChunkName, Source};
use redb::{Database, Durability, TableDefinition};

use crate::{
    Options,
    glimpse::{self, Glimpse},
    load::{self, RequestPattern},
    row::{PassCriterion, Row},
};

/// Number of images with data. At `CHUNK` bytes each, they take 10 GiB of the disk cache.
const WITH_DATA: usize = 10_240;
const CHUNK: usize = 1 << 20;

/// Number of entries in the disk cache's index, including those of the images. The rest are tiny chunks in sparse
/// segments, so they do not occupy the 100 GiB that they represent.
const POOL_ENTRIES: u64 = 100_000;
const SMALL: usize = 64;
/// Number of segment files in the disk cache.
const SEGMENTS: u64 = 400;
const SEGMENT_BYTES: u64 = 256 << 20;
/// Settings that make the disk cache large enough for all entries. Everything else keeps its default.
const SETTINGS: &str = "[cache]\nsize = \"100GiB\"\n";

const TABLE: TableDefinition<'_, u64, u64> = TableDefinition::new("bench");

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected("restart") {
        return Ok(());
    }
    let data = glimpse::named_filled_dir(options, "restart", options.large_image_count())?;
    let mut node = Glimpse::start_with(options, &data, SETTINGS)?;
    create_cached_images(options, &node, &data.with_extension("data"))?;
    node.process.stop();
    let entries = if options.quick {
        POOL_ENTRIES / 10
    } else {
        POOL_ENTRIES
    };
    let opened = DataDir::open(&data, SystemClock::default().wall())?;
    fill_pool(&opened.cache(), entries)?.checkpoint()?;
    drop(opened);
    node = Glimpse::start_with(options, &data, SETTINGS)?;
    let page = node.api.get("/v2/images?limit=1&status=active")?;
    let path = format!(
        "/v2/images/{}/file",
        page["images"][0]["id"].as_str().context("no image")?
    );
    let expected = node.api.get_bytes(&path)?;
    let mut ours = Vec::new();
    let mut peer = Vec::new();
    let copy = options.dir.join("tables-without-quick-repair.redb");
    for _ in options.each_round() {
        node.api.create("before the crash")?;
        ours.push(node.measure_restart(options, &data, &path, &expected)?);
        if !options.has_peers() {
            continue;
        }
        node.process.stop();
        std::fs::copy(data.join("registry/tables.redb"), &copy)?;
        node = Glimpse::start_with(options, &data, SETTINGS)?;
        crash_without_quick_repair(&copy)?;
        let begin = Instant::now();
        drop(Database::open(&copy)?);
        peer.push(begin.elapsed().as_secs_f64());
    }
    if options.has_peers() {
        std::fs::remove_file(&copy)?;
    }
    // Also measure a restart that must replay the log from a few seconds of image creations.
    let mut busy = Vec::new();
    let post = RequestPattern::Post {
        path: "/v2/images".to_owned(),
        body: r#"{"name":"before the crash"}"#.to_owned(),
    };
    for _ in options.turns(options.rounds.min(3)) {
        let (pid, api) = (node.process.pid(), node.api);
        load::run_load(pid, api, 64, options.seconds(), &post)?;
        busy.push(node.measure_restart(options, &data, &path, &expected)?);
    }
    rows.push(Row::new(
        "restart",
        format!(
            "kill -9 with {} images and {entries} chunks to the first answer, plain redb open",
            options.large_image_count()
        ),
        "s",
        &ours,
        &peer,
        PassCriterion::AtMost(0.25),
    ));
    if options.has_peers() {
        rows.push(Row::new(
            "restart",
            "the same, below a second",
            "s",
            &ours,
            &peer,
            PassCriterion::Below(1.0),
        ));
    }
    rows.push(Row::new(
        "restart",
        "the same within a burst of creates",
        "s",
        &busy,
        &peer,
        PassCriterion::Below(1.0),
    ));
    Ok(())
}

/// Creates images with one unique chunk each, and reads each once so that all are in the disk cache. Does nothing if
/// the marker file `done` exists.
fn create_cached_images(options: &Options, node: &Glimpse, done: &Path) -> Result<()> {
    if done.exists() {
        return Ok(());
    }
    let count = if options.quick { 200 } else { WITH_DATA };
    println!("uploading {count} images of {CHUNK} bytes");
    let file = options.dir.join("chunk");
    let mut data = vec![0u8; CHUNK];
    for i in 0..count {
        for (word, value) in data.as_chunks_mut().0.iter_mut().zip(0u64..) {
            *word = (value.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ i as u64).to_le_bytes();
        }
        std::fs::write(&file, &data)?;
        let id = node.api.create("with data")?;
        node.api.upload(&id, &file)?;
        let read = node.api.get_bytes(&format!("/v2/images/{id}/file"))?;
        anyhow::ensure!(read == data, "other bytes came back");
    }
    std::fs::write(done, b"")?;
    Ok(())
}

/// Fills the disk cache in `dir` up to `entries` entries, using the cache's own API. No node may have it open.
#[tokio::main(flavor = "current_thread")]
async fn fill_pool(dir: &Path, entries: u64) -> Result<Arc<Cache>> {
    let config = glimpse_cache::Config {
        dir: dir.to_owned(),
        memory: 0,
        size: SEGMENTS * SEGMENT_BYTES,
        keep_free: 0,
        sendfile: true,
        hot_on_disk: true,
        max_fills: 16,
        audit_interval: Duration::from_secs(600),
        residency_interval: Duration::from_secs(1),
        unpooled_size: 64 << 20,
        unpooled_wait: Duration::from_secs(5),
    };
    // Open the cache once, to create it if it does not exist.
    drop(Cache::open(config.clone())?);
    // Create the segments as sparse files. The cache uses an existing segment of the right length as is, but would
    // reserve disk space for a missing one.
    for number in 0..SEGMENTS {
        let path = dir.join(format!("segments/{number:08}"));
        let open = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path);
        open?.set_len(SEGMENT_BYTES)?;
    }
    let cache = Cache::open(config)?;
    for number in 0_u64.. {
        if cache.stats().used_slots >= entries {
            break;
        }
        let mut chunk = vec![1; SMALL];
        chunk[..8].copy_from_slice(&number.to_le_bytes());
        let chunk = Bytes::from(chunk);
        let name = ChunkName::of([&chunk]);
        cache
            .chunk(
                name,
                SMALL as u32,
                Arc::new(MemorySource(chunk)),
                glimpse_cache::Turn::Due,
            )
            .await?;
    }
    Ok(cache)
}

/// A chunk source that returns bytes from memory.
struct MemorySource(Bytes);

impl Source for MemorySource {
    async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
        Ok(vec![self.0.clone()])
    }
}

/// Runs a child process that writes to the tables without quick repair and then dies from SIGKILL.
fn crash_without_quick_repair(file: &Path) -> Result<()> {
    let status = Command::new(std::env::current_exe()?)
        .arg("crash-tables")
        .arg(file)
        .status()?;
    anyhow::ensure!(!status.success(), "the process was to be killed");
    Ok(())
}

/// The child process of [`crash_without_quick_repair`]. It kills itself, so it returns only on an error.
pub(crate) fn crash_tables(file: &Path) -> Result<()> {
    let database = Database::open(file)?;
    let mut transaction = database.begin_write()?;
    transaction.set_durability(Durability::Immediate)?;
    transaction.set_quick_repair(false);
    transaction.open_table(TABLE)?.insert(1, 1)?;
    transaction.commit()?;
    let mut transaction = database.begin_write()?;
    transaction.set_quick_repair(false);
    transaction.open_table(TABLE)?.insert(2, 2)?;
    transaction.commit()?;
    rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL)?;
    Ok(())
}
