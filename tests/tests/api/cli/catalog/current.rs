//! Tests that the current version is the right one, whatever mirrors, operators and tenants do.

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use glimpse_tests::{Setup, assert_contains, sha256_hex, sha512_hex};
use serde_json::{Value, json};

use super::fixture::{CatalogFixture, NAME, disk, id, version_record};

fn gzip(data: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
    encoder.write_all(data).unwrap();
    encoder.finish().unwrap()
}

#[tokio::test]
async fn lagging_mirror_causes_no_downgrade() {
    let fixture = CatalogFixture::start("").await;
    fixture.offer("disk-10.img", &disk(10), 10);
    fixture.sync(&[], 0, "import").await;
    for _with_and_without_history in 0..2 {
        for (file, day) in [("disk-9.img", 11), ("disk-10.img", 9)] {
            fixture.offer(file, &disk(9), day);
            fixture.sync(&[], 0, "an earlier version").await;
        }
        fixture.run(&["forget", NAME], 0, "forget").await;
    }

    fixture.offer("disk-11.img", &disk(11), 1);
    fixture.sync(&[], 0, "import").await;
    fixture.write(
        "catalog.toml",
        &fixture.catalog("").replace("disk*", "latest"),
    );
    fixture.offer("latest.img", &disk(11), 1);
    fixture.sync(&[], 0, "current").await;
    fixture.offer("latest.img", &disk(9), 0);
    fixture.sync(&[], 0, "an earlier version").await;
    fixture.mock.state.lock().omits_date = true;
    fixture.sync(&[], 1, "no Last-Modified").await;
    fixture.assert_current(11).await;
}

#[tokio::test]
async fn catalog_file_can_select_an_older_build() {
    let fixture = CatalogFixture::start("").await;
    fixture.offer("disk-2.img", &disk(2), 2);
    fixture.sync(&[], 0, "import").await;
    let newest = fixture.assert_current(2).await;

    fixture.offer("disk-2.img", &disk(1), 1);
    let digest = format!("digest = '{}'", sha256_hex(&disk(1)));
    let pinned = fixture
        .catalog("")
        .replace('*', "-2")
        .replace("checksums = 'SUMS'", &digest);
    fixture.write("catalog.toml", &pinned);
    fixture.sync(&[], 0, "import").await;
    fixture.assert_current(1).await;

    fixture.edit("");
    fixture.offer("disk-2.img", &disk(2), 2);
    fixture.sync(&[], 0, "restore").await;
    assert_eq!(id(&fixture.assert_current(2).await), id(&newest));

    fixture.write(
        "catalog.toml",
        &fixture.catalog("").replace("disk*", "minimal"),
    );
    fixture.offer("minimal.img", &disk(3), 0);
    fixture.sync(&[], 0, "import").await;
}

#[tokio::test]
async fn rollback_to_a_build_of_an_earlier_url_allows_no_downgrade() {
    let fixture = CatalogFixture::start("").await;
    for (name, number) in [("first", 1), ("first", 2), ("second", 3)] {
        fixture.write("catalog.toml", &fixture.catalog("").replace("disk*", name));
        fixture.offer(&format!("{name}.img"), &disk(number), number);
        fixture.sync(&[], 0, "import").await;
    }
    fixture.run(&["rollback", NAME], 0, "restore").await;

    fixture.offer("second.img", &disk(1), 1);
    fixture.sync(&[], 0, "earlier version").await;
    fixture.assert_current(2).await;
}

#[tokio::test]
async fn withdrawn_build_stays_withdrawn_under_any_name_or_hash() {
    let fixture = CatalogFixture::start("").await;
    let client = fixture.node.client();
    fixture.publish(1).await;
    for (version, way) in (2..).zip(["rollback", "private", "community", "delete"]) {
        let image = fixture.publish(version).await;
        if way == "rollback" {
            fixture.run(&["rollback", NAME], 0, "restore").await;
        } else if way == "delete" {
            client.remove(id(&image)).await.expect(204);
        } else {
            fixture.set(&image, "visibility", json!(way)).await;
        }

        fixture.serve("/SUMS", format!("{}  disk.img", sha512_hex(&disk(version))));
        fixture.sync(&[], 0, "a build that was").await;
        fixture.offer("disk-99.img", &gzip(&disk(version)), version);
        fixture.sync(&[], 0, "a build that was").await;
        fixture.assert_current(1).await;
        assert_eq!(fixture.find_by_name().await.len(), 1);
    }
    // The new digest is remembered, so the file is not needed again.
    fixture.mock.state.lock().files.remove("/disk-99.img");
    fixture.sync(&[], 0, "withdrawn").await;
}

#[tokio::test]
async fn only_version_stays_deleted_until_the_history_is_forgotten() {
    let fixture = CatalogFixture::start("").await;
    let image = fixture.publish(1).await;
    fixture.node.client().remove(id(&image)).await.expect(204);
    fixture.sync(&[], 1, "withdrawn").await;
    assert!(fixture.all_images().await.is_empty());
    fixture.run(&["forget", NAME], 0, "forget").await;
    fixture.publish(1).await;
}

#[tokio::test]
async fn rollback_skips_versions_that_were_hidden_or_deactivated() {
    let fixture = CatalogFixture::start("").await;
    fixture.publish(1).await;
    let hidden = fixture.publish(2).await;
    fixture.set(&hidden, "name", json!("broken")).await;
    fixture.set(&hidden, "os_hidden", json!(true)).await;
    fixture.sync(&[], 1, "deactivated or hidden").await;
    let deactivated = fixture.publish(3).await;
    fixture
        .node
        .client()
        .post_action(id(&deactivated), "deactivate")
        .await
        .expect(204);
    fixture.publish(4).await;
    fixture.run(&["rollback", NAME], 0, "restore").await;
    fixture.assert_current(1).await;
}

#[tokio::test]
async fn rollback_without_history_outlasts_a_new_hash_algorithm() {
    let fixture = CatalogFixture::start("").await;
    let mut record = version_record(1);
    record["glimpse_catalog_skipped"] = sha256_hex(&disk(2)).into();
    fixture.node.client().create_active(record, disk(1)).await;
    fixture.release(2);
    fixture.serve("/SUMS", format!("{}  disk.img", sha512_hex(&disk(2))));
    fixture.sync(&[], 0, "rolled back").await;
    fixture.assert_current(1).await;
}

#[tokio::test]
async fn tenant_image_never_becomes_a_version() {
    let fixture = CatalogFixture::start("").await;
    let client = fixture.node.client();
    let mut record = version_record(2);
    record["owner"] = json!("tenant");
    record["name"] = json!("appliance");
    record["os_hidden"] = json!(true);
    record["glimpse_catalog_pending"] = json!("import");
    record["glimpse_catalog_skipped"] = sha256_hex(&disk(1)).into();
    let forged = client.create_active(record, disk(2)).await;
    let before = client.show(&forged).await.json();

    fixture.publish(1).await;
    fixture.run(&["rollback", NAME], 1, "no earlier").await;
    fixture.run(&["forget", NAME], 0, "forget").await;
    assert_ne!(id(&fixture.publish(2).await), forged);
    assert_eq!(client.show(&forged).await.json(), before);

    // Taking the name is reported, but holds back no update.
    fixture.set(&before, "name", json!(NAME)).await;
    fixture.set(&before, "os_hidden", json!(false)).await;
    fixture.release(3);
    fixture.sync(&[], 1, "of project tenant").await;
    client.remove(&forged).await.expect(204);
    fixture.assert_current(3).await;
}

#[tokio::test]
async fn mislabeled_build_is_refused_with_the_missing_setting() {
    let fixture = CatalogFixture::start("").await;
    for (format, data, message) in [
        ("raw", disk(1), "image_conversion"),
        ("raw", gzip(&disk(1)), "set disk_format = \"qcow2\""),
        ("vmdk", disk(1), "set disk_format = \"qcow2\""),
        ("qcow2", vec![7; 4096], "set disk_format = \"raw\""),
    ] {
        fixture.edit(&format!("disk_format = '{format}'"));
        fixture.offer("disk.img", &data, 0);
        fixture.sync(&[], 1, message).await;
        assert!(fixture.all_images().await.is_empty());
    }
}

#[tokio::test]
async fn mislabeled_version_is_replaced_and_never_restored() {
    let fixture = CatalogFixture::start("").await;
    let mut record = version_record(1);
    record["disk_format"] = json!("raw");
    fixture.node.client().create_active(record, disk(1)).await;
    fixture.publish(2).await;
    fixture.run(&["rollback", NAME], 1, "no earlier").await;

    let mut record = version_record(3);
    record["disk_format"] = json!("raw");
    fixture.node.client().create_active(record, disk(3)).await;
    assert_eq!(fixture.publish(3).await["disk_format"], "qcow2");
}

#[tokio::test]
async fn changed_settings_apply_to_the_current_version() {
    let fixture = CatalogFixture::start("min_disk = 20\nproperties.hw_rng_model = 'virtio'").await;
    let first = fixture.publish(1).await;
    let catalog = fixture.catalog("min_ram = 2048\nkeep = 1\nproperties.'a/b' = 'c'");
    fixture.write("catalog.toml", &catalog.replace("debian 13", "debian 13.1"));
    fixture.sync(&["--dry-run"], 0, "min_ram").await;
    assert_eq!(fixture.assert_current(1).await, first);

    fixture.mock.state.lock().files.remove("/SUMS");
    fixture.sync(&[], 1, "update").await;
    let image = fixture.assert_current(1).await;
    assert_eq!(image["min_ram"], 2048);
    assert_eq!(image["min_disk"], 4);
    assert_eq!(image["a/b"], "c");
    assert_eq!(image["hw_rng_model"], Value::Null);
    assert_eq!(
        image["uuid_validity"], "last-3",
        "a promise is never shortened"
    );
    assert_eq!(
        image["os_version"], "13",
        "the file may now describe another build"
    );

    fixture.release(1);
    fixture.sync(&[], 0, "os_version").await;
    assert_eq!(fixture.publish(2).await["uuid_validity"], "last-1");
}

#[tokio::test]
async fn rotation_keeps_tags_properties_and_stores() {
    let setup = Setup::new()
        .add_file_store("second")
        .set("import.methods", vec!["web-download", "copy-image"]);
    let fixture = CatalogFixture::start_with(setup, "").await;
    let client = fixture.node.client();
    let first = fixture.publish(1).await;
    client.tag(id(&first), "gold").await.expect(204);
    fixture.set(&first, "team", json!("platform")).await;
    fixture
        .set(&first, "owner_specified.openstack.md5", json!("0"))
        .await;
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["second"]});
    client.import(id(&first), copy).await.expect(202);
    client.wait_for_task(id(&first)).await;

    let second = fixture.publish(2).await;
    assert_eq!(
        client.list_all("tag=gold&team=platform").await,
        [id(&second)]
    );
    assert_eq!(second["stores"].as_str().unwrap().split(',').count(), 2);
    assert_eq!(second["owner_specified.openstack.md5"], Value::Null);

    client.tag(id(&second), "lts").await.expect(204);
    fixture.run(&["rollback", NAME], 0, "restore").await;
    assert_eq!(client.list_all("tag=lts").await, [id(&first)]);
}

#[tokio::test]
async fn dry_run_names_and_checks_the_file() {
    let fixture = CatalogFixture::start("").await;
    fixture.offer("disk-7.img", &[7; 4096], 0);
    fixture.sync(&["--dry-run"], 1, "is not qcow2").await;
    fixture.offer("disk-7.img", &disk(7), 0);
    fixture.sync(&["--dry-run"], 0, "/disk-7.img").await;
    fixture.edit("disk_format = 'raw'");
    fixture.sync(&["--dry-run"], 0, "image_conversion").await;
    fixture.offer("disk-7.img", &gzip(&disk(7)), 0);
    fixture.sync(&["--dry-run"], 0, "image_decompression").await;
    fixture.mock.state.lock().files.remove("/disk-7.img");
    fixture.sync(&["--dry-run"], 1, "404").await;

    assert!(fixture.all_images().await.is_empty());
    fixture.run(&["forget", NAME], 1, "no history").await;
}

#[tokio::test]
async fn adoption_needs_the_request_the_owner_and_the_hash() {
    for upstream in [disk(1), gzip(&disk(1))] {
        let fixture = CatalogFixture::start("").await;
        let client = fixture.node.client();
        fixture.offer("disk.img", &upstream, 0);
        let record = json!({
            "name": NAME, "visibility": "public", "disk_format": "qcow2", "tags": ["managed_by_osism", "os:debian"],
            "upstream_checksum": sha256_hex(&upstream), "internal_version": "20231114",
        });
        let mut foreign = record.clone();
        foreign["owner"] = json!("tenant");
        for (record, data) in [(foreign, disk(1)), (record.clone(), disk(99))] {
            let image = client.create_active(record, data).await;
            fixture.sync(&["--adopt"], 1, &image).await;
            client.remove(&image).await.expect(204);
        }

        let existing = client.create_active(record, disk(1)).await;
        fixture.sync(&[], 1, "--adopt").await;
        fixture.sync(&["--adopt"], 0, &existing).await;
        fixture.sync(&[], 0, "current").await;
        assert_eq!(id(&fixture.assert_current(1).await), existing);

        let next = fixture.publish(2).await;
        assert_eq!(next["tags"], json!(["managed_by_glimpse", "os:debian"]));
        assert_eq!(next["internal_version"], Value::Null);
    }
}

#[tokio::test]
async fn doctor_and_metrics_report_a_stopped_catalog() {
    let fixture = CatalogFixture::start("").await;
    let node = &fixture.node;
    let doctor = ["doctor", "catalog"];
    fixture.mock.state.lock().server_date = Some("Wed, 01 Jan 2020 00:00:00 GMT");
    fixture.publish(1).await;
    let output = node.command(&doctor).await;
    assert_contains(&output.stdout, "has not been synced");

    fixture.mock.state.lock().server_date = None;
    fixture.mock.state.lock().files.remove("/SUMS");
    fixture.sync(&[], 1, "404").await;
    let output = node.command(&doctor).await;
    assert_eq!(output.code, Some(1));
    assert!(
        output.stdout.contains(NAME) && output.stdout.contains("404"),
        "{output:?}"
    );
    assert!(node.metric("catalog_sync_age_seconds").await > 86_400.0);

    fixture.release(1);
    fixture.sync(&[], 0, "current").await;
    node.command_ok(&doctor).await;
    assert!(node.metric("catalog_sync_age_seconds").await < 86_400.0);
}

#[tokio::test]
async fn doctor_reports_an_entry_that_has_never_synced() {
    let fixture = CatalogFixture::start("").await;
    fixture.mock.state.lock().files.remove("/SUMS");
    fixture.sync(&[], 1, "404").await;
    let output = fixture.node.command(&["doctor", "catalog"]).await;
    output.assert_stdout(1, "404");

    fixture.publish(1).await;
    fixture.node.command_ok(&["doctor", "catalog"]).await;
}

#[tokio::test]
async fn one_wrong_clock_prunes_nothing() {
    let fixture = CatalogFixture::start("keep = 1").await;
    let past = Some("Thu, 02 Jan 2020 00:00:00 GMT");
    fixture.mock.state.lock().server_date = past;
    fixture.publish(1).await;
    fixture.publish(2).await;
    fixture.mock.state.lock().server_date = Some("Fri, 01 Jan 2100 00:00:00 GMT");
    fixture.sync(&["--prune"], 0, "only 0 of 30 days").await;

    fixture.age_hidden_versions().await;
    fixture.mock.state.lock().server_date = past;
    fixture.sync(&["--prune"], 0, "only 1 of 30 days").await;
}

#[tokio::test]
async fn login_that_cannot_store_a_history_still_syncs() {
    let fixture = CatalogFixture::start("").await;
    fixture.mock.state.lock().forbids_metadefs = true;
    fixture.publish(1).await;
    let image = fixture.publish(2).await;
    fixture.set(&image, "visibility", json!("private")).await;
    fixture.sync(&[], 0, "has no history").await;
    fixture.assert_current(1).await;
}

#[tokio::test]
async fn denied_access_to_a_history_is_not_taken_for_its_absence() {
    let fixture = CatalogFixture::start("").await;
    let client = fixture.node.client();
    client.create_active(version_record(1), disk(1)).await;
    let image = fixture.publish(2).await;
    client.remove(id(&image)).await.expect(204);
    let before = fixture.all_images().await;

    fixture.mock.state.lock().forbids_metadefs = true;
    fixture.sync(&[], 1, "cannot access its history").await;
    assert_eq!(fixture.all_images().await, before);
    fixture.mock.state.lock().forbids_metadefs = false;
    fixture.sync(&[], 0, "withdrawn").await;
}

#[tokio::test]
async fn entry_can_have_more_versions_than_its_history_holds() {
    const COUNT: u64 = 250;
    let fixture = CatalogFixture::start("").await;
    let client = fixture.node.client();
    for version in 1..=COUNT {
        let mut record = version_record(version);
        if version < COUNT {
            record["name"] = json!(format!("{NAME} old.{version}"));
            record["os_hidden"] = json!(true);
            record["glimpse_catalog_hidden_at"] = json!("2020-01-01T00:00:00Z");
        }
        // Only the data of the last two is read.
        let mut data = disk(version);
        if version < COUNT - 1 {
            record["disk_format"] = json!("raw");
            data = version.to_string().into_bytes();
        }
        client.create_active(record, data).await;
    }

    fixture.release(1);
    let output = fixture.sync(&[], 0, "an earlier version").await;
    assert_eq!(output.stdout.matches("past keep").count() as u64, COUNT - 3);
    fixture.run(&["rollback", NAME], 0, "restore").await;
    fixture.assert_current(COUNT - 1).await;
}
