//! Tests for nodes whose database goes back in time: it is restored from a dump, or a crash loses its last commits.

use std::{
    cell::{Cell, RefCell},
    path::Path,
    sync::Arc,
    time::Duration,
};

use glimpse_tests::{Client, Database, MariaDb, Node, Persona, Setup, TestResponse, eventually};
use serde_json::json;
use tempfile::TempDir;

use crate::{assert_consistent, id, migrate_and_start, new_image, wait_for_readiness};

const GLIMPSE_TABLES: &str = "glimpse_head, glimpse_history, glimpse_inbox, glimpse_records";

/// The tables whose rows the tests change.
const IMAGE_TABLES: [&str; 5] = [
    "images",
    "image_locations",
    "image_members",
    "image_properties",
    "image_tags",
];

/// Two nodes on one database and one store. Their reapers delete what they may as early as they can.
struct Cloud {
    nodes: [Node; 2],
    store: TempDir,
}

impl Cloud {
    async fn start(database: &Database) -> Self {
        let store = tempfile::tempdir().unwrap();
        let setup = || {
            Setup::new()
                .with_database(database)
                .set_store_key("path", store.path().to_str().unwrap())
                .set("registry.timeout", "4s")
                .set("workers.singleton_lease", "4s")
                .set("workers.reaper.max_orphan_percent", 100)
                .set("workers.reaper.orphan_grace", "1ms")
                .set("workers.reaper.orphan_quarantine", "0s")
                .set("workers.reaper.sweep_interval", "200ms")
        };
        let nodes = [setup().start().await, setup().start().await];
        Self { nodes, store }
    }

    fn has_object(&self, id: &str) -> bool {
        self.store.path().join(id).exists()
    }

    /// Waits until both nodes have dropped the image `lost`, and accept writes.
    async fn wait_until_serving_without(&self, lost: &str) {
        for node in &self.nodes {
            let client = node.client();
            eventually("the node serves the earlier state", async || {
                (client.show(lost).await.status == 404).then_some(())
            })
            .await;
            eventually("the node accepts writes", async || {
                (client.create(json!({})).await.status == 201).then_some(())
            })
            .await;
            wait_for_readiness(node, 200).await;
        }
    }

    /// Waits until a reaper has scanned the whole store, and removed the orphans in it.
    async fn wait_for_orphan_removal(&self) {
        let client = self.nodes[0].client();
        // The removal of the second orphan shows that the pass that removed the first has ended.
        for _ in 0..2 {
            let orphan = client.create_queued(json!({})).await;
            client.remove(&orphan).await.expect(204);
            let path = self.store.path().join(&orphan);
            std::fs::write(&path, "orphan").unwrap();
            wait_for_removal(&path).await;
        }
    }

    /// Runs `event` while both nodes receive uploads. Returns the images whose upload has succeeded.
    async fn under_load(&self, event: impl Future<Output = ()>) -> Vec<String> {
        let uploaded = RefCell::new(Vec::new());
        let is_over = Cell::new(false);
        let load = async |client: Client| {
            while !is_over.get() {
                let image = try_upload(&client).await;
                uploaded.borrow_mut().extend(image);
                // This limits the rate, also while the node refuses requests at once.
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let [first, second] = self.nodes.each_ref().map(Node::client);
        tokio::join!(load(first), load(second), async {
            eventually("some uploads", async || {
                (uploaded.borrow().len() >= 4).then_some(())
            })
            .await;
            event.await;
            is_over.set(true);
        });
        uploaded.into_inner()
    }
}

async fn try_upload(client: &Client) -> Option<String> {
    let formats = json!({"disk_format": "raw", "container_format": "bare"});
    let created = client.create(formats).await;
    if created.status != 201 {
        return None;
    }
    let id = created.json()["id"].as_str()?.to_owned();
    let uploaded = client.upload_request(&id).body("data").try_send().await;
    (uploaded.ok()?.status == 204).then_some(id)
}

fn version_of(response: &TestResponse) -> u64 {
    let etag = response.header("etag").unwrap();
    etag.trim_matches('"').parse().unwrap()
}

async fn wait_for_removal(path: &Path) {
    eventually("the object is deleted", async || {
        (!path.exists()).then_some(())
    })
    .await;
}

/// Images whose states differ before and after a dump.
struct Images {
    unchanged: String,
    uploaded: String,
    deleted: String,
    created: String,
}

impl Images {
    /// Creates the images, and returns them with the result of `dump`, which runs before they change.
    async fn change_after(cloud: &Cloud, dump: impl FnOnce() -> String) -> (Self, String) {
        let client = cloud.nodes[0].client();
        let unchanged = client.create_active(json!({}), "data").await;
        let uploaded = client.create_queued(json!({})).await;
        let deleted = client.create_active(json!({}), "data").await;
        let dump = dump();

        client.upload(&uploaded, "data").await.expect(204);
        client.remove(&deleted).await.expect(204);
        let created = client.create_active(json!({"name": "late"}), "data").await;
        cloud.nodes[1].client().show(&created).await.expect(200);
        let images = Self {
            unchanged,
            uploaded,
            deleted,
            created,
        };
        (images, dump)
    }

    /// Asserts that the nodes serve the state of the dump, report what it lacks, and have deleted nothing.
    async fn assert_restored(&self, cloud: &Cloud) {
        cloud.wait_until_serving_without(&self.created).await;
        cloud.wait_for_orphan_removal().await;
        assert!(cloud.has_object(&self.uploaded) && cloud.has_object(&self.created));

        for node in &cloud.nodes {
            let client = node.client();
            let data = client.download(&self.unchanged).await.expect(200);
            assert_eq!(data.text(), "data");
            assert_eq!(client.show(&self.uploaded).await.field("status"), "queued");
            client.show(&self.deleted).await.expect(200);

            let report = node.command(&["doctor", "registry"]).await.stdout;
            let names_all = [&self.uploaded, &self.deleted, &self.created]
                .iter()
                .all(|id| report.contains(id.as_str()));
            assert!(names_all && !report.contains(&self.unchanged), "{report}");
        }
        assert_consistent(&cloud.nodes[0]).await;
    }
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn nodes_serve_a_restored_dump_and_keep_all_data() {
    let database = Arc::new(Database::mysql().migrated());
    let cloud = Cloud::start(&database).await;
    let (images, dump) = Images::change_after(&cloud, || database.dump()).await;
    let client = cloud.nodes[0].client();
    let lost_version = version_of(&client.show(&images.created).await);

    let restore = async {
        let database = Arc::clone(&database);
        let loading = tokio::task::spawn_blocking(move || database.sql(&dump));
        loading.await.unwrap();
        cloud.wait_until_serving_without(&images.created).await;
    };
    let uploads = cloud.under_load(restore).await;

    images.assert_restored(&cloud).await;
    assert!(uploads.iter().all(|id| cloud.has_object(id)));
    cloud.nodes[0].wait_for_log(&images.created).await;
    let renamed = client.replace(&images.unchanged, "name", json!("a")).await;
    assert!(version_of(&renamed.expect(200)) > lost_version);

    // The confirmation ends the report and the protection. An unknown image's object still stays.
    let confirmed = cloud.nodes[1].command_ok(&["restore", "--confirm"]).await;
    assert!(confirmed.contains("the restored state"), "{confirmed}");
    let report = cloud.nodes[0].command(&["doctor", "registry"]).await.stdout;
    assert!(!report.contains(&images.created), "{report}");
    cloud.wait_for_orphan_removal().await;
    assert!(cloud.has_object(&images.created));
    wait_for_removal(&cloud.store.path().join(&images.uploaded)).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn host_takes_a_hold_again_that_a_restored_dump_lacks() {
    let database = Database::mysql().migrated();
    let cloud = Cloud::start(&database).await;
    let client = cloud.nodes[0].client();
    let host = client.with_header("glimpse-hold", &"a".repeat(64));
    let path = |id: &str, rest: &str| format!("/v2/images/{id}/glimpse/v1/{rest}");
    // Nodes keep data for lost holds only in a cloud that has used holds before.
    let earlier = client.create_active(json!({}), "earlier").await;
    host.call("POST", &path(&earlier, "hold"))
        .send()
        .await
        .expect(200);
    let id = client.create_active(json!({}), "data").await;
    let dump = database.dump();

    let manifest = client.get(&path(&id, "manifest")).await.expect(200);
    let digest = manifest.header("etag").unwrap().trim_matches('"');
    let take = path(&id, &format!("hold?manifest={digest}&size=4"));
    host.call("POST", &take).send().await.expect(200);
    let lost = client.create_queued(json!({})).await;
    cloud.nodes[1].client().show(&lost).await.expect(200);
    database.sql(&dump);
    cloud.wait_until_serving_without(&lost).await;

    cloud.nodes[0].command_ok(&["restore", "--confirm"]).await;
    client.remove(&id).await.expect(204);
    cloud.wait_for_orphan_removal().await;
    assert!(cloud.has_object(&id));
    let chunk = path(&id, "hold/chunks?at=0");
    host.get(&chunk).await.expect(403);
    host.call("POST", &take).send().await.expect(200);
    assert!(host.get(&chunk).await.expect(200).body.ends_with(b"data"));
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn nodes_serve_after_a_crash_that_lost_commits() {
    // A server that flushes its log lazily loses commits in most crashes, but not in all. Earlier files make it certain.
    let server = MariaDb::start("");
    let database = server.create_database().migrated();
    let cloud = Cloud::start(&database).await;
    let (images, _) = Images::change_after(&cloud, || {
        server.save_files();
        String::new()
    })
    .await;

    let crash = async {
        server.kill_and_lose_later_writes().await;
        server.restart().await;
        cloud.wait_until_serving_without(&images.created).await;
    };
    let uploads = cloud.under_load(crash).await;

    images.assert_restored(&cloud).await;
    assert!(uploads.iter().all(|id| cloud.has_object(id)));
}

/// Restores a dump that was made with `args`, after the statements `clear`: first while the nodes run, and then while
/// they are stopped.
async fn restore_partial_dump(args: &[&str], clear: &str) {
    for are_running in [true, false] {
        let database = Database::mysql().migrated();
        let mut cloud = Cloud::start(&database).await;
        let (images, dump) = Images::change_after(&cloud, || database.dump_with(args)).await;

        if !are_running {
            for node in &mut cloud.nodes {
                node.stop().await;
            }
        }
        database.sql(&format!("{clear}\n{dump}"));
        if !are_running {
            for node in &mut cloud.nodes {
                node.restart().await;
            }
        }

        images.assert_restored(&cloud).await;
        // The triggers work again.
        database.sql(&new_image(&id(1), "queued", "2020-01-01 00:00:00"));
        cloud.nodes[1].client().show(&id(1)).await.expect(200);
    }
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn nodes_serve_a_dump_without_triggers() {
    restore_partial_dump(&["--skip-triggers"], "").await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn nodes_serve_a_dump_of_only_glances_tables() {
    restore_partial_dump(&[&["--skip-triggers"], &IMAGE_TABLES[..]].concat(), "").await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn nodes_serve_a_dump_from_before_the_migration() {
    let args = [&["--skip-triggers"], &IMAGE_TABLES[..]].concat();
    restore_partial_dump(&args, &format!("DROP TABLE {GLIMPSE_TABLES};")).await;
}

/// Withdraws images in every way after a dump that is made with `args`, and then restores that dump.
async fn restore_dump_with_withdrawn_images(args: &[&str]) {
    let database = Database::mysql().migrated();
    let node = Setup::trusted().with_database(&database).start().await;
    let admin = node.client_of(&Persona::admin());
    let user = node.client_of(&Persona::member("other"));
    let public = async || {
        admin
            .create_active(json!({"visibility": "public"}), "data")
            .await
    };
    let [kept, private, deactivated, deleted] = [
        public().await,
        public().await,
        public().await,
        public().await,
    ];
    let unshared = admin.create_active(json!({}), "data").await;
    admin.share(&unshared, "other").await.expect(200);
    // Rows have only whole seconds, so the dump must be older than that.
    database.sql("UPDATE images SET updated_at = '2020-01-01 00:00:00'");
    user.download(&unshared).await.expect(200);
    let dump = database.dump_with(args);

    admin
        .replace(&private, "visibility", json!("private"))
        .await
        .expect(200);
    admin
        .post_action(&deactivated, "deactivate")
        .await
        .expect(204);
    admin.remove(&deleted).await.expect(204);
    admin
        .delete(&format!("/v2/images/{unshared}/members/other"))
        .await
        .expect(204);
    let late = admin.create_queued(json!({})).await;

    database.sql(&dump);
    let assert_withdrawn = async || {
        for id in [&private, &deactivated, &unshared] {
            assert_ne!(user.download(id).await.status, 200, "{id}");
        }
        assert_ne!(user.show(&deleted).await.status, 200);
    };
    eventually("the node serves the dump", async || {
        let is_restored = admin.show(&late).await.status == 404;
        assert_withdrawn().await;
        is_restored.then_some(())
    })
    .await;

    user.download(&kept).await.expect(200);
    let report = node.command(&["doctor", "registry"]).await.stdout;
    assert!(
        report.contains("is kept private instead of public"),
        "{report}"
    );
    // A Glance on the same database sees the restrictions too.
    let row = format!("SELECT visibility FROM images WHERE id = '{private}'");
    assert_eq!(database.sql(&row), "private");
    assert_consistent(&node).await;

    node.command_ok(&["restore", "--confirm"]).await;
    assert_withdrawn().await;
    admin
        .replace(&private, "visibility", json!("public"))
        .await
        .expect(200);
    user.download(&private).await.expect(200);
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn withdrawn_images_stay_withdrawn_after_a_dump() {
    restore_dump_with_withdrawn_images(&[]).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn withdrawn_images_stay_withdrawn_after_a_dump_of_only_glances_tables() {
    restore_dump_with_withdrawn_images(&[&["--skip-triggers"], &IMAGE_TABLES[..]].concat()).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn deletion_in_a_dump_spares_an_image_that_was_brought_back() {
    let database = Database::mysql().migrated();
    let mut node = Setup::new()
        .with_database(&database)
        .set("workers.reaper.keep_deleted", "1h")
        .start()
        .await;
    let client = node.client();
    let wanted = client.create_active(json!({}), "data").await;
    let unwanted = client.create_active(json!({}), "data").await;
    client.remove(&wanted).await.expect(204);
    client.remove(&unwanted).await.expect(204);
    let dump = database.dump();
    node.command_ok(&["image", "restore", &wanted]).await;

    node.stop().await;
    database.sql(&dump);
    node.configure("workers.reaper.keep_deleted", "1s");
    node.restart().await;

    // The reaper deletes both images for good, and reaches the data of `wanted` first.
    wait_for_removal(&node.store_dir().join(&unwanted)).await;
    assert!(node.store_dir().join(&wanted).exists());
    node.command_ok(&["restore", "--confirm"]).await;
    node.wait_for_file_count(0).await;
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_changes_nothing_for_another_database() {
    let other = Database::mysql().migrated();
    other.sql(&new_image(&id(1), "queued", "2020-01-01 00:00:00"));
    let (mut node, database) = migrate_and_start(Database::mysql()).await;
    let image = node.client().create_active(json!({}), "data").await;

    database.sql(&other.dump());
    node.wait_until_unready("belongs to a different cluster")
        .await;
    node.client().show(&id(1)).await.expect(503);

    node.stop().await;
    database.sql(&format!("DROP TABLE {GLIMPSE_TABLES}"));
    node.spawn();
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    assert_eq!(database.sql("SHOW TABLES LIKE 'glimpse%'"), "");
    assert!(node.store_dir().join(&image).exists());
}

#[tokio::test]
#[ignore = "needs MariaDB: cargo xtask test --servers --stage database"]
async fn node_waits_while_missing_commits_keep_arriving() {
    // At one commit a second, these take longer than new rows alone can make a node wait.
    const MISSING: u32 = 35;
    let (node, database) = migrate_and_start(Database::mysql()).await;
    for _ in 0..=MISSING {
        node.client().create_queued(json!({})).await;
    }

    database.sql(&format!(
        "UPDATE glimpse_head SET version = version - {MISSING}"
    ));
    wait_for_readiness(&node, 503).await;
    let mut pace = tokio::time::interval(Duration::from_secs(1));
    for _ in 0..MISSING {
        pace.tick().await;
        database.sql("UPDATE glimpse_head SET version = version + 1");
    }

    wait_for_readiness(&node, 200).await;
    let log = node.complete_log().await;
    assert!(!log.contains("went back in time"), "{log}");
    assert_consistent(&node).await;
}
