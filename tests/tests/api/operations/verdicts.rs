//! Tests that the status, the doctor and the metrics say so when clients' requests fail.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use glimpse_tests::{Node, Persona, Setup, assert_contains, mock_http, mock_server, wait_until};
use parking_lot::Mutex;
use serde_json::json;

use crate::edge::edge_setup;

const IMAGE: &str = "00000000-0000-4000-8000-000000000001";

/// Waits until the edge's status has this statement, and checks that the doctor and the metric agree.
async fn wait_for_downloads(edge: &Node, statement: &str, level: f64) {
    edge.wait_for_output(&["edge", "status"], statement).await;
    assert_eq!(edge.metric("edge_downloads_impaired").await, level);
    let doctor = edge.command(&["doctor", "upstream"]).await;
    assert_eq!(doctor.code, Some(i32::from(level == 2.0)), "{doctor:?}");
}

/// Adds the S3 store `bucket`, which passes its probes but has no room while `is_full` is set.
async fn with_bucket(setup: Setup, is_full: &Arc<AtomicBool>) -> Setup {
    let is_full = Arc::clone(is_full);
    let marks = Mutex::new(HashMap::new());
    let url = mock_http(move |request| {
        let reply = |status: u16, body: &str| (status, String::new(), body.as_bytes().to_vec());
        if request.path.len() <= "/b/".len() || request.path.contains('?') {
            return reply(200, "<List><IsTruncated>false</IsTruncated></List>");
        }

        // Every object of these tests has the content `data`.
        let mut marks = marks.lock();
        if request.method != "PUT" {
            return match marks.get(&request.path) {
                Some(mark) => (200, format!("{mark}\r\n"), b"data".to_vec()),
                None => reply(404, ""),
            };
        }
        if is_full.load(Ordering::Relaxed) {
            return reply(507, "");
        }
        let mut lines = request.head.lines();
        let mark = lines.find(|line| line.starts_with("x-amz-meta-")).unwrap();
        marks.insert(request.path.clone(), mark.to_owned());
        reply(200, "")
    })
    .await;
    let store = format!(
        "name = 'bucket'\ntype = 's3'\nretries = 0\n\
         s3 = {{endpoint = '{url}', bucket = 'b', access_key = 'a', secret_key = 's'}}"
    );
    setup.with_store(store.parse().unwrap())
}

#[tokio::test]
async fn outer_edge_says_that_downloads_fail_while_the_node_is_down() {
    let mut node = Setup::trusted().start().await;
    let inner = edge_setup(&node.url()).start().await;
    let outer = edge_setup(&inner.url()).start().await;
    let owner = Persona::member("owner");
    let id = node
        .client_of(&owner)
        .create_active(json!({}), "data")
        .await;
    wait_for_downloads(&outer, "downloads work", 0.0).await;

    node.kill();
    wait_for_downloads(&outer, "downloads fail: an edge further up the chain", 2.0).await;
    wait_for_downloads(&inner, "downloads fail: this edge is offline", 2.0).await;
    outer.client_of(&owner).download(&id).await.expect(503);

    node.restart().await;
    wait_for_downloads(&outer, "downloads work", 0.0).await;
    outer.client_of(&owner).download(&id).await.expect(200);
}

#[tokio::test]
async fn edge_says_that_downloads_fail_while_its_upstream_answers_500() {
    // The version list may fail too, or come from a part of the upstream that still works.
    for failing_paths in ["/", "/v2/"] {
        let is_broken = Arc::new(AtomicBool::new(true));
        let shared = Arc::clone(&is_broken);
        let url = mock_server("server: mock", move |_, path| {
            let fails = shared.load(Ordering::Relaxed) && path.starts_with(failing_paths);
            (if fails { 500 } else { 404 }, "{}".to_owned())
        })
        .await;
        let edge = edge_setup(&url).start().await;

        edge.client().download(IMAGE).await.expect(500);
        wait_for_downloads(&edge, "returned 500 Internal Server Error", 2.0).await;
        assert_eq!(edge.metric("edge_offline").await, 0.0);

        is_broken.store(false, Ordering::Relaxed);
        edge.client().download(IMAGE).await.expect(404);
        wait_for_downloads(&edge, "downloads work", 0.0).await;
    }
}

#[tokio::test]
async fn full_file_store_makes_uploads_fail() {
    let node = Setup::new().set("node.keep_free", "1024TiB").start().await;
    let id = node.client().create_queued(json!({})).await;
    node.client().upload(&id, "data").await.expect(413);

    let cause = "is full: it has room for 0 MiB; add space, delete images or lower node.keep_free";
    node.wait_for_output(&["status"], cause).await;
    assert_contains(&node.command_ok(&["status"]).await, "uploads fail: ");
    assert_eq!(
        node.metric_with_labels("service_impaired", &["uploads"])
            .await,
        2.0
    );
    assert_eq!(node.command(&["doctor", "node"]).await.code, Some(1));
    let summary = node.admin().get_json("/console/api/summary").await;
    assert_eq!(summary["stores"][0]["uploads"]["state"], "fail");
}

#[tokio::test]
async fn server_that_refuses_uploads_is_reported_until_it_takes_one() {
    let is_full = Arc::new(AtomicBool::new(true));
    let node = with_bucket(Setup::new(), &is_full).await.start().await;
    let client = node.client().with_header("x-image-meta-store", "bucket");

    for (status, state, code) in [
        (413, "may_fail", 0),
        (413, "may_fail", 0),
        (413, "fail", 1),
        (204, "work", 0),
    ] {
        is_full.store(status == 413, Ordering::Relaxed);
        let id = node.client().create_queued(json!({})).await;
        client.upload(&id, "data").await.expect(status);
        wait_until("the store's state follows the upload", async || {
            let summary = node.admin().get_json("/console/api/summary").await;
            summary["stores"][0]["uploads"]["state"] == state
        })
        .await;

        let doctor = node.command(&["doctor", "node"]).await;
        assert_eq!(doctor.code, Some(code), "{doctor:?}");
        assert_eq!(
            doctor.stdout.contains("has refused the last"),
            status == 413
        );
    }
}

#[tokio::test]
async fn import_that_misses_one_store_names_it_until_the_image_is_there() {
    let is_full = Arc::new(AtomicBool::new(true));
    let setup = Setup::new().set("import.methods", vec!["glance-direct", "copy-image"]);
    let node = with_bucket(setup, &is_full).await.start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    client.stage(&id, "data").await.expect(204);
    let import = json!({
        "method": {"name": "glance-direct"}, "stores": ["local", "bucket"], "all_stores_must_succeed": false,
    });
    client.import(&id, import).await.expect(202);

    // The status is Glance's, which clients rely on.
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "success");
    let failure = "the import into store bucket failed: the store is full";
    assert_contains(task["message"].as_str().unwrap(), failure);
    assert_contains(&node.command_ok(&["doctor", "workers"]).await, "bucket");
    let listed = node
        .admin()
        .get_json("/console/api/tasks?status=failure")
        .await;
    assert_eq!(listed["ended"][0]["status"], "partial_failure");
    assert_eq!(listed["total_ended"], 1);

    is_full.store(false, Ordering::Relaxed);
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["bucket"]});
    client.import(&id, copy).await.expect(202);
    wait_until("the image is in both stores", async || {
        client.record(&id).await["stores"] == "local,bucket"
    })
    .await;
    assert!(!node.command_ok(&["doctor", "workers"]).await.contains(&id));
}
