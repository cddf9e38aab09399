//! A seeded file is the only copy of its data on the host, and an interrupted seed is continued.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use glimpse_tests::{Client, Node, Setup, eventually, random_bytes, rebuilt_image, wait_until};
use serde_json::json;

use super::{Instances, SEED_ALL, public_attributes, start_upstream, wait_for_state};
use crate::edge::{MIB, chunks_fetched, owner_client};

pub(in crate::edge) fn damage_chunk(path: &Path, chunk: usize) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(b"wrong bytes", (chunk * MIB + 4096) as u64)
        .unwrap();
}

/// Waits until the file of a running seed has at least this length, and returns its path.
async fn wait_for_partial_file(nova: &Instances, length: usize) -> PathBuf {
    eventually("the partial file has grown", async || {
        let found = fs::read_dir(nova.path(".glimpse/seeds"))
            .ok()?
            .next()?
            .ok()?;
        (found.metadata().ok()?.len() >= length as u64).then(|| found.path())
    })
    .await
}

/// Uploads an image, and waits until it is seeded.
async fn seed(client: &Client, edge: &Node, nova: &Instances, name: &str, data: &Bytes) -> String {
    let attributes = json!({"visibility": "public", "name": name});
    let id = client.create_active(attributes, data.clone()).await;
    wait_for_state(edge, &id, "seeded", "").await;
    assert!(fs::read(nova.entry(&id)).unwrap() == *data);
    id
}

#[tokio::test]
async fn seed_is_written_once_and_serves_verified_downloads() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let setup = nova.edge_setup(&url, SEED_ALL);
    // The listings would count as written bytes.
    let edge = setup.set("edge.nova.poll_interval", "1s").start().await;
    let before = edge.io_bytes("wchar");
    let data = random_bytes(16 * MIB + 5, 1);
    let id = seed(&client, &edge, &nova, "debian", &data).await;
    let written = edge.io_bytes("wchar") - before;
    assert!((16 * MIB..18 * MIB).contains(&written), "{written}");
    assert_eq!(edge.metric("cache_used_memory_slots").await, 0.0);

    damage_chunk(&nova.entry(&id), 3);
    assert!(owner_client(&edge).download(&id).await.expect(200).body == data);
    assert_eq!(chunks_fetched(&edge).await, 17);
    assert!(edge.metric("cache_used_slots").await <= 1.0);
}

#[tokio::test]
async fn prefetch_copies_from_a_seeded_file_into_the_chunk_cache() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    let id = seed(&client, &edge, &nova, "debian", &random_bytes(4 * MIB, 1)).await;

    let path = format!("/v2/images/{id}/glimpse/v1/prefetch");
    let lines = owner_client(&edge).call("POST", &path).send().await.text();
    assert!(lines.contains(r#""end":"ok""#), "{lines}");
    edge.wait_for_metric("cache_used_slots", |slots| slots >= 4.0)
        .await;
    assert_eq!(chunks_fetched(&edge).await, 4);
}

#[tokio::test]
async fn file_of_an_earlier_run_serves_equal_chunks_and_deltas() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let mut edge = nova.edge_setup(&url, SEED_ALL).start().await;
    let base = random_bytes(12 * MIB, 1);
    let id = seed(&client, &edge, &nova, "debian", &base).await;
    edge.stop().await;
    edge.restart().await;
    wait_for_state(&edge, &id, "seeded", "").await;

    let rotated = Bytes::from([&base[5 * MIB..], &base[..5 * MIB]].concat());
    seed(&client, &edge, &nova, "unrelated", &rotated).await;
    assert_eq!(chunks_fetched(&edge).await, 0);

    seed(&client, &edge, &nova, "debian", &rebuilt_image(&base, 2)).await;
    assert!(chunks_fetched(&edge).await < 3);
    assert!(edge.metric("delta_reused_bytes_total").await > (9 * MIB) as f64);
    assert_eq!(edge.metric("cache_used_slots").await, 0.0);
}

#[tokio::test]
async fn interrupted_seed_checks_only_its_last_chunks() {
    let (upstream, client, url) = start_upstream(Setup::new()).await;
    let data = random_bytes(112 * MIB, 1);
    let id = client
        .create_active(public_attributes(), data.clone())
        .await;
    let nova = Instances::new();
    upstream.link.pause_after(104 * MIB as u64);
    let setup = nova.edge_setup(&url, SEED_ALL);
    let mut edge = setup.set("edge.link.max_parallel", 2).start().await;
    let partial = wait_for_partial_file(&nova, 100 * MIB).await;
    edge.kill();
    // A crash of the host can lose this chunk, because it is not synced.
    damage_chunk(&partial, 97);

    upstream.link.pause_after(u64::MAX);
    edge.restart().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    assert!(fs::read(nova.entry(&id)).unwrap() == data);
    assert_eq!(chunks_fetched(&edge).await, 112 - 97);
    let read = edge.io_bytes("rchar");
    assert!(read < 70 * MIB, "{read}");
}

#[tokio::test]
async fn interrupted_seed_of_a_deleted_image_is_removed() {
    let (upstream, client, url) = start_upstream(Setup::new()).await;
    let data = random_bytes(8 * MIB, 1);
    let id = client.create_active(public_attributes(), data).await;
    let nova = Instances::new();
    upstream.link.pause_after(5 * MIB as u64);
    let mut edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_partial_file(&nova, MIB).await;
    edge.kill();
    client.remove(&id).await.expect(204);

    upstream.link.pause_after(u64::MAX);
    edge.restart().await;
    wait_until("the file is removed", async || nova.own_files() == 0).await;
}
