//! Tests for `glimpse catalog` against a local mirror.

mod current;
mod fixture;
mod histories;
mod owners;
mod settings;
mod sources;
mod with_tools;

use std::io::Write as _;

use flate2::{Compression, write::GzEncoder};
use glimpse_tests::{assert_contains, glimpse, sha256_hex, sha512_hex};
use serde_json::{Value, json};

use self::fixture::{CatalogFixture, NAME, checksums, disk, id};

/// Checks the public records of the fixture's entry against the requirements of SCS-0102, version 2.
fn assert_scs_0102(images: &[Value]) {
    for image in images {
        let text = |key: &str| image[key].as_str().unwrap_or_default();
        for (key, value) in [
            ("architecture", "x86_64"),
            ("os_distro", "debian"),
            ("os_version", "13"),
            ("hw_disk_bus", "scsi"),
            ("replace_frequency", "monthly"),
            ("uuid_validity", "last-3"),
            ("provided_until", "none"),
            ("image_description", NAME),
            ("image_build_date", "2023-11-14 22:13:20"),
            ("image_original_user", "debian"),
            ("os_hash_algo", "sha512"),
            ("visibility", "public"),
        ] {
            assert_eq!(text(key), value, "{key}: {image}");
        }
        assert_eq!(image["min_ram"], 512);
        assert_eq!(image["min_disk"], 4, "the virtual size, rounded up");
        assert_eq!(image["tags"], json!(["managed_by_glimpse"]));
        assert!(text("image_build_date") < text("created_at"));
        let source = text("image_source");
        assert!(
            source.starts_with("http://127.0.0.1:") && source.ends_with("/disk.img"),
            "{source}"
        );
        let name = text("name");
        if image["os_hidden"] == true {
            let (dated, number) = name.split_once('.').unwrap_or((name, "1"));
            assert_eq!(dated, "Debian 13 20231114");
            assert!(number.parse::<u32>().is_ok(), "{name}");
            assert_eq!(text("os_purpose"), "oldgeneric");
        } else {
            assert_eq!(text("os_purpose"), "generic");
            assert_eq!(name, NAME);
        }
    }
    let visible = images.iter().filter(|image| image["os_hidden"] == false);
    assert_eq!(visible.count(), 1, "one generic image for each system");
}

#[tokio::test]
async fn catalog_images_meet_scs_metadata_standard() {
    let fixture = CatalogFixture::start("").await;
    fixture.publish(1).await;
    fixture.publish(2).await;
    let images = fixture.all_images().await;
    assert_eq!(images.len(), 2);
    assert_scs_0102(&images);
    fixture.sync(&[], 0, "checksum only, no signature").await;
    fixture.release(1);
    fixture.sync(&[], 0, "an earlier version").await;
    assert_eq!(fixture.all_images().await, images);
}

#[tokio::test]
async fn catalog_dry_run_predicts_sync_without_changes() {
    let fixture = CatalogFixture::start("keep = 2").await;
    fixture.publish(1).await;
    fixture.publish(2).await;
    fixture.age_hidden_versions().await;
    fixture.release(3);
    let before = fixture.all_images().await;
    let planned = fixture.sync(&["--prune", "--dry-run"], 0, "delete").await;
    assert_eq!(fixture.all_images().await, before);
    assert_contains(&planned.stderr, "nothing was changed");
    assert_eq!(
        fixture.sync(&["--prune"], 0, "hide").await.stdout,
        planned.stdout
    );
}

#[tokio::test]
async fn prune_keeps_an_image_that_may_have_clones() {
    let fixture = CatalogFixture::start("keep = 2").await;
    for version in 1..=3 {
        fixture.publish(version).await;
    }
    fixture.age_hidden_versions().await;
    for (answer, code, message) in [
        ("true", 0, "has clones in Ceph"),
        ("null", 1, "its use is unknown"),
    ] {
        fixture.mock.state.lock().has_clones = Some(answer);
        fixture.sync(&["--prune"], code, message).await;
        assert_eq!(fixture.all_images().await.len(), 3);
    }

    fixture.mock.state.lock().has_clones = None;
    fixture.sync(&["--prune"], 0, "delete").await;
    assert_eq!(fixture.all_images().await.len(), 2);
}

#[tokio::test]
async fn catalog_never_publishes_data_with_wrong_checksum() {
    let fixture = CatalogFixture::start("").await;
    for (version, ignores_checksum, digest) in [
        (1, false, sha256_hex(&disk(1))),
        (2, true, sha256_hex(&disk(2))),
        (3, true, sha512_hex(&disk(3))),
    ] {
        fixture.mock.state.lock().ignores_checksum = ignores_checksum;
        let before = fixture.all_images().await;
        fixture.serve("/SUMS", format!("{digest}  disk.img"));
        fixture.serve("/disk.img", disk(99));
        fixture.sync(&[], 1, "does not match").await;
        assert_eq!(fixture.all_images().await, before);
        fixture.serve("/disk.img", disk(version));
        fixture.sync(&[], 0, "import").await;
        fixture.assert_current(version).await;
    }
}

#[tokio::test]
async fn compressed_catalog_image_needs_server_side_checksum_verification() {
    let fixture = CatalogFixture::start("").await;
    let mut encoder = GzEncoder::new(Vec::new(), Compression::none());
    encoder.write_all(&disk(1)).unwrap();
    let packed = encoder.finish().unwrap();
    fixture.serve("/SUMS", format!("{}  disk.img", sha256_hex(&packed)));
    fixture.serve("/disk.img", packed);
    fixture.mock.state.lock().ignores_checksum = true;
    fixture.sync(&[], 1, "without verifying").await;
    fixture.mock.state.lock().ignores_checksum = false;
    fixture.sync(&[], 0, "import").await;
    fixture.assert_current(1).await;
}

#[tokio::test]
async fn catalog_sync_refetches_checksums_after_mismatch() {
    let fixture = CatalogFixture::start("").await;
    fixture.release(2);
    fixture.serve("/SUMS", checksums(1));
    fixture.mock.state.lock().next_checksums = Some(checksums(2));
    fixture.sync(&[], 0, "import").await;
    fixture.assert_current(2).await;
}

#[tokio::test]
async fn catalog_accepts_files_with_bom_and_crlf() {
    let fixture = CatalogFixture::start("").await;
    let saved = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
    fixture.write("catalog.toml", &saved(&fixture.catalog("")));
    fixture.release(1);
    let digest = sha256_hex(&disk(1)).to_uppercase();
    fixture.serve("/SUMS", saved(&format!("SHA256 (disk.img) = {digest}\n")));
    fixture.sync(&[], 0, "import").await;
    fixture.release(1);
    fixture.sync(&[], 0, "current").await;
}

#[tokio::test]
async fn catalog_finishes_interrupted_image_replacement_despite_mirror_failure() {
    let fixture = CatalogFixture::start("").await;
    fixture.publish(1).await;
    fixture.release(2);
    // The writes create, import, save the history, publish, hide and unhide.
    fixture.run_and_kill(&["sync", "catalog.toml"], 7).await;
    fixture.mock.state.lock().files.remove("/SUMS");
    fixture.sync(&[], 1, "hide").await;
    let current = fixture.assert_current(2).await;
    fixture.node.client().remove(id(&current)).await.expect(204);
    fixture.sync(&[], 1, "restore").await;
    fixture.assert_current(1).await;
}

#[tokio::test]
async fn name_resolves_to_one_image_throughout_catalog_update() {
    let fixture = CatalogFixture::start("").await;
    fixture.publish(1).await;
    let sync = ["sync", "catalog.toml"];
    let rollback = ["rollback", NAME];
    for (args, offered, steps, after_kill, after_repair) in [
        (sync, 2, 7, 1, 2),
        (sync, 3, 9, 3, 3),
        (sync, 4, 11, 4, 4),
        (rollback, 4, 1, 4, 3),
        (rollback, 4, 5, 2, 2),
    ] {
        fixture.release(offered);
        fixture.run_and_kill(&args, steps).await;
        let found = fixture.find_by_name().await;
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0]["visibility"], "public");
        assert_eq!(found[0]["os_hash_value"], sha512_hex(&disk(after_kill)));
        fixture.run(&args, 0, NAME).await;
        fixture.assert_current(after_repair).await;
    }
}

#[tokio::test]
async fn catalog_sync_leaves_manually_hidden_image_hidden() {
    let fixture = CatalogFixture::start("").await;
    let image = fixture.publish(1).await;
    let client = fixture.node.client();
    client
        .replace(id(&image), "os_hidden", json!(true))
        .await
        .expect(200);
    fixture.sync(&[], 1, "deactivated or hidden").await;
    assert!(fixture.list("visibility=public").await.is_empty());
}

#[tokio::test]
async fn catalog_never_reimports_rolled_back_build() {
    let fixture = CatalogFixture::start("").await;
    fixture.run(&["rollback", NAME], 1, "has no image").await;
    fixture.publish(1).await;
    fixture.publish(2).await;
    let bad = fixture.publish(3).await;
    fixture.run_and_kill(&["rollback", NAME], 1).await;
    fixture
        .run(&["rollback", NAME], 0, "still usable by its ID")
        .await;
    fixture.assert_current(2).await;
    fixture.node.client().remove(id(&bad)).await.expect(204);
    fixture.sync(&[], 0, "rolled back").await;
    fixture.run(&["rollback", NAME], 0, "restore").await;
    fixture.run(&["rollback", NAME], 1, "no earlier").await;
    fixture.assert_current(1).await;
    assert_scs_0102(&fixture.all_images().await);
    fixture.publish(4).await;
}

#[tokio::test]
async fn catalog_prunes_only_images_unused_in_every_region() {
    let fixture = CatalogFixture::start("keep = 1").await;
    let old = fixture.publish(1).await;
    fixture.publish(2).await;
    fixture.sync(&["--prune"], 0, "0 of 30 days").await;
    fixture.age_hidden_versions().await;
    fixture.sync(&[], 0, "needs --prune").await;
    let internal = json!([{"interface": "internal", "region_id": "west"}]);
    let down = json!({"services": [{"status": "UNKNOWN"}]});
    for (path, body, message) in [
        ("/west/servers", "{}".to_owned(), "region west"),
        ("/west/os-services", down.to_string(), "a cell is down"),
        ("/v3/auth/tokens", fixture.token(&json!([])), "any region"),
        ("/v3/auth/tokens", fixture.token(&internal), "region west"),
    ] {
        fixture.serve(path, body);
        fixture.sync(&["--prune"], 1, message).await;
        fixture.reset_cloud();
    }
    fixture.mock.state.lock().files.remove("/east/servers");
    fixture.sync(&["--prune"], 1, "404").await;
    fixture.reset_cloud();
    let catalog = fixture.catalog("keep = 1");
    fixture.write(
        "two.toml",
        &format!("other_clouds = ['anonymous']\n{catalog}"),
    );
    fixture
        .run(
            &["sync", "two.toml", "--prune"],
            1,
            "needs a Keystone login",
        )
        .await;
    fixture.mock.state.lock().used_image = id(&old).to_owned();
    fixture
        .sync(&["--prune"], 0, "a server in region west")
        .await;
    fixture.node.client().show(id(&old)).await.expect(200);
    fixture.mock.state.lock().failing_queries = 1;
    fixture
        .sync(&["--prune"], 0, "a server in region west")
        .await;
    fixture.mock.state.lock().is_soft_deleted = true;
    fixture
        .sync(&["--prune"], 0, "a server in region west")
        .await;
    fixture.mock.state.lock().used_image.clear();
    fixture.sync(&["--prune"], 0, "delete").await;
    fixture.node.client().show(id(&old)).await.expect(404);
}

#[tokio::test]
async fn catalog_sync_leaves_unmanaged_images_unchanged() {
    let fixture = CatalogFixture::start("").await;
    let client = fixture.node.client();
    let copy = json!({
        "owner": "tenant", "visibility": "private", "os_hidden": true, "tags": ["managed_by_glimpse"],
        "glimpse_catalog": NAME, "upstream_checksum": sha256_hex(&disk(1)),
    });
    let copy = client.create_active(copy, "data").await;
    let before = client.show(&copy).await.json();
    fixture.release(1);
    let generic = json!({"os_distro": "debian", "os_version": "13", "architecture": "x86_64", "os_purpose": "generic"});
    for mut record in [json!({"name": NAME}), generic] {
        record["visibility"] = json!("public");
        let other = client.create_active(record, "data").await;
        fixture.sync(&[], 1, &other).await;
        client
            .replace(&other, "os_hidden", json!(true))
            .await
            .expect(200);
    }
    fixture.sync(&["--prune"], 0, "import").await;
    assert_eq!(client.show(&copy).await.json(), before);
}

#[tokio::test]
async fn invalid_catalog_is_a_usage_error() {
    let fixture = CatalogFixture::start("").await;
    for (setting, message) in [
        ("kep = 3", "kep"),
        ("keep = 0", "at least 1"),
        ("keep = 'all'", "a whole number"),
        ("signature = 'SUMS.gpg'", "needs a keyring"),
        ("properties.visibility = 'public'", "cannot set visibility"),
        ("properties.replace_frequency = 'often'", "one of yearly"),
        ("properties.uuid_validity = 'long'", "last-N"),
        ("[images.other]", "url is missing"),
    ] {
        fixture.write("catalog.toml", &fixture.catalog(setting));
        fixture.sync(&[], 2, message).await;
    }
}

#[tokio::test]
async fn catalog_init_prints_chosen_examples() {
    let fixture = CatalogFixture::start("").await;
    let output = fixture
        .run(&["init", "ubuntu-24.04", "debian-13"], 0, NAME)
        .await;
    let file: toml::Table = output.stdout.parse().unwrap();
    assert_eq!(file["images"].as_table().unwrap().len(), 2);
    fixture.run(&["init", "plan-9"], 2, "debian-13").await;
}

#[tokio::test]
async fn catalog_init_says_how_to_get_each_keyring() {
    let fixture = CatalogFixture::start("").await;
    let output = fixture.run(&["init"], 0, NAME).await;
    let file: toml::Table = output.stdout.parse().unwrap();
    let entries = file["images"].as_table().unwrap().values();
    let keyrings = Vec::from_iter(entries.filter_map(|entry| entry.get("keyring")?.as_str()));
    assert_eq!(keyrings.len(), 9);
    for keyring in keyrings {
        let name = keyring.rsplit('/').next().unwrap();
        assert!(
            output.stderr.contains(&format!("> {name}")),
            "{name}: {output:?}"
        );
    }

    let unsigned = fixture.run(&["init", "debian-13"], 0, NAME).await;
    assert_eq!(unsigned.stderr, "");
}

#[tokio::test]
async fn catalog_sync_says_how_to_get_a_missing_keyring() {
    let fixture = CatalogFixture::start("keyring = 'rocky-9.gpg'").await;
    fixture.release(1);
    fixture.sync(&[], 1, "`glimpse catalog init rocky-9`").await;
    fixture.edit("keyring = 'own.gpg'");
    fixture.sync(&[], 1, "gpg --dearmor").await;
}

#[tokio::test]
async fn same_day_catalog_builds_get_distinct_image_names() {
    let fixture = CatalogFixture::start("").await;
    for version in 1..=3 {
        fixture.publish(version).await;
    }
    let images = fixture.all_images().await;
    let mut names = Vec::from_iter(images.iter().map(|image| image["name"].as_str().unwrap()));
    names.sort_unstable();
    assert_eq!(names, [NAME, "Debian 13 20231114", "Debian 13 20231114.2"]);
}

#[tokio::test]
async fn sharing_with_a_project_name_warns_only_with_keystone() {
    let fixture = CatalogFixture::start("").await;
    let image = fixture.node.client().create_queued(json!({})).await;
    for (cloud, project, warns) in [
        ("mock", "research", true),
        ("mock", "8a1f0c5e2b7d4e39a6c4d2f1b0e9c873", false),
        ("anonymous", "teaching", false),
    ] {
        let args = ["image", "share", &image, project, "--os-cloud", cloud];
        let output = glimpse(fixture.node.folder(), &args, &fixture.environment()).await;
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(output.stderr.contains("project ID"), warns, "{output:?}");
    }
}
