//! Tests what a node sends and records for requests that follow each other on one connection.

mod changes;
mod connections;
mod reader;

use std::time::{Duration, Instant};

use glimpse_tests::{Node, Persona, Setup, eventually};
use serde_json::{Value, json};

use self::reader::{MIB, Reader, Response, any_image, identity_headers, warm_image};
use crate::operations::{traces::Collector, usage::last_use};

const REQUEST_ID: &str = "X-OpenStack-Request-ID: req-same\r\n";

fn assert_same(repeated: &Response, first: &Response) {
    let undated = |response: &Response| {
        let date = response.header("date").unwrap();
        assert!(date.len() == 29 && date.ends_with(" GMT"), "{date}");
        response.head.replace(date, "")
    };
    assert_eq!(undated(repeated), undated(first));
    assert!(repeated.body == first.body, "{}", repeated.head);
}

#[tokio::test]
async fn ranges_match_those_of_new_connections() {
    // Without a memory tier, large ranges are sent from the cache's files.
    for setup in [Setup::new(), Setup::on_disk().set("cache.memory", 0)] {
        let node = setup.start().await;
        let (id, data) = any_image(&node).await;
        let mut reader = Reader::for_download(&node, &id, REQUEST_ID).await;
        let mut cases = vec![
            ("bytes=-10".to_owned(), data.len() - 10..data.len()),
            (format!("bytes={}-", 3 * MIB - 1), 3 * MIB - 1..data.len()),
            (
                format!("BYTES={}-{}", 3 * MIB, u64::MAX),
                3 * MIB..data.len(),
            ),
        ];
        for start in [0, 1, MIB - 1, MIB, 2 * MIB - 4000, 2 * MIB, 2 * MIB + 1] {
            for length in [1, 4096, 64 << 10, MIB] {
                let range = format!("bytes={start}-{}", start + length - 1);
                cases.push((range, start..start + length));
            }
        }
        reader.get_ok().await;
        for (range, bytes) in cases {
            let response = reader.range(&range).await;
            let mut new = Reader::for_download(&node, &id, REQUEST_ID).await;
            assert_same(&response, &new.range(&range).await);
            assert!(response.body == data[bytes], "{range}");
        }
    }
}

#[tokio::test]
async fn long_or_invalid_range_keeps_connection_usable() {
    let node = Node::start().await;
    let (id, _) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, REQUEST_ID).await;
    for (range, status) in [
        ("bytes=0-1048576", 206),
        ("bytes=0-", 206),
        ("bytes = 0-1", 206),
        ("bytes=0-1,5-6", 400),
        ("bytes=9-1", 416),
        ("bytes=99999999-", 416),
        ("pages=0-1", 416),
    ] {
        reader.get_ok().await;
        let response = reader.range(range).await;
        assert_eq!(response.status, status);
        let mut new = Reader::for_download(&node, &id, REQUEST_ID).await;
        assert_same(&response, &new.range(range).await);
    }
}

#[tokio::test]
async fn each_show_gets_its_own_request_id() {
    let node = Node::start().await;
    let id = node
        .client()
        .create_queued(json!({"name": "\"é\"", "a": "b"}))
        .await;
    let mut reader = Reader::for_show(&node, &id, REQUEST_ID).await;
    let mut new = Reader::for_show(&node, &id, REQUEST_ID).await;
    assert_same(&reader.get_ok().await, &new.get().await);

    reader.headers = REQUEST_ID.replace("req-same", "other");
    let response = reader.get().await;
    assert_eq!(response.header("x-openstack-request-id"), Some("req-other"));
    reader.headers = REQUEST_ID.replace("same", &"x".repeat(1000));
    assert_eq!(reader.get().await.status, 431);

    let mut reader = Reader::for_show(&node, &id, "").await;
    let responses = [reader.get_ok().await, reader.get().await];
    let [first, second] = responses
        .each_ref()
        .map(|response| response.header("x-openstack-request-id"));
    assert!(first != second && second.unwrap().len() == 40);
}

#[tokio::test]
async fn range_is_counted_logged_and_traced() {
    const COUNTERS: [(&str, f64); 5] = [
        ("http_requests_total", 1.0),
        ("http_request_duration_seconds_count", 1.0),
        ("cache_hits_total", 1.0),
        ("cache_misses_total", 0.0),
        ("download_bytes_total", 4096.0),
    ];
    let collector = Collector::start().await;
    let node = collector.attach(Setup::trusted(), 1.0).start().await;
    let owner = Persona::member("p");
    let (id, _) = warm_image(&node, &owner, json!({})).await;
    let mut reader = Reader::for_download(&node, &id, &identity_headers(&owner)).await;
    reader.get_ok().await;
    let mut expected = Vec::new();
    for (name, step) in COUNTERS {
        expected.push((name, node.metric(name).await + step));
    }
    let response = reader.get().await;
    for (name, value) in expected {
        assert_eq!(node.metric(name).await, value, "{name}");
    }

    let request = response.header("x-openstack-request-id").unwrap();
    let line: Value = eventually("the request is logged", async || {
        let log = node.log();
        serde_json::from_str(log.lines().find(|line| line.contains(request))?).ok()
    })
    .await;
    let fields = json!({
        "http.method": "GET", "http.route": "/v2/images/{id}/file", "http.status": 206, "http.bytes": 4096,
        "outcome": "complete", "cache": "hit", "project.id": "p", "image.id": id, "client.address": "127.0.0.1",
    });
    for (key, value) in fields.as_object().unwrap() {
        assert_eq!(&line[key], value, "{line}");
    }
    let span = eventually("the span is exported", async || {
        let mut spans = collector.spans().into_iter();
        spans.find(|span| {
            span.attributes
                .get("request.id")
                .is_some_and(|id| id == request)
        })
    })
    .await;
    assert_eq!(span.name, "GET /v2/images/{id}/file");
    assert_eq!(span.attributes["cache"], "hit");
    let path = format!("/v2/cache/explain/{request}");
    let explained = node.client_of(&Persona::admin()).get(&path).await;
    assert_eq!(explained.expect(200).json()["explained"][0]["held"], 1);
}

#[tokio::test]
async fn range_misses_after_cache_is_cleared() {
    let node = Node::start().await;
    let (id, data) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    reader.get_ok().await;
    node.client().delete("/v2/cache").await.expect(204);
    let requests = node.metric("http_requests_total").await;
    let response = reader.get().await;
    assert!(response.body == data[100..4196]);
    assert_eq!(response.header("cache-status"), Some("glimpse; fwd=miss"));
    assert_eq!(node.metric("http_requests_total").await, requests + 1.0);
    reader.get_ok().await;
}

#[tokio::test]
async fn range_needs_download_permit() {
    let setup = Setup::new()
        .set("limits.concurrent_downloads", 1)
        .set("limits.concurrent_downloads_per_project", 1);
    let node = setup.start().await;
    let large = node
        .client()
        .create_active(json!({}), vec![0_u8; 48 * MIB])
        .await;
    let (id, _) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    reader.get_ok().await;
    let stalled = node.stalled_download(&large).await;
    let (waited, ()) = tokio::join!(reader.get(), async {
        node.wait_for_queue("download_limit", 1).await;
        drop(stalled);
    });
    assert_eq!(waited.status, 206);
}

#[tokio::test]
async fn range_counts_against_project_limit() {
    let setup = Setup::trusted()
        .set("limits.concurrent_downloads", 2)
        .set("limits.concurrent_downloads_per_project", 1);
    let node = setup.start().await;
    let busy = Persona::member("busy");
    let other = Persona::member("other");
    let large = node
        .client_of(&busy)
        .create_active(json!({}), vec![0_u8; 48 * MIB])
        .await;
    let (id, _) = warm_image(&node, &Persona::admin(), json!({"visibility": "public"})).await;
    let mut limited = Reader::for_download(&node, &id, &identity_headers(&busy)).await;
    let mut unaffected = Reader::for_download(&node, &id, &identity_headers(&other)).await;
    limited.get_ok().await;
    unaffected.get_ok().await;

    let mut stalled = Reader::for_download(&node, &large, &identity_headers(&busy)).await;
    let request = stalled.request("bytes=0-");
    assert!(stalled.connection.send(request).await);
    let head = stalled.connection.read_head().await.unwrap();
    assert!(head.starts_with("HTTP/1.1 206"), "{head}");
    let (waited, ()) = tokio::join!(limited.get(), async {
        node.wait_for_queue("download_limit", 1).await;
        unaffected.get_ok().await;
        drop(stalled);
    });
    assert_eq!(waited.status, 206);
}

#[tokio::test]
async fn ranges_update_image_last_use() {
    let node = Node::start().await;
    let (id, _) = any_image(&node).await;
    let mut reader = Reader::for_download(&node, &id, "").await;
    reader.get_ok().await;
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let before = last_use(&node, &id).await;
        reader.get_ok().await;
        if last_use(&node, &id).await != before {
            break;
        }
        assert!(Instant::now() < deadline, "the last use does not advance");
    }
}
