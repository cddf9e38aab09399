//! Tests uploads that a client repeats without rewinding its file, as Nova and Cinder do.

use bytes::Bytes;
use futures_util::stream;
use glimpse_tests::{
    Client, Database, Node, Persona, RawConnection, Setup, assert_contains, eventually, exchange,
    free_port, random_bytes,
};
use serde_json::json;

use crate::{
    auth::keystone::{MockKeystone, client_with_new_token},
    cluster,
    edge::edge_setup,
};

const KIB: usize = 1 << 10;
const REQUEST: &str = "req-11111111-2222-3333-4444-555555555555";

/// Sends `data` to `/file` or `/stage` as Nova does: in chunks, without a size. Returns the status.
async fn send_chunked(client: &Client, id: &str, target: &str, data: Bytes) -> u16 {
    let request = client.call("PUT", &format!("/v2/images/{id}/{target}"));
    let request = request.header("content-type", "application/octet-stream");
    request.stream(stream::iter([data])).send().await.status
}

/// Like [`send_chunked`], as an attempt of the request `REQUEST`.
async fn attempt(client: &Client, id: &str, target: &str, data: Bytes) -> u16 {
    let client = client.with_header("x-openstack-request-id", REQUEST);
    send_chunked(&client, id, target, data).await
}

/// Begins an attempt of the request `REQUEST` with `data`, and waits until the image has left `queued`.
async fn begin_attempt(node: &Node, id: &str, target: &str, data: &[u8]) -> RawConnection {
    let head = format!(
        "PUT /v2/images/{id}/{target} HTTP/1.1\r\nhost: a\r\ncontent-type: application/octet-stream\r\n\
         x-openstack-request-id: {REQUEST}\r\ntransfer-encoding: chunked\r\n\r\n"
    );
    let mut connection = node.send_raw(head).await;
    if !data.is_empty() {
        let size = format!("{:x}\r\n", data.len());
        connection
            .send([size.as_bytes(), data, b"\r\n"].concat())
            .await;
    }
    let status = if target == "file" {
        "saving"
    } else {
        "uploading"
    };
    node.client().wait_for_status(id, status).await;
    connection
}

/// Sends `data` as the first attempt of `REQUEST`, breaks the connection and waits until the image is `queued` again.
async fn fail_attempt(node: &Node, id: &str, target: &str, data: &[u8]) {
    let mut connection = begin_attempt(node, id, target, data).await;
    connection.shutdown_write().await;
    connection.read_to_end().await;
    node.client().wait_for_status(id, "queued").await;
}

/// Repeats `REQUEST` with `data`, which must be refused and leave the image `queued`.
async fn assert_refused(client: &Client, id: &str, target: &str, data: Bytes) {
    assert_eq!(attempt(client, id, target, data).await, 409);
    client.wait_for_status(id, "queued").await;
}

/// Repeats `REQUEST` with all of `disk`, which must become the image's data.
async fn assert_accepted(client: &Client, id: &str, disk: &Bytes) {
    assert_eq!(attempt(client, id, "file", disk.clone()).await, 204);
    assert!(client.download(id).await.expect(200).body == disk);
}

#[tokio::test]
async fn only_a_repetition_from_the_first_byte_is_stored() {
    let node = Node::start().await;
    let client = node.client();
    let varied = random_bytes(96 * KIB, 1);
    let blank_start =
        Bytes::from([&[0; 32 * KIB][..], &varied[..32 * KIB], &[0; 32 * KIB]].concat());
    for (disk, arrived) in [
        (&varied, 1000),
        (&varied, 96 * KIB),
        (&blank_start, 64 * KIB),
    ] {
        for target in ["file", "stage"] {
            let id = client.create_queued(json!({})).await;
            fail_attempt(&node, &id, target, &disk[..arrived]).await;
            for lost in [16 * KIB, 64 * KIB, disk.len()] {
                assert_refused(&client, &id, target, disk.slice(lost..)).await;
            }
            assert_eq!(attempt(&client, &id, target, disk.clone()).await, 204);
            assert_eq!(client.show(&id).await.json()["size"], disk.len());
        }
    }
}

#[tokio::test]
async fn repetition_is_refused_if_the_first_attempt_showed_nothing_of_the_file() {
    let node = Node::start().await;
    let client = node.client();
    let zeros = Bytes::from(vec![0; 64 * KIB]);
    for arrived in [0, 16 * KIB] {
        let id = client.create_queued(json!({})).await;
        fail_attempt(&node, &id, "file", &zeros[..arrived]).await;
        assert_refused(&client, &id, "file", zeros.slice(16 * KIB..)).await;

        // A declared size shows whether the file is whole.
        let sized = client.with_header("x-openstack-image-size", &zeros.len().to_string());
        assert_eq!(attempt(&sized, &id, "file", zeros.slice(KIB..)).await, 400);
        client.wait_for_status(&id, "queued").await;
        assert_accepted(&sized, &id, &zeros).await;
    }
}

#[tokio::test]
async fn another_request_can_upload_another_file() {
    let node = Node::start().await;
    let other_file = random_bytes(KIB, 2);
    let with_other_id = node
        .client()
        .with_header("x-openstack-request-id", "req-other");
    for client in [with_other_id, node.client()] {
        let id = client.create_queued(json!({})).await;
        fail_attempt(&node, &id, "file", &random_bytes(64 * KIB, 1)).await;
        assert_eq!(
            send_chunked(&client, &id, "file", other_file.clone()).await,
            204
        );
        assert!(client.download(&id).await.expect(200).body == other_file);
    }
}

#[tokio::test]
async fn attempt_that_was_refused_before_its_body_counts_too() {
    let node = Node::start().await;
    let client = node.client().with_header("x-openstack-request-id", REQUEST);
    let disk = Bytes::from(vec![0; 16 * KIB]);
    let id = client.create_queued(json!({})).await;
    let misdirected = client.with_header("x-image-meta-store", "missing");
    misdirected.upload(&id, disk.clone()).await.expect(400);

    // Python's `requests` computes `Content-Length` from the position in the file.
    let refused = client.upload(&id, disk.slice(KIB..)).await.expect(409);
    assert_contains(&refused.text(), "from its first byte");
    client.upload(&id, disk).await.expect(204);
}

#[tokio::test]
async fn attempt_that_got_no_100_continue_has_lost_nothing() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let head = format!(
        "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nx-openstack-request-id: {REQUEST}\r\n\
         content-type: text/plain\r\nexpect: 100-continue\r\ntransfer-encoding: chunked\r\n\r\n"
    );
    assert_eq!(exchange(&node.address(), &head).await.0, 415);
    assert_accepted(&client, &id, &random_bytes(KIB, 1)).await;
}

#[tokio::test]
async fn upload_that_a_stop_cuts_or_turns_away_cannot_lose_its_start() {
    let setup = Setup::new().set("limits.concurrent_uploads", 1);
    let mut node = setup.set("limits.drain_timeout", "2s").start().await;
    let client = node.client();
    let disk = random_bytes(64 * KIB, 1);
    let running = client.create_queued(json!({})).await;
    let waiting = client.create_queued(json!({})).await;
    let _stalled = begin_attempt(&node, &running, "file", &disk[..32 * KIB]).await;
    let stop = async {
        node.wait_for_queue("upload_limit", 1).await;
        node.terminate();
    };
    let (status, ()) = tokio::join!(attempt(&client, &waiting, "file", disk.clone()), stop);
    assert_eq!(status, 500);
    node.wait_for_exit().await;
    node.restart().await;

    let client = node.client();
    for id in [running, waiting] {
        client.wait_for_status(&id, "queued").await;
        assert_refused(&client, &id, "file", disk.slice(32 * KIB..)).await;
        assert_refused(&client, &id, "file", Bytes::new()).await;
    }
}

#[tokio::test]
async fn another_project_cannot_replace_the_record() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("owner"));
    let id = owner
        .create_queued(json!({"visibility": "community"}))
        .await;
    let disk = random_bytes(16 * KIB, 1);
    let misdirected = owner.with_header("x-image-meta-store", "missing");
    assert_eq!(attempt(&misdirected, &id, "file", disk.clone()).await, 400);

    let other = node.client_of(&Persona::member("other"));
    let other = other.with_header("x-openstack-request-id", "req-other");
    assert_eq!(send_chunked(&other, &id, "file", disk.clone()).await, 403);
    assert_refused(&owner, &id, "file", disk.slice(KIB..)).await;
}

/// Checks that `second` knows of an attempt that `first` received.
async fn check_repetition_on_another_node(first: &Node, second: &Node) {
    let client = second.client();
    let disk = random_bytes(64 * KIB, 1);
    let id = client.create_queued(json!({})).await;
    fail_attempt(first, &id, "file", &disk[..32 * KIB]).await;
    assert_refused(&client, &id, "file", disk.slice(32 * KIB..)).await;
    assert_accepted(&client, &id, &disk).await;
}

#[tokio::test]
async fn repetition_is_checked_by_every_member_of_a_cluster() {
    let (_shared, nodes) = cluster::start(3).await;
    check_repetition_on_another_node(&nodes[0], &nodes[1]).await;
}

#[tokio::test]
async fn repetition_is_checked_by_every_node_on_a_database() {
    let database = Database::sqlite().migrated();
    let shared = tempfile::tempdir().unwrap();
    let setup = |name: &str| {
        let setup = cluster::setup(shared.path()).with_database(&database);
        setup.set("node.name", name)
    };
    let (first, second) = (setup("a").start().await, setup("b").start().await);
    check_repetition_on_another_node(&first, &second).await;
}

#[tokio::test]
async fn record_survives_a_kill() {
    let mut node = Node::start().await;
    let disk = random_bytes(64 * KIB, 1);
    let id = node.client().create_queued(json!({})).await;
    let _connection = begin_attempt(&node, &id, "file", &disk[..32 * KIB]).await;
    node.kill();
    node.restart().await;

    let client = node.client();
    client.wait_for_status(&id, "queued").await;
    assert_refused(&client, &id, "file", disk.slice(32 * KIB..)).await;
}

#[tokio::test]
async fn auditor_removes_the_record_of_a_deleted_image_only() {
    let setup = Setup::new().set("workers.registry_auditor.recheck_delay", "50ms");
    let node = setup.start().await;
    let client = node.client();
    let disk = random_bytes(16 * KIB, 1);
    let kept = client.create_queued(json!({})).await;
    let deleted = client.create_queued(json!({})).await;
    for id in [&kept, &deleted] {
        fail_attempt(&node, id, "file", &disk[..8 * KIB]).await;
    }
    client.remove(&deleted).await.expect(204);
    node.command_ok(&["doctor", "registry"]).await;

    let run = node.admin().call("POST", "/workers/registry-auditor/run");
    run.send().await.expect(200);
    node.wait_for_worker("registry-auditor", |status| status["report"]["healed"] == 1)
        .await;
    assert_refused(&client, &kept, "file", disk.slice(8 * KIB..)).await;
}

#[tokio::test]
async fn unrecorded_attempt_gets_a_status_that_clients_do_not_retry() {
    let keystone = MockKeystone::start().await;
    let node = keystone.setup().start().await;
    let edge = Setup::new().set("edge.upstream", node.url()).start().await;
    let id = "11111111-2222-3333-4444-555555555555";
    let data = random_bytes(KIB, 1);

    for (from_keystone, usual, safe) in [("404 Not Found", 401, 403), ("500 Failed", 503, 500)] {
        keystone.respond_with(from_keystone, "");
        for server in [&node, &edge] {
            let client = client_with_new_token(server);
            for target in ["file", "stage"] {
                assert_eq!(attempt(&client, id, target, data.clone()).await, safe);
            }
            // openstacksdk sends no request ID. It sends no size from a pipe, and older versions never do.
            let sdk = client.with_header("user-agent", "openstacksdk/4 keystoneauth1/5");
            assert_eq!(send_chunked(&sdk, id, "file", data.clone()).await, safe);
            sdk.upload(id, data.clone()).await.expect(safe);
            // gophercloud sends chunks, but a proxy that buffers them adds a length.
            let go = client.with_header("user-agent", "k-orc/v2 gophercloud/v2.8.0");
            go.upload(id, data.clone()).await.expect(safe);
            assert_eq!(send_chunked(&client, id, "file", data.clone()).await, safe);

            let sized = client.with_header("x-openstack-image-size", "1024");
            assert_eq!(attempt(&sized, id, "file", data.clone()).await, usual);
            client.upload(id, data.clone()).await.expect(usual);
        }
    }
}

#[tokio::test]
async fn node_without_quorum_does_not_invite_a_repetition() {
    let shared = tempfile::tempdir().unwrap();
    let setup = || cluster::setup(shared.path());
    let mut nodes = cluster::start_each(2, setup).await;
    let client = nodes[0].client();
    let id = client.create_queued(json!({})).await;
    nodes[1].kill();

    let data = random_bytes(KIB, 1);
    let (unsized_status, sized) = tokio::join!(
        attempt(&client, &id, "file", data.clone()),
        client.upload(&id, data.clone())
    );
    assert_eq!((unsized_status, sized.status), (500, 503));
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_after_the_data_does_not_invite_a_repetition() {
    let mut nodes = cluster::durable_uploads::start_two(|_| Setup::new()).await;
    let client = nodes[0].client();

    // The first attempt is recorded, and the second is what `curl -T - --retry 1` sends.
    let mut connections = Vec::new();
    for fields in [&format!("x-openstack-request-id: {REQUEST}\r\n")[..], ""] {
        let id = client.create_queued(json!({})).await;
        let head = format!(
            "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\ncontent-type: application/octet-stream\r\n\
             {fields}expect: 100-continue\r\ntransfer-encoding: chunked\r\n\r\n"
        );
        let mut connection = nodes[0].send_raw(head).await;
        let head = connection.read_head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 100"), "{head}");
        connections.push(connection);
    }

    // The second copy is now impossible, which is a 503 for other uploads.
    nodes[1].kill();
    for mut connection in connections {
        connection.send("3\r\nabc\r\n0\r\n\r\n").await;
        let head = connection.read_head().await.unwrap();
        assert!(head.starts_with("HTTP/1.1 500"), "{head}");
        assert!(!head.to_lowercase().contains("retry-after"), "{head}");
    }
}

#[tokio::test]
async fn edge_without_upstream_does_not_invite_a_repetition() {
    let upstream = format!("http://127.0.0.1:{}", free_port());
    let edge = edge_setup(&upstream).start().await;
    let client = edge.client_of(&Persona::member("owner"));
    let id = "11111111-2222-3333-4444-555555555555";
    let data = random_bytes(KIB, 1);
    client.upload(id, data.clone()).await.expect(503);
    assert_eq!(attempt(&client, id, "file", data).await, 500);
}

#[tokio::test]
async fn connection_limit_does_not_invite_a_repetition() {
    let node = Setup::new().set("limits.connections", 2).start().await;
    let healthcheck = "GET /healthcheck HTTP/1.1\r\nhost: a\r\n\r\n";
    let mut held = Vec::new();
    for _ in 0..2 {
        let admitted = eventually("a connection is admitted", async || {
            let mut connection = node.send_raw(healthcheck).await;
            let head = connection.read_head().await?;
            head.starts_with("HTTP/1.1 200").then_some(connection)
        });
        held.push(admitted.await);
    }

    for (fields, status) in [("", 500), ("X-OpenStack-Image-Size: 3\r\n", 503)] {
        let upload = format!(
            "PUT /v2/images/x/file HTTP/1.1\r\nHost: a\r\nX-OpenStack-Request-ID: {REQUEST}\r\n\
             Transfer-Encoding: chunked\r\n{fields}\r\n3\r\nabc\r\n"
        );
        assert_eq!(exchange(&node.address(), &upload).await.0, status);
    }
}
