//! Tests with two stores, one of which hangs.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt as _;
use glimpse_base::Timestamp;
use glimpse_cache::{ChunkName, Damage, Source as _};
use glimpse_data::{
    download::source::ChunkSource,
    stores::{health::watch, locations::Locations},
    testing::named_store,
};
use glimpse_model::status::Status;
use glimpse_store::{
    StoreError,
    file::{self, FileStore},
    layers::{Operation, around},
    testing::{Fault, Faults, put},
};
use glimpse_workers::spawn_all;
use tokio_util::sync::CancellationToken;

use super::harness::TestNode;

/// Adds a store named `slow` whose first call of `operation` never returns.
fn add_hanging_store(rig: TestNode, operation: Operation) -> (TestNode, Arc<Faults>) {
    let files = FileStore::open(file::Config::new(rig.dir.path().join("slow"))).unwrap();
    let faults = Arc::<Faults>::default();
    faults.plan(operation, [Fault::Hangs]);
    let mut slow = named_store("slow", around(Arc::new(files), Arc::clone(&faults)));
    Arc::get_mut(&mut slow.health).unwrap().hedge_after = Some(Duration::from_millis(1));
    (rig.add_store(slow), faults)
}

#[tokio::test]
async fn hung_store_does_not_block_other_reapers() {
    let (rig, faults) = add_hanging_store(TestNode::new(), Operation::Delete);
    let dead_upload = async |store: &str| {
        let (id, named) = (rig.image().await, rig.app.stores.get(store).unwrap());
        put(
            &*named.store,
            &id.to_string(),
            None,
            &Bytes::from("left"),
            4,
        )
        .await
        .unwrap();
        rig.begin_dead_upload(id, store, 1, Timestamp(u64::MAX))
            .await;
        id
    };
    let stuck = dead_upload("slow").await;
    let _workers = spawn_all(&rig.app, &CancellationToken::new());
    rig.wait_until("it hangs", async || faults.remaining() == 0)
        .await;

    let deleted = rig.image().await;
    rig.put(deleted, "data").await.unwrap();
    rig.app.registry.delete_image(deleted, None).await.unwrap();
    dead_upload("local").await;
    rig.wait_until("both are gone", async || rig.store_files().is_empty())
        .await;
    assert_eq!(rig.status(stuck).await, Some(Status::Saving));
}

#[tokio::test]
async fn hedged_read_skips_damaged_copy() {
    let damaged = Arc::<Faults>::default();
    let rig = TestNode::with_wrapped_store(|store| around(store, Arc::clone(&damaged)), |_| {});
    let (rig, late) = add_hanging_store(rig, Operation::Get);
    let id = rig.image().await;
    rig.put(id, "evil").await.unwrap();
    let url = rig.record(id).locations[0].url.clone();
    rig.locate(id, &[("local", &url), ("slow", "any")]).await;
    let locations = Arc::new(Locations::of(&rig.record(id), &rig.app.stores, &[]));
    let source =
        ChunkSource::from_plane(Arc::clone(&rig.app), locations, ChunkName::of(["good"]), 0);
    source.read(4).await.unwrap();
    source.damaged(Damage::Source);

    damaged.plan(Operation::Get, [Fault::Hangs]);
    tokio::time::pause();
    tokio::time::timeout(Duration::from_secs(1), source.read(4))
        .await
        .unwrap_err();
    assert_eq!((late.remaining(), damaged.remaining()), (0, 1));
}

#[tokio::test]
async fn failed_copy_is_retried_while_another_hangs() {
    let (rig, hung) = add_hanging_store(TestNode::new(), Operation::Get);
    let faults = Arc::<Faults>::default();
    let refused = || Fault::Fails(StoreError::unavailable("refused"));
    faults.plan(Operation::Get, [refused(), refused()]);
    let files = Arc::clone(&rig.app.stores.get("local").unwrap().store);
    let mut flaky = named_store("flaky", around(files, Arc::clone(&faults)));
    Arc::get_mut(&mut flaky.health).unwrap().hedge_after = Some(Duration::from_millis(1));
    let rig = rig.add_store(flaky);

    let id = rig.image().await;
    rig.put(id, "data").await.unwrap();
    let url = rig.record(id).locations[0].url.clone();
    rig.locate(id, &[("slow", "any"), ("flaky", &url)]).await;

    let locations = Arc::new(Locations::of(&rig.record(id), &rig.app.stores, &[]));
    let source =
        ChunkSource::from_plane(Arc::clone(&rig.app), locations, ChunkName::of(["data"]), 0);
    assert_eq!(source.read(4).await.unwrap().concat(), b"data");
    assert_eq!((hung.remaining(), faults.remaining()), (0, 0));
}

#[tokio::test]
async fn unhealthy_store_is_read_last() {
    let (rig, faults) = add_hanging_store(TestNode::new(), Operation::Get);
    let id = rig.image().await;
    rig.put(id, "data").await.unwrap();
    let url = rig.record(id).locations[0].url.clone();
    rig.locate(id, &[("slow", "any"), ("local", &url)]).await;
    let locations = || Arc::new(Locations::of(&rig.record(id), &rig.app.stores, &[]));
    assert_eq!(locations().list[0].name, "slow");
    let begun = ChunkSource::from_plane(
        Arc::clone(&rig.app),
        locations(),
        ChunkName::of(["data"]),
        0,
    );

    let slow = rig.app.stores.get("slow").unwrap();
    // Run a single probe, which fails immediately.
    faults.plan(
        Operation::Stat,
        [Fault::Fails(StoreError::unavailable("away"))],
    );
    watch(slow.clone()).now_or_never();
    assert_eq!(locations().list[0].name, "local");
    begun.read(4).await.unwrap();
    assert_eq!(faults.remaining(), 1);
}
