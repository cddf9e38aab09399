//! Tests of each layer around the `file` driver, with injected faults and a paused clock that advances only when all
//! tasks are idle.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::*;
use crate::{
    StoreError,
    file::{Config, FileStore},
    testing::{Fault, Faults, SimDisk, collect, put, sample},
};

/// Size of the pieces that the driver returns.
const MIB: usize = 1 << 20;
const SIZE: u64 = 6 << 20;
const URL: &str = "file:///images/image";
const SECOND: Duration = Duration::from_secs(1);

fn unavailable_fault() -> Fault {
    Fault::Fails(StoreError::unavailable("planned"))
}

fn sample_data() -> Bytes {
    sample(6 * MIB, 0)
}

/// Returns a store that has [`sample_data`] at [`URL`], and the handle for injecting faults into it.
async fn faulty_store() -> (Arc<dyn Store>, Arc<Faults>) {
    let driver = FileStore::with_disk(Config::new("/images"), Arc::new(SimDisk::new()));
    put(&driver, "image", None, &sample_data(), MIB)
        .await
        .unwrap();
    let faults = Arc::new(Faults::default());
    (around(Arc::new(driver), Arc::clone(&faults)), faults)
}

async fn layered_store(layer: impl Layer) -> (Arc<dyn Store>, Arc<Faults>) {
    let (store, faults) = faulty_store().await;
    (around(store, Arc::new(layer)), faults)
}

fn is_unavailable<T>(ended: Result<T>) -> bool {
    matches!(ended, Err(StoreError::Unavailable(_)))
}

#[tokio::test(start_paused = true)]
async fn timed_out_call_frees_permit_for_retry() {
    let (store, faults) = faulty_store().await;
    let store = guarded(store, Limit::new(1), Deadline(SECOND), Retry::default());
    faults.plan(Operation::Get, [Fault::Hangs]);
    faults.plan(Operation::Read, [Fault::Passes, Fault::Hangs]);
    assert!(collect(&*store, URL, 0..SIZE).await.unwrap() == sample_data());
    assert_eq!(faults.remaining(), 0);
}

#[tokio::test(start_paused = true)]
async fn retries_follow_configured_backoff() {
    let retries = 4;
    let pause = SECOND;
    let (store, faults) = layered_store(Retry { retries, pause }).await;
    faults.plan(Operation::Stat, vec![unavailable_fault(); 9]);
    let began = Instant::now();
    assert!(is_unavailable(store.stat(URL).await));
    assert!((7 * SECOND..16 * SECOND).contains(&began.elapsed()));
    assert_eq!(faults.remaining(), 4);
    assert_eq!(store.stat(URL).await.unwrap().size, SIZE);
}

#[tokio::test(start_paused = true)]
async fn only_retryable_failures_are_retried() {
    let (store, faults) = layered_store(Retry::default()).await;
    for error in [
        StoreError::NotFound,
        StoreError::Denied(String::new()),
        StoreError::changed(),
    ] {
        for operation in [Operation::Get, Operation::Read] {
            faults.plan(operation, [Fault::Fails(error.clone())]);
            let failure = collect(&*store, URL, 0..1).await.unwrap_err();
            assert_eq!(failure.to_string(), error.to_string());
        }
    }
    // A write is not retried, since that would append its bytes twice.
    faults.plan(Operation::Write, [Fault::LosesResponse]);
    assert!(is_unavailable(
        put(&*store, "other", None, &sample_data(), MIB).await
    ));
}

#[tokio::test(start_paused = true)]
async fn interrupted_read_resumes_while_progressing() {
    let retries = 2;
    let pause = SECOND;
    let (store, faults) = layered_store(Retry { retries, pause }).await;
    for _ in 0..5 {
        faults.plan(Operation::Read, [Fault::Passes, Fault::LosesResponse]);
        faults.plan(Operation::Get, [unavailable_fault(), Fault::Passes]);
    }
    let got = collect(&*store, URL, 7..SIZE - 3).await.unwrap();
    assert!(got == sample_data()[7..6 * MIB - 3]);
    assert_eq!(faults.remaining(), 0);

    faults.plan(
        Operation::Read,
        [
            Fault::Passes,
            unavailable_fault(),
            unavailable_fault(),
            unavailable_fault(),
        ],
    );
    assert!(is_unavailable(collect(&*store, URL, 0..SIZE).await));
}

#[tokio::test(start_paused = true)]
async fn deadline_counts_only_waiting_for_store() {
    use Operation::{Delete, Get, List, Put, Read, Stat, Write};
    let (store, faults) = layered_store(Deadline(SECOND)).await;
    for operation in [Stat, Get, Read, Put, Write, Delete, List] {
        faults.plan(operation, [Fault::Hangs]);
        assert!(match operation {
            Stat => is_unavailable(store.stat(URL).await),
            Get | Read => is_unavailable(collect(&*store, URL, 0..1).await),
            Put | Write => is_unavailable(put(&*store, "other", None, &sample_data(), MIB).await),
            Delete => is_unavailable(store.delete(URL).await),
            List => is_unavailable(store.list().await),
        });
    }
    let mut pieces = store.get(URL, 0..SIZE).await.unwrap();
    while pieces.try_next().await.unwrap().is_some() {
        tokio::time::advance(2 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn read_stream_holds_permit_until_dropped() {
    let (store, _) = layered_store(Limit::new(2)).await;
    let write = store.put("other", None).await.unwrap();
    let first = store.get(URL, 0..SIZE).await.unwrap();
    let _second = store.get(URL, 0..SIZE).await.unwrap();
    assert!(timeout(SECOND, store.stat(URL)).await.is_err());
    timeout(SECOND, write.finish()).await.unwrap().unwrap();
    drop(first);
    timeout(SECOND, store.stat(URL)).await.unwrap().unwrap();
}

#[tokio::test]
async fn store_metrics_count_each_operation_separately() {
    let (store, faults) = faulty_store().await;
    let meter = Arc::new(Meter::default());
    let store = around(store, Arc::clone(&meter));
    put(&*store, "other", None, &sample(30, 0), 10)
        .await
        .unwrap();
    collect(&*store, URL, 5..12).await.unwrap();
    store.delete(URL).await.unwrap();
    faults.plan(Operation::Stat, [unavailable_fault()]);
    assert!(is_unavailable(store.stat(URL).await));
    assert!(matches!(store.stat(URL).await, Err(StoreError::NotFound)));
    let counted = meter
        .readings()
        .map(|(name, of)| (name, of.calls, of.failures, of.bytes));
    let expected = [
        ("stat", 2, 1, 0),
        ("get", 1, 0, 0),
        ("read", 2, 0, 7),
        ("put", 1, 0, 0),
        ("write", 4, 0, 30),
        ("delete", 1, 0, 0),
        ("list", 0, 0, 0),
    ];
    assert_eq!(Vec::from_iter(counted), expected);
}
