//! Tests a very large number of concurrent clients on an image whose origin fails. Every client must get the correct
//! bytes, and the origin must be read only once.

use std::ops::Range;

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{Client, Node, Origin, Setup, eventually, random_bytes, wait_until};
use tokio::{sync::Mutex, task::JoinHandle};

use crate::{
    cluster::single_fetch,
    storage::http_store::{start_with_long_timeout, with_http_store},
};

const MIB: usize = 1 << 20;
const CLIENTS: usize = 1000;

/// Serializes the tests that use this many clients. Two of them at once would exhaust the kernel's TCP memory, which
/// all tests share.
static MANY_CLIENTS_LOCK: Mutex<()> = Mutex::const_new(());

/// Returns the byte range for client `number` in an image of `length` bytes. The ranges overlap and are not aligned to
/// chunks.
fn range_for_client(number: usize, length: usize) -> Range<usize> {
    let from_end = (number * 777 + 1) % (length / 3);
    (number * 1013 + 1) % (length / 3)..length - from_end
}

/// Downloads `range`, with a `Range` header unless it covers the whole image. Returns `None` if the download fails or
/// is incomplete. A wrong byte fails the test.
async fn read(client: &Client, id: &str, data: &[u8], range: &Range<usize>) -> Option<()> {
    let mut request = client.call("GET", &format!("/v2/images/{id}/file"));
    if *range != (0..data.len()) {
        let wanted = format!("bytes={}-{}", range.start, range.end - 1);
        request = request.header("range", &wanted);
    }
    let mut response = request.open().await;
    if !response.status().is_success() {
        return None;
    }
    let mut at = range.start;
    while let Ok(Some(bytes)) = response.chunk().await {
        assert!(data[at..].starts_with(&bytes), "a wrong byte after {at}");
        at += bytes.len();
    }
    (at == range.end).then_some(())
}

/// Spawns clients that retry until their download succeeds. Half request a range and half the whole image. One client
/// in five disconnects after the first bytes.
fn spawn_clients(
    node: &Node,
    id: &str,
    data: &Bytes,
    clients: Range<usize>,
) -> Vec<JoinHandle<()>> {
    let client = node.client();
    let clients = clients.map(|number| {
        let client = client.clone();
        let id = id.to_owned();
        let data = data.clone();
        tokio::spawn(async move {
            if number % 5 == 0 {
                let path = format!("/v2/images/{id}/file");
                client.call("GET", &path).open().await.chunk().await.ok();
                return;
            }
            let range = match number % 2 {
                0 => 0..data.len(),
                _ => range_for_client(number, data.len()),
            };
            let all = async || read(&client, &id, &data, &range).await;
            eventually("the download goes well", all).await;
        })
    });
    clients.collect()
}

async fn join_clients(clients: Vec<JoinHandle<()>>) {
    for client in join_all(clients).await {
        client.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn thousand_clients_share_one_origin_read() {
    let _alone = MANY_CLIENTS_LOCK.lock().await;
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(3 * MIB + 77, 10);
    origin.put("image", &data);
    // The origin cuts off every response after the given number of bytes.
    for (fault, parts) in [("close:900000", false), ("close:700000", true)] {
        let id = client
            .create_with_location(&origin.faulty_url(fault, "image"))
            .await;
        if parts {
            // Let the node build the manifest, then drop the cached chunks.
            assert!(client.download(&id).await.expect(200).body == data);
            client.delete(&format!("/v2/cache/{id}")).await.expect(204);
        }
        let before = origin.bytes_sent();
        let all = (0..CLIENTS).map(|number| {
            let client = client.clone();
            let id = id.clone();
            let data = data.clone();
            let range = if parts {
                range_for_client(number, data.len())
            } else {
                0..data.len()
            };
            // Every download must succeed on the first attempt.
            tokio::spawn(async move { read(&client, &id, &data, &range).await.unwrap() })
        });
        join_clients(all.collect()).await;
        assert_eq!(origin.bytes_sent() - before, data.len(), "{fault}");
        client.remove(&id).await.expect(204);
        client.delete("/v2/cache").await.expect(204);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_origin_read_survives_client_disconnects() {
    let _alone = MANY_CLIENTS_LOCK.lock().await;
    let setup = with_http_store(Setup::new())
        .set("cache.manifest_retry_delay", "100ms")
        .set("outbound.idle_timeout", "4s");
    let node = setup.start().await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(3 * MIB + 77, 13);
    origin.put("image", &data);
    let id = client
        .create_with_location(&origin.faulty_url("mixed:600000", "image"))
        .await;
    origin.reset_counters();
    for round in ["unknown", "known"] {
        let before = origin.bytes_sent();
        join_clients(spawn_clients(&node, &id, &data, 0..CLIENTS)).await;
        let sent = origin.bytes_sent() - before;
        assert!(
            sent >= data.len() && sent <= data.len() / 100 * 101,
            "{round}: {sent}"
        );
        client.delete("/v2/cache").await.expect(204);
    }
}

/// Returns the index of the node that has read the most directly from the store.
async fn busiest_reader(nodes: &[Node]) -> usize {
    let read = nodes.iter().map(async |node| {
        let filled = node.metric("cache_fill_bytes_total").await;
        filled - node.metric("cache_from_nodes_bytes_total").await
    });
    let read = join_all(read).await.into_iter().enumerate();
    let most = read.max_by(|(_, one), (_, other)| one.total_cmp(other));
    most.unwrap().0
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_fetching_node_causes_bounded_rereads() {
    let set = |setup: Setup| {
        setup
            .set("cache.manifest_retry_delay", "100ms")
            .set("outbound.idle_timeout", "4s")
    };
    let data = random_bytes(12 * MIB + 77, 14);
    // Without a manifest, the image is read as one stream, which stalls partway. With a manifest, it is read chunk by
    // chunk.
    for (fault, is_known) in [("stall:4000000", false), ("mixed:600000", true)] {
        let mut nodes = single_fetch::start(3, set).await;
        let origin = Origin::start().await;
        origin.put("image", &data);
        let id = nodes[0]
            .client()
            .create_with_location(&origin.faulty_url(fault, "image"))
            .await;
        origin.reset_counters();
        if is_known {
            let all = async || read(&nodes[0].client(), &id, &data, &(0..data.len())).await;
            eventually("a first download", all).await;
            for node in &nodes {
                node.client().delete("/v2/cache").await.expect(204);
            }
        }
        let before = origin.bytes_sent();
        let clients = nodes.iter().enumerate();
        let clients =
            clients.map(|(n, node)| spawn_clients(node, &id, &data, 100 * n..100 * (n + 1)));
        let mut clients: Vec<_> = clients.collect();
        wait_until("the storm is under way", async || {
            let sent = origin.bytes_sent() - before;
            sent > MIB
        })
        .await;
        let lost = busiest_reader(&nodes).await;
        clients.remove(lost).iter().for_each(JoinHandle::abort);
        nodes[lost].kill();
        // Measure only after the kill, because the node kept reading while the test was identifying it.
        let had_read = origin.bytes_sent() - before;
        join_clients(clients.into_iter().flatten().collect()).await;
        let sent = origin.bytes_sent() - before;
        // Chunks that the killed node had hashed but not passed on are read again for their clients, in addition to
        // the new full read.
        let named = if is_known { 0 } else { had_read / MIB * MIB };
        assert!(
            sent <= had_read + named + data.len() + MIB,
            "{fault}: {sent}, {had_read} before"
        );
    }
}
