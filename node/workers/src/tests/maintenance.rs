//! Step-by-step tests of the registry auditor, the updater and the purger.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use glimpse_base::ImageId;
use glimpse_data::testing::{Fixture, MIB, random_bytes};
use glimpse_model::image::Visibility;
use glimpse_registry::{command::ImageData, testing::cluster_node, upkeep::UpkeepCommand};
use glimpse_store::{
    StoreError,
    layers::{Operation, around},
    testing::{Fault, Faults},
};

use crate::{
    Progress, Report, Settings, Worker,
    framework::notes,
    purger::Purger,
    registry_auditor::{InconsistencyTracker, RegistryAuditor, diagnose_registry},
    updater::Updater,
};

const DAY: u64 = 86_400;

async fn run(worker: &mut impl Worker) -> Report {
    worker.hurry();
    while worker.step().await.unwrap() != Progress::Idle {}
    worker.report()
}

async fn set_dry_run(rig: &Fixture, worker: &str, dry_run: bool) {
    let settings = Settings {
        dry_run,
        ..Settings::default()
    };
    let set = notes::set_settings(&rig.services.registry, worker, &settings);
    set.await.unwrap();
}

/// Uploads an image with `data` and then applies `change` to its record.
async fn upload_with_edited_record(
    rig: &Fixture,
    data: &[u8],
    change: impl FnOnce(&mut ImageData),
) -> ImageId {
    upload_with_edited_record_as(rig, "docker", data, change).await
}

async fn upload_with_edited_record_as(
    rig: &Fixture,
    container: &str,
    data: &[u8],
    change: impl FnOnce(&mut ImageData),
) -> ImageId {
    let (registry, queued) = (&rig.services.registry, rig.record(rig.image().await));
    let (id, mut attributes) = (queued.id, queued.attributes.clone());
    attributes.container_format = Some(container.to_owned());
    registry
        .update_image(id, queued.version, attributes)
        .await
        .unwrap();
    rig.upload(id, data.to_vec()).await.unwrap();
    let image = rig.record(id);
    let attributes = image.attributes.clone();
    let mut data = ImageData::from_image(&image);
    change(&mut data);
    let set = registry.set_data(id, image.version, attributes, data, None);
    set.await.unwrap();
    id
}

fn clear_derived_fields(data: &mut ImageData) {
    (data.checksum, data.os_hash_algo, data.os_hash_value) = (None, None, None);
    data.manifest = None;
}

async fn corrupt_usage_count(rig: &Fixture, id: ImageId) {
    let owner = rig.record(id).attributes.owner.clone();
    let bytes = 7;
    let wrong = UpkeepCommand::Miscount { owner, bytes };
    rig.services.registry.upkeep(wrong).await.unwrap();
}

#[tokio::test]
async fn registry_auditor_repairs_inconsistencies() {
    let rig = Fixture::with(|config| {
        config.workers.singleton_lease = Duration::from_millis(1);
        config.workers.registry_auditor.recheck_delay = Duration::from_millis(1);
        config.workers.registry_auditor.batch = 3;
    });
    let registry = &rig.services.registry;
    let misnamed = |data: &mut ImageData| {
        let metadata = &mut data.locations[0].metadata;
        metadata.insert("store".to_owned(), "other".to_owned());
    };
    corrupt_usage_count(
        &rig,
        upload_with_edited_record(&rig, b"data", misnamed).await,
    )
    .await;
    for raft_id in [1, 2] {
        registry
            .put_node(cluster_node(raft_id), false)
            .await
            .unwrap();
        let key = format!("any/{raft_id}");
        let note = Some("{}".to_owned());
        registry.put_note(&key, note).await.unwrap();
    }
    let lease = registry.take_duty("any", Duration::ZERO, None);
    lease.await.unwrap();
    registry.remove_node(2).await.unwrap();

    let mut auditor = RegistryAuditor::from_services(Arc::clone(&rig.services));
    set_dry_run(&rig, RegistryAuditor::NAME, true).await;
    rig.wait_until("all is confirmed", async || {
        run(&mut auditor).await.found == 4
    })
    .await;
    // The expired lease and the stale key-value record do not count as health problems.
    let ills = diagnose_registry(&rig.services).await.unwrap();
    let all = auditor.report().findings;
    assert!(
        ills.len() == 2 && ills.iter().all(|ill| all.contains(ill)),
        "{ills:?}"
    );
    set_dry_run(&rig, RegistryAuditor::NAME, false).await;
    rig.wait_until("all is healed", async || {
        run(&mut auditor).await.healed == 4
    })
    .await;
    assert_eq!(diagnose_registry(&rig.services).await.unwrap(), []);
    let notes = registry.read_local().notes_under("any/", 9).unwrap();
    assert_eq!(notes, [("1".to_owned(), "{}".to_owned())]);
}

#[tokio::test]
async fn registry_audit_resumes_after_restart() {
    let rig = Fixture::with(|config| {
        config.workers.registry_auditor.batch = 1;
        config.workers.registry_auditor.checkpoint_interval = Duration::ZERO;
    });
    upload_with_edited_record(&rig, b"data", |data| {
        data.locations[0].store = "old".to_owned()
    })
    .await;
    rig.image().await;
    let process = || RegistryAuditor::from_services(Arc::clone(&rig.services));
    for row in 0..2 {
        let mut auditor = process();
        auditor.hurry();
        auditor.step().await.unwrap();
        let cursor = format!("records after 0000000{row}");
        assert_eq!(auditor.report().cursor, Some(cursor));
    }
    let report = run(&mut process()).await;
    let told = format!("{:?}", report.findings);
    assert!(told.contains("not configured"), "{told}");
    let notes = rig
        .services
        .registry
        .read_local()
        .notes_under(RegistryAuditor::NAME, 1);
    assert_eq!((report.cursor, notes.unwrap()), (None, vec![]));
}

#[tokio::test]
async fn registry_audit_repairs_nothing_before_recheck_delay() {
    let rig = Fixture::open();
    corrupt_usage_count(&rig, rig.image().await).await;
    let registry = &rig.services.registry;
    let mut suspects = InconsistencyTracker::new(&rig.services.config.workers);
    let applied = registry.read_local().applied_index();
    for _ in 0..3 {
        suspects.run_audit(registry, &["local"]).await.unwrap();
    }
    let report = suspects.report(registry.clock());
    assert_eq!((report.backlog, report.found), (1, 0));
    assert_eq!(registry.read_local().applied_index(), applied);
}

#[tokio::test]
async fn updater_fills_missing_image_fields() {
    let rig = Fixture::with(|config| config.workers.updater.read_size = MIB as u64);
    let data = random_bytes(1, 3 * MIB);
    let whole = rig.record(upload_with_edited_record(&rig, &data, |_| {}).await);
    let undescribed = upload_with_edited_record(&rig, &data, clear_derived_fields).await;
    let renamed = |data: &mut ImageData| data.locations[0].store = "before".to_owned();
    let renamed = upload_with_edited_record(&rig, b"data", renamed).await;
    let mut updater = Updater::from_services(Arc::clone(&rig.services));
    assert_eq!(updater.step().await.unwrap(), Progress::Idle);
    assert_eq!(run(&mut updater).await.healed, 1);
    assert_eq!(rig.record(renamed).locations[0].store, "local");

    rig.jump.store(2 * DAY, SeqCst);
    set_dry_run(&rig, Updater::NAME, true).await;
    assert_eq!(run(&mut updater).await.findings.len(), 1);
    assert_eq!(rig.record(undescribed).manifest, None);
    set_dry_run(&rig, Updater::NAME, false).await;
    let report = run(&mut updater).await;
    assert_eq!((report.healed, report.backlog), (2, 0));
    let expected = ImageData {
        locations: rig.record(undescribed).locations.clone(),
        ..ImageData::from_image(&whole)
    };
    assert_eq!(ImageData::from_image(&rig.record(undescribed)), expected);
    assert!(rig.download(undescribed).await == data);
}

#[tokio::test]
async fn updater_continues_past_unusable_data() {
    let faults = Arc::<Faults>::default();
    let rig = Fixture::with_wrapped_store(|store| around(store, Arc::clone(&faults)), |_| {});
    // Images that can be verified are read first, and public ones before others.
    let away = upload_with_edited_record(&rig, b"data", |data| data.manifest = None).await;
    let record = rig.record(away);
    let mut attributes = record.attributes.clone();
    attributes.visibility = Visibility::Public;
    let registry = &rig.services.registry;
    registry
        .update_image(away, record.version, attributes)
        .await
        .unwrap();
    let other = upload_with_edited_record(&rig, b"data", |data| data.manifest = None).await;
    let mut qcow2 = vec![0; 1024];
    qcow2[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    let hostile = upload_with_edited_record_as(&rig, "bare", &qcow2, |data| {
        clear_derived_fields(data);
        data.locations[0] = data.locations[0].clone().added_by_client();
    })
    .await;
    let accepted = upload_with_edited_record_as(&rig, "bare", &qcow2, clear_derived_fields).await;
    let sound = upload_with_edited_record(&rig, b"data", clear_derived_fields).await;
    // A backing file makes the image unsafe, which matters only if a client has added its location.
    qcow2[14] = 2;
    for (id, data) in [(other, &b"date"[..]), (hostile, &qcow2), (accepted, &qcow2)] {
        let mut files = rig.store_files().into_iter();
        let file = files.find(|file| file.ends_with(id.to_string()));
        std::fs::write(file.unwrap(), data).unwrap();
    }
    faults.plan(Operation::Get, [Fault::Fails(StoreError::NotFound)]);
    rig.jump.store(2 * DAY, SeqCst);
    let mut updater = Updater::from_services(Arc::clone(&rig.services));
    assert_eq!(run(&mut updater).await.found, 5);
    let report = run(&mut updater).await;
    let told = format!("{:?}", report.findings);
    assert!(
        told.contains("unsafe") && told.contains("inconsistent with the image record"),
        "{told}"
    );
    let described =
        [away, other, hostile, accepted, sound].map(|id| rig.record(id).manifest.is_some());
    assert_eq!(
        (described, report.backlog),
        ([true, false, false, true, true], 2)
    );
    rig.services
        .registry
        .delete_image(other, None)
        .await
        .unwrap();
    updater.step().await.unwrap();
    assert_eq!(updater.report().backlog, 1);
}

#[tokio::test]
async fn interrupted_updater_pass_resumes_after_restart() {
    let rig = Fixture::with(|config| config.workers.updater.checkpoint_interval = Duration::ZERO);
    upload_with_edited_record(&rig, b"one", clear_derived_fields).await;
    let second = upload_with_edited_record(&rig, b"two", clear_derived_fields).await;
    rig.jump.store(2 * DAY, SeqCst);
    Updater::from_services(Arc::clone(&rig.services))
        .step()
        .await
        .unwrap();
    // Reset the clock, so that the new updater resumes the interrupted pass instead of finding a new one due.
    rig.jump.store(0, SeqCst);
    let mut next = Updater::from_services(Arc::clone(&rig.services));
    next.step().await.unwrap();
    assert_eq!(next.report().cursor.as_deref(), Some("row 2"));
    assert_eq!(rig.record(second).manifest, None);
}

#[tokio::test]
async fn deleted_image_ids_are_purged_only_if_configured() {
    for keep in [0, 30] {
        let rig = Fixture::with(|config| {
            config.workers.purger.keep_ids = Duration::from_secs(keep * DAY);
            config.workers.reaper.batch = 1;
        });
        let registry = &rig.services.registry;
        let leaving = upload_with_edited_record(&rig, b"data", |_| {}).await;
        let (old, young) = (rig.image().await, rig.image().await);
        for (id, day) in [(leaving, 0), (old, 0), (young, 2)] {
            rig.jump.store(day * DAY, SeqCst);
            registry.delete_image(id, None).await.unwrap();
        }
        rig.jump.store(31 * DAY, SeqCst);
        let mut purger = Purger::from_services(Arc::clone(&rig.services));
        for dry_run in [true, false] {
            set_dry_run(&rig, Purger::NAME, dry_run).await;
            run(&mut purger).await;
            let taken = [leaving, old, young].map(|id| registry.read_local().id_taken(id).unwrap());
            assert_eq!(taken, [true, dry_run || keep == 0, true]);
        }
    }
}
