//! Tests for automatic repair. Defects that the auditors find are repaired, or reported if they cannot be. Orphans are
//! removed unless there are too many.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use bytes::Bytes;
use glimpse_tests::{
    Node, Origin, Persona, Setup, assert_contains, eventually, random_bytes, wait_until,
};
use serde_json::{Value, json};

use crate::storage::http_store::start_with_long_timeout;

const MIB: usize = 1 << 20;

/// Shortens the workers' intervals and backoffs, so that they react quickly.
pub(crate) fn with_fast_workers(setup: Setup) -> Setup {
    setup
        .set("workers.first_backoff", "50ms")
        .set("workers.max_backoff", "500ms")
        .set("workers.quarantine", "1s")
        .set("workers.reaper.interval", "50ms")
        .set("workers.reaper.max_backoff", "1s")
        .set("workers.store_auditor.recheck_delay", "50ms")
        .set("workers.store_auditor.checkpoint_interval", "50ms")
        .set("workers.replicator.poll", "50ms")
        .set("workers.replicator.keep_spooled", "0s")
}

/// Adds `[[placement]]` rules to the configuration.
pub(crate) fn with_placement(setup: Setup, rules: Value) -> Setup {
    setup.set("placement", toml::Value::try_from(rules).unwrap())
}

/// Returns a configuration that places every image in both of two stores.
fn two_stores() -> Setup {
    let rules = json!([{"store": "local"}, {"store": "second"}]);
    with_placement(
        with_fast_workers(Setup::new().add_file_store("second")),
        rules,
    )
}

/// Creates an image and waits until both copies are recorded. Returns its ID and the paths of the two files.
async fn image_in_two_stores(node: &Node, data: &Bytes) -> (String, [PathBuf; 2]) {
    let id = node.client().create_active(json!({}), data.clone()).await;
    wait_for_field(node, &id, "stores", json!("local,second")).await;
    let files = [node.store_dir(), node.folder().join("second")].map(|folder| folder.join(&id));
    (id, files)
}

async fn wait_for_field(node: &Node, id: &str, field: &str, value: Value) {
    wait_until(&format!("{field} of {id} is {value}"), async || {
        node.client().record(id).await[field] == value
    })
    .await;
}

async fn wait_for_metric(node: &Node, metric: &str, count: f64) {
    node.wait_for_metric(metric, |value| value == count).await;
}

/// Waits until the cause of the replicator's last failure contains `text`.
async fn wait_for_replicator_failure(node: &Node, text: &str) {
    node.wait_for_worker("replicator", |status| {
        let failure = status["report"]["details"]["last_failure"].to_string();
        failure.contains(text)
    })
    .await;
}

pub(crate) async fn wait_for_content(file: &PathBuf, data: &Bytes) {
    eventually(&format!("{file:?} is sound"), async || {
        fs::read(file).ok().filter(|found| found == data)
    })
    .await;
}

pub(crate) fn corrupt_file(file: &Path, at: usize) {
    let mut data = fs::read(file).unwrap();
    data[at] ^= 1;
    fs::write(file, data).unwrap();
}

async fn run_command(node: &Node, args: &str) -> String {
    node.command_ok(&Vec::from_iter(args.split(' '))).await
}

#[tokio::test]
async fn defective_copies_are_repaired_from_intact_chunks() {
    let node = two_stores().start().await;
    let data = random_bytes(2 * MIB + 1, 1);
    let image = async || image_in_two_stores(&node, &data).await.1;
    let (lost, cut, corrupt, both) = tokio::join!(image(), image(), image(), image());
    fs::remove_file(&lost[0]).unwrap();
    fs::write(&cut[1], &data[..MIB]).unwrap();
    corrupt_file(&corrupt[0], MIB);
    corrupt_file(&both[0], 0);
    corrupt_file(&both[1], 2 * MIB);
    run_command(&node, "worker run store-auditor").await;
    for file in [lost, cut, corrupt, both].as_flattened() {
        wait_for_content(file, &data).await;
    }
    node.wait_for_success(&["doctor"]).await;
    eventually("an empty spool", async || {
        let spooled = fs::read_dir(node.data_dir().join("spool")).ok()?;
        (spooled.count() == 0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn sole_copy_is_repaired_from_cache() {
    let node = with_fast_workers(Setup::new()).start().await;
    let (id, data) = node.client().create_random(2 * MIB + 1, 2).await;
    node.client().download(&id).await.expect(200);
    let file = node.store_dir().join(&id);
    fs::remove_file(&file).unwrap();
    run_command(&node, "worker run store-scanner").await;
    wait_for_content(&file, &data).await;
    corrupt_file(&file, MIB);
    run_command(&node, "worker run store-auditor").await;
    wait_for_content(&file, &data).await;
    wait_for_field(&node, &id, "os_glance_data_error", Value::Null).await;
}

#[tokio::test]
async fn download_triggers_repair_of_defect() {
    let node = two_stores().start().await;
    let data = random_bytes(2 * MIB + 1, 4);
    let (id, files) = image_in_two_stores(&node, &data).await;
    corrupt_file(&files[0], MIB + 5);
    assert!(node.client().download(&id).await.expect(200).body == data);
    wait_for_content(&files[0], &data).await;
    node.wait_for_log("in 1 of 3 chunks, the first at byte 1048576")
        .await;
    let audited = node.wait_for_worker("store-auditor", |_| true).await;
    assert_eq!(audited["report"]["passes"], 0);
}

#[tokio::test]
async fn repair_keeps_last_intact_chunk_from_unrecorded_object() {
    let node = two_stores().start().await;
    run_command(&node, "worker pause replicator").await;
    run_command(&node, "worker pause store-auditor").await;
    let (id, data) = node.client().create_random(MIB + 1, 5).await;
    let files = [node.store_dir(), node.folder().join("second")].map(|folder| folder.join(&id));
    fs::write(&files[1], &data).unwrap();
    corrupt_file(&files[0], 0);
    corrupt_file(&files[1], MIB);
    run_command(&node, "worker resume replicator").await;
    wait_for_content(&files[1], &data).await;
    run_command(&node, "worker resume store-auditor").await;
    wait_for_content(&files[0], &data).await;
}

#[tokio::test]
async fn repair_reads_intact_chunks_from_removed_copy() {
    let node = two_stores().start().await;
    let data = random_bytes(MIB + 1, 6);
    let (id, files) = image_in_two_stores(&node, &data).await;
    corrupt_file(&files[0], 0);
    corrupt_file(&files[1], MIB);
    let path = format!("/v2/stores/second/{id}");
    node.client().delete(&path).await.expect(204);
    node.wait_for_log("kept a removed copy").await;
    run_command(&node, "worker run store-auditor").await;
    for file in &files {
        wait_for_content(file, &data).await;
    }
}

#[tokio::test]
async fn defective_copy_stays_if_the_verified_one_is_damaged_later() {
    let node = two_stores().start().await;
    let data = random_bytes(MIB + 1, 13);
    let (_, files) = image_in_two_stores(&node, &data).await;
    run_command(&node, "worker pause reaper").await;
    corrupt_file(&files[0], 0);
    run_command(&node, "worker run store-auditor").await;
    node.wait_for_output(&["doctor", "orphans"], "the reaper would remove it")
        .await;

    corrupt_file(&files[1], MIB);
    // The replicator would write the copy again, and so hide its removal.
    run_command(&node, "worker pause replicator").await;
    wait_for_metric(&node, "reaper_pending_deletes", 1.0).await;
    run_command(&node, "worker resume reaper").await;
    wait_for_metric(&node, "reaper_pending_deletes", 0.0).await;
    assert!(files[0].exists());

    run_command(&node, "worker resume replicator").await;
    for file in &files {
        wait_for_content(file, &data).await;
    }
}

#[tokio::test]
async fn removed_copy_stays_if_a_restorable_image_needs_it() {
    let mut node = two_stores().start().await;
    let data = random_bytes(100, 14);
    let (id, files) = image_in_two_stores(&node, &data).await;
    run_command(&node, "worker pause reaper").await;
    node.client()
        .delete(&format!("/v2/stores/second/{id}"))
        .await
        .expect(204);
    // Retention begins only now, so that it covers the image but not the removed copy.
    node.stop().await;
    node.configure("workers.reaper.keep_deleted", "1d");
    node.restart().await;
    node.client().remove(&id).await.expect(204);

    corrupt_file(&files[0], 0);
    run_command(&node, "worker resume reaper").await;
    node.wait_for_log("restored a removed copy").await;
    assert!(fs::read(&files[1]).unwrap() == data);
}

#[tokio::test]
async fn data_of_removed_location_is_retained() {
    let mut node = with_fast_workers(Setup::new().add_file_store("second"))
        .set("import.methods", vec!["copy-image"])
        .set("api.show_multiple_locations", true)
        .set("workers.reaper.keep_deleted", "1h")
        .start()
        .await;
    let client = node.client();
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["second"]});
    let mut ids = Vec::new();
    for _ in 0..3 {
        let id = client.create_active(json!({}), "data").await;
        client.import(&id, copy.clone()).await.expect(202);
        assert_eq!(client.wait_for_task(&id).await["status"], "success");
        ids.push(id);
    }
    let files = Vec::from_iter(ids.iter().map(|id| node.folder().join("second").join(id)));

    let removal = json!([{"op": "remove", "path": "/locations/1"}]);
    client.patch(&ids[0], removal).await.expect(200);
    assert_eq!(client.show(&ids[0]).await.field("stores"), "local");
    for id in &ids[1..] {
        let path = format!("/v2/stores/second/{id}");
        client.delete(&path).await.expect(204);
    }

    // A new copy replaces the retained one. By then the reaper has passed the two earlier entries of its queue.
    wait_until("the start of a new copy", async || {
        client.import(&ids[2], copy.clone()).await.status == 202
    })
    .await;
    wait_for_field(&node, &ids[2], "stores", json!("local,second")).await;
    assert!(files.iter().all(|file| file.exists()));

    node.stop().await;
    node.configure("workers.reaper.keep_deleted", "1ms");
    node.restart().await;
    wait_until("the end of the retention", async || {
        !files[0].exists() && !files[1].exists()
    })
    .await;
    assert!(files[2].exists());
}

#[tokio::test]
async fn retained_copy_does_not_block_a_placement_rule() {
    let setup = two_stores().set("workers.reaper.keep_deleted", "1h");
    let node = setup.start().await;
    let (id, _) = image_in_two_stores(&node, &random_bytes(100, 15)).await;

    let path = format!("/v2/stores/second/{id}");
    node.client().delete(&path).await.expect(204);

    wait_for_field(&node, &id, "stores", json!("local,second")).await;
}

#[tokio::test]
async fn removed_copy_of_lost_image_stays_until_image_is_deleted() {
    let node = two_stores().start().await;
    let (id, files) = image_in_two_stores(&node, &random_bytes(MIB + 1, 12)).await;
    for file in &files {
        corrupt_file(file, 0);
    }
    let path = format!("/v2/stores/second/{id}");
    node.client().delete(&path).await.expect(204);
    run_command(&node, "worker run store-auditor").await;
    let reason = json!("No intact copy of the data is left: corrupt in store local");
    wait_for_field(&node, &id, "os_glance_data_error", reason).await;
    let attempts = || node.log().matches("kept a removed copy").count();
    let before = attempts();
    wait_until("two more attempts", async || attempts() >= before + 2).await;
    assert!(files[1].exists());
    node.client().remove(&id).await.expect(204);
    wait_until("the removal of both copies", async || {
        files.iter().all(|file| !file.exists())
    })
    .await;
}

#[tokio::test]
async fn restorable_deleted_image_is_repaired() {
    let node = two_stores()
        .set("workers.reaper.keep_deleted", "1h")
        .start()
        .await;
    let client = node.client();
    let data = random_bytes(MIB + 1, 11);
    let (id, files) = image_in_two_stores(&node, &data).await;
    client.remove(&id).await.expect(204);
    let deleted = client.get_json("/v2/deleted_images").await;
    corrupt_file(&files[0], 0);
    run_command(&node, "worker run store-auditor").await;
    wait_for_content(&files[0], &data).await;
    fs::remove_file(&files[1]).unwrap();
    run_command(&node, "worker run store-scanner").await;
    wait_for_content(&files[1], &data).await;
    client.show(&id).await.expect(404);
    assert_eq!(client.get("/v2/deleted_images").await.json(), deleted);
    client.post_action(&id, "restore").await.expect(204);
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn repaired_copy_lost_again_is_restored_from_spool() {
    let setup = with_fast_workers(Setup::new()).set("workers.replicator.keep_spooled", "1h");
    let mut node = setup.start().await;
    let (id, data) = node.client().create_random(MIB + 1, 6).await;
    node.client().download(&id).await.expect(200);
    let file = node.store_dir().join(&id);
    corrupt_file(&file, 0);
    run_command(&node, "worker run store-auditor").await;
    wait_for_content(&file, &data).await;
    wait_for_field(&node, &id, "os_glance_data_error", Value::Null).await;

    node.kill();
    fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
    node.restart().await;
    let spools = |count| move |status: &Value| status["report"]["details"]["spooled"] == count;
    node.wait_for_worker("replicator", spools(1)).await;
    fs::remove_file(&file).unwrap();
    run_command(&node, "worker run store-scanner").await;
    wait_for_content(&file, &data).await;

    node.client().remove(&id).await.expect(204);
    node.wait_for_worker("replicator", spools(0)).await;
    assert!(!node.data_dir().join("spool").join(&id).exists());
}

#[tokio::test]
async fn spool_is_kept_until_copy_is_verified() {
    let setup = with_fast_workers(Setup::new()).set("workers.store_auditor.interval", "0s");
    let mut node = setup.start().await;
    let (id, data) = node.client().create_random(MIB + 1, 7).await;
    run_command(&node, "worker pause store-auditor").await;
    node.kill();
    let (file, spool) = (node.store_dir().join(&id), node.data_dir().join("spool"));
    fs::create_dir(&spool).unwrap();
    fs::write(spool.join(".glimpse-store"), "").unwrap();
    let spooled = spool.join(&id);
    fs::write(&spooled, &data).unwrap();
    corrupt_file(&file, 0);
    corrupt_file(&spooled, MIB);
    node.restart().await;
    wait_for_replicator_failure(&node, "failed verification").await;

    run_command(&node, "worker resume store-auditor").await;
    wait_for_replicator_failure(&node, "no copy or cache has the chunk at byte 0").await;
    corrupt_file(&spooled, MIB);
    wait_for_content(&file, &data).await;
    wait_until("an empty spool", async || !spooled.exists()).await;
}

#[tokio::test]
async fn dry_run_or_closed_window_defers_repair() {
    let node = two_stores().start().await;
    let (id, files) = image_in_two_stores(&node, &"data".into()).await;
    run_command(&node, "worker set store-scanner dry_run=true").await;
    fs::remove_file(&files[0]).unwrap();
    run_command(&node, "worker run store-scanner").await;
    node.wait_for_worker("store-scanner", |status| status["report"]["found"] == 1)
        .await;
    assert_eq!(node.command(&["doctor", "copies"]).await.code, Some(0));

    let never = ["worker", "set", "replicator", "window=0 0 29 2 *"];
    assert_eq!(node.command(&never).await.code, Some(0));
    node.wait_for_worker("replicator", |status| {
        status["activity"] == "outside_window"
    })
    .await;
    run_command(&node, "worker set store-scanner dry_run=").await;
    node.wait_for_output(&["doctor", "copies"], &id).await;
    assert!(!files[0].exists());
    run_command(&node, "worker set replicator window=").await;
    wait_for_content(&files[0], &"data".into()).await;
}

#[tokio::test]
async fn lost_image_appears_in_metrics_until_deleted() {
    let node = with_fast_workers(Setup::new()).start().await;
    let id = node.client().create_active(json!({}), "data").await;
    fs::remove_file(node.store_dir().join(&id)).unwrap();
    run_command(&node, "worker run store-scanner").await;
    wait_for_metric(&node, "images_lost", 1.0).await;
    wait_until("the backlog has an age", async || {
        let age = node.metric_with_labels("worker_backlog_age_seconds", &["replicator"]);
        age.await > 0.0
    })
    .await;
    node.client().remove(&id).await.expect(204);
    run_command(&node, "worker run replicator").await;
    wait_for_metric(&node, "images_lost", 0.0).await;
}

#[tokio::test]
async fn unrepairable_image_is_reported_to_owner() {
    let node = with_fast_workers(Setup::trusted()).start().await;
    let owner = Persona::member("p");
    let other = Persona::member("q");
    let owner = node.client_of(&owner);
    let other = node.client_of(&other);
    let data = random_bytes(MIB, 3);
    let id = owner
        .create_active(json!({"visibility": "community"}), data.clone())
        .await;
    let file = node.store_dir().join(&id);
    corrupt_file(&file, 7);
    let corrupt = fs::read(&file).unwrap();
    run_command(&node, "worker run store-auditor").await;
    node.wait_for_worker("replicator", |status| status["report"]["quarantined"] == 1)
        .await;
    let seen = owner.record(&id).await;
    let reason = "No intact copy of the data is left: corrupt in store local";
    assert_eq!(
        (&seen["status"], &seen["os_glance_data_error"]),
        (&json!("active"), &json!(reason))
    );
    assert!(
        !other
            .show(&id)
            .await
            .expect(200)
            .text()
            .contains("os_glance")
    );
    assert!(fs::read(&file).unwrap() == corrupt);
    let doctor = node.command(&["doctor", "copies"]).await;
    assert!(
        doctor.code == Some(1) && doctor.stdout.contains(&id),
        "{}",
        doctor.stdout
    );

    wait_for_metric(&node, "images_lost", 1.0).await;

    fs::write(&file, &data).unwrap();
    run_command(&node, "worker run replicator").await;
    wait_for_metric(&node, "images_lost", 0.0).await;
    wait_until("the mark is gone", async || {
        !owner.show(&id).await.text().contains("os_glance")
    })
    .await;
}

#[tokio::test]
async fn placement_rules_copy_matching_images() {
    let rules = json!([{"store": "second", "properties": {"tier": "gold"}}]);
    let node = with_placement(
        with_fast_workers(Setup::new().add_file_store("second")),
        rules,
    )
    .start()
    .await;
    run_command(&node, "worker set replicator dry_run=true").await;
    let plain = node.client().create_active(json!({}), "plain").await;
    let gold = node
        .client()
        .create_active(json!({"tier": "gold"}), "gold")
        .await;
    node.wait_for_worker("replicator", |status| {
        status["report"]["findings"].to_string().contains(&gold)
    })
    .await;
    assert!(node.files_in_store("second").is_empty());
    wait_for_metric(&node, "images_short_of_copies", 1.0).await;

    run_command(&node, "worker set replicator dry_run=").await;
    wait_for_field(&node, &gold, "stores", json!("local,second")).await;
    assert_eq!(node.client().show(&plain).await.field("stores"), "local");
    assert_eq!(node.files_in_store("second").len(), 1);
    wait_for_metric(&node, "images_short_of_copies", 0.0).await;
}

#[tokio::test]
async fn slow_source_does_not_block_replicating_other_images() {
    let setup = with_placement(
        with_fast_workers(Setup::new().add_file_store("second")),
        json!([{"store": "second"}]),
    );
    let node = start_with_long_timeout(setup.set("workers.replicator.timeout", "2s")).await;
    let origin = Origin::start().await;
    origin.put("image", "slow");
    // The first request inspects the location.
    let slow = node
        .client()
        .create_with_location(&origin.faulty_url("held:1", "image"))
        .await;
    let other = node.client().create_active(json!({}), "data").await;
    wait_for_field(&node, &other, "stores", json!("local,second")).await;
    wait_for_replicator_failure(&node, "slower than workers.replicator.min_rate").await;
    origin.put("open", "");
    wait_for_field(&node, &slow, "stores", json!("web,second")).await;
}

#[tokio::test]
async fn internal_copy_metadata_is_hidden_from_clients() {
    let node = Setup::new()
        .set("api.show_multiple_locations", true)
        .start()
        .await;
    let id = node.client().create_active(json!({}), "data").await;
    let mut locations = node.client().show(&id).await.json()["locations"].take();
    let before = locations.clone();
    locations[0]["metadata"]["os_glance_defect"] = json!("missing");
    locations[0]["metadata"]["os_glance_url@other"] = json!("file:///etc/passwd");
    let seen = node
        .client()
        .replace(&id, "locations", locations)
        .await
        .expect(200)
        .json();
    assert_eq!(
        (&seen["locations"], &seen["os_glance_data_error"]),
        (&before, &Value::Null)
    );
}

#[tokio::test]
async fn mass_orphan_removal_requires_confirmation() {
    let setup = with_fast_workers(Setup::new())
        .set("workers.reaper.max_orphans", 2)
        .set("workers.reaper.orphan_grace", "1ms");
    let node = setup.start().await;
    let refused = node.command(&["worker", "confirm", "reaper"]).await;
    assert_contains(&refused.stderr, "is not waiting for a confirmation");
    let passes = |status: &Value| status["report"]["passes"].as_u64().unwrap();
    let searches_twice = async || {
        for _ in 0..2 {
            let before = passes(&node.wait_for_worker("reaper", |_| true).await);
            run_command(&node, "worker run reaper").await;
            node.wait_for_worker("reaper", |status| passes(status) > before)
                .await;
        }
    };
    node.client().create_active(json!({}), "data").await;
    for _ in 0..3 {
        let id = node.client().create_queued(json!({})).await;
        node.client().remove(&id).await.expect(204);
        fs::write(node.store_dir().join(id), "another cloud's").unwrap();
    }
    searches_twice().await;
    assert_eq!(node.stored_files().len(), 4);
    node.wait_for_log("too many objects look orphaned").await;
    let doctor = node.command(&["doctor", "orphans"]).await;
    assert!(
        doctor.code == Some(1) && doctor.stdout.contains("look orphaned: 3 of 4"),
        "{}",
        doctor.stdout
    );

    run_command(&node, "worker confirm reaper").await;
    node.wait_for_file_count(1).await;
}

#[tokio::test]
async fn reaper_dry_run_only_reports() {
    for (overdue, expected) in [("1h", "would remove it"), ("1ms", "overdue for removal")] {
        let node = with_fast_workers(Setup::new())
            .set("workers.reaper.overdue", overdue)
            .start()
            .await;
        run_command(&node, "worker set reaper dry_run=true").await;
        let id = node.client().create_active(json!({}), "data").await;
        node.client().remove(&id).await.expect(204);
        let tells = |status: &Value| status["report"]["findings"].to_string().contains(expected);
        assert_eq!(
            node.wait_for_worker("reaper", tells).await["report"]["backlog"],
            1
        );
        assert_eq!(node.stored_files().len(), 1);
        run_command(&node, "worker set reaper dry_run=").await;
        node.wait_for_file_count(0).await;
    }
}

#[tokio::test]
async fn doctor_reports_inconsistencies_without_changes() {
    let setup = with_fast_workers(Setup::new())
        .set("workers.reaper.overdue", "1ms")
        .set("workers.reaper.max_orphans", 0);
    let node = setup.start().await;
    for worker in ["reaper", "importer"] {
        run_command(&node, &format!("worker pause {worker}")).await;
        node.wait_for_worker(worker, |status| status["activity"] == "paused")
            .await;
    }
    let client = node.client();
    let image = || client.create_active(json!({}), "data");
    let (deleted, lost) = (image().await, image().await);
    client.remove(&deleted).await.expect(204);
    fs::remove_file(node.store_dir().join(&lost)).unwrap();
    let stranger = "7e57ab1e-0000-4000-8000-000000000001";
    fs::write(node.store_dir().join(stranger), "another service's").unwrap();
    fs::write(node.data_dir().join("staging").join(&lost), "forgotten").unwrap();
    let output = node.command(&["doctor", "orphans", "objects"]).await;
    for expected_text in [
        "orphans: 4 problems",
        &format!("object {stranger}"),
        "overdue for removal",
        &format!("such as {stranger}"),
        &format!("staged file {lost}"),
        "objects: 1 problem",
    ] {
        assert!(
            output.stdout.contains(expected_text),
            "{expected_text}: {}",
            output.stdout
        );
    }
    assert_eq!(
        (node.stored_files().len(), node.staged_files().len()),
        (2, 1)
    );

    run_command(&node, "worker resume importer").await;
    run_command(&node, "worker run importer").await;
    node.wait_for_staged_count(0).await;
    run_command(&node, "worker resume reaper").await;
    node.wait_for_log("the removal of deleted data is overdue")
        .await;
    node.wait_for_file_count(1).await;
}

#[tokio::test]
async fn rate_limited_reaper_reports_failed_deletions() {
    let setup = with_fast_workers(Setup::new())
        .set("workers.quarantine_after", 2)
        .set("workers.reaper.first_backoff", "10ms")
        .set("workers.reaper.removals_per_second", 1)
        .set("workers.reaper.batch", 2);
    let node = setup.start().await;
    run_command(&node, "worker pause reaper").await;
    let mut ids = Vec::new();
    for _ in 0..40 {
        ids.push(node.client().create_active(json!({}), "data").await);
    }
    // Replace one object with a non-empty directory, so that deleting it always fails.
    let stuck = node.store_dir().join(&ids[0]);
    fs::remove_file(&stuck).unwrap();
    fs::create_dir_all(stuck.join("full")).unwrap();
    for id in &ids {
        node.client().remove(id).await.expect(204);
    }
    let resumed = Instant::now();
    run_command(&node, "worker resume reaper").await;
    let has_second_batch = |status: &Value| status["report"]["healed"].as_u64() > Some(2);
    let status = node.wait_for_worker("reaper", has_second_batch).await;
    // Check only a lower bound, which holds however busy the machine is.
    assert!(resumed.elapsed() > Duration::from_secs(1), "{status}");

    run_command(&node, "worker set reaper items_per_second=0").await;
    let is_done =
        |status: &Value| status["report"]["healed"] == 39 && status["report"]["quarantined"] == 1;
    let report = node.wait_for_worker("reaper", is_done).await["report"].take();
    assert!(report["findings"].to_string().contains(&ids[0]), "{report}");
    assert!(report["last_pass"].as_str().unwrap() < report["next_pass"].as_str().unwrap());
    let metric = async |name| node.metric_with_labels(name, &["reaper"]).await;
    for (name, count) in [
        ("worker_items_total", 39.0),
        ("worker_healed_total", 39.0),
        ("worker_backlog_items", 1.0),
        ("worker_quarantined_items", 1.0),
    ] {
        assert_eq!(metric(name).await, count, "{name}");
    }
    assert!(metric("worker_last_pass_timestamp_seconds").await > 1e9);
    fs::remove_dir_all(stuck).unwrap();
    node.wait_for_worker("reaper", |status| {
        status["report"]["quarantined"] == 0 && status["report"]["backlog"] == 0
    })
    .await;
}

#[tokio::test]
async fn replication_continues_after_store_is_unconfigured() {
    let mut node = two_stores().start().await;
    let data = random_bytes(1000, 9);
    let (id, [file, _]) = image_in_two_stores(&node, &data).await;
    node.stop().await;
    let store = |name: &str, path| json!({"name": name, "type": "file", "path": path, "default": name == "local"});
    let third = node.folder().join("third");
    let stores = json!([
        store("local", node.store_dir()),
        store("third", third.clone())
    ]);
    node.configure("stores", toml::Value::try_from(stores).unwrap());
    node.configure(
        "placement",
        toml::Value::try_from(json!([{"store": "third"}])).unwrap(),
    );
    node.restart().await;
    wait_for_content(&third.join(&id), &data).await;
    corrupt_file(&file, 0);
    run_command(&node, "worker run store-auditor").await;
    wait_for_content(&file, &data).await;
}

#[tokio::test]
async fn invalid_placement_rule_is_rejected() {
    for (rule, key) in [
        (json!({"store": "nowhere"}), "placement[0].store"),
        (
            json!({"store": "local", "visibility": "pubic"}),
            "placement[0].visibility",
        ),
        (json!({"store": "local", "copeis": 2}), "copeis"),
        (
            json!({"store": "local", "copies": 2, "nodes": ["a", "a"]}),
            "placement[0].nodes",
        ),
    ] {
        let refusal = with_placement(Setup::new(), json!([rule]))
            .start_expecting_failure()
            .await;
        assert_contains(&refusal.output, key);
    }
}
