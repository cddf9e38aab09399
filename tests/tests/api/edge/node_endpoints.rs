//! Tests for the endpoints that a node offers to edges: chunks, boot sets, and change notifications based on
//! invalidation tokens (`Glimpse-Ticket`).

use std::time::Duration;

use blake3::hazmat::{HasherExt as _, Mode, merge_subtrees_root};
use glimpse_tests::{Client, Node, Persona, Setup, TestResponse, random_bytes, wait_until};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::cluster;

const MIB: usize = 1 << 20;
const EVENTS: &str = "/v2/glimpse/v1/events";

fn path(id: &str, rest: &str) -> String {
    format!("/v2/images/{id}/glimpse/v1/{rest}")
}

/// Parses a response body into the chunk index, encoding and payload of each frame.
fn parse_frames(mut body: &[u8]) -> Vec<(u32, u8, &[u8])> {
    let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().unwrap());
    let mut all = Vec::new();
    while !body.is_empty() {
        let (bytes, rest) = body[9..].split_at(number(&body[5..9]) as usize);
        all.push((number(&body[..4]), body[4], bytes));
        body = rest;
    }
    all
}

async fn report_boot(client: &Client, id: &str, chunks: Value) -> TestResponse {
    let boot = json!({"chunks": chunks});
    client.post(&path(id, "bootset"), boot).await
}

async fn with_ticket(client: &Client, id: &str) -> TestResponse {
    let request = client.with_header("glimpse-ticket", "?1");
    request.range(id, "bytes=0-0").await
}

async fn fetch_ticket(client: &Client, id: &str) -> String {
    let response = with_ticket(client, id).await.expect(206);
    response.header("glimpse-ticket").unwrap().to_owned()
}

/// An event stream opened by an anonymous caller.
struct EventStream(reqwest::Response);

impl EventStream {
    /// Opens a stream for the given invalidation tokens and asserts that none of them is stale.
    async fn open(node: &Node, tickets: Value) -> Self {
        let request = node.client().call("POST", EVENTS);
        let mut stream = request.json(&json!({"tickets": tickets})).open().await;
        assert_eq!(stream.status(), 200);
        assert_eq!(stream.chunk().await.unwrap().unwrap(), "\n");
        Self(stream)
    }

    /// Returns the next non-empty lines, or `None` when the stream ends.
    async fn next(&mut self) -> Option<String> {
        let lines = async {
            loop {
                let piece = self.0.chunk().await.unwrap()?;
                if !piece.trim_ascii().is_empty() {
                    return String::from_utf8(piece.trim_ascii().into()).ok();
                }
            }
        };
        let lines = tokio::time::timeout(Duration::from_secs(30), lines);
        lines.await.expect("an event or the end")
    }
}

#[tokio::test]
async fn chunks_are_returned_in_requested_order() {
    let node = Node::start().await;
    let client = node.client();
    let (noise, tail) = (random_bytes(2 * MIB, 1), random_bytes(77, 2));
    let text = "an image".repeat(MIB / 8);
    let data = [&noise[..], &vec![0; MIB], text.as_bytes(), &tail].concat();
    let id = client.create_active(json!({}), data).await;
    for _cold_and_warm in 0..2 {
        let response = client.get(&path(&id, "chunks?at=1,4,0,1,2,3")).await;
        let body = response.expect(200).body;
        let got = parse_frames(&body);
        let (first, second) = noise.split_at(MIB);
        let plain = [(1, 0, second), (4, 0, &tail), (0, 0, first), (1, 0, second)];
        assert!(got[..4] == plain && got.len() == 6);
        assert_eq!(got[4], (2, 2, &[][..]));
        assert!(matches!(got[5], (3, 1, bytes) if bytes.len() < 1000));
    }
    let many = format!("chunks?at={}0", "0,".repeat(64));
    for bad in ["chunks", "chunks?at=", "chunks?at=5", "chunks?at=x", &many] {
        client.get(&path(&id, bad)).await.expect(400);
    }
    let empty = client.create_queued(json!({})).await;
    client.get(&path(&empty, "chunks?at=0")).await.expect(204);
}

#[tokio::test]
async fn parts_come_with_hashes_that_give_the_digest() {
    const PART: usize = 16 << 10;
    let node = Node::start().await;
    let client = node.client();
    let (first, tail) = (random_bytes(MIB, 1), random_bytes(PART + 77, 2));
    let data = [&first[..], &vec![0; MIB], &tail].concat();
    let id = client.create_active(json!({}), data).await;

    let query = "chunks?at=2,0,1,2&parts=2,30,1,3";
    let body = client.get(&path(&id, query)).await.expect(200).body;
    let got = parse_frames(&body);
    let kinds = Vec::from_iter(got.iter().map(|(index, coding, _)| (*index, *coding)));
    assert_eq!(kinds, [(2, 5), (0, 5), (1, 2), (2, 0)]);

    // A payload has the hashes of the omitted subtrees, 0 for plain, and the parts.
    let (left, rest) = got[0].2.split_first_chunk::<32>().unwrap();
    assert_eq!((rest[0], &rest[1..]), (0, &tail[PART..]));
    let right = blake3::Hasher::new()
        .set_input_offset(PART as u64)
        .update(&rest[1..])
        .finalize_non_root();
    assert_eq!(
        merge_subtrees_root(left, &right, Mode::Hash),
        blake3::hash(&tail)
    );
    assert!(got[1].2[5 * 32 + 1..] == first[4 * PART..6 * PART]);
    assert!(got[3].2 == &tail[..]);

    for bad in ["", "1", "1,1,1", "0,1", "1,4", "1,x", "10000000000000000,1"] {
        let query = format!("chunks?at=0,2&parts={bad}");
        client.get(&path(&id, &query)).await.expect(400);
    }
}

#[tokio::test]
async fn change_stream_reports_only_visible_images() {
    const CHANGES: &str = "/v2/glimpse/v1/changes?follow=images";
    let node = Setup::trusted()
        .set("api.events.max_streams", 2)
        .start()
        .await;
    let [owner, stranger] = ["a", "b"].map(|project| node.client_of(&Persona::member(project)));
    node.client().get(CHANGES).await.expect(401);
    owner.get("/v2/glimpse/v1/changes").await.expect(400);
    let mut own = EventStream(owner.call("GET", CHANGES).open().await);
    let mut other = stranger.call("GET", CHANGES).open().await;
    owner.get(CHANGES).await.expect(503);

    owner.create_active(json!({}), "secret").await;
    assert_eq!(own.next().await.unwrap(), "images");
    for _first_line_and_heartbeat in 0..2 {
        assert_eq!(other.chunk().await.unwrap().unwrap(), "\n");
    }
}

#[tokio::test]
async fn edge_routes_require_download_permission() {
    let node = Setup::trusted().start().await;
    let [owner, stranger] = ["a", "b"].map(|project| node.client_of(&Persona::member(project)));
    let private = owner.create_active(json!({}), "secret").await;
    let open = json!({"visibility": "community"});
    let withheld = owner.create_active(open, "secret").await;
    let admin = node.client_of(&Persona::admin());
    admin.post_action(&withheld, "deactivate").await.expect(204);
    for (client, id, status) in [
        (&stranger, &private, 404),
        (&stranger, &withheld, 403),
        (&node.client(), &private, 401),
    ] {
        for rest in [
            "manifest",
            "chunks?at=0",
            "chunks?at=7",
            "chunks?at=0&parts=1",
            "chunks?at=0&parts=0",
            "bootset",
        ] {
            client.get(&path(id, rest)).await.expect(status);
        }
        report_boot(client, id, json!([0])).await.expect(status);
        let refused = with_ticket(client, id).await.expect(status);
        assert_eq!(refused.header("glimpse-ticket"), None);
    }
}

#[tokio::test]
async fn disabling_chunk_api_removes_edge_routes() {
    let node = Setup::new().set("api.chunks", false).start().await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    for rest in ["manifest", "chunks?at=0", "bootset", "delta"] {
        client.get(&path(&id, rest)).await.expect(404);
    }
    let none = json!({"tickets": {}});
    client.post(EVENTS, none).await.expect(404);
    let response = with_ticket(&client, &id).await.expect(206);
    assert_eq!(response.header("glimpse-ticket"), None);
    let description = client.get("/openapi.json").await.expect(200).text();
    assert!(!description.contains("{id}/glimpse/v1"));
}

#[tokio::test]
async fn node_keeps_three_boot_recordings_per_project() {
    let setup = Setup::trusted().set("auth.allow_anonymous", true);
    let mut node = setup.start().await;
    let admin = node.client_of(&Persona::admin());
    let public = json!({"visibility": "public"});
    let id = admin.create_active(public, vec![0; 8 * MIB]).await;
    report_boot(&admin, &id, json!([7, 7, 0])).await.expect(200);
    let loud = node.client_of(&Persona::member("loud"));
    for index in 1..7 {
        report_boot(&loud, &id, json!([index])).await.expect(200);
    }
    for bad in [json!([]), json!([8]), json!([-1]), json!("0")] {
        report_boot(&loud, &id, bad).await.expect(400);
    }
    report_boot(&node.client(), &id, json!([0]))
        .await
        .expect(403);
    node.stop().await;
    node.restart().await;
    let admin = node.client_of(&Persona::admin());
    let shown = admin.get_json(&path(&id, "bootset")).await;
    assert_eq!(shown, json!({"boots": [[7, 0], [4], [5], [6]]}));
    let empty = admin.create_queued(json!({})).await;
    report_boot(&admin, &empty, json!([0])).await.expect(409);
}

#[tokio::test]
async fn access_changes_emit_per_image_events() {
    let setup = Setup::trusted().set("api.events.timeout", "30s");
    let policy = setup.folder().join("policy.yaml");
    std::fs::write(&policy, "{}").unwrap();
    let setup = setup.set("auth.policy_file", policy.to_str().unwrap());
    let node = setup.set("auth.reread_interval", "50ms").start().await;
    let admin = node.client_of(&Persona::admin());
    let mut ids = Vec::new();
    let mut tickets = json!({});
    for _ in 0..7 {
        let shared = json!({"visibility": "shared", "licence": "free"});
        let id = admin.create_active(shared, "data").await;
        admin.share(&id, "guest").await.expect(200);
        tickets[&id] = fetch_ticket(&admin, &id).await.into();
        ids.push(id);
    }
    let mut events = EventStream::open(&node, tickets).await;
    for (change, id) in ids.iter().enumerate().take(6) {
        let done = match change {
            0 => admin.remove(id).await,
            1 => admin.post_action(id, "deactivate").await,
            2 => admin.replace(id, "visibility", json!("private")).await,
            3 => admin.replace(id, "owner", json!("other")).await,
            4 => admin.replace(id, "licence", json!("paid")).await,
            _ => {
                admin
                    .delete(&format!("/v2/images/{id}/members/guest"))
                    .await
            }
        };
        assert!(done.status < 300, "{done:?}");
        assert_eq!(events.next().await.as_ref(), Some(id), "{change}");
    }
    std::fs::write(&policy, "download_image: role:admin\n").unwrap();
    assert_eq!(events.next().await.as_ref(), ids.last());
    assert_eq!(events.next().await, None);
}

#[tokio::test]
async fn invalid_event_ticket_reports_image_as_changed() {
    let (node, twin) = tokio::join!(Node::start(), Node::start());
    let client = node.client();
    let absent = Uuid::new_v4().to_string();
    let id = client.create_active(json!({}), "data").await;
    twin.client().create_active(json!({"id": id}), "data").await;
    let other = client.create_active(json!({}), "data").await;
    let plain = client.download(&id).await.expect(200);
    assert_eq!(plain.header("glimpse-ticket"), None);
    let foreign = fetch_ticket(&twin.client(), &id).await;
    let others = fetch_ticket(&client, &other).await;
    for wrong in [&foreign, &others, &"0".repeat(64), &String::new()] {
        for id in [&id, &absent] {
            let response = client.post(EVENTS, json!({"tickets": {id: wrong}})).await;
            assert_eq!(response.expect(200).text(), format!("{id}\n"));
        }
    }
    let many = (0..1025).map(|_| (Uuid::new_v4().to_string(), others.clone()));
    for bad in [Value::from_iter(many), json!({"x\n": ""}), json!([])] {
        let response = client.post(EVENTS, json!({"tickets": bad})).await;
        response.expect(400);
    }
}

#[tokio::test]
async fn event_streams_are_limited_and_end_at_shutdown() {
    let mut node = Setup::new()
        .set("api.events.max_streams", 1)
        .set("api.events.timeout", "30s")
        .set("limits.drain_timeout", "10m")
        .start()
        .await;
    let client = node.client();
    let id = client.create_active(json!({}), "data").await;
    let tickets = json!({&id: fetch_ticket(&client, &id).await});
    let first = EventStream::open(&node, tickets.clone()).await;
    assert_eq!(node.metric("http_event_streams").await, 1.0);
    let none = json!({"tickets": {}});
    client.post(EVENTS, none).await.expect(503);
    drop(first);
    node.wait_for_metric("http_event_streams", |value| value == 0.0)
        .await;
    let mut second = EventStream::open(&node, tickets).await;
    assert!(node.stop().await.success());
    assert_eq!(second.next().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_with_quorum_serves_edge_routes() {
    let (_shared, mut nodes) = cluster::start(3).await;
    let (one, two) = (nodes[0].client(), nodes[1].client());
    let gone = one.create_active(json!({}), "a").await;
    let kept = one.create_active(json!({}), "b").await;
    wait_until("all nodes have said that they know notes", async || {
        report_boot(&one, &kept, json!([0])).await.status == 200
    })
    .await;
    let shown = two.get(&path(&kept, "bootset")).await.expect(200);
    assert_eq!(shown.json(), json!({"boots": [[0]]}));
    let tickets =
        json!({&gone: fetch_ticket(&one, &gone).await, &kept: fetch_ticket(&two, &kept).await});
    let mut events = EventStream::open(&nodes[2], tickets).await;
    one.remove(&gone).await.expect(204);
    assert_eq!(events.next().await, Some(gone));
    nodes[0].kill();
    nodes[1].kill();
    assert_eq!(events.next().await, None);
}
