//! Tests that a restored cluster changes nothing outside itself until it is confirmed. The tests of notifications and of
//! encryption keys cover those.

use std::fs;

use glimpse_tests::{
    Database, Node, Persona, Setup, eventually, mock_s3, mock_server,
    sites::{to_site, wait_for_backlog},
};
use serde_json::json;

const CONFIRM: &str = "glimpse restore --confirm";
const CONFIRM_WITH_CONFIG: &str = "`glimpse restore --confirm --config glimpse.toml`";

fn replicated() -> Setup {
    Setup::new().set("registry.type", "replicated")
}

/// Restores a new backup of `original` on a copy of its store, and returns the node without starting it.
async fn restore_copy(original: &Node, setup: Setup, flags: &[&str]) -> Node {
    let node = setup.prepare();
    let file = node.folder().join("saved");
    original
        .command_ok(&["backup", file.to_str().unwrap()])
        .await;
    fs::create_dir_all(node.store_dir()).unwrap();
    for entry in fs::read_dir(original.store_dir()).unwrap().flatten() {
        if entry.path().is_file() {
            fs::copy(entry.path(), node.store_dir().join(entry.file_name())).unwrap();
        }
    }
    let printed = node
        .command_ok(&[&["restore", "saved"], flags].concat())
        .await;
    assert_eq!(
        printed.contains(CONFIRM_WITH_CONFIG),
        flags.is_empty(),
        "{printed}"
    );
    node
}

async fn wait_until_paused(node: &Node, worker: &str) {
    let status = node
        .wait_for_worker(worker, |status| status["activity"] == "paused")
        .await;
    assert_eq!(status["steps"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_changes_no_site_until_confirmed() {
    let database = Database::sqlite();
    for setup in [replicated(), Setup::new().with_database(&database)] {
        let site = Node::start().await;
        let url = site.url();
        let mut original = to_site(replicated(), &url, "").start().await;
        let id = original
            .client()
            .create_active(json!({"os_distro": "debian"}), "data")
            .await;
        wait_for_backlog(&original, 0).await;

        let mut drill = restore_copy(&original, to_site(setup, &url, ""), &[]).await;
        drill.restart().await;
        drill.client().remove(&id).await.expect(204);
        wait_until_paused(&drill, "site-replicator").await;
        assert!(
            drill
                .command_ok(&["status"])
                .await
                .contains(CONFIRM_WITH_CONFIG)
        );
        site.client().show(&id).await.expect(200);

        original.stop().await;
        for expected in ["replaces the original", "needs no confirmation"] {
            assert!(
                drill
                    .command_ok(&["restore", "--confirm"])
                    .await
                    .contains(expected)
            );
        }
        assert!(!drill.command_ok(&["status"]).await.contains(CONFIRM));
        wait_for_backlog(&drill, 0).await;
        site.client().show(&id).await.expect(404);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_writes_no_snapshot_or_acl_until_confirmed() {
    let backups = tempfile::tempdir().unwrap();
    let keystone = mock_server("server: mock", |_, _| (401, String::new())).await;
    let swift = format!(
        "name = 'swift'\ntype = 'swift'\nretries = 0\n\
         swift = {{auth_url = '{keystone}/v3', user = 'p:u', key = 'k', multi_tenant = true}}"
    );
    let setup = replicated()
        .with_store(swift.parse().unwrap())
        .set("workers.snapshotter.schedule", "0 0 1 1 *")
        .set(
            "workers.snapshotter.directory",
            backups.path().to_str().unwrap(),
        );
    let mut drill = restore_copy(&replicated().start().await, setup, &[]).await;
    drill.restart().await;
    wait_until_paused(&drill, "sharer").await;
    wait_until_paused(&drill, "snapshotter").await;
    assert_eq!(fs::read_dir(backups.path()).unwrap().count(), 0);

    drill.command_ok(&["restore", "--confirm"]).await;
    drill
        .wait_for_worker("sharer", |status| status["steps"] != 0)
        .await;
    eventually("a snapshot is written", async || {
        fs::read_dir(backups.path()).unwrap().next().map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_cluster_changes_no_remote_store_until_confirmed() {
    let (url, objects) = mock_s3().await;
    let bucket = format!(
        "name = 'bucket'\ntype = 's3'\nretries = 0\n\
         s3 = {{endpoint = '{url}', bucket = 'b', access_key = 'a', secret_key = 's'}}"
    );
    let setup = || replicated().with_store(bucket.parse().unwrap());
    let take_fences = || {
        objects
            .lock()
            .unwrap()
            .drain()
            .filter(|(path, _)| path.contains("-fence-"))
            .count()
    };

    let mut drill = restore_copy(&setup().start().await, setup(), &[]).await;
    drill.restart().await;
    let client = drill.client().with_header("x-image-meta-store", "bucket");
    let refused = client
        .upload(&client.create_queued(json!({})).await, "data")
        .await;
    assert!(refused.expect(503).text().contains(CONFIRM));
    drill.client().create_active(json!({}), "local").await;
    assert!(objects.lock().unwrap().is_empty());

    // A cluster that is restored from an unconfirmed one replaces both that and the original.
    let mut second = restore_copy(&drill, setup(), &["--confirm"]).await;
    assert_eq!(take_fences(), 2);
    second.restart().await;
    assert!(!second.command(&["status"]).await.stdout.contains(CONFIRM));

    drill.command_ok(&["restore", "--confirm"]).await;
    assert_eq!(take_fences(), 1);
    client.create_active(json!({}), "data").await;
}

#[tokio::test]
async fn drill_cannot_take_the_store_of_a_running_node() {
    let mut original = replicated().start().await;
    let client = original.client();
    client.create_active(json!({}), "data").await;
    original.command_ok(&["backup", "saved"]).await;
    let file = original.folder().join("saved");
    let file = file.to_str().unwrap();

    // The drill reaches the same directory by another path.
    let drill = replicated().prepare();
    std::os::unix::fs::symlink(original.store_dir(), drill.store_dir()).unwrap();
    for command in ["restore", "registry restore", "cluster snapshot restore"] {
        let args = Vec::from_iter(command.split(' ').chain([file]));
        let refused = drill.command(&args).await;
        assert!(
            refused.code == Some(1)
                && refused
                    .stderr
                    .contains("a running node uses this directory"),
            "{refused:?}"
        );
    }
    client.create_active(json!({}), "more").await;

    original.kill();
    drill.command_ok(&["restore", file]).await;
}

#[tokio::test]
async fn restored_cluster_deletes_no_file_until_confirmed() {
    let setup = |retention: &str| {
        replicated()
            .set("workers.reaper.keep_deleted", retention)
            .set("workers.reaper.interval", "20ms")
    };
    let original = setup("1h").start().await;
    let retained = original.client().create_active(json!({}), "data").await;
    let active = original.client().create_active(json!({}), "data").await;
    original.client().remove(&retained).await.expect(204);

    for (retention, deleted) in [("1ms", None), ("0s", Some(&active))] {
        let mut drill = restore_copy(&original, setup(retention), &[]).await;
        drill.restart().await;
        if let Some(id) = deleted {
            drill.client().remove(id).await.expect(204);
            // The data would otherwise stay for the hosts whose holds the backup lacks.
            drill.command_ok(&["hold", "end", id]).await;
        }

        // The second of two further steps has begun after the deletion.
        let status = drill.wait_for_worker("reaper", |_| true).await;
        let steps = status["steps"].as_u64().unwrap();
        drill
            .wait_for_worker("reaper", |status| {
                status["steps"].as_u64() > Some(steps + 2)
            })
            .await;
        assert_eq!(drill.stored_files().len(), 2);

        drill.command_ok(&["restore", "--confirm"]).await;
        drill
            .wait_for_file_count(usize::from(deleted.is_none()))
            .await;
    }
}

#[tokio::test]
async fn restored_cluster_serves_only_admins_until_confirmed() {
    let database = Database::sqlite();
    let trusted = || replicated().set("auth.mode", "trusted-headers");
    let original = trusted().start().await;
    let publisher = original.client_of(&Persona::admin());
    let public = json!({"visibility": "public"});
    let withdrawn = publisher.create_active(public.clone(), "data").await;
    let kept = publisher.create_active(public, "data").await;

    for setup in [trusted(), trusted().with_database(&database)] {
        let mut node = restore_copy(&original, setup, &[]).await;
        node.restart().await;
        let user = node.client_of(&Persona::member("other"));
        for response in [
            user.show(&withdrawn).await,
            user.download(&withdrawn).await,
            user.list("").await,
        ] {
            assert!(response.expect(503).text().contains(CONFIRM));
        }

        let admin = node.client_of(&Persona::admin());
        admin
            .replace(&withdrawn, "visibility", json!("private"))
            .await
            .expect(200);
        node.command_ok(&["restore", "--confirm"]).await;
        assert_eq!(user.list_all("").await, [kept.as_str()]);
    }
}
