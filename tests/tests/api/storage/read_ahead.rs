//! Tests for read-ahead. Sequential reads prefetch the next chunks, and random reads prefetch nothing.

use bytes::Bytes;
use glimpse_tests::{Client, Node, Origin, Setup, random_bytes, wait_until};

use crate::storage::http_store::start_with_long_timeout;

const MIB: usize = 1 << 20;
const CHUNKS: usize = 24;

/// Creates an image at a slow origin. The node has its manifest, but none of its chunks is cached.
async fn create_cold_image(setup: Setup) -> (Node, Origin, Client, String, Bytes) {
    let node = start_with_long_timeout(setup).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(CHUNKS * MIB, 21);
    origin.put("image", &data);
    let id = client
        .create_with_location(&origin.faulty_url("delay:20", "image"))
        .await;
    assert!(client.download(&id).await.expect(200).body == data);
    client.delete("/v2/cache").await.expect(204);
    (node, origin, client, id, data)
}

/// Reads a range, checks the bytes, and returns whether it was a cache hit.
async fn read(client: &Client, id: &str, data: &Bytes, from: usize, bytes: usize) -> bool {
    let to = from + bytes - 1;
    let response = client.range(id, &format!("bytes={from}-{to}")).await;
    let response = response.expect(206);
    assert!(response.body == data[from..=to]);
    response.header("cache-status") == Some("glimpse; hit")
}

#[tokio::test]
async fn sequential_ranges_trigger_read_ahead() {
    let (node, origin, client, id, data) = create_cold_image(Setup::new()).await;
    let before = origin.request_targets().len();
    let filled = async || node.metric("cache_fill_bytes_total").await;
    let filled_before = filled().await;
    // Read the way QEMU does: in pieces smaller than a chunk, alternating between connections.
    let clients = [client, node.client()];
    let part = MIB / 4;
    for number in 0..CHUNKS * MIB / part {
        let at = number * part;
        if number > 0 && at.is_multiple_of(MIB) {
            let wanted = (at + MIB) as f64;
            wait_until("the next chunk has come unasked", async || {
                filled().await - filled_before >= wanted
            })
            .await;
        }
        let was_there = read(&clients[number % 2], &id, &data, at, part).await;
        assert_eq!(was_there, number > 0, "at {at}");
    }
    assert_eq!(origin.request_targets().len() - before, CHUNKS);
}

#[tokio::test]
async fn random_ranges_trigger_no_read_ahead() {
    let (_node, origin, client, id, data) = create_cold_image(Setup::new()).await;
    let before = origin.request_targets().len();
    let mut wanted = 0;
    for number in (0..CHUNKS).rev().step_by(2).chain((0..CHUNKS).step_by(2)) {
        wanted += 1;
        for part in [5000, 1000, 900_000] {
            read(&client, &id, &data, number * MIB + part, 3000).await;
            let seen = origin.request_targets().len() - before;
            assert_eq!(seen, wanted, "in chunk {number}");
        }
    }
}

/// Checks that a read-ahead chunk that is queued behind many other reads is promoted once a client requests it.
async fn assert_prefetch_is_promoted(from: usize, bytes: usize) {
    let setup = Setup::new().set("cache.max_fills", 1);
    let (node, origin, client, id, data) =
        create_cold_image(setup.set("cache.read_ahead", 1)).await;
    origin.put("open", "");
    let mut others = Vec::new();
    for number in 0..6 {
        let name = format!("other{number}");
        origin.put(&name, random_bytes(9 * MIB, 30 + number));
        let id = client
            .create_with_location(&origin.faulty_url("held", &name))
            .await;
        client.download(&id).await.expect(200);
        others.push(id);
    }
    client.delete("/v2/cache").await.expect(204);
    let filled = async || node.metric("cache_fill_bytes_total").await;
    let before = filled().await;
    for number in 0..2 {
        read(&client, &id, &data, number * MIB, MIB).await;
    }
    wait_until("the third chunk has come unasked", async || {
        filled().await - before >= (3 * MIB) as f64
    })
    .await;
    origin.remove("open");
    let seen = origin.request_targets().len();
    let misses = async || node.metric("cache_misses_total").await;
    let before = misses().await;
    let downloads = others.into_iter().map(|id| {
        let client = client.clone();
        tokio::spawn(async move { client.download(&id).await.expect(200) })
    });
    let downloads: Vec<_> = downloads.collect();
    wait_until("all others wait for the one place", async || {
        misses().await >= before + 6.0
    })
    .await;
    assert!(read(&client, &id, &data, 2 * MIB, MIB).await);
    wait_until("the next chunk waits behind them", async || {
        misses().await >= before + 7.0
    })
    .await;
    let shared = async || node.metric("cache_shared_fills_total").await;
    let before = shared().await;
    let comes = tokio::spawn({
        let client = client.clone();
        let id = id.clone();
        let data = data.clone();
        async move { read(&client, &id, &data, from, bytes).await }
    });
    wait_until("somebody comes for it", async || shared().await > before).await;
    origin.put("open", "");
    comes.await.unwrap();
    for download in downloads {
        download.await.unwrap();
    }
    let seen = origin.request_targets().split_off(seen);
    let at = seen.iter().position(|target| target.ends_with("/image"));
    // One read already held the permit, and a lower-priority read is occasionally let through first.
    assert!(at.is_some_and(|at| at <= 2), "{seen:?}");
}

#[tokio::test]
async fn sequential_read_raises_priority_of_queued_prefetch() {
    assert_prefetch_is_promoted(3 * MIB, MIB).await;
}

#[tokio::test]
async fn random_read_raises_priority_of_queued_prefetch() {
    assert_prefetch_is_promoted(3 * MIB + 5000, 10).await;
}
