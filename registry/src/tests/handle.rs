//! Tests the registry handle on a real disk, with the Raft group running on its own thread.

use std::sync::Arc;

use glimpse_model::{
    image::{UploadId, Visibility},
    query::Scope,
    status::Status,
};
use glimpse_replication::{
    Seams, Unavailable,
    testing::{HostClock, SimDisk, config},
    transport::NoPeers,
};

use super::fixture::{CACHE, DEDUP_LIMITS, attributes, image_id, query};
use crate::{Config, Error, Registry, outcome::Rejection, store::Store};

pub(super) fn settings(dir: &std::path::Path, incarnation: u128) -> Config {
    Config {
        dir: dir.to_owned(),
        replication: config(1),
        upload_lease: std::time::Duration::from_secs(60),
        table_cache_bytes: 1 << 20,
        incarnation,
    }
}

#[tokio::test]
async fn records_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(HostClock::default());
    let registry = Registry::open(settings(dir.path(), 1), clock.clone()).unwrap();
    let made = registry
        .create_image(image_id(1), attributes())
        .await
        .unwrap();
    let view = registry.read().await.unwrap();
    assert_eq!(*view.image(image_id(1)).unwrap().unwrap(), made);
    let again = registry.create_image(image_id(1), attributes()).await;
    assert!(matches!(again, Err(Error::Rejected(Rejection::IdTaken))));
    registry
        .add_tag(image_id(1), "t".to_owned(), None)
        .await
        .unwrap();
    let saving = registry
        .begin_upload(image_id(1), UploadId(9), "local".to_owned(), 5, None)
        .await
        .unwrap();
    let upload = saving.upload.clone().unwrap();
    assert_eq!(upload.incarnation, registry.incarnation());
    assert!(upload.lease_until.0 >= view.time().0 + 60_000_000);
    registry.stop().await.unwrap();
    drop((registry, view));

    let registry = Registry::open(settings(dir.path(), 2), clock).unwrap();
    let view = registry.read().await.unwrap();
    assert_eq!(*view.image(image_id(1)).unwrap().unwrap(), saving);
    assert_eq!(saving.status, Status::Saving);
    registry
        .abort_upload(image_id(1), UploadId(9))
        .await
        .unwrap();
    registry.delete_image(image_id(1), None).await.unwrap();
    let view = registry.read().await.unwrap();
    assert_eq!(view.list(&query(Scope::Anonymous)).unwrap(), []);
    registry.stop().await.unwrap();
    assert!(matches!(
        registry.delete_image(image_id(1), None).await,
        Err(Error::Unavailable(_))
    ));
}

#[tokio::test]
async fn concurrent_writers_get_own_outcomes() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(HostClock::default());
    let registry = Registry::open(settings(dir.path(), 1), clock).unwrap();
    let tasks: Vec<_> = (0..64)
        .map(|id| {
            let registry = registry.clone();
            tokio::spawn(async move {
                let made = registry
                    .create_image(image_id(id), attributes())
                    .await
                    .unwrap();
                assert_eq!(made.id, image_id(id));
                let view = registry.read().await.unwrap();
                assert_eq!(*view.image(made.id).unwrap().unwrap(), made);
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(registry.read_local().image_count(), 64);
    registry.stop().await.unwrap();
}

#[tokio::test]
async fn full_disk_rejects_only_growing_writes() {
    let disk = SimDisk::default();
    let tables = SimDisk::default();
    let open = |incarnation| {
        let dir = std::path::Path::new("unused");
        let mut settings = settings(dir, incarnation);
        settings.replication.segment_bytes = 256 << 10;
        settings.replication.max_command_bytes = 16 << 10;
        settings.replication.max_batch_bytes = 16 << 10;
        let seams = Seams {
            clock: Arc::new(HostClock::default()),
            seed: 1,
            disk: Arc::new(disk.clone()),
            transport: Box::new(NoPeers),
        };
        let store = Store::open_on(&tables, "tables", CACHE, DEDUP_LIMITS).unwrap();
        Registry::start(settings, seams, store).unwrap()
    };
    let mut large = attributes();
    large.name = Some("n".repeat(8000));
    let registry = open(1);
    let mut made = 0;
    loop {
        // Simulate another process that takes any space that becomes free.
        if made > 5 {
            let used: usize = disk.image().values().map(Vec::len).sum();
            disk.set_capacity(Some(used));
        }
        match registry.create_image(image_id(made), large.clone()).await {
            Ok(_) => made += 1,
            Err(Error::Unavailable(Unavailable::Full)) => break,
            Err(other) => panic!("{other}"),
        }
        assert!(made < 1000, "the disk is never full");
        // Free space is checked once per tick, so write little between checks.
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    assert!(made > 5);
    registry.delete_image(image_id(0), None).await.unwrap();
    registry.stop().await.unwrap();
    drop(registry);

    let registry = open(2);
    let view = registry.read().await.unwrap();
    assert_eq!(u128::from(view.image_count()), made - 1);
    let refused = registry.create_image(image_id(made), large.clone()).await;
    assert!(matches!(
        refused,
        Err(Error::Unavailable(Unavailable::Full))
    ));
    let image = view.image(image_id(1)).unwrap().unwrap();
    let mut private = image.attributes.clone();
    private.visibility = Visibility::Private;
    registry
        .update_image(image.id, image.version, private)
        .await
        .unwrap();
    registry.delete_image(image_id(1), None).await.unwrap();
    disk.set_capacity(None);
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
    while registry
        .create_image(image_id(made), large.clone())
        .await
        .is_err()
    {
        assert!(std::time::Instant::now() < deadline, "it stays full");
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    registry.stop().await.unwrap();
}
