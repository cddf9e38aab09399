//! Tests for a registry that has lost acknowledged writes. The node must report the loss and keep the image data for
//! the operator.

use std::{fs, path::PathBuf};

use glimpse_tests::{Node, Setup, assert_contains, eventually, free_port, glimpse, wait_until};
use serde_json::{Value, json};

use crate::{
    cluster::{self, replicas::run_replicator, start_each, with_long_election_timeout},
    storage::moved_directories::{wait_for_orphan_scan, with_fast_orphan_scan},
    workers::repair::corrupt_file,
};

/// Returns the configuration for a node that uses the embedded registry, even in test stages that use a database.
fn replicated_setup() -> Setup {
    with_fast_orphan_scan().set("registry.type", "replicated")
}

fn log_dir(node: &Node) -> PathBuf {
    node.data_dir().join("registry/log")
}

/// Flips a bit in the frame that holds `text`, and erases all later frames. Returns the name of the segment.
fn damage_log_at(node: &Node, text: &str) -> &'static str {
    const SEGMENT: &str = "0000000000000001.log";
    let path = log_dir(node).join(SEGMENT);
    let mut log = fs::read(&path).unwrap();
    let at = log
        .windows(text.len())
        .position(|bytes| bytes == text.as_bytes())
        .unwrap();
    log[at] ^= 1;
    log[at + text.len()..].fill(0);
    fs::write(path, log).unwrap();
    SEGMENT
}

/// Follows the commands that `glimpse doctor` gives for the one quarantined object.
async fn recover(node: &Node, id: &str) {
    wait_until("a quarantined object", async || {
        node.quarantined_files().len() == 1
    })
    .await;
    node.client().wait_for_status(id, "queued").await;
    let doctor = node.command(&["doctor", "orphans"]).await;
    assert!(
        doctor.code == Some(1) && doctor.stdout.contains("quarantined until"),
        "{doctor:?}"
    );
    let commands = doctor
        .stdout
        .split('`')
        .filter_map(|part| part.strip_prefix("glimpse "));
    let commands = Vec::from_iter(commands.map(|command| Vec::from_iter(command.split(' '))));
    let [get, upload] = &commands[..] else {
        panic!("{doctor:?}");
    };
    let got = glimpse(node.folder(), get, &[]).await;
    assert_eq!(got.code, Some(0), "{got:?}");
    let endpoint = node.url();
    let cloud = [("OS_AUTH_TYPE", "none"), ("OS_ENDPOINT", &endpoint)];
    let uploaded = glimpse(node.folder(), upload, &cloud).await;
    assert_eq!(uploaded.code, Some(0), "{uploaded:?}");
}

#[tokio::test]
async fn upload_is_recoverable_after_log_tail_damage() {
    let mut node = replicated_setup().start().await;
    let (id, data) = node.client().create_random(100_000, 1).await;
    let checksum = node.client().show(&id).await.field("checksum");
    node.kill();
    let segment = damage_log_at(&node, &checksum);
    let (code, output) = node.start_second().await;
    assert!(
        code == Some(1)
            && output.contains(segment)
            && output.contains("rename log/synced to log/torn-synced"),
        "{output}"
    );

    let marker = log_dir(&node).join("synced");
    fs::rename(&marker, marker.with_file_name("torn-synced")).unwrap();
    node.restart().await;
    node.wait_for_log("torn or damaged write").await;
    let status = node.command(&["status"]).await.stdout;
    assert!(status.contains("registry/log/torn-"), "{status}");
    assert_eq!(node.metric("registry_torn_writes").await, 2.0);
    assert_eq!(node.command(&["doctor", "node"]).await.code, Some(1));
    recover(&node, &id).await;
    assert!(node.client().download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn reaper_keeps_expired_data_while_torn_log_file_exists() {
    let mut node = replicated_setup()
        .set("workers.reaper.keep_deleted", "1h")
        .set("workers.reaper.orphan_quarantine", "7d")
        .start()
        .await;
    let kept = node.client().create_active(json!({}), "kept").await;
    node.client().remove(&kept).await.expect(204);
    node.client()
        .create_queued(json!({"name": "in the torn write"}))
        .await;
    node.kill();
    damage_log_at(&node, "in the torn write");
    fs::remove_file(log_dir(&node).join("synced")).unwrap();

    // A quarantine ends with its period, or with the deletion of its image. No image has the ID `unknown`.
    let unknown = "0b0c5e1e-6f0a-4c53-9a57-1d2f3e4a5b6c";
    let today = &jiff::Timestamp::now().to_string()[..10];
    let quarantined = |id: &str, date: &str| format!("{id}-quarantine-{date}-0");
    let expired = [
        node.store_dir().join(quarantined(unknown, "2001-01-01")),
        (node.data_dir().join("staging")).join(quarantined(unknown, "2001-01-01")),
        node.store_dir().join(quarantined(&kept, today)),
    ];
    let recent = node.store_dir().join(quarantined(unknown, today));
    for file in expired.iter().chain([&recent]) {
        fs::write(file, "quarantined").unwrap();
    }
    node.configure("workers.reaper.keep_deleted", "1ms");
    node.restart().await;
    wait_for_orphan_scan(&node.client(), &node.store_dir()).await;
    assert!(expired.iter().all(|file| file.exists()) && node.store_dir().join(&kept).exists());

    for entry in fs::read_dir(log_dir(&node)).unwrap().flatten() {
        if entry.file_name().to_string_lossy().starts_with("torn-") {
            fs::remove_file(entry.path()).unwrap();
        }
    }
    assert_eq!(node.metric("registry_torn_writes").await, 0.0);
    node.wait_for_file_count(0).await;
    wait_until("only the recent object", async || {
        node.quarantined_files() == [recent.clone()]
    })
    .await;
}

/// Creates an image, lets `write` give it data, and then rolls the registry back to before that write. Returns the node
/// and the image ID.
async fn with_older_registry(setup: Setup, write: impl AsyncFnOnce(&Node, &str)) -> (Node, String) {
    let mut node = setup.start().await;
    let id = node.client().create_queued(json!({})).await;
    node.stop().await;
    let (registry, older) = (
        node.data_dir().join("registry"),
        node.folder().join("older"),
    );
    fs::create_dir_all(older.join("log")).unwrap();
    for entry in [&registry, &log_dir(&node)]
        .into_iter()
        .flat_map(fs::read_dir)
        .flatten()
    {
        let file = entry.unwrap().path();
        if file.is_file() {
            fs::copy(&file, older.join(file.strip_prefix(&registry).unwrap())).unwrap();
        }
    }
    node.restart().await;
    write(&node, &id).await;
    node.stop().await;
    fs::remove_dir_all(&registry).unwrap();
    fs::rename(older, registry).unwrap();
    node.restart().await;
    (node, id)
}

async fn upload(node: &Node, id: &str) {
    node.client().upload(id, "only copy").await.expect(204);
}

#[tokio::test]
async fn image_data_is_recoverable_after_registry_rollback() {
    let stage =
        async |node: &Node, id: &str| drop(node.client().stage(id, "only copy").await.expect(204));
    let uploaded = with_older_registry(replicated_setup(), upload).await;
    for (node, id) in [
        uploaded,
        with_older_registry(replicated_setup(), stage).await,
    ] {
        let is_free = async || {
            (node.stored_files().is_empty() && node.staged_files().is_empty()).then_some(())
        };
        eventually("the key is free", is_free).await;
        recover(&node, &id).await;
        assert_eq!(
            node.client().download(&id).await.expect(200).text(),
            "only copy"
        );
    }
}

#[tokio::test]
async fn upload_or_import_quarantines_existing_unrecorded_object() {
    for ingest_path in ["upload", "resumable upload", "import", "failed import"] {
        let setup = Setup::new()
            .set("registry.type", "replicated")
            .http_store("web");
        let (node, id) = with_older_registry(setup, upload).await;
        let client = node.client();
        let method = match ingest_path {
            "upload" => {
                client.upload(&id, "new").await.expect(409);
                None
            }
            "resumable upload" => {
                let call = client.upload_request(&id).header("upload-complete", "?1");
                call.body("new").send().await.expect(204);
                None
            }
            "import" => {
                client.stage(&id, "new").await.expect(204);
                Some(json!({"name": "glance-direct"}))
            }
            _ => Some(
                json!({"name": "web-download", "uri": format!("http://127.0.0.1:{}/none", free_port())}),
            ),
        };
        if let Some(method) = method {
            client
                .import(&id, json!({"method": method}))
                .await
                .expect(202);
            client.wait_for_task(&id).await;
        }
        let file = eventually(ingest_path, async || node.quarantined_files().pop()).await;
        assert_eq!(
            fs::read_to_string(file).unwrap(),
            "only copy",
            "{ingest_path}"
        );
    }
}

#[tokio::test]
async fn doctor_lists_object_whose_image_record_is_lost() {
    let create =
        async |node: &Node, _: &str| drop(node.client().create_active(json!({}), "data").await);
    let (node, _) = with_older_registry(replicated_setup(), create).await;
    wait_for_orphan_scan(&node.client(), &node.store_dir()).await;
    let [file] = &node.stored_files()[..] else {
        panic!("{:?}", node.stored_files());
    };
    let doctor = node.command(&["doctor", "orphans"]).await;
    let way_back = format!("glimpse store get file://{}", file.display());
    assert!(
        doctor.code == Some(1) && doctor.stdout.contains(&way_back),
        "{doctor:?}"
    );
}

#[tokio::test]
async fn running_node_detects_corrupt_registry_key() {
    let mut node = replicated_setup()
        .set("registry.table_cache", "1MiB")
        .start()
        .await;
    let mut ids = Vec::new();
    // Write more metadata than fits in the node's table cache.
    for number in 0..60 {
        let attributes =
            json!({"name": format!("needle-{number:02}"), "filler": "x".repeat(30_000)});
        ids.push(node.client().create_queued(attributes).await);
    }
    node.stop().await;
    node.restart().await;
    let tables = node.data_dir().join("registry/tables.redb");
    let content = fs::read(&tables).unwrap();
    let file = fs::File::options().write(true).open(tables).unwrap();
    for (at, _) in content
        .windows(7)
        .enumerate()
        .filter(|(_, bytes)| *bytes == b"needle-")
    {
        std::os::unix::fs::FileExt::write_all_at(&file, b"o", at as u64).unwrap();
    }
    for (number, id) in ids.iter().enumerate() {
        let listed = node
            .client()
            .list(&format!("name=needle-{number:02}"))
            .await;
        assert!(
            listed.status >= 500 || listed.ids("images") == [id.clone()],
            "{listed:?}"
        );
    }
    node.wait_for_log("tables.redb is damaged").await;
    let ready = node.admin().call("GET", "/ready").try_send().await;
    assert!(ready.is_err() || ready.is_ok_and(|ready| ready.status == 503));
    // The node exits if a write has met the damage too.
    if let Ok(health) = node.client().call("GET", "/healthcheck").try_send().await {
        let health = health.expect(503);
        assert_contains(&health.text(), "REGISTRY ");
    }
}

#[tokio::test]
async fn corrupt_resumable_part_is_rejected() {
    let node = Node::start().await;
    let (client, id) = (node.client(), node.client().create_queued(json!({})).await);
    let first = client
        .upload_request(&id)
        .header("upload-complete", "?0")
        .body("first");
    let first = first.send().await.expect(201);
    let location = first.header("location").unwrap();
    corrupt_file(&node.staged_files()[0], 2);
    let rest = client
        .call("PATCH", &location[location.find("/v2/").unwrap()..])
        .header("content-type", "application/partial-upload")
        .header("upload-offset", "5")
        .header("upload-complete", "?1");
    let refused = rest.body("rest").send().await.expect(503);
    assert_contains(&refused.text(), "damaged");
    assert_eq!(client.show(&id).await.field("status"), "saving");
}

async fn cluster_id(node: &Node) -> Value {
    node.admin().get_json("/status").await["cluster_id"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn separate_clusters_cannot_share_store_directory() {
    let shared = tempfile::tempdir().unwrap();
    let ports = [free_port(), free_port(), free_port()];
    let prepare = |setup: &dyn Fn() -> Setup| {
        [0, 1, 2].map(|number| setup().member(&ports, number).prepare())
    };
    let mut first = prepare(&|| cluster::setup(shared.path()));
    first[0].restart_until(503).await;
    first[0].client().get("/v2/images").await.expect(503);
    let status = first[0].command(&["status"]).await;
    assert!(
        status.code == Some(1) && status.stdout.contains("waiting for a quorum"),
        "{status:?}"
    );
    assert!(first[0].stop().await.success());
    let [a, b, late] = &mut first;
    tokio::join!(a.restart(), b.restart());
    let image = a.client().create_active(json!({}), "data").await;
    late.restart().await;
    let id = cluster_id(late).await;
    assert_eq!(
        [cluster_id(a).await, cluster_id(b).await],
        [id.clone(), id.clone()]
    );
    first.iter_mut().for_each(Node::kill);

    let [mut a, mut b, _] = prepare(&|| with_long_election_timeout(Setup::new()));
    tokio::join!(a.restart(), b.restart());
    assert_ne!(cluster_id(&a).await, id);
    drop((a, b));

    let [mut a, mut b, _] = prepare(&|| cluster::setup(shared.path()));
    a.spawn();
    b.spawn();
    let exited = tokio::select! {
        status = a.wait_for_exit() => status,
        status = b.wait_for_exit() => status,
    };
    let output = a.log() + &b.log();
    assert!(
        exited.code() == Some(1)
            && output.contains(&format!("of cluster {}", id.as_str().unwrap())),
        "{output}"
    );
    assert!(shared.path().join("images").join(image).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_single_copies_are_counted_without_warning() {
    let shared = tempfile::tempdir().unwrap();
    for (is_shared, copies, expected) in [(false, 0, 0.0), (false, 1, 1.0), (true, 1, 0.0)] {
        let setup = || {
            if is_shared {
                cluster::setup(shared.path())
            } else {
                with_long_election_timeout(Setup::new())
            }
        };
        let nodes = start_each(2, || setup().set("cluster.copies", copies)).await;
        let node = &nodes[0];
        node.client().create_active(json!({}), "data").await;
        run_replicator(node).await;
        assert_eq!(node.metric("images_with_one_copy").await, expected);
        for command in ["check", "status", "doctor"] {
            let output = node.command(&[command]).await;
            assert!(!output.stdout.contains("only one copy"), "{output:?}");
        }
    }
}
