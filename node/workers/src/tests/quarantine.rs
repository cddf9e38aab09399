//! Tests how the reaper treats an object that is stored under an image's ID but is not one of its locations. It may
//! delete the object only if the object is quarantined and no other image needs it.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use glimpse_base::ImageId;
use glimpse_config::ReaperConfig;
use glimpse_data::testing::Fixture;
use glimpse_registry::command::ImageData;
use glimpse_store::{
    StoreError,
    layers::{Call, Layer, Operation, around},
    testing::put,
};

use super::eager_reaper;
use crate::{Worker as _, reaper::Reaper};

/// Returns a queued image with an object under its id.
async fn queued_image_with_orphan(rig: &Fixture) -> ImageId {
    let id = rig.image().await;
    put(rig.store(), &id.to_string(), None, &"data".into(), 4)
        .await
        .unwrap();
    id
}

#[tokio::test]
async fn quarantine_fails_if_existing_copy_is_truncated() {
    let rig = Fixture::open();
    let id = queued_image_with_orphan(&rig).await;
    let named = rig.services.stores.get("local").unwrap();
    for _ in 0..2 {
        assert!(rig.services.quarantine(named, id).await.unwrap());
        assert_eq!(rig.quarantined_contents(), ["data"]);
    }
    let files = fs::read_dir(rig.dir.path().join("images")).unwrap();
    let mut paths = files.map(|entry| entry.unwrap().path());
    let copy = paths
        .find(|path| !rig.store_files().contains(path))
        .unwrap();
    fs::remove_file(&copy).unwrap();
    fs::write(&copy, "da").unwrap();
    rig.services.quarantine(named, id).await.unwrap_err();
}

/// Denies the first `stat`.
#[derive(Default)]
struct DeniesOnce(AtomicBool);

#[async_trait::async_trait]
impl Layer for DeniesOnce {
    async fn once<T: Send>(
        &self,
        operation: Operation,
        call: Call<'_, T>,
    ) -> Result<T, StoreError> {
        if operation == Operation::Stat && !self.0.swap(true, Ordering::Relaxed) {
            Err(StoreError::Denied("the token has expired".to_owned()))
        } else {
            call.await
        }
    }
}

#[tokio::test]
async fn denied_quarantine_keeps_object_for_retry() {
    let rig = Fixture::with_wrapped_store(
        |store| around(store, Arc::new(DeniesOnce::default())),
        |_| (),
    );
    let id = queued_image_with_orphan(&rig).await;
    let named = rig.services.stores.get("local").unwrap();
    rig.services.quarantine(named, id).await.unwrap_err();
    assert!(rig.services.quarantine(named, id).await.unwrap());
    assert_eq!(rig.quarantined_contents(), ["data"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaper_keeps_object_referenced_by_another_image() {
    let rig = Fixture::open();
    let registry = &rig.services.registry;
    let first = queued_image_with_orphan(&rig).await;
    let url = rig.store().urls(&first.to_string()).unwrap().remove(0);
    let second = rig.image().await;
    rig.upload(second, "data").await.unwrap();
    let record = rig.record(second);
    let mut data = ImageData::from_image(&record);
    data.locations
        .push(rig.services.stores.get("local").unwrap().location(url));
    let attributes = record.attributes.clone();
    registry
        .set_data(second, record.version, attributes, data, None)
        .await
        .unwrap();
    registry.delete_image(first, None).await.unwrap();

    let mut reaper = eager_reaper(&rig);
    for _ in 0..3 {
        reaper.step().await.unwrap();
    }
    assert_eq!(rig.store_files().len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quarantined_object_stays_while_another_image_uses_it() {
    let rig = Fixture::open();
    for content in ["used", "unused"] {
        let key = format!(
            "{}-quarantine-2020-01-01-0123456789abcdef",
            rig.image().await
        );
        let stored = put(rig.store(), &key, None, &content.into(), 4)
            .await
            .unwrap();
        if content == "used" {
            rig.locate(rig.image().await, &[("local", &stored.url)])
                .await;
        }
    }
    let config = ReaperConfig {
        orphan_quarantine: Duration::from_hours(24),
        ..ReaperConfig::default()
    };
    let mut reaper = Reaper::from_services(Arc::clone(&rig.services), config);
    reaper.step().await.unwrap();
    assert_eq!(rig.quarantined_contents(), ["used"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quarantined_object_stays_unless_a_period_is_set() {
    let rig = Fixture::open();
    let id = rig.image().await;
    let key = format!("{id}-quarantine-2001-01-01-0123456789abcdef");
    put(rig.store(), &key, None, &"data".into(), 4)
        .await
        .unwrap();

    eager_reaper(&rig).step().await.unwrap();

    assert_eq!(rig.quarantined_contents(), ["data"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphan_stays_while_its_image_is_being_restored() {
    let rig = Fixture::open();
    let registry = &rig.services.registry;
    let id = queued_image_with_orphan(&rig).await;
    registry.delete_image(id, None).await.unwrap();
    let key = glimpse_registry::restoring::image_key(id);
    let mut reaper = eager_reaper(&rig);
    for (reservation, files) in [(Some("{}".to_owned()), 1), (None, 0)] {
        registry.put_note(&key, reservation).await.unwrap();
        for _ in 0..3 {
            reaper.step().await.unwrap();
        }
        assert_eq!(rig.store_files().len(), files);
    }
}
