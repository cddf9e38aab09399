//! Tests for the background workers. This module covers `glimpse worker` and the defects that the store auditor finds.

mod cache_schedules;
pub(crate) mod repair;
mod scheduled_snapshots;
mod site_deltas;
mod site_replicator;

use std::{fs, path::PathBuf};

use glimpse_tests::{Node, Setup, assert_contains, eventually, random_bytes, wait_until};
use serde_json::{Value, json};

use crate::cluster::{node_local_stores::with_one_copy, start_each, with_long_election_timeout};

const MIB: usize = 1 << 20;
const AUDITOR: &str = "store-auditor";

fn setup() -> Setup {
    Setup::new()
        .set("workers.reaper.interval", "50ms")
        .set("workers.store_auditor.read_size", "1MiB")
        .set("workers.store_auditor.recheck_delay", "50ms")
        .set("workers.store_auditor.checkpoint_interval", "50ms")
}

fn stored_file(node: &Node, id: &str) -> PathBuf {
    let mut files = node.stored_files().into_iter();
    files.find(|file| file.ends_with(id)).unwrap()
}

async fn wait_until_paused(node: &Node, worker: &str) {
    node.wait_for_worker(worker, |status| status["activity"] == "paused")
        .await;
}

#[tokio::test]
async fn audit_finds_store_defects_despite_cache() {
    let mut node = setup().start().await;
    node.command_ok(&["worker", "pause", "replicator"]).await;
    let client = node.client();
    let data = random_bytes(2 * MIB + 1, 1);
    let image = async || client.create_active(json!({}), data.clone()).await;
    let (lost, cut, corrupt, _sound) = tokio::join!(image(), image(), image(), image());
    client.create_active(json!({}), "").await;
    client.create_queued(json!({})).await;
    client.download(&corrupt).await.expect(200);
    assert_eq!(node.audit().await, json!({}));

    let mut changed = data.to_vec();
    changed[2 * MIB] ^= 1;
    fs::remove_file(stored_file(&node, &lost)).unwrap();
    fs::write(stored_file(&node, &cut), &data[..MIB]).unwrap();
    fs::write(stored_file(&node, &corrupt), changed).unwrap();
    let expected = json!({&lost: "missing", &cut: "wrong_size", &corrupt: "corrupt"});
    assert_eq!(node.audit().await, expected);
    assert_eq!(node.stored_files().len(), 4);

    // After two more steps, the findings have been saved in the registry.
    let steps = node.wait_for_worker(AUDITOR, |_| true).await["steps"]
        .as_u64()
        .unwrap();
    node.wait_for_worker(AUDITOR, |status| status["steps"].as_u64() > Some(steps + 1))
        .await;
    node.command_ok(&["worker", "pause", AUDITOR]).await;
    node.kill();
    node.restart().await;
    assert_eq!(node.metric("audit_defective_copies").await, 3.0);
    let shown = node.command(&["worker", "show", AUDITOR]).await.stdout;
    assert!(
        shown.contains(&format!("{lost} in store local  missing")),
        "{shown}"
    );

    node.command_ok(&["worker", "resume", AUDITOR]).await;
    fs::write(stored_file(&node, &corrupt), &data).unwrap();
    node.client().remove(&lost).await.expect(204);
    assert_eq!(node.audit().await, json!({&cut: "wrong_size"}));
}

#[tokio::test]
async fn store_audit_pauses_at_limit_of_unconfirmed_defects() {
    let setup = setup()
        .set("workers.store_auditor.interval", "100ms")
        .set("workers.store_auditor.recheck_delay", "1h")
        .set("workers.store_auditor.max_findings", 3);
    let node = setup.start().await;
    for _ in 0..2 {
        let id = node.client().create_active(json!({}), "data").await;
        fs::remove_file(stored_file(&node, &id)).unwrap();
    }
    let passes = |status: &Value| status["report"]["passes"].as_u64().unwrap();
    let before = passes(&node.wait_for_worker(AUDITOR, |_| true).await);
    let status = node
        .wait_for_worker(AUDITOR, |status| passes(status) > before + 2)
        .await;
    assert_eq!(status["report"]["details"]["last_pass"]["defective"], 2);
    assert_eq!(node.metric("audit_suspected_copies").await, 2.0);
    assert_eq!(node.metric("audit_defective_copies").await, 0.0);

    // With this many suspected copies, the pass pauses until they have been rechecked, so that none is dropped.
    for _ in 0..2 {
        let id = node.client().create_active(json!({}), "data").await;
        fs::remove_file(stored_file(&node, &id)).unwrap();
    }
    let findings = |status: &Value| status["report"]["findings"].as_array().unwrap().len();
    let full = node
        .wait_for_worker(AUDITOR, |status| findings(status) == 3)
        .await;
    let later =
        |status: &Value| status["steps"].as_u64() > full["steps"].as_u64().map(|steps| steps + 10);
    let status = node.wait_for_worker(AUDITOR, later).await;
    assert_eq!((findings(&status), passes(&status)), (3, passes(&full)));
}

#[tokio::test]
async fn audit_pass_resumes_after_kill() {
    let slow = setup()
        .set("workers.store_auditor.rate", "1MiB")
        .set("workers.store_auditor.checkpoint_interval", "1ms");
    let mut node = slow.start().await;
    node.client().create_active(json!({}), "first").await;
    node.client()
        .create_active(json!({}), vec![1; 30 * MIB])
        .await;
    node.command_ok(&["worker", "run", AUDITOR]).await;
    wait_until("the second image is being read", async || {
        node.metric("audit_bytes_total").await as usize > 2 * MIB
    })
    .await;
    node.kill();
    node.configure("workers.store_auditor.rate", "1GiB");
    node.restart().await;
    let status = node
        .wait_for_worker(AUDITOR, |status| status["report"]["passes"] == 1)
        .await;
    assert_eq!(status["report"]["details"]["last_pass"]["sound"], 2);
    assert_eq!(node.metric("audit_bytes_total").await as usize, 30 * MIB);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_audits_its_own_disk() {
    let nodes = start_each(3, || with_one_copy(setup())).await;
    // The copies of a node that is not registered yet are assigned by hash, not to their holder. A founding node has
    // a version once it is registered.
    eventually("all nodes are registered", async || {
        let output = nodes[0].command(&["cluster", "status", "-o", "json"]).await;
        let status: Value = serde_json::from_str(&output.stdout).ok()?;
        let listed = status["nodes"].as_array()?.iter();
        (listed.filter(|node| node["version"] != "").count() == 3).then_some(())
    })
    .await;
    let mut ids = Vec::new();
    for node in &nodes {
        node.client().create_active(json!({}), "sound").await;
        let id = node.client().create_active(json!({}), "data").await;
        fs::write(stored_file(node, &id), "date").unwrap();
        ids.push(id);
    }
    for (node, id) in nodes.iter().zip(ids) {
        assert_eq!(node.audit().await, json!({id: "corrupt"}));
        let status = node.wait_for_worker(AUDITOR, |_| true).await;
        assert_eq!(status["report"]["details"]["last_pass"]["sound"], 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reaper_pause_persists_across_cluster() {
    for count in [1, 3] {
        let mut nodes = match count {
            1 => vec![setup().start().await],
            _ => {
                start_each(count, || {
                    with_long_election_timeout(setup()).set("workers.singleton_lease", "2s")
                })
                .await
            }
        };
        let id = nodes[0].client().create_active(json!({}), "data").await;
        wait_until("the nodes have said what they know", async || {
            let output = nodes[count - 1]
                .command(&["worker", "pause", "reaper"])
                .await;
            output.code == Some(0)
        })
        .await;
        nodes[0].client().remove(&id).await.expect(204);
        nodes[0].kill();
        nodes[0].restart().await;
        for node in &nodes {
            wait_until_paused(node, "reaper").await;
            assert_eq!(node.metric("worker_paused").await, 1.0);
        }
        let refused = nodes[0].command(&["worker", "run", "reaper"]).await;
        assert_contains(&refused.stderr, "resume it");
        assert_eq!(nodes[0].stored_files().len(), 1);
        nodes[0].command_ok(&["worker", "resume", "reaper"]).await;
        nodes[0].wait_for_file_count(0).await;
    }
}

#[tokio::test]
async fn orphan_scan_runs_on_request() {
    let node = setup()
        .set("workers.reaper.orphan_grace", "1ms")
        .start()
        .await;
    let id = node.client().create_active(json!({}), "data").await;
    let place = stored_file(&node, &id);
    let aside = node.folder().join("aside");
    fs::hard_link(&place, &aside).unwrap();
    node.client().remove(&id).await.expect(204);
    node.wait_for_file_count(0).await;
    fs::rename(aside, &place).unwrap();
    wait_until("the orphan is gone", async || {
        node.command_ok(&["worker", "run", "reaper"]).await;
        !place.exists()
    })
    .await;
}

#[tokio::test]
async fn invalid_worker_commands_are_explained() {
    let node = setup().add_file_store("second").start().await;
    let listed = node.command(&["worker", "list", "-o", "json"]).await;
    let listed: Vec<Value> = serde_json::from_str(&listed.stdout).unwrap();
    let reapers = listed.iter().filter(|one| one["name"] == "reaper");
    let stores = Value::from_iter(reapers.map(|one| one["store"].clone()));
    assert_eq!(stores, json!(["second", null]));
    for (args, code, reason) in [
        (
            ["worker", "show", "a b/c"],
            2,
            "the workers are reaper, policy",
        ),
        (["worker", "pause", "nobody"], 2, "no such worker"),
        (["worker", "pause", "policy"], 1, "cannot be paused"),
    ] {
        let output = node.command(&args).await;
        output.assert_stderr(code, reason);
    }
    let page = node.admin().with_header("origin", "https://example.org");
    page.call("POST", "/workers/reaper/pause")
        .send()
        .await
        .expect(403);
    assert_eq!(node.metric("worker_paused").await, 0.0);
}

#[tokio::test]
async fn worker_overrides_persist_until_reset() {
    let mut node = setup().start().await;
    node.client()
        .create_active(json!({}), vec![1; 3 * MIB])
        .await;
    let set = async |node: &Node, args: &[&str]| {
        let output = node.command(&[&["worker", "set"], args].concat()).await;
        (output.code, output.stderr)
    };
    for (args, reason) in [
        ([AUDITOR, "rate=fast"], "is not a valid size"),
        ([AUDITOR, "rate"], "is not key=value"),
        ([AUDITOR, "window=at night"], "not a valid cron expression"),
        (["cache-auditor", "dry_run=true"], "supports only"),
        (
            ["importer", "dry_run=true"],
            "requests that clients are waiting for",
        ),
        (["policy", "window=* * * * *"], "has no settings"),
    ] {
        let (code, cause) = set(&node, &args).await;
        assert!(
            code == Some(2) && cause.contains(reason),
            "{args:?}: {cause}"
        );
    }

    // This window opens for one minute every 28 years.
    let seldom = "window=0 0 29 2 +MON";
    assert_eq!(set(&node, &[AUDITOR, "rate=1", seldom]).await.0, Some(0));
    node.kill();
    node.restart().await;
    let waits = |status: &Value| status["activity"] == "outside_window";
    let status = node.wait_for_worker(AUDITOR, waits).await;
    assert_eq!(status["pace"]["rate"], 1);
    assert!(status["window_opens"].is_string());

    node.command_ok(&["worker", "run", AUDITOR]).await;
    let has_read = |status: &Value| status["done"]["bytes"] != 0;
    node.wait_for_worker(AUDITOR, has_read).await;
    assert_eq!(
        node.wait_for_worker(AUDITOR, has_read).await["report"]["passes"],
        0
    );
    assert_eq!(set(&node, &[AUDITOR, "rate="]).await.0, Some(0));
    let status = node.wait_for_worker(AUDITOR, waits).await;
    assert_eq!(status["report"]["passes"], 1);
    let metrics = node.admin().get("/metrics").await.text();
    let line = r#"worker_passes_total{worker="store-auditor",store=""} 1"#;
    assert!(metrics.contains(line), "{metrics}");
}
