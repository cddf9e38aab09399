//! What the completion of a lazy image writes, reads and leaves in the page cache, also after an interruption.

use std::{fs, path::Path};

use bytes::Bytes;
use glimpse_tests::{eventually, random_bytes};

use crate::{
    host::{Host, MIB},
    lazy::{chunks_fetched, open, overwrite, read, reconfigure_edge, simulate_reboot},
    mount::open_direct,
    page_cache::cached_bytes,
    qcow2::to_qcow2,
};

/// The edge syncs 32 chunks at a time, so this is two batches and most of a third.
const CHUNKS: usize = 90;

/// Lets the completion run until the file has 70 chunks, and no further than 76.
async fn fill_partly(host: &Host, id: &str, data: &Bytes) {
    host.link.pause_after(76 * MIB as u64);
    drop(open(host.nova.entry(id)).await.unwrap());
    let image = host.lazy_image(id, data);
    eventually("most chunks have arrived", async || {
        (chunks_fetched(host).await >= 74 && image.has_chunk(70)).then_some(())
    })
    .await;
}

async fn wait_for_completion(host: &Host) {
    host.link.pause_after(u64::MAX);
    host.edge.wait_for_log("completed a lazy image").await;
}

async fn wait_for_cached_bytes_below(path: &Path, limit: usize) {
    eventually("the pages are dropped", async || {
        (cached_bytes(path) < limit).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE, root, fincore and a file system on a disk"]
async fn completion_writes_once_and_keeps_only_what_guests_have_read() {
    let mut host = Host::start(true).await;
    let data = random_bytes(CHUNKS * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let backing = host.backing_file(&id);
    let before = host.edge.io_bytes("wchar");
    fill_partly(&host, &id, &data).await;
    wait_for_cached_bytes_below(&backing, 32 * MIB).await;

    let file = open_direct(&host.nova.entry(&id));
    let reading = read(&file, 88 * MIB, MIB);
    eventually("the read ends", async || {
        host.link.pause_after(MIB as u64 / 2);
        reading.is_finished().then_some(())
    })
    .await;
    wait_for_completion(&host).await;

    // The open has needed the first chunk, which the lookup has put into the chunk cache.
    let cached = cached_bytes(&backing);
    assert!((2 * MIB..8 * MIB).contains(&cached), "{cached}");
    let written = host.edge.io_bytes("wchar") - before;
    assert!(written < (CHUNKS + 6) * MIB, "{written}");
    assert!(host.edge.metric("cache_used_slots").await <= 1.0);
    host.complete(&id, &data).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE, root, fincore and a file system on a disk"]
async fn completion_resumes_after_the_synced_chunks() {
    for is_reboot in [false, true] {
        let mut host = Host::start(true).await;
        let data = random_bytes(CHUNKS * MIB, 2);
        let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
        let backing = host.backing_file(&id);
        fill_partly(&host, &id, &data).await;
        wait_for_cached_bytes_below(&backing, 32 * MIB).await;
        host.edge.kill();
        overwrite(&backing, 70 * MIB as u64, b"wrong bytes");
        if is_reboot {
            simulate_reboot(&backing);
        }

        host.link.pause_after(u64::MAX);
        host.edge.restart().await;
        wait_for_completion(&host).await;
        let (fetched, read) = (chunks_fetched(&host).await, host.edge.io_bytes("rchar"));
        assert!(fetched <= CHUNKS - 70, "{fetched}");
        assert!(read < 32 * MIB, "{read}");
        host.complete(&id, &data).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs qemu-img, FUSE, root, fincore and a file system on a disk"]
async fn large_qcow2_image_stays_in_the_chunk_cache_but_not_in_the_page_cache() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "cache.large_image_size", "8MiB").await;
    let disk = random_bytes(48 * MIB, 3);
    let id = host
        .upload_to_nova_cache("lazy", "qcow2", &to_qcow2(&disk, "-o compat=1.1"))
        .await;
    let backing = host.backing_file(&id);
    drop(open(host.nova.entry(&id)).await.unwrap());
    wait_for_completion(&host).await;

    let mut cached = cached_bytes(&backing);
    for entry in fs::read_dir(host.edge.data_dir().join("cache/segments")).unwrap() {
        cached += cached_bytes(&entry.unwrap().path());
    }
    assert!(cached < 8 * MIB, "{cached}");
    host.edge
        .wait_for_metric("cache_used_slots", |slots| slots >= 48.0)
        .await;
    host.complete(&id, &disk).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE and root"]
async fn corrupt_chunk_that_a_download_finds_is_fetched_again() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
    let data = random_bytes(8 * MIB, 4);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let _file = open(host.nova.entry(&id)).await.unwrap();
    let file = open_direct(&host.nova.entry(&id));
    for chunk in [3, 5] {
        read(&file, chunk * MIB, MIB).await.unwrap().unwrap();
    }
    overwrite(&host.backing_file(&id), 5 * MIB as u64, b"wrong bytes");

    assert!(host.edge.client().download(&id).await.expect(200).body == data);
    let found = read(&file, 5 * MIB, MIB).await.unwrap().unwrap();
    assert!(found == data[5 * MIB..6 * MIB]);
    assert_eq!(chunks_fetched(&host).await, 9);
}
