//! Tests that a node gets a chunk from the source that has it, while others hang, fail or send damaged data.
//!
//! Each image is one chunk with chosen owners, and proxies pause the transfers, so the order of events is fixed.

use std::{
    cell::Cell,
    fs,
    iter::repeat_with,
    time::{Duration, Instant},
};

use bytes::Bytes;
use glimpse_tests::{
    Fault, FaultProxy, Node, Origin, Setup, Signal, TestResponse, free_address, mock_server,
    random_bytes, wait_until,
};
use serde_json::json;
use tokio::{task::JoinHandle, time::timeout};
use uuid::Uuid;

use crate::{
    cluster::{
        MIB,
        durable_uploads::nodes_with_copy,
        membership::{join, member_address},
        raft_ids, rank_owners,
        single_fetch::{self, clear_caches},
        wait_for_announcements,
    },
    workers::repair::corrupt_file,
};

/// This is shorter than every timeout that would end a wait for a source that never delivers.
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(40);

/// Waits until no node avoids a peer because of a probe from before that peer's start.
async fn wait_for_probes(nodes: &[Node]) {
    let peers = (nodes.len() - 1) as f64;
    for node in nodes {
        node.wait_for_metric("cluster_peer_reachable", |value| value == peers)
            .await;
    }
}

/// Returns a chunk whose first owners are the nodes at the indexes `owners`.
async fn chunk_owned_by(nodes: &[Node], owners: &[usize], len: usize) -> Bytes {
    let ids = raft_ids(nodes).await;
    (0..u64::MAX)
        .map(|seed| random_bytes(len, seed))
        .find(|data| rank_owners(&ids, blake3::hash(data).as_bytes()).starts_with(owners))
        .unwrap()
}

/// Makes the node load the image's manifest, so that a download needs only the chunk.
async fn load_manifest(node: &Node, id: &str) {
    let request = node.client().call("HEAD", &format!("/v2/images/{id}/file"));
    request.send().await.expect(200);
}

/// Creates an image on the origin whose chunk has the three nodes as owners, in their order, and is in no cache. Images
/// differ only if their lengths do.
async fn create_on_origin(nodes: &[Node], origin: &Origin, len: usize) -> (String, Bytes) {
    let data = chunk_owned_by(nodes, &[0, 1, 2], len).await;
    let name = format!("image-{len}");
    origin.put(&name, &data);
    (create_uncached(nodes, &origin.url(&name)).await, data)
}

/// Creates an image at `url` of which the three nodes have only the manifest. The second node computes it, so only that
/// one has to reach the origin.
pub(super) async fn create_uncached(nodes: &[Node], url: &str) -> String {
    let ids = raft_ids(nodes).await;
    let id = repeat_with(Uuid::new_v4).find(|id| rank_owners(&ids, id.as_bytes())[0] == 1);
    let id = id.unwrap().to_string();
    let client = nodes[1].client();
    client.create_queued(json!({"id": id})).await;
    client.add_location(&id, url).await.expect(200);

    for at in [1, 0, 2] {
        load_manifest(&nodes[at], &id).await;
    }
    clear_caches(nodes).await;
    id
}

/// Starts an HTTP proxy that refuses every request.
pub(super) async fn start_refusing_proxy() -> FaultProxy {
    let url = mock_server("server: mock", |_, _| (403, String::new())).await;
    FaultProxy::start(url.replace("http://", ""), Fault::Cut, 0, 0).await
}

/// Starts one node for each entry, which is the proxy through which that node reaches origins.
pub(super) async fn start_behind(proxies: &[Option<&FaultProxy>], peer_timeout: &str) -> Vec<Node> {
    let started = Cell::new(0);
    let nodes = single_fetch::start(proxies.len(), |setup| {
        let setup = setup.set("cache.peer_timeout", peer_timeout);
        match proxies[started.replace(started.get() + 1)] {
            Some(proxy) => setup.set("outbound.http_proxy", proxy.url()),
            None => setup,
        }
    })
    .await;
    wait_for_probes(&nodes).await;
    nodes
}

/// Keeps the copies where an upload has put them, and keeps a slow read of one from being repeated on the other.
fn with_fixed_copies(setup: Setup) -> Setup {
    setup
        .set("workers.replicator.poll", "1d")
        .set_store_key("hedge_after", "1h")
}

/// A running download.
struct Download(JoinHandle<TestResponse>);

impl Download {
    fn begin(node: &Node, id: &str) -> Self {
        let (client, id) = (node.client(), id.to_owned());
        Self(tokio::spawn(async move { client.download(&id).await }))
    }

    async fn response(self) -> TestResponse {
        let ended = timeout(DOWNLOAD_TIMEOUT, self.0).await;
        ended.expect("the download ends").unwrap()
    }

    async fn expect(self, data: &Bytes) {
        assert!(self.response().await.expect(200).body == *data);
    }
}

/// Makes the node one that others are referred to, although it no longer has the chunk.
async fn download_and_evict(node: &Node, id: &str, data: &Bytes) {
    Download::begin(node, id).expect(data).await;
    node.client().delete("/v2/cache").await.expect(204);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_origin_turns_from_hung_owner_to_next() {
    let (hanging, refusing) = (start_refusing_proxy().await, start_refusing_proxy().await);
    hanging.pause_after(0);
    let nodes = start_behind(&[Some(&hanging), None, Some(&refusing)], "1s").await;
    let origin = Origin::start().await;
    let (id, data) = create_on_origin(&nodes, &origin, 1000).await;

    Download::begin(&nodes[2], &id).expect(&data).await;
    assert!(
        hanging.open_connections() > 0,
        "the first owner is not reading"
    );
}

/// Checks that the node at index `reader` asks a first owner whose reads hang for one chunk, but not for the next.
async fn assert_hung_owner_is_asked_once(reader: usize) {
    let hanging = start_refusing_proxy().await;
    hanging.pause_after(0);
    let nodes = start_behind(&[Some(&hanging), None, None], "2s").await;
    let origin = Origin::start().await;
    let first = create_on_origin(&nodes, &origin, 1000).await;
    let second = create_on_origin(&nodes, &origin, 1001).await;

    // Each read of the first owner leaves a connection at the proxy.
    for (id, data) in [first, second] {
        Download::begin(&nodes[reader], &id).expect(&data).await;
        assert_eq!(hanging.open_connections(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_owner_is_avoided_after_own_read() {
    assert_hung_owner_is_asked_once(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_owner_is_avoided_after_next_owners_read() {
    assert_hung_owner_is_asked_once(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_owner_delays_only_the_first_download() {
    const PEER_TIMEOUT: Duration = Duration::from_secs(10);
    let limit = format!("{}s", PEER_TIMEOUT.as_secs());
    let nodes = single_fetch::start(3, |setup| {
        setup
            .set("cache.peer_timeout", limit.as_str())
            .set("cluster.timeout", limit.as_str())
    })
    .await;
    wait_for_probes(&nodes).await;
    let origin = Origin::start().await;
    let (first, first_data) = create_on_origin(&nodes, &origin, 1000).await;
    let (second, second_data) = create_on_origin(&nodes, &origin, 1001).await;

    nodes[0].signal(Signal::STOP);
    wait_until("a leader among the others", async || {
        nodes[1].client().show(&first).await.status == 200
    })
    .await;
    Download::begin(&nodes[1], &first).expect(&first_data).await;

    // Another request to the frozen owner would end only with the timeout.
    let began = Instant::now();
    Download::begin(&nodes[1], &second)
        .expect(&second_data)
        .await;
    assert!(began.elapsed() < PEER_TIMEOUT, "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn second_owner_reads_for_the_peer_that_it_follows() {
    let proxy = start_refusing_proxy().await;
    proxy.pause_after(0);
    // With this timeout, two nodes that wait for each other fail the test.
    let nodes = start_behind(&[Some(&proxy), None, None], "20s").await;
    let origin = Origin::start().await;
    let (id, data) = create_on_origin(&nodes, &origin, 1000).await;

    let first_caller = Download::begin(&nodes[2], &id);
    wait_until("the first owner reads for the first caller", async || {
        proxy.open_connections() > 0
    })
    .await;

    let misses = nodes[1].metric("cache_misses_total").await;
    let second_owner = Download::begin(&nodes[1], &id);
    let first_owner = Download::begin(&nodes[0], &id);
    nodes[1]
        .wait_for_metric("cache_misses_total", |value| value > misses)
        .await;

    // The first owner's read now fails, so the first caller asks the second owner, which is referred to that caller.
    proxy.pause_after(u64::MAX);
    first_caller.expect(&data).await;
    second_owner.expect(&data).await;

    // The first owner asks no peer to read for it, so it succeeds only if it finds the chunk in a cache.
    let response = first_owner.response().await;
    assert!(response.status == 503 || response.expect(200).body == data);
}

#[tokio::test(flavor = "multi_thread")]
async fn caches_are_searched_after_stale_referrals_and_failed_stores() {
    let nodes = single_fetch::start(4, with_fixed_copies).await;
    wait_for_probes(&nodes).await;
    let data = chunk_owned_by(&nodes, &[0], 1000).await;
    let uploader = nodes[0].client();
    let id = uploader.create_active(json!({}), data.clone()).await;
    let holders = nodes_with_copy(&nodes, &id, &data);
    let others = Vec::from_iter((0..4).filter(|at| !holders.contains(at)));
    let [stale, caller] = [others[0], others[1]].map(|at| &nodes[at]);

    // A node that reads its own copy caches the chunk, but nobody is referred to it.
    Download::begin(&nodes[holders[0]], &id).expect(&data).await;
    download_and_evict(stale, &id, &data).await;
    load_manifest(caller, &id).await;
    for &at in &holders {
        fs::remove_file(nodes[at].store_dir().join(&id)).unwrap();
    }

    Download::begin(caller, &id).expect(&data).await;
    let from_nodes = caller.metric("cache_from_nodes_bytes_total").await;
    assert_eq!(from_nodes, data.len() as f64);
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_copy_is_not_passed_on_to_follower() {
    let set = |setup: Setup| with_fixed_copies(setup).set("cluster.timeout", "20s");
    let mut nodes = single_fetch::start(4, set).await;

    // The node with the damaged copy joins last, so that it does not lead while its link is paused.
    let listen = free_address();
    let link = FaultProxy::start(listen.clone(), Fault::Cut, 0, 0).await;
    let last = set(single_fetch::setup_with_long_timeouts())
        .set("node.name", "node-4")
        .set("cluster.listen", listen)
        .set("cluster.advertise", link.url().replace("http://", ""));
    let member = member_address(&nodes[0], "node-0").await;
    nodes.push(join(last, &member, &[]).await);
    wait_for_announcements(&nodes).await;
    wait_for_probes(&nodes).await;

    // While both holders are idle, the uploader's copy is read first.
    let data = chunk_owned_by(&nodes, &[0], MIB).await;
    let uploader = nodes[4].client();
    let id = uploader.create_active(json!({}), data.clone()).await;
    let holders = nodes_with_copy(&nodes, &id, &data);
    let others = Vec::from_iter((0..5).filter(|at| !holders.contains(at)));
    let [stale, reader, follower] = [others[0], others[1], others[2]].map(|at| &nodes[at]);

    // The second caller might read a copy itself, but the third always follows.
    download_and_evict(stale, &id, &data).await;
    load_manifest(reader, &id).await;
    load_manifest(follower, &id).await;
    corrupt_file(&nodes[4].store_dir().join(&id), 0);

    let half = MIB as u64 / 2;
    let paused_at = link.bytes_forwarded() + half;
    link.pause_after(half);
    let reading = Download::begin(reader, &id);
    wait_until("half of the damaged copy has been read", async || {
        link.bytes_forwarded() >= paused_at
    })
    .await;
    let following = Download::begin(follower, &id);
    reader
        .wait_for_metric("cache_to_nodes_bytes_total", |value| value > 0.0)
        .await;

    link.pause_after(u64::MAX);
    reading.expect(&data).await;
    following.expect(&data).await;
    assert!(reader.metric("cache_corrupt_sources_total").await > 0.0);
    assert_eq!(follower.metric("cache_corrupt_sources_total").await, 0.0);
    for node in &nodes {
        assert!(
            !node
                .complete_log()
                .await
                .contains("a peer returned damaged data")
        );
    }
}
