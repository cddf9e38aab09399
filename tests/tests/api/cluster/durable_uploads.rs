//! Tests that a cluster on separate directories makes two copies of an image durable before the image becomes active,
//! and that an upload which cannot get them leaves nothing behind.

use std::{cell::Cell, collections::BTreeSet, ffi::OsString, fs};

use bytes::Bytes;
use futures_util::stream;
use glimpse_tests::{
    Client, Node, Origin, RawConnection, Setup, TestAuthority, TestResponse, assert_contains,
    eventually, free_address, random_bytes, wait_until,
};
use serde_json::{Value, json};

use crate::{
    cluster::{
        self,
        membership::{join, named_setup},
        replicas::wait_for_copies,
        start_each, with_long_election_timeout,
    },
    workers::repair::with_fast_workers,
};

const MIB: usize = 1 << 20;
/// The size of an upload that a test interrupts.
const LARGE: usize = 16 * MIB;
/// The number of bytes that are sent before the interruption.
const FIRST_PART: usize = 12 * MIB;

/// Returns a configuration in which the replicator sleeps, so that only an upload or import can make a copy.
fn setup() -> Setup {
    with_long_election_timeout(Setup::new()).set("workers.replicator.poll", "1d")
}

/// Starts three nodes. The first is the leader, so that killing another causes no election.
async fn start_three(setup: impl Fn() -> Setup) -> Vec<Node> {
    let nodes = start_each(3, setup).await;
    cluster::make_first_node_lead(&nodes).await;
    nodes
}

/// Starts the nodes `one` and `two`. The second is a learner, so the first keeps its quorum without it.
pub(crate) async fn start_two(setup: impl Fn(&str) -> Setup) -> [Node; 2] {
    let (first, address) = named_setup(setup("one"), "one");
    let first = first.start().await;
    let nodes = [
        first,
        join(named_setup(setup("two"), "two").0, &address, &[]).await,
    ];
    for node in &nodes {
        let has_announced = |status: &Value| status["report"]["details"]["announced"] == true;
        node.wait_for_worker("presence", has_announced).await;
    }
    nodes
}

/// Returns the indexes of the nodes whose directory has an intact copy of the image.
pub(crate) fn nodes_with_copy(nodes: &[Node], id: &str, data: &[u8]) -> Vec<usize> {
    let has_copy = |number: &usize| {
        fs::read(nodes[*number].store_dir().join(id)).is_ok_and(|found| found == data)
    };
    (0..nodes.len()).filter(has_copy).collect()
}

/// Returns the names of the manifests on the node's disk.
fn manifests(node: &Node) -> BTreeSet<OsString> {
    let subdirs = fs::read_dir(node.data_dir().join("manifests"))
        .unwrap()
        .flatten();
    let files = subdirs
        .flat_map(|subdir| fs::read_dir(subdir.path()))
        .flatten();
    files.map(|file| file.unwrap().file_name()).collect()
}

/// Sends the first part of an upload to the first node, and waits until a peer has begun to write the data. Returns the
/// connection and the index of that peer.
async fn begin_upload(nodes: &[Node], id: &str, data: &Bytes) -> (RawConnection, usize) {
    let mut connection = RawConnection::connect(&nodes[0].address()).await;
    let head = format!(
        "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\
         content-type: application/octet-stream\r\ncontent-length: {}\r\n\r\n",
        data.len()
    );
    assert!(connection.send(head).await && connection.send(&data[..FIRST_PART]).await);
    let is_receiving = |number: &usize| {
        let mut contents = nodes[*number].stored_files().into_iter().flat_map(fs::read);
        contents.any(|found| found.starts_with(&data[..4096]))
    };
    let peer = eventually("a peer has the first bytes", async || {
        (1..nodes.len()).find(is_receiving)
    })
    .await;
    (connection, peer)
}

/// Sends the rest of an upload that `begin_upload` began, and returns the response's head.
async fn finish_upload(mut connection: RawConnection, data: &Bytes) -> String {
    connection.send(&data[FIRST_PART..]).await;
    connection.read_head().await.unwrap().to_lowercase()
}

fn assert_refused(response: TestResponse, reason: &str) {
    let response = response.expect(503);
    assert!(
        response.header("retry-after").is_some() && response.text().contains(reason),
        "{response:?}"
    );
}

/// Waits until the image is `queued` and the nodes have no file, not even a temporary or quarantined one.
async fn wait_until_nothing_is_left(nodes: &[Node], id: &str) {
    nodes[0].client().wait_for_status(id, "queued").await;
    for node in nodes {
        node.wait_for_file_count(0).await;
        assert!(node.quarantined_files().is_empty());
    }
}

async fn upload_in_parts(client: &Client, id: &str, data: &Bytes) {
    let first = client.upload_request(id).header("upload-complete", "?0");
    first.body(data.slice(..MIB)).send().await.expect(201);
    let rest = client
        .call("PATCH", &format!("/v2/images/{id}/uploads/current"))
        .header("content-type", "application/partial-upload")
        .header("upload-offset", &MIB.to_string())
        .header("upload-complete", "?1");
    rest.body(data.slice(MIB..)).send().await.expect(204);
}

async fn import(client: &Client, id: &str, method: Value) {
    client
        .import(id, json!({"method": method}))
        .await
        .expect(202);
    client.wait_for_status(id, "active").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn active_image_has_two_durable_copies() {
    let nodes = start_each(3, || setup().http_store("web")).await;
    let origin = Origin::start().await;
    let methods = [
        "plain",
        "chunked",
        "empty",
        "resumable",
        "glance-direct",
        "web-download",
    ];
    for (number, method) in methods.into_iter().enumerate() {
        let receiver = number % 3;
        let size = if method == "empty" { 0 } else { 2 * MIB + 17 };
        let client = nodes[receiver].client();
        let data = random_bytes(size, number as u64);
        let id = client.create_queued(json!({})).await;
        let before = BTreeSet::from_iter(nodes.iter().flat_map(manifests));
        match method {
            "chunked" => {
                let pieces = stream::iter([data.slice(..1000), data.slice(1000..)]);
                client.upload_chunked(&id, pieces).await.expect(204);
            }
            "resumable" => upload_in_parts(&client, &id, &data).await,
            "glance-direct" => {
                client.stage(&id, data.clone()).await.expect(204);
                import(&client, &id, json!({"name": method})).await;
            }
            "web-download" => {
                origin.put("image", &data);
                import(
                    &client,
                    &id,
                    json!({"name": method, "uri": origin.url("image")}),
                )
                .await;
            }
            _ => drop(client.upload(&id, data.clone()).await.expect(204)),
        }
        let found = nodes_with_copy(&nodes, &id, &data);
        assert_eq!(found.len(), 2, "{method}: {found:?}");
        // Any node may claim a web download, because its data does not come with the request.
        if method != "web-download" {
            assert!(found.contains(&receiver), "{method}: {found:?}");
        }
        let [one, other] = [found[0], found[1]].map(|holder| &manifests(&nodes[holder]) - &before);
        assert!(
            one.len() == 1 && one == other,
            "{method}: {one:?} and {other:?}"
        );
    }
    // The records list both copies too.
    nodes[0].command_ok(&["doctor", "copies"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn min_copies_3_requires_three_nodes() {
    let mut nodes = start_three(|| setup().set("cluster.min_copies", 3)).await;
    let client = nodes[0].client();
    let data = random_bytes(1000, 1);
    let id = client.create_queued(json!({})).await;
    nodes[2].kill();
    assert_refused(
        client.upload(&id, data.clone()).await,
        "needs 3 copies on different nodes, but node node-2 is unreachable",
    );
    wait_until_nothing_is_left(&nodes, &id).await;
    assert_eq!(nodes.iter().flat_map(manifests).next(), None);
    nodes[2].restart().await;
    client.upload(&id, data.clone()).await.expect(204);
    assert_eq!(nodes_with_copy(&nodes, &id, &data), [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_succeeds_without_peer_when_min_copies_is_1() {
    let fast = || with_fast_workers(with_long_election_timeout(Setup::new()));
    let mut nodes = start_two(|_| fast().set("cluster.min_copies", 1)).await;
    nodes[1].kill();
    let (id, data) = nodes[0].client().create_random(1000, 1).await;
    nodes[1].restart().await;
    wait_for_copies(&nodes, &vec![(id, data)], 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_eventually_gets_three_configured_copies() {
    let fast = || with_fast_workers(with_long_election_timeout(Setup::new()));
    let nodes = start_each(3, || fast().set("cluster.copies", 3)).await;
    let client = nodes[0].client();
    let (id, data) = client.create_random(1000, 1).await;
    wait_for_copies(&nodes, &vec![(id, data)], 3).await;
}

#[tokio::test]
async fn min_copies_above_copies_is_refused() {
    let setup = Setup::new()
        .set("cluster.copies", 2)
        .set("cluster.min_copies", 3);
    let refused = setup.start_expecting_failure().await;
    assert_contains(&refused.output, "cluster.min_copies");
}

#[tokio::test(flavor = "multi_thread")]
async fn second_copy_prefers_another_zone() {
    let number = Cell::new(0);
    let mut nodes = start_three(|| {
        let zone = ["a", "a", "b"][number.replace(number.get() + 1)];
        with_fast_workers(with_long_election_timeout(Setup::new())).set("node.zone", zone)
    })
    .await;
    let client = nodes[0].client();
    let data = random_bytes(1000, 1);
    // The image ID ranks the peers, so repeat until chance is an unlikely explanation.
    for _ in 0..10 {
        let id = client.create_active(json!({}), data.clone()).await;
        assert_eq!(nodes_with_copy(&nodes, &id, &data), [0, 2]);
    }
    nodes[2].kill();
    let id = client.create_active(json!({}), data.clone()).await;
    assert_eq!(nodes_with_copy(&nodes, &id, &data), [0, 1]);
    nodes[2].restart().await;
    wait_until("a copy in the other zone", async || {
        nodes_with_copy(&nodes, &id, &data).contains(&2)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_that_is_killed_during_upload_is_replaced() {
    let mut nodes = start_three(setup).await;
    let data = random_bytes(LARGE, 1);
    let id = nodes[0].client().create_queued(json!({})).await;
    let (connection, peer) = begin_upload(&nodes, &id, &data).await;
    nodes[peer].kill();
    let head = finish_upload(connection, &data).await;
    assert!(head.starts_with("http/1.1 204"), "{head}");
    let other = 3 - peer;
    assert_eq!(nodes_with_copy(&nodes, &id, &data), [0, other]);
    assert_eq!(manifests(&nodes[other]), manifests(&nodes[0]));
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_frozen_during_upload_is_replaced() {
    let nodes = start_three(|| setup().set("cluster.timeout", "2s")).await;
    for rest in [1000, 32 * MIB] {
        let data = random_bytes(FIRST_PART + rest, rest as u64);
        let id = nodes[0].client().create_queued(json!({})).await;
        let (connection, peer) = begin_upload(&nodes, &id, &data).await;
        nodes[peer].signal(glimpse_tests::Signal::STOP);
        let head = finish_upload(connection, &data).await;
        assert!(head.starts_with("http/1.1 204"), "{head}");
        assert_eq!(nodes_with_copy(&nodes, &id, &data), [0, 3 - peer]);
        nodes[peer].signal(glimpse_tests::Signal::CONT);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_without_peer_returns_retryable_503() {
    let mut nodes = start_two(|_| setup()).await;
    let client = nodes[0].client();
    let data = random_bytes(LARGE, 1);
    let id = client.create_queued(json!({})).await;

    let (connection, _) = begin_upload(&nodes, &id, &data).await;
    nodes[1].kill();
    let head = finish_upload(connection, &data).await;
    assert!(
        head.starts_with("http/1.1 503") && head.contains("retry-after:"),
        "{head}"
    );
    wait_until_nothing_is_left(&nodes[..1], &id).await;

    assert_refused(client.upload(&id, "data").await, "node two is unreachable");
    wait_until_nothing_is_left(&nodes[..1], &id).await;

    nodes[1].configure("node.keep_free", "1024TiB");
    nodes[1].restart().await;
    assert_refused(client.upload(&id, "data").await, "node two has no space");
    // The reaper removes the temporary file of the killed process.
    wait_until("the peer has no file", async || {
        nodes[1].command(&["worker", "run", "reaper"]).await;
        nodes[1].stored_files().is_empty()
    })
    .await;
    wait_until_nothing_is_left(&nodes, &id).await;

    nodes[1].stop().await;
    nodes[1].configure("node.keep_free", "0B");
    nodes[1].restart().await;
    client.upload(&id, data.clone()).await.expect(204);
    assert_eq!(nodes_with_copy(&nodes, &id, &data), [0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn reaper_removes_manifest_of_failed_upload() {
    // The sender saves the manifest before its peer replies. Other images may share it, so only the reaper removes it.
    let mut nodes = start_two(|_| setup().set("workers.reaper.orphan_grace", "1ms")).await;
    let client = nodes[0].client();
    let data = random_bytes(LARGE, 1);
    let id = client.create_queued(json!({})).await;
    let (connection, _) = begin_upload(&nodes, &id, &data).await;
    nodes[1].kill();
    let head = finish_upload(connection, &data).await;
    assert!(head.starts_with("http/1.1 503"), "{head}");
    nodes[1].restart().await;
    wait_until("no node has a manifest", async || {
        nodes[0].command(&["worker", "run", "reaper"]).await;
        let left = nodes.iter().flat_map(manifests).count();
        left == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_or_interrupted_upload_leaves_nothing_on_peer() {
    let mut nodes = start_two(|_| setup()).await;
    let client = nodes[0].client();
    let data = random_bytes(LARGE, 1);
    let id = client.create_queued(json!({"disk_format": "qcow2"})).await;
    client.upload(&id, data.slice(..100_000)).await.expect(415);
    wait_until_nothing_is_left(&nodes, &id).await;

    let id = client.create_queued(json!({})).await;
    drop(begin_upload(&nodes, &id, &data).await);
    wait_until_nothing_is_left(&nodes, &id).await;

    let (connection, _) = begin_upload(&nodes, &id, &data).await;
    client.remove(&id).await.expect(204);
    drop(connection);
    for node in &nodes {
        node.wait_for_file_count(0).await;
    }

    let id = client.create_queued(json!({})).await;
    let _upload = begin_upload(&nodes, &id, &data).await;
    nodes[0].kill();
    nodes[1].wait_for_file_count(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_without_peer_keeps_staged_data() {
    let mut nodes = start_two(|_| setup()).await;
    let client = nodes[0].client();
    let direct = json!({"name": "glance-direct"});
    let id = client.create_staged("staged").await;
    nodes[1].kill();
    assert_refused(
        client.import(&id, json!({"method": direct})).await,
        "node two is unreachable",
    );
    assert_eq!(client.show(&id).await.field("status"), "uploading");
    nodes[1].restart().await;
    import(&client, &id, direct).await;
    assert_eq!(nodes_with_copy(&nodes, &id, b"staged"), [0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_directory_needs_no_second_copy() {
    let shared = tempfile::tempdir().unwrap();
    let mut nodes = start_two(|_| cluster::setup(shared.path())).await;
    let client = nodes[0].client();
    let first = client.create_active(json!({}), "first").await;
    nodes[1].kill();
    let second = client.create_active(json!({}), "second").await;
    let expected = BTreeSet::from([glimpse_tests::MARKER.to_owned(), first, second]);
    // The first node may be in the middle of testing whether the directory is shared.
    wait_until("only the marker and one file for each image", async || {
        let entries = fs::read_dir(shared.path().join("images")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        BTreeSet::from_iter(names) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn growing_into_cluster_adds_second_copies() {
    let setup = || with_long_election_timeout(Setup::new());
    let mut first = setup().set("node.name", "one").start().await;
    let (old, data) = first.client().create_random(2 * MIB + 1, 1).await;
    first.stop().await;
    let address = free_address();
    first.configure("cluster.listen", address.as_str());
    first.restart().await;
    let second = join(
        named_setup(setup(), "two").0,
        &format!("one@{address}"),
        &[],
    )
    .await;
    let nodes = [first, second];
    wait_for_copies(&nodes, &vec![(old, data.clone())], 2).await;
    let new = nodes[0]
        .client()
        .create_active(json!({}), data.clone())
        .await;
    assert_eq!(nodes_with_copy(&nodes, &new, &data), [0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_are_streamed_over_tls() {
    let authority = TestAuthority::generate();
    let nodes = start_two(|name| {
        let setup = setup();
        let tls = authority.write(setup.folder(), name);
        setup.set("cluster.tls", tls)
    })
    .await;
    let data = random_bytes(LARGE + 1, 1);
    for node in &nodes {
        let id = node.client().create_active(json!({}), data.clone()).await;
        assert_eq!(nodes_with_copy(&nodes, &id, &data), [0, 1]);
    }
}
