//! Tests that a cluster spreads its own traffic over the nodes, and sends data only to those that need it.

use std::{cell::Cell, fs};

use futures_util::future::join_all;
use glimpse_tests::{
    Fault, FaultProxy, Node, RawConnection, Setup, TestAuthority, eventually, free_address,
    wait_until,
};
use serde_json::json;
use uuid::Uuid;

use crate::cluster::{
    durable_uploads::nodes_with_copy,
    membership::{join, named_setup},
    raft_ids, rank_owners, single_fetch,
};

const MIB: usize = 1 << 20;

/// Starts one node in each of the zones.
async fn start(zones: &[&str]) -> Vec<Node> {
    let started = Cell::new(0);
    single_fetch::start(zones.len(), |setup| {
        let zone = zones[started.replace(started.get() + 1)];
        setup
            .set("node.zone", zone)
            .set("workers.replicator.poll", "1d")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_come_from_holders_until_those_are_busy() {
    let nodes = start(&["a", "b", "c", "d"]).await;
    let (id, data) = nodes[0].client().create_random(6 * MIB, 1).await;
    let holders = nodes_with_copy(&nodes, &id, &data);
    let others = Vec::from_iter((0..4).filter(|at| !holders.contains(at)));
    let (first, second) = (&nodes[others[0]], &nodes[others[1]]);
    let download = async |node: &Node| {
        node.client().delete("/v2/cache").await.expect(204);
        assert!(node.client().download(&id).await.expect(200).body == data);
    };

    download(first).await;
    assert_eq!(second.metric("cache_fill_bytes_total").await, 0.0);
    assert_eq!(first.metric("cache_from_nodes_bytes_total").await, 0.0);

    let large = nodes[0]
        .client()
        .create_active(json!({}), vec![0_u8; 24 * MIB])
        .await;
    let mut stalled = Vec::new();
    for &holder in &holders {
        stalled.push(nodes[holder].stalled_download(&large).await);
    }
    wait_until("a node without a copy passes chunks on", async || {
        download(first).await;
        download(second).await;
        first.metric("cache_to_nodes_bytes_total").await > 0.0
    })
    .await;
}

/// Returns the index of the node that chooses the peers for everyone's copies. It has the highest rendezvous score for
/// the path of that request.
async fn chooser(nodes: &[Node]) -> usize {
    rank_owners(&raft_ids(nodes).await, b"/copy-ta")[0]
}

/// Returns an image ID that ranks the node `first` above the node `second`.
fn id_that_prefers(first: usize, second: usize) -> Uuid {
    let score = |id: Uuid, node: usize| {
        let name = format!("node-{node}");
        *blake3::hash(&[&id.as_bytes()[..], name.as_bytes()].concat()).as_bytes()
    };
    std::iter::repeat_with(Uuid::new_v4)
        .find(|id| score(*id, first) > score(*id, second))
        .unwrap()
}

/// Begins `count` uploads to `uploader`, one of four nodes in the zones a, a, b and b, and leaves them all running.
/// After each, it records how many copies the two nodes of the other zone have.
///
/// Every image's ID prefers the first of those two nodes, so only a choice by load can give the second one a copy.
async fn copies_in_other_zone(nodes: &[Node], uploader: usize, count: usize) -> Vec<[usize; 2]> {
    // The first of these is in the uploader's zone.
    let peers = [uploader ^ 1, uploader ^ 2, uploader ^ 3];
    let client = nodes[uploader].client();
    let mut uploads = Vec::new();
    let mut history = Vec::new();
    for begun in 1..=count {
        let id = id_that_prefers(peers[1], peers[2]).to_string();
        client.create_queued(json!({"id": id})).await;
        let mut upload = RawConnection::connect(&nodes[uploader].address()).await;
        let head = format!(
            "PUT /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\
             content-type: application/octet-stream\r\ncontent-length: {}\r\n\r\n",
            8 * MIB
        );
        assert!(upload.send(head).await);
        uploads.push(upload);

        let [same_zone, preferred, other] = eventually("a peer has begun the copy", async || {
            let copies = peers.map(|at| nodes[at].stored_files().len());
            (copies.iter().sum::<usize>() == begun).then_some(copies)
        })
        .await;
        assert_eq!(same_zone, 0);
        history.push([preferred, other]);
    }
    history
}

/// The chooser asks no other node and knows its own copies, so the result does not depend on any delay.
#[tokio::test(flavor = "multi_thread")]
async fn second_copy_goes_to_idle_peer_in_another_zone() {
    let nodes = start(&["a", "a", "b", "b"]).await;
    let history = copies_in_other_zone(&nodes, chooser(&nodes).await, 6).await;
    assert_eq!(history, [[1, 0], [1, 1], [2, 1], [2, 2], [3, 2], [3, 3]]);
}

/// An upload goes by its image's ID if the chooser's answer takes a second, so the exact shares may vary here.
#[tokio::test(flavor = "multi_thread")]
async fn other_nodes_spread_their_copies_as_the_chooser_advises() {
    let nodes = start(&["a", "a", "b", "b"]).await;
    let history = copies_in_other_zone(&nodes, chooser(&nodes).await ^ 1, 14).await;
    assert!(history[13].iter().all(|copies| *copies >= 3), "{history:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_copy_finds_the_intact_one_of_three() {
    const CHUNKS: usize = 6;
    let nodes = single_fetch::start(4, |setup| {
        setup
            .set_store_key("hedge_after", "1m")
            .set("cluster.copies", 3)
            .set("cluster.min_copies", 3)
            .set("workers.replicator.poll", "1d")
    })
    .await;

    // The uploader's copy is first in the record. Each of the other two is the intact one in turn.
    for intact in [1_usize, 2] {
        let (id, data) = nodes[0]
            .client()
            .create_random(CHUNKS * MIB, intact as u64)
            .await;
        let mut holders = nodes_with_copy(&nodes, &id, &data);
        let reader = (0..4_usize).find(|at| !holders.contains(at)).unwrap();
        holders.remove(intact);
        for holder in holders {
            fs::write(nodes[holder].store_dir().join(&id), vec![1_u8; data.len()]).unwrap();
        }

        // Concurrent reads begin at different holders.
        let client = nodes[reader].client();
        let ranges = Vec::from_iter(
            (0..CHUNKS).map(|index| format!("bytes={}-{}", index * MIB, index * MIB + 9)),
        );
        let responses = join_all(ranges.iter().map(|range| client.range(&id, range))).await;
        for (response, chunk) in responses.into_iter().zip(data.chunks(MIB)) {
            assert!(response.expect(206).body == chunk[..10]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_node_opens_spare_connections_and_replaces_them() {
    // The 16 spare connections, and the 8 that measure the link.
    const EXPECTED: usize = 16 + 8;
    let authority = TestAuthority::generate();
    let with_tls = |name: &str| {
        let setup = Setup::new();
        let tls = authority.write(setup.folder(), name);
        setup.set("cluster.tls", tls)
    };
    let (first, address) = named_setup(with_tls("one"), "one");
    let _first = first.start().await;

    // A peer at a loopback address gets no spare connections, but one with a host name does.
    let listen = free_address();
    let proxy = FaultProxy::start(listen.clone(), Fault::Cut, 0, 0).await;
    let second = with_tls("two")
        .set("node.name", "two")
        .set("cluster.listen", listen)
        .set(
            "cluster.advertise",
            proxy.url().replace("http://127.0.0.1", "localhost"),
        );
    let mut second = join(second, &address, &[]).await;
    let are_open = || proxy.open_connections() >= EXPECTED;
    wait_until("the connections are open", async || are_open()).await;

    second.kill();
    wait_until("the connections have closed", async || {
        proxy.open_connections() == 0
    })
    .await;
    second.restart().await;
    wait_until("the connections are open again", async || are_open()).await;
}
