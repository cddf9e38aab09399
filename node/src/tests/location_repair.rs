//! Tests the repair of locations written under another configuration or by another service.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_data::{stores::location_repair::repair_and_save, testing::named_store};
use glimpse_http::outbound::redact_url;
use glimpse_store::{
    rbd::{self, RbdStore},
    remote::Settings,
    s3::{self, S3Store},
};
use glimpse_workers::{Worker, reaper::Reaper};

use super::harness::{TestNode, read_body};

const VSPHERE: &str = "vsphere://root:1/hunter2@host/folder/x?dsName=a";

/// Uploads an image and returns its ID and location URL.
async fn upload_image(rig: &TestNode) -> (ImageId, String) {
    let id = rig.image().await;
    rig.put(id, "data").await.unwrap();
    (id, rig.record(id).locations[0].url.clone())
}

fn assert_locations(rig: &TestNode, id: ImageId, expected: &[(&str, &str)]) {
    let image = rig.record(id);
    let saved = image.locations.iter().map(|at| (&*at.store, &*at.url));
    assert_eq!(saved.collect::<Vec<_>>(), expected);
}

async fn run_reaper(rig: &TestNode) {
    for mut reaper in Reaper::all(&rig.app) {
        // Ignore errors: the scan for orphans fails for a store whose server does not exist.
        drop(reaper.step().await);
    }
}

#[tokio::test]
async fn first_read_repairs_location_store_name() {
    let rig = TestNode::new();
    for name in ["", "before"] {
        let (id, url) = upload_image(&rig).await;
        let far = ("edge", &*format!("file:///elsewhere/{id}"));
        rig.locate(id, &[far, (name, &url)]).await;
        assert_eq!(read_body(rig.get(id, &[]).await.unwrap()).await, "data");
        assert_locations(&rig, id, &[far, ("local", &url)]);
        let version = rig.record(id).version;
        rig.get(id, &[]).await.unwrap();
        assert_eq!((rig.record(id).version, rig.queued_deletes()), (version, 0));
    }
}

#[tokio::test]
async fn location_repair_skips_ambiguous_stores() {
    let ceph = RbdStore::open(rbd::Config::default(), Settings::default());
    let rig = TestNode::new().add_store(named_store("ceph", Arc::new(ceph)));
    let (id, url) = upload_image(&rig).await;
    let all = [
        ("a", &*url),
        ("local", &url),
        ("b", "rbd://x"),
        ("c", "rbd://fsid/images/x/snap"),
    ];
    rig.locate(id, &all).await;
    repair_and_save(&rig.app, rig.record(id)).await;
    assert_locations(&rig, id, &all);
}

#[tokio::test]
async fn location_repair_strips_s3_credentials() {
    let config = s3::Config {
        endpoint: "http://127.0.0.1:1".to_owned(),
        bucket: "b".to_owned(),
        access_key: glimpse_base::Secret::new("key"),
        secret_key: glimpse_base::Secret::new("secret"),
        ..s3::Config::default()
    };
    let mut settings = Settings::default();
    settings.retry.retries = 0;
    let rig = TestNode::new().add_store(named_store(
        "s3",
        Arc::new(S3Store::open(config, settings).unwrap()),
    ));
    for name in ["s3", ""] {
        let id = rig.image().await;
        rig.locate(id, &[(name, "s3://key:se/cret@127.0.0.1:1/b/x")])
            .await;
        repair_and_save(&rig.app, rig.record(id)).await;
        assert_locations(&rig, id, &[("s3", "s3://127.0.0.1:1/b/x")]);
        // No server is listening, so a delete would fail and stay queued. An empty queue shows that none was requested.
        run_reaper(&rig).await;
        assert_eq!(rig.queued_deletes(), 0);
    }
}

#[tokio::test]
async fn unsupported_locations_stay_until_image_deletion() {
    let rig = TestNode::new();
    let (id, url) = upload_image(&rig).await;
    let all = [
        ("volumes", "cinder://volumes/1"),
        ("", VSPHERE),
        ("local", &url),
    ];
    rig.locate(id, &all).await;
    assert_eq!(read_body(rig.get(id, &[]).await.unwrap()).await, "data");
    assert_locations(&rig, id, &all);
    rig.app.registry.delete_image(id, None).await.unwrap();
    run_reaper(&rig).await;
    assert_eq!((rig.store_files().len(), rig.queued_deletes()), (0, 0));
    assert_eq!(redact_url(VSPHERE), "vsphere://host/folder/x");
}

#[tokio::test]
async fn object_under_old_store_name_stays_until_image_deletion() {
    let rig = TestNode::new();
    let (id, url) = upload_image(&rig).await;
    rig.locate(id, &[("before", &url)]).await;
    rig.locate(id, &[("", VSPHERE)]).await;
    run_reaper(&rig).await;
    assert_eq!((rig.store_files().len(), rig.queued_deletes()), (1, 1));
    rig.app.registry.delete_image(id, None).await.unwrap();
    run_reaper(&rig).await;
    assert_eq!((rig.store_files().len(), rig.queued_deletes()), (0, 0));
}

#[tokio::test]
async fn queued_delete_spares_object_in_renamed_store() {
    let rig = TestNode::new();
    let (id, url) = upload_image(&rig).await;
    rig.locate(id, &[("", VSPHERE)]).await;
    rig.locate(id, &[("", VSPHERE), ("renamed", &url)]).await;
    assert_eq!(rig.queued_deletes(), 1);
    run_reaper(&rig).await;
    assert_eq!((rig.store_files().len(), rig.queued_deletes()), (1, 0));
}
