//! Tests of the drivers against real servers: Ceph with its gateway, and Swift with its S3 API.
//!
//! `tests/servers/ceph.sh` and `swift.sh` start the servers, and their `env` gives the addresses. Each test has its own
//! buckets, containers or pools. However, the tests also stop Ceph's OSD for a while, so nothing else should use that
//! cluster during a run.

// `allow-unwrap-in-tests` covers only test functions, not the helpers that they call.
#![allow(clippy::unwrap_used, clippy::expect_used)]

/// Asserts that a call fails with an error that matches the pattern.
macro_rules! fails {
    ($call:expr, $error:pat) => {{
        let ended = $call.await.map(drop);
        let error = ended.unwrap_err();
        assert!(matches!(error, $error), "{error:?}");
    }};
}

mod clock;
mod conformance;
mod connections;
mod faults;
mod http_server;
mod pool;
mod proxy;
mod rbd;
mod rbd_faults;
mod s3;
mod s3_mock;
mod slow_uploads;
mod swift;
mod test_container;

use std::{process::Stdio, sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_store::{
    Result, Store, Write,
    layers::{self, Deadline, Limit, Retry},
    remote::Settings,
    testing::{collect, put, sample},
};
use tokio::{process::Command, sync::RwLock, time};

const MIB: usize = 1 << 20;

/// Time after which a program or request is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(300);

/// The key of the object that the round-trip test writes and reads back.
const ROUND_TRIP_KEY: &str = "round-trip";

/// Read-locked by each test that needs the servers to respond, and write-locked by a test that stops one.
static SERVERS: RwLock<()> = RwLock::const_new(());

fn env(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set: see tests/servers"))
}

/// Returns a unique name for a bucket, container, pool or user.
fn unique_name() -> String {
    format!("test-{:08x}", rand::random::<u32>())
}

/// Runs a command, asserts that it succeeds and returns its standard output. Its standard error is passed through.
async fn run_command(command: &mut Command) -> String {
    let child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn();
    let ended = tokio::time::timeout(HANG_TIMEOUT, child.unwrap().wait_with_output()).await;
    let ended = ended
        .unwrap_or_else(|_| panic!("{command:?} does not end"))
        .unwrap();
    assert!(ended.status.success(), "{command:?}: {ended:?}");
    String::from_utf8(ended.stdout).unwrap()
}

/// Returns settings with parts of `part` bytes and a short retry backoff.
fn settings(part: usize) -> Settings {
    Settings {
        owner: "tests".to_owned(),
        part_size: part as u64,
        retry: Retry {
            retries: 1,
            pause: Duration::from_millis(1),
        },
        ..Settings::default()
    }
}

/// Wraps a driver in the same layers as a node does.
fn with_node_layers(driver: impl Store, settings: &Settings) -> Arc<dyn Store> {
    let deadline = Deadline(settings.timeout);
    layers::guarded(Arc::new(driver), Limit::new(16), deadline, settings.retry)
}

/// Uploads data without declaring its size, and returns its location.
async fn upload(store: &dyn Store, key: &str, data: &Bytes) -> Result<String> {
    Ok(put(store, key, None, data, MIB).await?.url)
}

/// Lets `duration` pass on the test's clock without waiting, and runs the timers that expire meanwhile.
async fn advance_clock(duration: Duration) {
    time::pause();
    time::sleep(duration).await;
    time::resume();
}

/// Writes `data` in small pieces, and lets a second pass on the test's clock during each MiB.
async fn write_slowly(write: &mut dyn Write, data: &[u8]) -> Result<()> {
    for block in data.chunks(MIB) {
        let (first, rest) = block.split_at(block.len() / 3);
        write.write(Bytes::copy_from_slice(first)).await?;
        advance_clock(Duration::from_secs(1)).await;
        for piece in rest.chunks(first.len()) {
            write.write(Bytes::copy_from_slice(piece)).await?;
        }
    }
    Ok(())
}

/// Uploads data with a declared size, so slowly that its parts are streamed. Returns its location.
async fn upload_slowly(store: &dyn Store, key: &str, data: &[u8]) -> Result<String> {
    let mut write = store.put(key, Some(data.len() as u64)).await?;
    write_slowly(&mut *write, data).await?;
    Ok(write.finish().await?.url)
}

/// Asserts that the object at `url` contains exactly `data`.
async fn assert_object_contains(store: &dyn Store, url: &str, data: &[u8]) {
    let size = store.stat(url).await.unwrap().size;
    assert!(collect(store, url, 0..size).await.unwrap() == data, "{url}");
}

/// Puts a small object, reads it and deletes it.
async fn round_trip(store: &dyn Store) -> Result<()> {
    let data = sample(1000, 0);
    let url = upload(store, ROUND_TRIP_KEY, &data).await?;
    assert_eq!(collect(store, &url, 0..1000).await?, data);
    store.delete(&url).await
}
