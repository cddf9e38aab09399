//! Tests of versions that another admin project has published, and of tenants' images that look like them.

use glimpse_tests::sha256_hex;
use serde_json::{Value, json};

use super::fixture::{CatalogFixture, NAME, disk, id, version_record};

const NAMES_OPERATORS: &str = "other_projects = ['operators']";

/// Stores a build as a run without a history did, and returns its record. `None` stands for the login's project.
async fn store(
    fixture: &CatalogFixture,
    owner: Option<&str>,
    version: u64,
    changes: Value,
) -> Value {
    let mut record = version_record(version);
    record["uuid_validity"] = json!("none");
    if let Some(owner) = owner {
        record["owner"] = json!(owner);
    }
    for (key, value) in changes.as_object().unwrap() {
        record[key] = value.clone();
    }
    let client = fixture.node.client();
    let image = client.create_active(record, disk(version)).await;
    client.show(&image).await.json()
}

fn retired() -> Value {
    json!({"name": format!("{NAME} old"), "os_hidden": true, "glimpse_catalog_hidden_at": "2020-01-01T00:00:00Z"})
}

async fn assert_unchanged(fixture: &CatalogFixture, image: &Value) {
    assert_eq!(fixture.node.client().show(id(image)).await.json(), *image);
}

#[tokio::test]
async fn versions_of_another_admin_are_replaced_restored_and_pruned() {
    let fixture = CatalogFixture::start(&format!("keep = 2\n{NAMES_OPERATORS}")).await;
    let oldest = store(&fixture, Some("operators"), 1, retired()).await;
    let listed = store(&fixture, Some("operators"), 2, json!({})).await;
    fixture.release(2);
    fixture.sync(&["--dry-run"], 0, "current").await;
    fixture.sync(&[], 0, "current").await;
    assert_unchanged(&fixture, &listed).await;

    fixture.publish(3).await;
    fixture.sync(&["--prune"], 0, "delete").await;
    fixture.node.client().show(id(&oldest)).await.expect(404);
    fixture.run(&["rollback", NAME], 0, "restore").await;
    assert_eq!(id(&fixture.assert_current(2).await), id(&listed));
    fixture.node.command_ok(&["doctor", "catalog"]).await;
}

#[tokio::test]
async fn first_run_finds_own_versions_that_another_project_has_replaced() {
    let fixture = CatalogFixture::start("").await;
    store(&fixture, None, 1, retired()).await;
    store(&fixture, None, 2, retired()).await;
    store(&fixture, Some("operators"), 3, json!({})).await;
    fixture
        .run(&["rollback", NAME], 1, "of project operators")
        .await;
    fixture.assert_current(3).await;

    fixture.edit(NAMES_OPERATORS);
    fixture.release(3);
    fixture.sync(&[], 0, "current").await;
    for version in [2, 1] {
        fixture.run(&["rollback", NAME], 0, "restore").await;
        fixture.assert_current(version).await;
    }
}

#[tokio::test]
async fn version_that_another_admin_published_past_the_history_is_followed() {
    let fixture = CatalogFixture::start(NAMES_OPERATORS).await;
    let own = fixture.publish(1).await;
    for (key, value) in retired().as_object().unwrap() {
        fixture.set(&own, key, value.clone()).await;
    }
    store(&fixture, Some("operators"), 2, json!({})).await;
    fixture.publish(3).await;
}

#[tokio::test]
async fn unlisted_images_of_a_tenant_are_left_alone() {
    let fixture = CatalogFixture::start(&format!("keep = 1\n{NAMES_OPERATORS}")).await;
    store(&fixture, Some("operators"), 2, json!({})).await;
    let mut forged = Vec::new();
    for visibility in ["private", "shared", "community"] {
        for (version, mut changes) in [(1, retired()), (3, json!({}))] {
            changes["visibility"] = json!(visibility);
            forged.push(store(&fixture, Some("tenant"), version, changes).await);
        }
    }
    // An admin has made these public, and their owner has given them the catalog's properties.
    let pending = json!({"os_hidden": true, "glimpse_catalog_pending": "import"});
    forged.push(store(&fixture, Some("tenant"), 3, pending).await);
    forged.push(store(&fixture, Some("tenant"), 1, retired()).await);
    forged.push(store(&fixture, Some("another-tenant"), 1, retired()).await);

    fixture.release(2);
    fixture.sync(&[], 0, "current").await;
    fixture.run(&["rollback", NAME], 1, "no earlier").await;
    fixture.publish(3).await;
    fixture.sync(&["--prune"], 0, "current").await;
    for image in &forged {
        assert_unchanged(&fixture, image).await;
    }
}

#[tokio::test]
async fn listed_image_with_a_false_checksum_is_a_conflict() {
    let fixture = CatalogFixture::start("").await;
    let claim = json!({"upstream_checksum": sha256_hex(&disk(1))});
    let forged = store(&fixture, Some("tenant"), 2, claim).await;
    fixture.release(1);
    fixture.sync(&[], 1, "of project tenant").await;
    assert_eq!(fixture.all_images().await, [forged]);
}

#[tokio::test]
async fn first_sync_takes_nothing_from_a_listed_image_of_a_tenant() {
    let fixture = CatalogFixture::start("").await;
    let extras =
        json!({"tags": ["managed_by_glimpse", "approved"], "os_command_line": "init=/bin/sh"});
    let listed = store(&fixture, Some("tenant"), 1, extras).await;
    for version in [1, 2] {
        fixture.release(version);
        fixture.sync(&[], 1, "of project tenant").await;
        assert_eq!(fixture.all_images().await.len(), 1);
        assert_unchanged(&fixture, &listed).await;
    }

    fixture.set(&listed, "os_hidden", json!(true)).await;
    let published = fixture.publish(2).await;
    assert_eq!(published["tags"], json!(["managed_by_glimpse"]));
    assert_eq!(published["os_command_line"], Value::Null);
}

#[tokio::test]
async fn project_in_the_history_counts_only_while_the_file_names_it() {
    let fixture = CatalogFixture::start(NAMES_OPERATORS).await;
    let listed = store(&fixture, Some("operators"), 1, json!({})).await;
    fixture.release(1);
    fixture.sync(&[], 0, "current").await;

    fixture.edit("");
    fixture.sync(&[], 1, "of project operators").await;
    fixture.run(&["rollback", NAME], 1, "has no image").await;
    assert_unchanged(&fixture, &listed).await;
}

#[tokio::test]
async fn tenant_gets_no_place_in_an_entry_that_has_a_history() {
    let fixture = CatalogFixture::start("").await;
    fixture.publish(2).await;
    let old = store(&fixture, Some("tenant"), 0, retired()).await;
    fixture.run(&["rollback", NAME], 1, "no earlier").await;

    let current = fixture.publish(3).await;
    fixture.node.client().remove(id(&current)).await.expect(204);
    let listed = store(&fixture, Some("tenant"), 9, json!({})).await;
    fixture.release(4);
    fixture.sync(&[], 1, "of project tenant").await;
    assert_unchanged(&fixture, &old).await;
    assert_unchanged(&fixture, &listed).await;
}
