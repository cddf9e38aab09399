//! Tests for scheduled snapshots in directories and file stores. Stage `stores` covers remote stores.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use glimpse_tests::{Database, Node, Setup, glimpse, wait_until};
use serde_json::{Value, json};

use crate::{
    cluster::{start_each, with_long_election_timeout},
    storage::moved_directories::{wait_for_orphan_scan, with_fast_orphan_scan},
};

const WORKER: &str = "snapshotter";
const EACH_SECOND: &str = "* * * * * *";

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Schedules a snapshot every 29 February, so that a test sees only the first one and those that it asks for.
fn with_rare_schedule(setup: Setup) -> Setup {
    setup
        .set("workers.snapshotter.schedule", "0 0 29 2 *")
        .set("workers.snapshotter.keep", 2)
        .set("workers.first_backoff", "50ms")
        .set("workers.max_backoff", "200ms")
}

fn into_directory(directory: &Path) -> Setup {
    with_rare_schedule(Setup::new()).set("workers.snapshotter.directory", path_str(directory))
}

fn file_names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap();
    let mut names =
        Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
    names.sort();
    names
}

/// Waits until the node has verified the snapshot with this sequence number, and returns its name.
async fn wait_for_snapshot(node: &Node, sequence: u64) -> String {
    let name = |status: &Value| {
        status["report"]["details"]["newest"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    let number = format!("-{sequence:06}-");
    let is_done =
        |status: &Value| name(status).contains(&number) && status["failures_in_a_row"] == 0;
    name(&node.wait_for_worker(WORKER, is_done).await)
}

async fn take_snapshot(node: &Node, sequence: u64) -> String {
    node.command_ok(&["worker", "run", WORKER]).await;
    wait_for_snapshot(node, sequence).await
}

/// Renames a snapshot as if the clock had shown `time` when it was taken, and returns the new name.
fn change_time(directory: &Path, name: &str, time: &str) -> String {
    let changed = format!("{}-{time}", name.rsplit_once('-').unwrap().0);
    fs::rename(directory.join(name), directory.join(&changed)).unwrap();
    changed
}

fn truncate_file(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    bytes.truncate(bytes.len() - 1);
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn snapshots_are_off_by_default() {
    let node = Node::start().await;
    node.admin().get("/workers/snapshotter").await.expect(404);
    assert_eq!(node.metric("snapshot_age_seconds").await, 0.0);
    node.command_ok(&["doctor", "snapshots"]).await;
    let listed = node.command(&["cluster", "snapshot", "list"]).await;
    assert_eq!(listed.code, Some(2), "{}", listed.stderr);
}

#[tokio::test]
async fn invalid_snapshot_settings_are_rejected() {
    let daily = || Setup::new().set("workers.snapshotter.schedule", "@daily");
    let in_store = |name: &str| daily().set("workers.snapshotter.store", name);
    for (setup, key) in [
        (daily(), "schedule"),
        (
            Setup::new().set("workers.snapshotter.store", "local"),
            "schedule",
        ),
        (in_store("unknown"), "store"),
        (in_store("web").http_store("web"), "store"),
        (
            in_store("local").set("workers.snapshotter.directory", "backups"),
            "store",
        ),
        (in_store("local").set("workers.snapshotter.keep", 0), "keep"),
        (
            daily()
                .set_store_key("path", "images")
                .set("workers.snapshotter.directory", "images"),
            "directory",
        ),
    ] {
        let node = setup.prepare();
        let checked = node.command(&["check"]).await;
        let output = checked.stdout + &checked.stderr;
        let key = format!("workers.snapshotter.{key}");
        assert!(
            checked.code == Some(2) && output.contains(&key),
            "{key}: {output}"
        );
    }
}

#[tokio::test]
async fn retention_deletes_only_own_snapshots() {
    let backups = tempfile::tempdir().unwrap();
    let directory = backups.path();
    let mut node = into_directory(directory).start().await;
    let first = wait_for_snapshot(&node, 1).await;
    assert_eq!(
        fs::metadata(directory.join(&first))
            .unwrap()
            .permissions()
            .mode()
            & 0o777,
        0o600
    );
    node.kill();
    let others = [
        format!("{first}-keep"),
        "glimpse-snapshot-another-cluster-000001-20200101T000000Z".to_owned(),
        "notes.txt".to_owned(),
    ];
    for name in &others {
        fs::copy(directory.join(&first), directory.join(name)).unwrap();
    }
    let unfinished = directory.join(format!(".upload-{first}-0123456789abcdef"));
    fs::write(&unfinished, "what a killed node left").unwrap();

    node.configure("workers.snapshotter.schedule", EACH_SECOND);
    node.restart().await;
    node.wait_for_worker(WORKER, |status| {
        status["report"]["passes"].as_u64() >= Some(3)
    })
    .await;
    node.command_ok(&["worker", "pause", WORKER]).await;
    node.wait_for_worker(WORKER, |status| status["activity"] == "paused")
        .await;
    let names = file_names(directory);
    assert!(others.iter().all(|name| names.contains(name)), "{names:?}");
    assert!(
        names.len() == others.len() + 2 && !names.contains(&first),
        "{names:?}"
    );
}

#[tokio::test]
async fn restart_writes_snapshot_only_when_due() {
    let backups = tempfile::tempdir().unwrap();
    let directory = backups.path();
    let mut node = into_directory(directory).start().await;
    let first = wait_for_snapshot(&node, 1).await;
    node.kill();
    node.restart().await;
    assert_eq!(wait_for_snapshot(&node, 1).await, first);
    assert_eq!(file_names(directory), [first.as_str()]);

    node.kill();
    change_time(directory, &first, "20200101T000000Z");
    node.restart().await;
    let second = wait_for_snapshot(&node, 2).await;

    node.kill();
    let future = change_time(directory, &second, "29990101T000000Z");
    node.restart().await;
    let third = wait_for_snapshot(&node, 3).await;
    assert_eq!(file_names(directory), [future.as_str(), third.as_str()]);

    node.kill();
    truncate_file(&directory.join(&third));
    node.restart().await;
    let fourth = wait_for_snapshot(&node, 4).await;
    assert_eq!(file_names(directory), [future, fourth]);
}

#[tokio::test]
async fn failing_snapshot_fails_doctor() {
    let backups = tempfile::tempdir().unwrap();
    let (directory, away) = (backups.path().join("mounted"), backups.path().join("away"));
    fs::create_dir(&directory).unwrap();
    let setup = into_directory(&directory).set("workers.snapshotter.keep", 1);
    let mut node = setup.start().await;
    let first = wait_for_snapshot(&node, 1).await;
    let taken_at = node.wait_for_worker(WORKER, |_| true).await["report"]["last_pass"].clone();
    node.command_ok(&["doctor", "snapshots"]).await;

    node.kill();
    fs::rename(&directory, &away).unwrap();
    node.restart().await;
    let status = node
        .wait_for_worker(WORKER, |status| status["failures_in_a_row"] != 0)
        .await;
    assert_eq!(status["report"]["last_pass"], taken_at);
    assert!(node.metric("snapshot_age_seconds").await < 86_400.0);
    let examined = node.command(&["doctor", "snapshots"]).await;
    examined.assert_stdout(1, "does not exist");
    assert!(!directory.exists());

    fs::rename(&away, &directory).unwrap();
    assert_eq!(wait_for_snapshot(&node, 1).await, first);
    node.command_ok(&["doctor", "snapshots"]).await;
}

#[tokio::test]
async fn full_disk_keeps_older_snapshots() {
    let setup = with_rare_schedule(Setup::new()).set("workers.snapshotter.keep", 1);
    let mut node = setup
        .set("workers.snapshotter.store", "local")
        .start()
        .await;
    let first = wait_for_snapshot(&node, 1).await;
    node.stop().await;
    node.configure("node.keep_free", "1024TiB");
    node.restart().await;
    node.command_ok(&["worker", "run", WORKER]).await;
    node.wait_for_worker(WORKER, |status| {
        status["last_error"].to_string().contains("full")
    })
    .await;
    assert_eq!(file_names(&node.store_dir().join("snapshots")), [first]);
}

#[tokio::test]
async fn overdue_snapshot_fails_doctor() {
    let backups = tempfile::tempdir().unwrap();
    let mut node = into_directory(backups.path()).start().await;
    wait_for_snapshot(&node, 1).await;
    node.command_ok(&["worker", "pause", WORKER]).await;
    node.stop().await;
    node.configure("workers.snapshotter.schedule", EACH_SECOND);
    node.configure("workers.snapshotter.timeout", "1ms");
    node.restart().await;
    wait_until("the snapshot is overdue", async || {
        let examined = node.command(&["doctor", "snapshots"]).await;
        examined.code == Some(1) && examined.stdout.contains("is overdue")
    })
    .await;
    assert!((1.0..86_400.0).contains(&node.metric("snapshot_age_seconds").await));
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_directory_gets_one_snapshot_per_run() {
    let backups = tempfile::tempdir().unwrap();
    let setup = || with_long_election_timeout(into_directory(backups.path()));
    let mut nodes = start_each(3, setup).await;
    for node in &nodes {
        wait_for_snapshot(node, 1).await;
    }
    assert_eq!(file_names(backups.path()).len(), 1);

    let mut writer = 0;
    for (number, node) in nodes.iter().enumerate() {
        if node.wait_for_worker(WORKER, |_| true).await["report"]["passes"] == 1 {
            writer = number;
        }
    }
    nodes[writer].stop().await;
    take_snapshot(&nodes[(writer + 1) % 3], 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_with_its_own_directory_gets_snapshot() {
    let setup = || {
        with_long_election_timeout(
            with_rare_schedule(Setup::new()).set("workers.snapshotter.store", "local"),
        )
    };
    for node in &start_each(3, setup).await {
        let name = wait_for_snapshot(node, 1).await;
        assert_eq!(file_names(&node.store_dir().join("snapshots")), [name]);
    }
}

/// Lists the snapshots and fetches the newest, as an operator without a node would.
async fn fetch_newest(node: &Node) -> PathBuf {
    let listed = node
        .command_ok(&["cluster", "snapshot", "list", "-o", "json"])
        .await;
    let listed: Vec<Value> = serde_json::from_str(&listed).unwrap();
    let name = listed.last().unwrap()["name"].as_str().unwrap();
    let file = node.folder().join("fetched");
    node.command_ok(&["cluster", "snapshot", "fetch", name, path_str(&file)])
        .await;
    file
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_in_store_restores_lost_node() {
    let setup = with_rare_schedule(with_fast_orphan_scan())
        .set("registry.type", "replicated")
        .set("api.show_multiple_locations", true);
    let mut node = setup
        .set("workers.snapshotter.store", "local")
        .start()
        .await;
    let (client, directory) = (node.client(), node.store_dir().join("snapshots"));
    let first = wait_for_snapshot(&node, 1).await;
    let id = client.create_active(json!({}), "data").await;
    let second = take_snapshot(&node, 2).await;
    wait_for_orphan_scan(&client, &node.store_dir()).await;
    node.command_ok(&["doctor", "orphans"]).await;
    let url = format!("file://{}", directory.join(&second).display());
    let location = json!({"url": url, "metadata": {"store": "local"}});
    let add = json!([{"op": "add", "path": "/locations/-", "value": location}]);
    let other = client.create_queued(json!({})).await;
    client.patch(&other, add).await.expect(400);

    node.kill();
    fs::remove_dir_all(node.data_dir()).unwrap();
    truncate_file(&directory.join(&first));
    for name in [first.as_str(), "unknown"] {
        let fetched = node
            .command(&["cluster", "snapshot", "fetch", name, "refused"])
            .await;
        assert!(
            fetched.code == Some(1) && !node.folder().join("refused").exists(),
            "{}",
            fetched.stderr
        );
    }
    let file = fetch_newest(&node).await;
    node.command_ok(&["cluster", "snapshot", "restore", path_str(&file)])
        .await;
    node.restart().await;
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
    // The new cluster begins its own series and leaves the old one alone.
    wait_for_snapshot(&node, 1).await;
    assert_eq!(file_names(&directory).len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_on_database_writes_snapshots_too() {
    let backups = tempfile::tempdir().unwrap();
    let database = Database::sqlite().migrated();
    let node = into_directory(backups.path())
        .with_database(&database)
        .start()
        .await;
    wait_for_snapshot(&node, 1).await;
    node.client().create_active(json!({}), "data").await;
    take_snapshot(&node, 2).await;
    let file = fetch_newest(&node).await;
    let args = [
        "cluster",
        "snapshot",
        "inspect",
        path_str(&file),
        "-o",
        "json",
    ];
    let shown = glimpse(node.folder(), &args, &[]).await;
    assert_eq!(shown.stdout.parse::<Value>().unwrap()["images"], 1);
}

#[tokio::test]
async fn snapshot_of_a_later_version_is_kept_and_reported() {
    let backups = tempfile::tempdir().unwrap();
    let directory = backups.path();
    let mut node = into_directory(directory).start().await;
    let first = wait_for_snapshot(&node, 1).await;
    let second = take_snapshot(&node, 2).await;
    node.kill();
    fs::write(directory.join(&second), "{\"glimpse_backup\": 99}\n").unwrap();

    // The retries write no further snapshots.
    node.restart().await;
    node.wait_for_worker(WORKER, |status| {
        status["failures_in_a_row"].as_u64() >= Some(3)
    })
    .await;
    assert_eq!(file_names(directory), [first.as_str(), second.as_str()]);

    // The unreadable snapshot blocks no new one, and is not one of the two that are kept.
    let third = take_snapshot(&node, 3).await;
    assert_eq!(file_names(directory), [first, second, third.clone()]);
    let fourth = take_snapshot(&node, 4).await;
    assert_eq!(file_names(directory), [third, fourth]);
}
