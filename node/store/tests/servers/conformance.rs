//! Runs the conformance suite against each real server, and tests what is specific to remote stores: unfinished uploads
//! and foreign objects.

use std::{mem, sync::Arc};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use glimpse_store::{
    Attempt, Store, StoreError, Write, discard_attempts,
    file::{self, FileStore},
    layers::Retry,
    testing::{collect, conformance, sample},
};
use glimpse_tests::eventually;
use tokio::sync::Barrier;

use crate::{
    MIB, assert_object_contains,
    http_server::{self, Reply, Request},
    pool::{PIECE, Pool},
    round_trip,
    test_container::{Driver, GATEWAY, SWIFT, TestContainer},
    upload,
};

#[tokio::test]
#[ignore = "needs servers"]
async fn s3_conforms_on_ceph_gateway() {
    check_conformance(TestContainer::new(GATEWAY, Driver::S3).await).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn s3_conforms_on_swift() {
    check_conformance(TestContainer::new(SWIFT, Driver::S3).await).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_conforms_with_static_large_objects() {
    check_conformance(TestContainer::new(SWIFT, Driver::Swift).await).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_conforms_with_dynamic_large_objects() {
    check_conformance(TestContainer::new(SWIFT, Driver::SwiftDynamic).await).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_conforms_with_several_containers() {
    let mut container = TestContainer::new(SWIFT, Driver::Swift).await;
    container.swift.multiple_containers_seed = 1;
    check_conformance(container).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_conforms_with_container_per_image() {
    check_conformance(TestContainer::new(SWIFT, Driver::SwiftTenants).await).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn swift_conforms_on_ceph_gateway() {
    for driver in [Driver::Swift, Driver::SwiftDynamic] {
        check_conformance(TestContainer::new(GATEWAY, driver).await).await;
    }
}

async fn check_conformance(mut container: TestContainer) {
    // Two dozen uploads race to create the container. Retry like a node, not once after 1 ms as the fault tests do.
    container.settings.retry = Retry::default();
    let (store, part) = (container.store(), container.part_size());
    conformance(&*store, part).await;
    container.settings.owner = "others".to_owned();
    check_finished_object_ownership(&*store, &*container.store(), part).await;

    // With one part at a time, no part is in flight when the writer is leaked.
    container.settings.parallel_parts = 1;
    let store = container.store();
    let (write, _) = begin_upload(&*store, &sample(part + 1, 0)).await;
    mem::forget(write);
    assert_ne!(container.list_all().await, [""; 0]);
    discard_attempts(&*store, "begun").await.unwrap();
    container.assert_empty_and_remove().await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn parts_are_uploaded_concurrently() {
    for (server, driver) in [(GATEWAY, Driver::S3), (SWIFT, Driver::Swift)] {
        let mut container = TestContainer::new(server, driver).await;
        // Create the container first and turn off retries, so that no part is sent twice.
        round_trip(&*container.store()).await.unwrap();
        container.settings.retry.retries = 0;
        let origin = container.origin();
        let part = container.part_size();
        let both = Arc::new(Barrier::new(2));
        let in_pairs = move |request: Request| async move {
            if request.body().len() >= part {
                both.wait().await;
            }
            Reply::Close(http_server::forward(&origin, request).await)
        };
        let store = container
            .with_origin(&http_server::serve(None, in_pairs).await)
            .store();
        let url = upload(&*store, "pair", &sample(2 * part, 0)).await.unwrap();
        store.delete(&url).await.unwrap();
        container.assert_empty_and_remove().await;
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn rbd_conforms_in_both_provisioning_modes() {
    let conforms = async |thin| {
        let mut pool = Pool::new().await;
        pool.settings.thin_provisioning = thin;
        let store = pool.store();
        conformance(&*store, PIECE).await;
        pool.settings.owner = "others".to_owned();
        check_finished_object_ownership(&*store, &*pool.store(), PIECE).await;
        pool.assert_empty().await;
    };
    // Run both concurrently, since most of the time is spent waiting for the monitor to assign snapshot IDs.
    tokio::join!(conforms(false), conforms(true));
}

#[tokio::test]
#[ignore = "needs servers"]
async fn rbd_discards_own_abandoned_upload() {
    let mut pool = Pool::new().await;
    let (write, attempt) = begin_upload(&*pool.store(), &sample(PIECE + 1, 0)).await;
    mem::forget(write);
    let store = pool.store();
    fails!(store.discard(&attempt), StoreError::InUse);
    pool.evict_writer("begun").await;

    pool.settings.owner = "others".to_owned();
    let others = pool.store();
    assert_eq!(others.attempts(None).await.unwrap(), []);
    others.discard(&attempt).await.unwrap();
    assert_eq!(pool.run("rbd ls $POOL").await, "begun\n");

    eventually("it is discarded", || async {
        store.discard(&attempt).await.ok()
    })
    .await;
    pool.assert_empty().await;
}

/// Starts an upload and waits until the server has some of its data. Returns the writer and the unfinished upload that
/// the store reports.
async fn begin_upload(store: &dyn Store, data: &Bytes) -> (Box<dyn Write>, Attempt) {
    let mut write = store.put("begun", None).await.unwrap();
    write.write(data.clone()).await.unwrap();
    // Until its first segment arrives, a tenant's new container is reported as an unfinished upload with an empty ID.
    let has_data = |attempt: &Attempt| !attempt.id.ends_with('/');
    let found = || async { store.attempts(None).await.unwrap().pop().filter(has_data) };
    let attempt = eventually("the attempt is found", found).await;
    let key_attempts = store.attempts(Some("begun")).await.unwrap();
    assert_eq!(key_attempts, std::slice::from_ref(&attempt));
    assert_eq!(store.attempts(Some("beg")).await.unwrap(), []);
    (write, attempt)
}

async fn check_finished_object_ownership(store: &dyn Store, others: &dyn Store, part: usize) {
    let data = sample(part + 1, 0);
    let (write, attempt) = begin_upload(store, &data).await;
    let url = write.finish().await.unwrap().url;
    store.discard(&attempt).await.unwrap();
    assert_object_contains(others, &url, &data).await;
    assert!(others.stat(&url).await.unwrap().foreign);

    // A client that read the previous object gets the new one when it passes the new version tag.
    store.delete(&url).await.unwrap();
    let data = sample(part + 2, 1);
    upload(store, "begun", &data).await.unwrap();
    let name = others.stat(&url).await.unwrap().parts.unwrap();
    let pieces = others.get_part(&url, 0..99, &name).await.unwrap();
    let pieces: Vec<_> = pieces.try_collect().await.unwrap();
    assert_eq!(pieces.concat(), data[..99]);
    store.delete(&url).await.unwrap();
}

#[tokio::test]
#[ignore = "needs servers"]
async fn sparse_five_gib_image_round_trips() {
    let folder = tempfile::tempdir().unwrap();
    let thin = file::Config {
        thin_provisioning: true,
        ..file::Config::new(folder.path())
    };
    round_trip_sparse_image(&FileStore::open(thin).unwrap()).await;
    let mut pool = Pool::new().await;
    pool.settings.thin_provisioning = true;
    round_trip_sparse_image(&*pool.store()).await;
}

#[tokio::test]
#[ignore = "needs servers: cargo xtask test --stage stores --full"]
async fn five_gib_image_round_trips_in_thick_stores() {
    let mut pool = Pool::new().await;
    pool.settings.thin_provisioning = false;
    round_trip_sparse_image(&*pool.store()).await;
    drop(pool);
    for (server, driver) in [(GATEWAY, Driver::S3), (SWIFT, Driver::Swift)] {
        let mut container = TestContainer::new(server, driver).await;
        container.settings.part_size = 16 << 20;
        round_trip_sparse_image(&*container.store()).await;
        container.assert_empty_and_remove().await;
    }
}

async fn round_trip_sparse_image(store: &dyn Store) {
    const BLOCKS: u64 = 5 << 10;
    let zeros = Bytes::from(vec![0; MIB]);
    // Put data on both sides of each GiB boundary, which includes those where 32-bit offsets overflow.
    let block = |number: u64| match number % 1024 {
        0 | 1023 => sample(MIB, number),
        _ => zeros.clone(),
    };
    let mut write = store.put("sparse", None).await.unwrap();
    for number in 0..BLOCKS {
        write.write(block(number)).await.unwrap();
    }
    let url = write.finish().await.unwrap().url;
    assert_eq!(store.stat(&url).await.unwrap().size, BLOCKS << 20);
    let across = collect(store, &url, 4095 << 20..4097 << 20).await.unwrap();
    assert!(across == [block(4095), block(4096)].concat());

    let mut pieces = store.get(&url, 0..BLOCKS << 20).await.unwrap();
    let mut piece = Bytes::new();
    for number in 0..BLOCKS {
        let mut expected = block(number);
        while !expected.is_empty() {
            if piece.is_empty() {
                piece = pieces.try_next().await.unwrap().expect("more");
            }
            let both = piece.len().min(expected.len());
            assert!(piece.split_to(both) == expected.split_to(both), "{number}");
        }
    }
    assert!(piece.is_empty() && pieces.try_next().await.unwrap().is_none());
    store.delete(&url).await.unwrap();
}
