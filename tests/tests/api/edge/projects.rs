//! Tests that neither one project with many tokens nor anonymous clients can use up what other callers of an edge need.

use glimpse_tests::{Client, Node, Persona, Setup, random_bytes};
use serde_json::json;

use super::{
    MIB, UpstreamNode, chunk_start_range, owner_client,
    token_expiry::{LARGE, small_edge, start_download},
    wait_for_download_status,
};
use crate::auth::keystone::{MockKeystone, client_with_new_token, token_body};

const EVENTS: &str = "/v2/glimpse/v1/events";

/// A range that spans two chunks, and so always needs a download slot.
const TWO_CHUNKS: &str = "bytes=1048575-1048576";

/// Returns a client of the project `busy` with a token of its own.
fn busy_client(node: &Node) -> Client {
    let client = node.client_of(&Persona::member("busy"));
    client.with_header("x-auth-token", &uuid::Uuid::new_v4().to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn all_tokens_of_project_share_its_download_slots() {
    // The edge learns the project from a Glimpse upstream, or else from the site's Keystone.
    for has_chunk_api in [true, false] {
        let keystone = MockKeystone::start().await;
        keystone.respond_with("200 OK", &token_body(json!({})).to_string());
        let upstream = keystone.setup().set("api.chunks", has_chunk_api);
        let upstream = upstream.start().await;
        let uploader = client_with_new_token(&upstream);
        let data = random_bytes(LARGE, 1);
        let id = uploader.create_active(json!({}), data).await;
        let edge = if has_chunk_api {
            small_edge(&upstream)
        } else {
            keystone
                .setup()
                .set("edge.upstream", upstream.url())
                .set("cache.size", "8MiB")
        };
        let edge = edge.set("limits.concurrent_downloads_per_project", 1);
        let edge = edge.start().await;
        let running = start_download(&client_with_new_token(&edge), &id).await;
        let second = client_with_new_token(&edge);
        let (waited, ()) = tokio::join!(second.range(&id, TWO_CHUNKS), async {
            edge.wait_for_queue("download_limit", 1).await;
            let project = json!({"id": "q", "name": "q", "domain": {"id": "default"}});
            keystone.respond_with(
                "200 OK",
                &token_body(json!({"project": project})).to_string(),
            );
            client_with_new_token(&edge)
                .range(&id, TWO_CHUNKS)
                .await
                .expect(206);
            assert_eq!(edge.waiting_transfers("download_limit").await, 1);
            drop(running);
        });
        waited.expect(206);
    }
}

#[tokio::test]
async fn project_evicts_only_its_own_authorizations() {
    let upstream = UpstreamNode::without_chunk_api().await;
    let edge = upstream
        .edge_setup()
        .set("edge.max_authorizations", 8)
        .start()
        .await;
    let (id, _) = upstream.upload_image(1000, 2).await;
    upstream.admin().share(&id, "busy").await.expect(200);
    owner_client(&edge).download(&id).await.expect(200);
    for _ in 0..30 {
        busy_client(&edge).download(&id).await.expect(200);
    }
    owner_client(&edge).download(&id).await.expect(200);
    assert_eq!(edge.metric("edge_right_questions_total").await, 31.0);
}

#[tokio::test]
async fn boot_recordings_are_limited_per_project() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream
        .edge_setup()
        .set("edge.boot_sets.max_boots", 2)
        .start()
        .await;
    let (id, _) = upstream.upload_image(4 * MIB, 3).await;
    upstream.admin().share(&id, "busy").await.expect(200);
    for _ in 0..3 {
        busy_client(&edge)
            .range(&id, &chunk_start_range(0))
            .await
            .expect(206);
    }
    for chunk in [0, 3, 1] {
        owner_client(&edge)
            .range(&id, &chunk_start_range(chunk))
            .await
            .expect(206);
    }
    let admin = edge.admin();
    admin
        .call("POST", "/boot-sets/learn")
        .send()
        .await
        .expect(200);
    let sets = admin.get("/boot-sets").await.json();
    assert_eq!(sets["boot_sets"][0]["chunks"], json!([0, 3, 1]));
}

#[tokio::test]
async fn one_project_leaves_event_streams_for_others() {
    let setup = Setup::trusted().set("api.events.max_streams", 8);
    let upstream = UpstreamNode::from_setup(setup).await;
    let (id, _) = upstream.upload_image(1000, 5).await;
    upstream.admin().share(&id, "busy").await.expect(200);
    let mut downloads = Vec::new();
    for client in [busy_client(&upstream.node), owner_client(&upstream.node)] {
        let client = client.with_header("glimpse-ticket", "?1");
        downloads.push(client.download(&id).await.expect(200));
    }
    let busy = downloads[0].header("glimpse-subscriber").unwrap();
    let other = downloads[1].header("glimpse-subscriber").unwrap();
    let tickets = json!({"tickets": {&id: downloads[0].header("glimpse-ticket").unwrap()}});
    let altered = busy.replace(".busy", ".idle");
    let both = format!("{busy}, {other}");
    // A project gets its own quarter of the streams, and then the half that is open to all.
    let mut attempts = vec![(busy, 200); 6];
    attempts.extend([
        (busy, 503),
        (altered.as_str(), 503),
        (other, 200),
        (both.as_str(), 200),
    ]);
    let mut streams = Vec::new();
    for (key, status) in attempts {
        let client = upstream
            .node
            .client()
            .with_header("glimpse-subscriber", key);
        streams.push(client.call("POST", EVENTS).json(&tickets).open().await);
        assert_eq!(streams.last().unwrap().status().as_u16(), status, "{key}");
    }
}

#[tokio::test]
async fn anonymous_clients_leave_event_streams_for_edges() {
    let setup = Setup::trusted()
        .with_policy("download_image: \"\"\n")
        .set("auth.allow_anonymous", true)
        .set("api.events.max_streams", 4)
        .set("api.events.timeout", "30s")
        .set("limits.json_timeout", "10m");
    let upstream = UpstreamNode::from_setup(setup).await;
    let edge = upstream.edge_setup().start().await;
    let (id, _) = upstream.upload_image(1000, 4).await;
    let public = json!({"visibility": "public"});
    let public = upstream.admin().create_active(public, "data").await;
    let request = |client: Client| client.with_header("glimpse-ticket", "?1");
    let anonymous = upstream.node.client();
    let download = request(anonymous.clone())
        .download(&public)
        .await
        .expect(200);
    assert_eq!(download.header("glimpse-subscriber"), None);

    // One anonymous client subscribes through the edge with a valid ticket, and another never sends its body.
    let tickets = json!({"tickets": {&public: download.header("glimpse-ticket").unwrap()}});
    let stream = edge
        .client()
        .call("POST", EVENTS)
        .json(&tickets)
        .open()
        .await;
    assert_eq!(stream.status(), 200);
    let fields = "host: node\r\ncontent-length: 9\r\nexpect: 100-continue";
    let mut silent = upstream
        .node
        .send_raw(format!("POST {EVENTS} HTTP/1.1\r\n{fields}\r\n\r\n"))
        .await;
    assert_eq!(silent.read_status().await, 100);
    let forger = anonymous.with_header("glimpse-subscriber", &"0".repeat(64));
    for client in [anonymous, forger] {
        client.post(EVENTS, tickets.clone()).await.expect(503);
    }

    // The edge caches authorizations for ten minutes, so an earlier refusal shows that it was notified.
    owner_client(&edge).download(&id).await.expect(200);
    upstream.admin().remove(&id).await.expect(204);
    wait_for_download_status(&owner_client(&edge), &id, 404).await;

    // The edge passes its subscriber key on, but not to anonymous callers.
    for (client, gets_key) in [(owner_client(&edge), true), (edge.client(), false)] {
        let download = request(client).download(&public).await.expect(200);
        assert_eq!(download.header("glimpse-subscriber").is_some(), gets_key);
    }
}

#[tokio::test]
async fn project_evicts_only_its_own_images() {
    let mut upstream = Setup::trusted().start().await;
    let edge = super::edge_setup(&upstream.url()).set("auth.mode", "trusted-headers");
    let edge = edge.set("edge.max_images", 6).start().await;
    let mut downloaded = Vec::new();
    let busy = std::iter::repeat_with(|| Persona::member("busy")).take(20);
    for persona in [Persona::member("modest"), Persona::admin()]
        .into_iter()
        .chain(busy)
    {
        let data = random_bytes(1000, downloaded.len() as u64);
        let id = upstream
            .client_of(&persona)
            .create_active(json!({}), data)
            .await;
        edge.client_of(&persona).download(&id).await.expect(200);
        downloaded.push((persona, id));
    }
    upstream.kill();
    for (persona, id) in &downloaded[..2] {
        edge.client_of(persona).download(id).await.expect(200);
    }
}
