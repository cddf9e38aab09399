//! Tests for what the admin reports say about projects, workers, errors and edges, and for how the commands read the
//! reports of other versions.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use glimpse_tests::{Node, Output, Setup, eventually, glimpse, mock_server};
use serde_json::{Value, json};

use crate::{auth::keystone::token_body, edge};

/// Runs a command against a listener that answers every request with `report`.
async fn run_with_report(line: &str, report: &Value) -> Output {
    let body = report.to_string();
    let url = mock_server("server: mock", move |_, _| (200, body.clone())).await;
    let folder = tempfile::tempdir().unwrap();
    let line = format!("{line} --endpoint {url}");
    glimpse(folder.path(), &Vec::from_iter(line.split(' ')), &[]).await
}

fn remove(object: &mut Value, keys: &[&str]) {
    for key in keys {
        object.as_object_mut().unwrap().remove(*key).unwrap();
    }
}

fn assert_has_line(text: &str, words: &str) {
    let mut lines = text.lines();
    let found = lines.any(|line| line.split_whitespace().eq(words.split(' ')));
    assert!(found, "no line {words:?} in:\n{text}");
}

#[tokio::test]
async fn status_reads_other_versions_and_invents_no_number() {
    let node = Node::start().await;
    let mut status = node.admin().get_json("/status").await;
    status["images"]["current"] = json!(false);
    let text = run_with_report("status", &status).await.stdout;
    assert_has_line(
        &text,
        "lost images unknown; `glimpse doctor copies` counts now",
    );
    remove(&mut status, &["commit", "feature_level", "images"]);
    let text = run_with_report("status", &status).await.stdout;
    assert_has_line(&text, "lost images unknown");
    assert_has_line(&text, "images 0");

    let edge = edge::edge_setup(&node.url()).start().await;
    let mut status = edge.admin().get_json("/status").await;
    remove(&mut status, &["commit", "feature_level"]);
    remove(
        &mut status["edge"],
        &["cache_audit", "nova", "corrupt_chunks"],
    );
    status["edge"]["later"] = json!(7);
    let text = run_with_report("status", &status).await.stdout;
    assert_has_line(&text, "corrupt chunks unknown");

    let printed = run_with_report("status -o json", &status).await.stdout;
    let mut printed: Value = serde_json::from_str(&printed).unwrap();
    remove(&mut printed, &["ready"]);
    remove(&mut printed["edge"], &["hit_ratio"]);
    assert_eq!(printed, status);

    remove(&mut status["edge"], &["served_bytes"]);
    let output = run_with_report("status", &status).await;
    output.assert_stderr(1, "served_bytes");
}

#[tokio::test]
async fn project_names_come_from_the_listing_or_else_from_tokens() {
    for (listing_status, other_name) in [(200, "research"), (403, "-")] {
        let token = token_body(json!({"project": {"id": "p", "name": "platform"}}));
        let next = "https://keystone.invalid/v3/projects?limit=1&marker=q";
        let first = json!({"projects": [{"id": "q", "name": "quality"}], "links": {"next": next}});
        let second = json!({"projects": [{"id": "r", "name": "research"}]});
        let keystone = mock_server("x-subject-token: own", move |method, target| match target {
            "/v3/projects?limit=1000" => (listing_status, first.to_string()),
            "/v3/projects?limit=1&marker=q" => (200, second.to_string()),
            _ if method == "POST" => (201, token.to_string()),
            _ => (200, token.to_string()),
        })
        .await;
        let node = Setup::new()
            .set("auth.mode", "keystone")
            .set("auth.keystone.auth_url", keystone)
            .set("auth.keystone.password", "secret")
            .set("limits.user_storage_quota", "1MiB")
            .start()
            .await;
        let client = node.client().with_header("x-auth-token", "token");
        let id = client.create_active(json!({}), "data").await;
        client.create_queued(json!({"owner": "r"})).await;

        let text = eventually("the other project's name", async || {
            let text = node.command_ok(&["usage"]).await;
            text.trim_end().ends_with(other_name).then_some(text)
        })
        .await;
        assert_has_line(&text, "p 1 4 B 4 B 1.00 MiB unlimited platform");
        let found = node
            .admin()
            .get_json("/console/api/images?by=owner&q=platform")
            .await;
        assert_eq!(found["images"][0]["id"], id);
        assert_eq!(found["images"][0]["owner_name"], "platform");

        let anonymous = node.anonymous_admin();
        let space = anonymous.get_json("/console/api/space").await;
        assert!(space["stores"][0]["uploadable_bytes"].is_u64(), "{space}");
        assert!(space.get("projects").is_none(), "{space}");
        anonymous.get("/console/api/edges").await.expect(401);
    }
}

#[tokio::test]
async fn every_worker_has_a_description() {
    let node = Node::start().await;
    for worker in node.admin().get_json("/workers").await.as_array().unwrap() {
        assert!(worker["description"].is_string(), "{}", worker["name"]);
    }
}

#[tokio::test]
async fn error_rate_counts_server_errors_and_no_health_checks() {
    let keystone = mock_server("server: mock", |_, _| (500, String::new())).await;
    let node = Setup::new()
        .set("auth.mode", "keystone")
        .set("auth.keystone.auth_url", keystone)
        .set("auth.keystone.password", "secret")
        .set("auth.keystone.http_request_max_retries", 0)
        .start()
        .await;
    let anonymous = node.client();
    anonymous.get("/versions").await.expect(200);
    anonymous.list("").await.expect(401);
    let user = anonymous.with_header("x-auth-token", "token");
    user.list("").await.expect(503);

    let sample = eventually("a sample with the error", async || {
        let samples = node
            .admin()
            .get_json("/console/api/history?seconds=2")
            .await;
        samples
            .as_array()?
            .last()
            .filter(|sample| sample["errors"] == 1)
            .cloned()
    })
    .await;
    assert_eq!(sample["requests"], 2);
}

#[tokio::test]
async fn idle_edges_report_their_problems_and_only_to_glimpse() {
    let posts = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&posts);
    let other = mock_server("server: mock", move |method, _| {
        counted.fetch_add(usize::from(method == "POST"), Ordering::SeqCst);
        (300, "{}".to_owned())
    })
    .await;
    let _of_other = edge::edge_setup(&other).start().await;

    let node = Setup::trusted().start().await;
    let broken = mock_server("server: mock", |_, _| (503, String::new())).await;
    let url = node.url();
    let _healthy = edge::edge_setup(&url).start().await;
    let setup = edge::edge_setup(&url).set("edge.fallbacks", vec![broken.clone()]);
    let _degraded = setup.start().await;

    eventually("both edges, one with a problem", async || {
        let list = node.admin().get_json("/console/api/edges").await;
        let edges = list["edges"].as_array()?;
        let healthy = edges
            .iter()
            .filter(|edge| edge["report"]["problem_count"] == 0);
        let names_problem = list.to_string().contains(&format!("{broken}: is down"));
        (edges.len() == 2 && healthy.count() == 1 && names_problem).then_some(())
    })
    .await;
    assert_eq!(posts.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn report_of_an_edge_is_bounded_and_replaces_its_previous_one() {
    let node = Node::start().await;
    let long = "ä\n".repeat(1000);
    let report = json!({
        "id": long, "name": long, "host": long, "version": long, "problems": vec![&long; 20], "problem_count": 0,
    });
    for report in [&report, &report, &json!({"id": 1})] {
        let body = json!({"tickets": {}, "edge": report});
        let response = node.client().post("/v2/glimpse/v1/events", body).await;
        response.expect(200);
    }

    let list = node.admin().get_json("/console/api/edges").await;
    assert_eq!(list["edges"].as_array().unwrap().len(), 1);
    assert_eq!(list["edges"][0]["report"]["problem_count"], 20);
    assert!(list["edges"][0]["report"]["peer_bytes"].is_null());
    let text = list.to_string();
    assert!(text.len() < 2500 && !text.contains("\\n"), "{text}");
}

#[tokio::test]
async fn usage_of_an_image_needs_its_id_and_the_token() {
    let node = Node::start().await;
    let id = node
        .client()
        .create_active(json!({}), vec![1_u8; 2048])
        .await;
    let text = node.command_ok(&["usage", &id]).await;
    assert_has_line(&text, "used 2.00 KiB");
    assert_has_line(&text, "downloaded whole under /raw no");

    let stranger = node.anonymous_admin();
    for prefix in ["", "/console/api"] {
        let path = format!("{prefix}/usage/{id}");
        stranger.get(&path).await.expect(401);
    }
    node.admin().get("/usage/debian").await.expect(400);
    assert_eq!(node.command(&["usage", "debian"]).await.code, Some(2));
    let unknown = "71c675ab-d94f-49cd-a114-e12490b328d9";
    assert_eq!(node.command(&["usage", unknown]).await.code, Some(1));
}
