//! Tests that a node or an edge that is told to stop lets uploads finish while they make progress. Meanwhile it
//! leaves its clients to another server, or serves them if it is alone.

use std::time::Duration;

use futures_util::stream;
use glimpse_tests::{
    Database, Node, RawConnection, Setup, assert_contains, eventually, exchange, random_bytes,
    wait_until,
};
use serde_json::json;
use tokio::{net::TcpStream, time::sleep};

use crate::cluster::{
    durable_uploads::{nodes_with_copy, start_two},
    start_each, with_long_election_timeout,
};

/// The size of an upload. A test that sends a piece for each poll fails before the data runs out.
const SIZE: usize = 4 << 20;
const PIECE: usize = 1 << 10;

/// The message with which a process begins to wait.
const WAITING: &str = "waiting for uploads";

/// How long an upload continues to show that the drain timeout of [`with_short_drain`] does not end it.
const BEYOND_DRAIN: Duration = Duration::from_secs(10);

/// Shortens the time for downloads and for pauses, but leaves uploads more time than a test may take.
fn with_short_drain(setup: Setup) -> Setup {
    setup
        .set("limits.drain_timeout", "6s")
        .set("limits.upload_shutdown_timeout", "10m")
}

/// Makes a stop wait for a stalled upload, and for any other request, longer than a test may take.
fn with_long_drain(setup: Setup) -> Setup {
    setup
        .set("limits.drain_timeout", "10m")
        .set("limits.upload_idle_timeout", "10m")
}

fn edge_of(upstream: &Node) -> Setup {
    Setup::new()
        .set("edge.upstream", upstream.url())
        .set("edge.health_timeout", "1m")
}

/// Begins an upload that lacks one byte, and returns its image and its connection.
async fn begin_stalled_upload(server: &Node) -> (String, RawConnection) {
    let id = server.client().create_queued(json!({})).await;
    let connection = server.stalled_upload(&id, 4).await;
    (id, connection)
}

async fn finish_stalled_upload(connection: &mut RawConnection) {
    assert!(connection.send("d").await);
    let head = connection.read_head().await.expect("a response");
    assert!(head.starts_with("HTTP/1.1 204"), "{head}");
}

/// Waits until a stopping server that is alone has given up looking for a substitute, and so refuses new uploads.
async fn wait_for_refused_upload(server: &Node) {
    let client = server.client();
    wait_until("the server refuses uploads", async || {
        let id = client.create_queued(json!({})).await;
        let response = client.upload(&id, "data").await;
        response.text().contains("is stopping")
    })
    .await;
}

/// An upload in chunks without a length, as Nova and Cinder send it.
struct Upload {
    connection: RawConnection,
    id: String,
    data: bytes::Bytes,
    sent: usize,
}

impl Upload {
    async fn begin(node: &Node, target: &str, size: usize) -> Self {
        let client = node.client();
        let data = random_bytes(size, 1);
        let id = client.create_queued(json!({})).await;
        let mut connection = RawConnection::connect(&node.address()).await;
        let head = format!(
            "PUT /v2/images/{id}/{target} HTTP/1.1\r\nhost: a\r\n\
             content-type: application/octet-stream\r\ntransfer-encoding: chunked\r\n\r\n"
        );
        assert!(connection.send(head).await);
        let mut upload = Self {
            connection,
            id,
            data,
            sent: 0,
        };
        assert!(upload.send(64 << 10).await);
        let status = if target == "file" {
            "saving"
        } else {
            "uploading"
        };
        client.wait_for_status(&upload.id, status).await;
        upload
    }

    /// Sends the next `length` bytes. Returns false if the connection is closed.
    async fn send(&mut self, length: usize) -> bool {
        let piece = &self.data[self.sent..self.sent + length];
        self.sent += length;
        let chunk = [format!("{length:x}\r\n").as_bytes(), piece, &b"\r\n"[..]].concat();
        self.connection.send(chunk).await
    }

    /// Sends a piece of `length` bytes after each `interval`, until `condition` is met.
    async fn send_until(&mut self, length: usize, interval: Duration, condition: impl Future) {
        let sending = async {
            let mut ticks = tokio::time::interval(interval);
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            let mut condition = std::pin::pin!(condition);
            loop {
                tokio::select! {
                    _ = &mut condition => return,
                    _ = ticks.tick() => {}
                }
                // The condition or the response shows whether the connection was closed.
                self.send(length).await;
            }
        };
        let sent = tokio::time::timeout(Duration::from_secs(50), sending).await;
        sent.expect("the condition is met");
    }

    async fn trickle_until(&mut self, condition: impl Future) {
        self.send_until(PIECE, Duration::from_millis(50), condition)
            .await;
    }

    async fn finish(&mut self) {
        assert!(self.send(self.data.len() - self.sent).await);
        assert!(self.connection.send("0\r\n\r\n").await);
        let head = self.connection.read_head().await.expect("a response");
        assert!(head.starts_with("HTTP/1.1 204"), "{head}");
    }
}

/// Stops `node`, and continues the upload beyond `limits.drain_timeout`.
async fn stop_and_outlast_drain(node: &Node, upload: &mut Upload) {
    node.terminate();
    upload.trickle_until(wait_for_refused_upload(node)).await;
    upload.trickle_until(sleep(BEYOND_DRAIN)).await;
}

#[tokio::test]
async fn stopping_server_serves_everything_but_new_uploads() {
    let upstream = Node::start().await;
    let database = Database::sqlite().migrated();
    let on_database = Setup::new().with_database(&database);
    for setup in [Setup::new(), on_database, edge_of(&upstream)] {
        let mut server = with_long_drain(setup).start().await;
        let active = server.client().create_active(json!({}), "data").await;
        let staged = server.client().create_queued(json!({})).await;
        server.client().stage(&staged, "data").await.expect(204);
        let (running, mut connection) = begin_stalled_upload(&server).await;
        server.terminate();
        wait_for_refused_upload(&server).await;

        // A load balancer must keep its only server, but a rolling restart must not take it for restarted.
        let client = server.client();
        client.get("/healthcheck").await.expect(200);
        server.admin().get("/ready").await.expect(503);

        assert_eq!(client.download(&active).await.expect(200).text(), "data");
        client.import_staged(&staged).await.expect(202);
        client.wait_for_status(&staged, "active").await;

        let late = client.create_queued(json!({})).await;
        let refused = client.upload(&late, "data").await.expect(503);
        assert_contains(&refused.text(), "is stopping");
        client.stage(&late, "data").await.expect(503);
        // After a 503, a client that streams its file would send only the rest of it.
        let pieces = stream::iter([random_bytes(PIECE, 1)]);
        let streamed = client.upload_chunked(&late, pieces).await;
        assert!(streamed.status != 503 && streamed.text().contains("is stopping"));
        assert_eq!(client.show(&late).await.field("status"), "queued");

        // Nova reads the record after its upload, possibly on a new connection.
        finish_stalled_upload(&mut connection).await;
        let show =
            format!("GET /v2/images/{running} HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
        assert_eq!(exchange(&server.address(), &show).await.0, 200);
        assert!(server.wait_for_exit().await.success());
    }
}

#[tokio::test]
async fn stalled_request_does_not_delay_the_exit_after_an_upload() {
    let setup = Setup::new().set("limits.json_timeout", "10m");
    let mut node = with_long_drain(setup).start().await;
    let (_, mut upload) = begin_stalled_upload(&node).await;
    node.terminate();
    wait_for_refused_upload(&node).await;

    let mut other = RawConnection::connect(&node.address()).await;
    let head = "POST /v2/images HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n\
                content-length: 100\r\nexpect: 100-continue\r\n\r\n";
    assert!(other.send(head).await);
    assert_eq!(other.read_status().await, 100);

    finish_stalled_upload(&mut upload).await;
    let rest = other.read_to_end().await;
    assert!(rest.is_empty(), "{}", String::from_utf8_lossy(&rest));
    assert!(node.wait_for_exit().await.success());
}

/// Sends uploads to `stopping` until it refuses the connection, after which a load balancer would try another server.
/// Every upload before that must succeed.
async fn upload_until_connection_is_refused(stopping: &Node, other: &Node) {
    let client = stopping.client();
    eventually("the node refuses connections", async || {
        let id = other.client().create_queued(json!({})).await;
        let upload = client
            .call("PUT", &format!("/v2/images/{id}/file"))
            .header("content-type", "application/octet-stream")
            .body("data");
        match upload.try_send().await {
            Ok(response) => {
                response.expect(204);
                None
            }
            Err(error) => {
                assert!(error.is_connect(), "{error:?}");
                Some(())
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_member_fails_no_new_upload() {
    let mut nodes = start_two(|_| with_long_drain(Setup::new())).await;
    let (running, mut connection) = begin_stalled_upload(&nodes[1]).await;

    nodes[1].terminate();
    upload_until_connection_is_refused(&nodes[1], &nodes[0]).await;

    finish_stalled_upload(&mut connection).await;
    assert!(nodes[1].wait_for_exit().await.success());
    let download = nodes[0].client().download(&running).await;
    assert_eq!(download.expect(200).text(), "abcd");
}

async fn wait_for_closed_listener(node: &Node) {
    eventually("the node refuses connections", async || {
        TcpStream::connect(node.address()).await.err()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_on_a_database_listens_until_another_node_runs() {
    let database = Database::sqlite().migrated();
    let store = tempfile::tempdir().unwrap();
    let setup = || {
        with_short_drain(Setup::new())
            .with_database(&database)
            .set_store_key("path", store.path().to_str().unwrap())
    };
    let mut first = setup().start().await;
    let mut second = setup().prepare();
    let mut upload = Upload::begin(&first, "file", SIZE).await;

    first.terminate();
    upload.trickle_until(wait_for_refused_upload(&first)).await;
    first.client().get("/healthcheck").await.expect(200);

    upload.trickle_until(second.restart()).await;
    upload.trickle_until(wait_for_closed_listener(&first)).await;

    upload.trickle_until(sleep(BEYOND_DRAIN)).await;
    upload.finish().await;
    assert!(first.wait_for_exit().await.success());
    assert!(second.client().download(&upload.id).await.expect(200).body == upload.data);
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_uses_its_fallback_while_its_upstream_stops() {
    // The third node takes the second copy.
    let setup = || with_long_drain(with_long_election_timeout(Setup::new()));
    let nodes = start_each(3, setup).await;
    let edge = edge_of(&nodes[1])
        .set("edge.fallbacks", vec![nodes[0].url()])
        .set("edge.health_interval", "50ms")
        .start()
        .await;
    let _upload = begin_stalled_upload(&nodes[1]).await;

    nodes[1].terminate();
    wait_for_closed_listener(&nodes[1]).await;
    edge.client().create_active(json!({}), "data").await;
}

#[tokio::test]
async fn upload_finishes_on_a_stopping_node() {
    let database = Database::sqlite().migrated();
    for setup in [Setup::new(), Setup::new().with_database(&database)] {
        let mut node = with_short_drain(setup).start().await;
        let mut upload = Upload::begin(&node, "file", SIZE).await;
        stop_and_outlast_drain(&node, &mut upload).await;
        upload.finish().await;
        assert!(node.wait_for_exit().await.success());
        assert!(node.log().contains(WAITING));

        node.restart().await;
        assert!(node.client().download(&upload.id).await.expect(200).body == upload.data);
    }
}

#[tokio::test]
async fn staging_finishes_on_a_stopping_node() {
    let mut node = with_short_drain(Setup::new()).start().await;
    let mut upload = Upload::begin(&node, "stage", SIZE).await;
    stop_and_outlast_drain(&node, &mut upload).await;
    upload.finish().await;
    assert!(node.wait_for_exit().await.success());
}

#[tokio::test]
async fn upload_finishes_through_a_stopping_edge() {
    let node = Node::start().await;
    let mut edge = with_short_drain(edge_of(&node)).start().await;
    let mut upload = Upload::begin(&edge, "file", SIZE).await;
    stop_and_outlast_drain(&edge, &mut upload).await;
    upload.finish().await;
    assert!(edge.wait_for_exit().await.success());
    assert!(node.client().download(&upload.id).await.expect(200).body == upload.data);
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_members_keep_both_copies_of_an_upload() {
    let mut nodes = start_two(|_| with_short_drain(Setup::new())).await;
    let mut upload = Upload::begin(&nodes[0], "file", 32 << 20).await;
    // The peer gets the data in pieces of 1 MiB.
    let (length, interval) = (64 << 10, Duration::from_millis(60));
    let is_receiving = eventually("the peer has a file", async || {
        nodes[1].stored_files().pop()
    });
    upload.send_until(length, interval, is_receiving).await;

    nodes[1].terminate();
    upload
        .send_until(length, interval, wait_for_closed_listener(&nodes[1]))
        .await;
    // Another upload would prolong the peer's stop.
    let client = nodes[0].client();
    let refused = async {
        let id = client.create_queued(json!({})).await;
        client.upload(&id, "data").await.expect(503);
    };
    upload.send_until(length, interval, refused).await;

    nodes[0].terminate();
    upload
        .send_until(length, interval, sleep(BEYOND_DRAIN))
        .await;
    upload.finish().await;
    for node in &mut nodes {
        node.wait_for_exit().await;
    }
    assert_eq!(nodes_with_copy(&nodes, &upload.id, &upload.data), [0, 1]);
}

#[tokio::test]
async fn upload_that_never_ends_is_cut_at_the_limit() {
    let setup = Setup::new().set("limits.drain_timeout", "1s");
    let with_limit = with_short_drain(Setup::new()).set("limits.upload_shutdown_timeout", "8s");
    for setup in [setup, with_limit] {
        let mut node = setup.start().await;
        let mut upload = Upload::begin(&node, "file", SIZE).await;
        node.terminate();
        upload.trickle_until(node.wait_for_exit()).await;
        node.restart().await;
        node.client().wait_for_status(&upload.id, "queued").await;
    }
}

#[tokio::test]
async fn stalled_upload_does_not_prolong_a_stop() {
    let setup = with_short_drain(Setup::new()).set("limits.upload_idle_timeout", "10m");
    let mut node = setup.start().await;
    let _upload = Upload::begin(&node, "file", SIZE).await;
    assert!(node.stop().await.code().is_some());
}

#[tokio::test]
async fn second_signal_ends_the_wait_and_loses_no_image() {
    let mut node = Node::start().await;
    let id = node.client().create_active(json!({}), "data").await;
    let mut upload = Upload::begin(&node, "file", SIZE).await;
    node.terminate();
    wait_for_refused_upload(&node).await;
    node.terminate();
    let exit = async { assert_eq!(node.wait_for_exit().await.code(), Some(1)) };
    upload.trickle_until(exit).await;
    node.restart().await;
    assert_eq!(node.client().download(&id).await.expect(200).text(), "data");
}
