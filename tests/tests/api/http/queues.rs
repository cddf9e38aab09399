//! Tests that a transfer over a concurrency limit waits for its turn.

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{
    Node, Persona, RawConnection, Setup, Signal, exchange, random_bytes, wait_until,
};
use rustix::process::{Resource, getrlimit, setrlimit};
use serde_json::json;

use crate::edge::edge_setup;

const UPLOADS: &str = "upload_limit";
const DOWNLOADS: &str = "download_limit";

/// An image of this size stalls a download that is not read, because it exceeds the socket buffers.
const LARGE: usize = 32 << 20;

const BURST: usize = 2000;

async fn node_with_single_slots() -> Node {
    let setup = Setup::trusted().set("limits.concurrent_uploads", 1);
    setup.set("limits.concurrent_downloads", 1).start().await
}

fn allow_many_connections() {
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).unwrap();
}

fn request_head(project: &str, line: &str, headers: &str) -> String {
    let mut head = format!("{line} HTTP/1.1\r\nhost: a\r\n");
    for (name, value) in Persona::member(project).headers() {
        head += &format!("{name}: {value}\r\n");
    }
    format!("{head}{headers}\r\n")
}

async fn send_head(node: &Node, head: &str) -> RawConnection {
    let mut connection = RawConnection::connect(&node.address()).await;
    assert!(connection.send(head).await);
    connection
}

async fn create_image(node: &Node, project: &str) -> String {
    let client = node.client_of(&Persona::member(project));
    client.create_queued(json!({})).await
}

/// Announces an upload of four bytes. The node responds with 100 when it begins to read them.
async fn announce_upload(node: &Node, project: &str, id: &str) -> RawConnection {
    let line = format!("PUT /v2/images/{id}/file");
    let headers =
        "content-type: application/octet-stream\r\ncontent-length: 4\r\nexpect: 100-continue\r\n";
    send_head(node, &request_head(project, &line, headers)).await
}

async fn hold_upload_slot(node: &Node, project: &str) -> RawConnection {
    let id = create_image(node, project).await;
    let mut upload = announce_upload(node, project, &id).await;
    assert_eq!(upload.read_status().await, 100);
    upload
}

async fn finish_upload(upload: &mut RawConnection) {
    assert!(upload.send("data").await);
    assert_eq!(upload.read_status().await, 204);
}

/// Sends a GET for `rest`, which is a path below `/v2/images/`.
async fn begin_get(server: &Node, project: &str, rest: &str) -> RawConnection {
    let line = format!("GET /v2/images/{rest}");
    send_head(server, &request_head(project, &line, "")).await
}

/// Uploads a large image to `origin`, and stalls a download of it from `server`.
async fn hold_download_slot(origin: &Node, server: &Node) -> (String, RawConnection) {
    let client = origin.client_of(&Persona::member("a"));
    let id = client.create_active(json!({}), vec![0_u8; LARGE]).await;
    let mut download = begin_get(server, "a", &format!("{id}/file")).await;
    assert_eq!(download.read_status().await, 200);
    (id, download)
}

#[tokio::test]
async fn forty_uploads_of_one_project_all_succeed() {
    let setup = Setup::trusted().set("limits.concurrent_uploads_per_project", 1);
    let node = setup.start().await;
    let client = node.client_of(&Persona::member("a"));
    let mut images = Vec::new();
    for seed in 0..40 {
        images.push((create_image(&node, "a").await, random_bytes(200_000, seed)));
    }

    let mut first = hold_upload_slot(&node, "a").await;
    let uploads = images
        .iter()
        .map(|(id, data)| client.upload(id, data.clone()));
    let (responses, ()) = tokio::join!(join_all(uploads), async {
        node.wait_for_queue(UPLOADS, 40).await;
        finish_upload(&mut first).await;
    });

    assert!(responses.iter().all(|response| response.status == 204));
    for (id, data) in &images {
        assert!(client.download(id).await.expect(200).body == *data);
    }
}

#[tokio::test]
async fn projects_take_turns() {
    let node = node_with_single_slots().await;
    let mut first = hold_upload_slot(&node, "a").await;
    let mut uploads = Vec::new();
    for project in ["a", "a", "a", "b", "b"] {
        let id = create_image(&node, project).await;
        uploads.push(announce_upload(&node, project, &id).await);
        node.wait_for_queue(UPLOADS, uploads.len()).await;
    }

    finish_upload(&mut first).await;
    for next in [0, 3, 1, 4, 2] {
        assert_eq!(uploads[next].read_status().await, 100);
        finish_upload(&mut uploads[next]).await;
    }
}

#[tokio::test]
async fn waiting_upload_is_not_read_and_is_checked_again() {
    let node = node_with_single_slots().await;
    let admin = node.client_of(&Persona::admin());
    let mut first = hold_upload_slot(&node, "a").await;
    let id = create_image(&node, "a").await;
    let mut upload = announce_upload(&node, "a", &id).await;
    node.wait_for_queue(UPLOADS, 1).await;

    assert_eq!(admin.show(&id).await.field("status"), "queued");
    admin.replace(&id, "owner", json!("b")).await.expect(200);
    finish_upload(&mut first).await;
    // No 100 precedes the refusal, so the node has never asked for the body.
    assert_eq!(upload.read_status().await, 404);
}

#[tokio::test]
async fn waiting_download_loses_withdrawn_access() {
    let node = node_with_single_slots().await;
    let owner = node.client_of(&Persona::member("a"));
    let deleted = owner.create_active(json!({}), "data").await;
    let deactivated = owner.create_active(json!({}), "data").await;
    let unshared = owner.create_active(json!({}), "data").await;
    owner.share(&unshared, "b").await.expect(200);
    let (_, held) = hold_download_slot(&node, &node).await;
    let mut downloads = Vec::new();
    for (project, id, status) in [
        ("a", &deleted, 404),
        ("a", &deactivated, 403),
        ("b", &unshared, 404),
    ] {
        for route in ["file", "glimpse/v1/manifest", "glimpse/v1/chunks?at=0"] {
            downloads.push((
                begin_get(&node, project, &format!("{id}/{route}")).await,
                status,
            ));
        }
    }
    node.wait_for_queue(DOWNLOADS, downloads.len()).await;

    owner.remove(&deleted).await.expect(204);
    owner
        .post_action(&deactivated, "deactivate")
        .await
        .expect(204);
    let member = format!("/v2/images/{unshared}/members/b");
    owner.call("DELETE", &member).send().await.expect(204);
    drop(held);
    for (mut download, status) in downloads {
        assert_eq!(download.read_status().await, status);
    }
}

#[tokio::test]
async fn waiting_download_on_edge_loses_withdrawn_access() {
    let upstream = Setup::trusted().start().await;
    let edge = edge_setup(&upstream.url()).set("limits.concurrent_downloads", 1);
    let edge = edge.start().await;
    let (id, held) = hold_download_slot(&upstream, &edge).await;
    let mut download = begin_get(&edge, "a", &format!("{id}/file")).await;
    edge.wait_for_queue(DOWNLOADS, 1).await;

    let owner = edge.client_of(&Persona::member("a"));
    owner.post_action(&id, "deactivate").await.expect(204);
    drop(held);
    assert_eq!(download.read_status().await, 403);
}

#[tokio::test]
async fn disconnected_clients_do_not_block_queue() {
    let node = node_with_single_slots().await;
    let client = node.client_of(&Persona::member("a"));
    let (large, _held) = hold_download_slot(&node, &node).await;
    let download = begin_get(&node, "a", &format!("{large}/file")).await;
    node.wait_for_queue(DOWNLOADS, 1).await;
    drop(download);
    node.wait_for_queue(DOWNLOADS, 0).await;

    // Uploads leave before their turn too, although the node reads nothing from them.
    let mut first = hold_upload_slot(&node, "a").await;
    let id = create_image(&node, "a").await;
    let announced = announce_upload(&node, "a", &id).await;
    let line = format!("PUT /v2/images/{id}/file");
    let headers = "content-type: application/octet-stream\r\ncontent-length: 1000000\r\n";
    let mut begun = send_head(&node, &request_head("a", &line, headers)).await;
    assert!(begun.send(random_bytes(50_000, 1)).await);
    let mut patient = announce_upload(&node, "a", &id).await;
    node.wait_for_queue(UPLOADS, 3).await;
    drop((announced, begun));
    node.wait_for_queue(UPLOADS, 1).await;
    assert_eq!(node.metric("upload_refused_total").await, 0.0);

    finish_upload(&mut first).await;
    assert_eq!(patient.read_status().await, 100);
    finish_upload(&mut patient).await;
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

/// Returns the status of a health check on a new connection.
async fn healthcheck_status(server: &Node) -> u16 {
    let request = "GET /healthcheck HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    exchange(&server.address(), request).await.0
}

async fn wait_for_free_connection(server: &Node) {
    wait_until("a free connection", async || {
        healthcheck_status(server).await == 200
    })
    .await;
}

/// Allows one download, and few connections in total and from one address. Idle connections stay open.
fn with_few_connections(setup: Setup) -> Setup {
    setup
        .set("limits.concurrent_downloads", 1)
        .set("limits.connections", 16)
        .set("limits.connections_per_peer", 16)
        .set("limits.header_timeout", "10m")
}

/// Queues more downloads on `server` than it allows connections, and checks that it still serves others.
async fn check_waiting_downloads_leave_connections(origin: &Node, server: &Node) {
    let admin = origin.client_of(&Persona::admin());
    let public = json!({"visibility": "public"});
    // An edge needs no slot for an image of one cached chunk.
    let data = random_bytes((1 << 20) + 1, 1);
    let id = admin.create_active(public, data.clone()).await;
    let (_, held) = hold_download_slot(origin, server).await;
    let mut downloads = Vec::new();
    for project in [["a"; 12], ["b"; 12]].concat() {
        downloads.push(begin_get(server, project, &format!("{id}/file")).await);
        server.wait_for_queue(DOWNLOADS, downloads.len()).await;
    }

    assert_eq!(healthcheck_status(server).await, 200);
    let third = server.client_of(&Persona::member("c"));
    third.list("").await.expect(200);
    downloads.push(begin_get(server, "c", &format!("{id}/file")).await);
    server.wait_for_queue(DOWNLOADS, downloads.len()).await;

    // The clients keep their connections after their turn.
    drop(held);
    let data = &data;
    join_all(downloads.iter_mut().map(|download| async move {
        assert_eq!(download.read_status().await, 200);
        assert!(download.read_body(data.len()).await == data[..]);
    }))
    .await;
    wait_for_free_connection(server).await;
}

#[tokio::test]
async fn waiting_downloads_leave_connections_to_others() {
    let node = with_few_connections(Setup::trusted()).start().await;
    check_waiting_downloads_leave_connections(&node, &node).await;
}

#[tokio::test]
async fn waiting_downloads_on_edge_leave_connections_to_others() {
    let upstream = Setup::trusted().start().await;
    let edge = with_few_connections(edge_setup(&upstream.url()));
    check_waiting_downloads_leave_connections(&upstream, &edge.start().await).await;
}

/// Starts an edge that allows four connections.
async fn small_edge(upstream: &Node) -> Node {
    let edge = edge_setup(&upstream.url()).set("limits.connections", 4);
    edge.start().await
}

#[tokio::test]
async fn uploads_that_wait_upstream_leave_connections_of_edge_to_others() {
    let upstream = node_with_single_slots().await;
    let edge = small_edge(&upstream).await;
    let id = create_image(&upstream, "a").await;
    let _held = hold_upload_slot(&upstream, "a").await;
    let mut uploads = Vec::new();
    for _ in 0..4 {
        uploads.push(announce_upload(&edge, "a", &id).await);
    }
    upstream.wait_for_queue(UPLOADS, 4).await;

    wait_for_free_connection(&edge).await;
    assert_eq!(upstream.waiting_transfers(UPLOADS).await, 4);
}

#[tokio::test]
async fn downloads_that_wait_upstream_leave_connections_of_edge_to_others() {
    let upstream = node_with_single_slots().await;
    let edge = small_edge(&upstream).await;
    let (id, _held) = hold_download_slot(&upstream, &upstream).await;
    let mut downloads = Vec::new();
    for _ in 0..4 {
        downloads.push(begin_get(&edge, "a", &format!("{id}/file")).await);
    }
    // The downloads share one authorization check, which needs a download slot.
    upstream.wait_for_queue(DOWNLOADS, 1).await;

    wait_for_free_connection(&edge).await;
    assert_eq!(upstream.waiting_transfers(DOWNLOADS).await, 1);
}

#[tokio::test]
async fn full_queue_refuses_only_its_project() {
    allow_many_connections();
    let node = node_with_single_slots().await;
    let _first = hold_upload_slot(&node, "a").await;
    let id = create_image(&node, "a").await;
    let mut uploads = Vec::new();
    for _ in 0..1024 {
        uploads.push(announce_upload(&node, "a", &id).await);
    }
    node.wait_for_queue(UPLOADS, 1024).await;

    let client = node.client_of(&Persona::member("a"));
    let refused = client.upload(&id, "data").await.expect(503);
    assert!(refused.header("retry-after").is_some());
    let other = create_image(&node, "b").await;
    let _waiting = announce_upload(&node, "b", &other).await;
    node.wait_for_queue(UPLOADS, 1025).await;
    assert_eq!(node.metric("upload_refused_total").await, 1.0);
}

#[tokio::test]
async fn stop_refuses_waiting_downloads() {
    let mut node = node_with_single_slots().await;
    let (large, held) = hold_download_slot(&node, &node).await;
    let mut download = begin_get(&node, "a", &format!("{large}/file")).await;
    node.wait_for_queue(DOWNLOADS, 1).await;

    node.terminate();
    assert_eq!(download.read_status().await, 503);
    drop((held, download));
    assert!(node.wait_for_exit().await.success());
}

#[tokio::test]
async fn stop_during_an_upload_refuses_only_waiting_uploads() {
    let mut node = node_with_single_slots().await;
    let (large, held) = hold_download_slot(&node, &node).await;
    let mut running = hold_upload_slot(&node, "a").await;
    let id = create_image(&node, "a").await;
    let mut upload = announce_upload(&node, "a", &id).await;
    let mut download = begin_get(&node, "a", &format!("{large}/file")).await;
    node.wait_for_queue(UPLOADS, 1).await;
    node.wait_for_queue(DOWNLOADS, 1).await;

    node.terminate();
    assert_eq!(upload.read_status().await, 503);
    drop(held);
    assert_eq!(download.read_status().await, 200);
    finish_upload(&mut running).await;
    drop((upload, download, running));
    assert!(node.wait_for_exit().await.success());
}

/// Restores the default of the one limit that [`Setup`] turns off.
fn with_default_limits(setup: Setup) -> Setup {
    setup.set("limits.max_scheduling_delay", "1s")
}

/// Connects first and then sends all requests, so that they arrive together.
async fn begin_burst(server: &Node, id: &str) -> Vec<RawConnection> {
    allow_many_connections();
    let mut connections = Vec::new();
    for _ in 0..BURST {
        connections.push(RawConnection::connect(&server.address()).await);
    }
    let head = request_head("a", &format!("GET /v2/images/{id}/file"), "");
    for connection in &mut connections {
        assert!(connection.send(&head).await);
    }
    connections
}

async fn assert_all_receive(connections: Vec<RawConnection>, data: &Bytes) {
    let downloads = connections.into_iter().map(|mut connection| async move {
        assert_eq!(connection.read_status().await, 200);
        assert!(connection.read_body(data.len()).await == data[..]);
    });
    join_all(downloads).await;
}

#[tokio::test]
async fn burst_of_downloads_succeeds_with_default_limits() {
    let node = with_default_limits(Setup::trusted()).start().await;
    let data = random_bytes(20_000, 1);
    let client = node.client_of(&Persona::member("a"));
    let id = client.create_active(json!({}), data.clone()).await;
    assert_all_receive(begin_burst(&node, &id).await, &data).await;
}

#[tokio::test]
async fn burst_of_downloads_succeeds_on_edge_with_default_limits() {
    let upstream = Setup::trusted().start().await;
    let edge = with_default_limits(edge_setup(&upstream.url()))
        .start()
        .await;
    let (owner, data) = (Persona::member("a"), random_bytes(20_000, 1));
    let id = upstream
        .client_of(&owner)
        .create_active(json!({}), data.clone())
        .await;
    let line = format!("HEAD /v2/images/{id}/file");
    let mut authorized = send_head(&edge, &request_head("a", &line, "")).await;
    assert_eq!(authorized.read_status().await, 200);

    // While the upstream is suspended no download can finish, so all beyond the project's 512 must wait.
    upstream.signal(Signal::STOP);
    let connections = begin_burst(&edge, &id).await;
    edge.wait_for_queue(DOWNLOADS, BURST - 512).await;
    upstream.signal(Signal::CONT);
    assert_all_receive(connections, &data).await;
}
