//! Tests that a sync applies what has changed in the catalog file, and keeps the operator's edits.

use serde_json::{Value, json};

use super::fixture::{CatalogFixture, NAME, id};

const SYNC: [&str; 2] = ["sync", "catalog.toml"];

/// What has published a version.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Publisher {
    /// Release 8cb8618e, which had no history.
    WithoutHistory,
    /// Release ea5db749, which recorded only the names of the file's properties.
    WithHistory,
    ThisVersion,
}

const PUBLISHERS: [Publisher; 3] = [
    Publisher::WithoutHistory,
    Publisher::WithHistory,
    Publisher::ThisVersion,
];

/// Publishes the first build from a file with these `settings`, and removes what `publisher` would not have stored.
async fn start_as(publisher: Publisher, settings: &str) -> (CatalogFixture, Value) {
    let fixture = CatalogFixture::start(settings).await;
    let image = fixture.publish(1).await;
    if publisher != Publisher::ThisVersion {
        fixture.unset(&image, "glimpse_catalog_settings").await;
    }
    if publisher == Publisher::WithoutHistory {
        fixture.unset(&image, "glimpse_catalog_has_history").await;
        fixture.run(&["forget", NAME], 0, "forget").await;
    }
    (fixture, image)
}

#[tokio::test]
async fn unchanged_file_keeps_every_hand_edit() {
    for publisher in PUBLISHERS {
        let (fixture, image) = start_as(publisher, "properties.hw_rng_model = 'virtio'").await;
        for (key, value) in [
            ("min_ram", json!(2048)),
            ("min_disk", json!(20)),
            ("hw_disk_bus", json!("virtio")),
            ("os_version", json!("13.1")),
            ("uuid_validity", json!("none")),
            ("team", json!("platform")),
            ("tags", json!(["managed_by_glimpse", "gold"])),
            ("protected", json!(true)),
            ("name", json!("Debian")),
        ] {
            fixture.set(&image, key, value).await;
        }
        fixture.unset(&image, "hw_rng_model").await;
        let before = fixture.all_images().await;

        let first = fixture.sync(&[], 0, "current").await;
        let second = fixture.sync(&[], 0, "current").await;
        assert_eq!(fixture.all_images().await, before, "{publisher:?}");
        assert_eq!(
            first.stderr.contains("hw_disk_bus"),
            publisher != Publisher::ThisVersion
        );
        assert!(!second.stderr.contains("hw_disk_bus"), "{second:?}");
    }
}

#[tokio::test]
async fn changed_file_replaces_only_the_settings_that_changed() {
    for publisher in PUBLISHERS {
        let settings = "properties = { changed = 'a', removed = 'a', edited = 'a' }";
        let (fixture, image) = start_as(publisher, settings).await;
        fixture.set(&image, "min_disk", json!(20)).await;
        for key in ["changed", "edited"] {
            fixture.set(&image, key, json!("by hand")).await;
        }
        fixture.sync(&[], 0, "current").await;

        fixture.edit("min_ram = 1024\nproperties = { changed = 'b', added = 'b' }");
        fixture
            .sync(&[], 0, "added, changed, min_ram, removed")
            .await;
        let image = fixture.assert_current(1).await;
        let keys = [
            "min_ram", "min_disk", "added", "changed", "removed", "edited",
        ];
        assert_eq!(
            json!(keys.map(|key| &image[key])),
            json!([1024, 20, "b", "b", null, "by hand"]),
            "{publisher:?}"
        );

        // Each change is applied once.
        fixture.set(&image, "min_ram", json!(512)).await;
        fixture.set(&image, "removed", json!("a")).await;
        let before = fixture.all_images().await;
        fixture.sync(&[], 0, "current").await;
        assert_eq!(fixture.all_images().await, before, "{publisher:?}");
    }
}

#[tokio::test]
async fn first_sync_applies_changes_that_the_history_proves() {
    let (fixture, image) = start_as(Publisher::WithHistory, "properties.removed = 'a'").await;
    fixture.set(&image, "min_disk", json!(20)).await;
    fixture.edit("properties.added = 'b'");
    fixture.sync(&[], 0, "added, removed").await;
    assert_eq!(fixture.assert_current(1).await["min_disk"], 20);

    // The image has not changed since the last sync, so every difference comes from the file.
    let fixture = CatalogFixture::start("").await;
    fixture.mock.state.lock().server_date = Some("Fri, 01 Jan 2100 00:00:00 GMT");
    let image = fixture.publish(1).await;
    fixture.unset(&image, "glimpse_catalog_settings").await;
    fixture.edit("min_ram = 1024\nproperties.hw_disk_bus = 'virtio'");
    fixture.sync(&[], 0, "hw_disk_bus, min_ram").await;
}

#[tokio::test]
async fn login_without_a_history_still_tells_changes_from_edits() {
    let (fixture, image) = start_as(Publisher::WithoutHistory, "properties.removed = 'a'").await;
    fixture.mock.state.lock().forbids_metadefs = true;
    fixture.set(&image, "min_disk", json!(20)).await;
    fixture.sync(&[], 0, "has no history").await;

    fixture.edit("min_ram = 1024");
    fixture.sync(&[], 0, "min_ram, removed").await;
    assert_eq!(fixture.assert_current(1).await["min_disk"], 20);
}

#[tokio::test]
async fn restored_version_keeps_its_edits_and_gets_the_changes_that_it_missed() {
    for publisher in PUBLISHERS {
        let (fixture, first) = start_as(publisher, "properties.removed = 'a'").await;
        fixture.set(&first, "min_disk", json!(20)).await;
        let second = fixture.publish(2).await;
        assert_eq!(
            second["min_disk"], 4,
            "a new build gets the file's settings"
        );
        fixture.edit("min_ram = 1024");
        fixture.sync(&[], 0, "min_ram, removed").await;

        fixture.run(&["rollback", NAME], 0, "restore").await;
        fixture.sync(&[], 0, "min_ram, removed").await;
        let image = fixture.assert_current(1).await;
        assert_eq!(image["min_disk"], 20, "{publisher:?}");
        assert_eq!(image["min_ram"], 1024, "{publisher:?}");
    }
}

#[tokio::test]
async fn killed_sync_never_turns_a_setting_into_a_hand_edit() {
    let (fixture, image) = start_as(Publisher::WithoutHistory, "").await;
    fixture.set(&image, "min_disk", json!(20)).await;
    fixture.sync(&[], 0, "current").await;

    // A run has at most three writes: the names of the properties, the image, and the result.
    for steps in 0..6 {
        fixture.edit(&format!("min_ram = 1024\nproperties.trial_{steps} = 'a'"));
        fixture.run_and_kill(&SYNC, steps).await;
        fixture.edit("");
        fixture.sync(&[], 0, "current").await;

        let image = fixture.assert_current(1).await;
        assert_eq!(image["min_ram"], 512, "{steps}");
        assert_eq!(image["min_disk"], 20, "{steps}");
        assert_eq!(image[format!("trial_{steps}")], Value::Null);
    }
}

#[tokio::test]
async fn tags_and_properties_of_one_build_stay_with_it() {
    let fixture = CatalogFixture::start("").await;
    let client = fixture.node.client();
    fixture.publish(1).await;
    let second = fixture.publish(2).await;
    for tag in ["gold", "approved"] {
        client.tag(id(&second), tag).await.expect(204);
    }
    for key in ["team", "scan_result", "review"] {
        fixture.set(&second, key, json!("by hand")).await;
    }

    let entry = fixture.catalog("per_build = ['scan_*', 'review']\nproperties.review = 'pending'");
    fixture.write(
        "catalog.toml",
        &format!("[defaults]\nper_build = ['approved']\n{entry}"),
    );
    let third = fixture.publish(3).await;
    assert_eq!(client.list_all("tag=gold").await, [id(&third)]);
    assert!(client.list_all("tag=approved").await.is_empty());
    assert_eq!(third["team"], "by hand");
    assert_eq!(third["scan_result"], Value::Null);
    assert_eq!(third["review"], "pending");

    // A rollback reads no catalog file.
    fixture.run(&["rollback", NAME], 0, "restore").await;
    assert_eq!(client.list_all("tag=approved").await, [id(&second)]);
    fixture.run(&["rollback", NAME], 0, "restore").await;
    let first = fixture.assert_current(1).await;
    assert!(client.list_all("tag=approved").await.is_empty());
    assert_eq!(first["team"], "by hand");
    assert_eq!(first["scan_result"], Value::Null);
}

#[tokio::test]
async fn renamed_version_stays_current_despite_an_old_time_of_hiding() {
    let (fixture, image) = start_as(Publisher::WithoutHistory, "").await;
    // Release 8cb8618e left this property on a version that it restored.
    fixture
        .set(
            &image,
            "glimpse_catalog_hidden_at",
            json!("2020-01-01T00:00:00Z"),
        )
        .await;
    fixture.set(&image, "name", json!("Debian")).await;
    let before = fixture.all_images().await;
    fixture.sync(&[], 0, "current").await;
    assert_eq!(fixture.all_images().await, before);
}
