//! Tests that a warning ends with its cause. Passes and retries keep their default intervals of an hour or more, so
//! that no test can pass by waiting for one.

use std::fs;

use glimpse_tests::{Node, Setup, wait_until};
use serde_json::json;

use crate::{edge::edge_setup, workers::repair::corrupt_file};

async fn start_node(recheck_delay: &str) -> Node {
    Setup::new()
        .set("workers.first_backoff", "20ms")
        .set("workers.max_backoff", "50ms")
        .set("workers.replicator.poll", "50ms")
        .set("workers.store_auditor.recheck_delay", recheck_delay)
        .set("workers.store_auditor.checkpoint_interval", "50ms")
        .start()
        .await
}

/// Waits until the replicator has counted the image as lost, and has given up on it for now.
async fn wait_until_lost(node: &Node) {
    node.wait_for_metric("images_lost", |count| count == 1.0)
        .await;
    node.wait_for_status_text("in quarantine").await;
}

/// Waits until neither the status nor a metric of an alert tells of the image.
async fn wait_until_all_clear(node: &Node) {
    wait_until("the warnings have ended", async || {
        let status = node.admin().get_json("/status").await;
        let warnings = status["warnings"].to_string();
        status["service"]["reads"]["state"] == "work"
            && !warnings.contains("worker")
            && !warnings.contains("stores")
    })
    .await;
    for metric in [
        "images_lost",
        "images_unavailable",
        "audit_defective_copies",
        "worker_quarantined_items",
    ] {
        node.wait_for_metric(metric, |count| count == 0.0).await;
    }
}

#[tokio::test]
async fn warnings_end_when_a_lost_image_is_deleted() {
    let node = start_node("50ms").await;
    let id = node.client().create_active(json!({}), "data").await;
    corrupt_file(&node.store_dir().join(&id), 0);
    node.command_ok(&["worker", "run", "store-auditor"]).await;
    wait_until_lost(&node).await;

    node.client().remove(&id).await.expect(204);
    wait_until_all_clear(&node).await;
}

#[tokio::test]
async fn warnings_end_when_the_file_of_a_lost_image_is_restored() {
    let node = start_node("50ms").await;
    let id = node.client().create_active(json!({}), "data").await;
    let file = node.store_dir().join(&id);

    for (worker, damaged) in [("store-auditor", "dato"), ("store-scanner", "da")] {
        fs::write(&file, damaged).unwrap();
        node.command_ok(&["worker", "run", worker]).await;
        wait_until_lost(&node).await;

        fs::write(&file, "data").unwrap();
        wait_until_all_clear(&node).await;
    }
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn suspected_copy_is_named_until_it_is_restored() {
    let node = start_node("10m").await;
    let id = node
        .client()
        .create_active(json!({"name": "scratched"}), "data")
        .await;
    let file = node.store_dir().join(&id);
    corrupt_file(&file, 0);
    node.command_ok(&["worker", "run", "store-auditor"]).await;

    wait_until("the overview names the image", async || {
        let findings = node.admin().get_json("/console/api/findings").await;
        findings.to_string().contains("scratched")
    })
    .await;
    let public = node
        .anonymous_admin()
        .get_json("/console/api/findings")
        .await;
    assert!(!public.to_string().contains(&id), "{public}");

    fs::write(&file, "data").unwrap();
    wait_until_all_clear(&node).await;
}

#[tokio::test]
async fn reinstalled_edge_takes_the_row_of_its_predecessor() {
    let node = Node::start().await;
    let mut former_id = json!(null);
    for _ in 0..2 {
        let setup = edge_setup(&node.url()).set("node.name", "branch");
        let mut edge = setup.start().await;
        let list = async || node.admin().get_json("/console/api/edges").await["edges"].take();
        wait_until("the edge has reported", async || {
            let edges = list().await;
            let mut rows = edges.as_array().unwrap().iter();
            rows.any(|row| row["report"]["id"] != former_id)
        })
        .await;

        let edges = list().await;
        assert_eq!(edges.as_array().unwrap().len(), 1, "{edges}");
        former_id = edges[0]["report"]["id"].clone();
        edge.kill();
    }
}
