//! Tests for corruption on disk. The node must never serve a byte that has changed there.

use std::{
    fs::OpenOptions,
    io::{Read, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use glimpse_tests::{Client, Node, RawConnection, Setup, random_bytes, wait_until};
use serde_json::json;

const MIB: usize = 1 << 20;

/// Flips one bit in every occurrence of `needle` in the files under `folder`, and returns the number of occurrences.
pub(crate) fn flip_bit_in_files(folder: &Path, needle: &[u8]) -> usize {
    let mut flipped = 0;
    for path in list_files(folder) {
        let mut content = Vec::new();
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .unwrap();
        file.read_to_end(&mut content).unwrap();
        let mut from = 0;
        while let Some(at) = find_bytes(&content[from..], needle) {
            let at = from + at;
            file.seek(SeekFrom::Start(at as u64)).unwrap();
            file.write_all(&[content[at] ^ 1]).unwrap();
            flipped += 1;
            from = at + 1;
        }
        file.sync_all().unwrap();
    }
    flipped
}

fn find_bytes(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    let first = needle[0];
    let mut at = 0;
    while let Some(step) = haystack[at..].iter().position(|byte| *byte == first) {
        at += step;
        if haystack[at..].starts_with(needle) {
            return Some(at);
        }
        at += 1;
    }
    None
}

pub(crate) fn list_files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap().flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path)
            } else {
                found.push(path)
            }
        }
    }
    found
}

async fn upload_image(node: &Node) -> (Client, String, Bytes) {
    let client = node.client();
    let (id, data) = client.create_random(4 * MIB + 1000, 5).await;
    assert!(client.download(&id).await.expect(200).body == data);
    (client, id, data)
}

/// Makes `attempts` downloads, alternating between the whole image and a range. Each must return the correct bytes, be
/// aborted, or fail with a 5xx status. Returns the number that succeeded.
async fn count_correct_downloads(
    client: &Client,
    id: &str,
    data: &Bytes,
    attempts: usize,
) -> usize {
    let mut whole = 0;
    for attempt in 0..attempts {
        let call = client.call("GET", &format!("/v2/images/{id}/file"));
        let from = MIB + MIB / 2 - 100;
        let (call, wanted) = if attempt % 2 == 0 {
            (call, data.clone())
        } else {
            let to = from + 2000;
            (
                call.header("range", &format!("bytes={from}-{to}")),
                data.slice(from..=to),
            )
        };
        // An aborted transfer shows up as an `Err` from the HTTP client, and is acceptable.
        if let Ok(answer) = call.try_send().await {
            if matches!(answer.status, 200 | 206) {
                assert!(answer.body == wanted, "wrong bytes were served as good");
                whole += 1;
            } else {
                assert!(answer.status >= 500, "{}: {}", answer.status, answer.text());
            }
        }
    }
    whole
}

#[tokio::test]
async fn corrupt_cache_chunk_is_refetched() {
    let mut node = Node::start().await;
    let (client, id, data) = upload_image(&node).await;
    node.stop().await;
    let needle = &data[MIB + MIB / 2..MIB + MIB / 2 + 64];
    assert!(
        flip_bit_in_files(&node.data_dir().join("cache"), needle) > 0,
        "the pool does not hold the chunk"
    );
    node.restart().await;
    assert_eq!(count_correct_downloads(&client, &id, &data, 6).await, 6);
    assert!(node.metric("cache_corrupt_slots_total").await >= 1.0);
    node.stop().await;
    node.restart().await;
    assert_eq!(count_correct_downloads(&client, &id, &data, 2).await, 2);
}

#[tokio::test]
async fn cached_image_is_served_despite_corrupt_store_file() {
    let mut node = Node::start().await;
    let (client, id, data) = upload_image(&node).await;
    node.stop().await;
    assert_eq!(
        flip_bit_in_files(&node.store_dir(), &data[MIB + MIB / 2..MIB + MIB / 2 + 64]),
        1
    );
    node.restart().await;
    assert_eq!(count_correct_downloads(&client, &id, &data, 4).await, 4);
    assert!(node.metric("cache_corrupt_sources_total").await < 1.0);
}

#[tokio::test]
async fn corrupt_registry_record_is_never_served() {
    let mut node = Node::start().await;
    let (client, id, _) = upload_image(&node).await;
    let other = client.create_active(json!({}), random_bytes(1000, 6)).await;
    let hash = client.show(&id).await.json()["os_hash_value"].clone();
    let hash = hash.as_str().unwrap().to_owned();
    let protect = json!([{"op": "replace", "path": "/protected", "value": true}]);
    client.patch(&id, protect).await.expect(200);
    node.stop().await;
    // Stopping wrote a checkpoint, so replaying the log will not rewrite the record. From here on, the log receives
    // only rejected commands.
    node.restart().await;
    client.create(json!({"id": id})).await.expect(409);
    client.remove(&id).await.expect(403);
    node.kill();
    let tables = node.data_dir().join("registry");
    let (log, aside) = (tables.join("log"), node.folder().join("log"));
    std::fs::rename(&log, &aside).unwrap();
    assert!(
        flip_bit_in_files(&tables, hash.as_bytes()) > 0,
        "no table holds the hash"
    );
    std::fs::rename(&aside, &log).unwrap();
    node.spawn();
    assert_eq!(node.wait_for_exit().await.code(), Some(1));
    assert!(node.log().contains("tables.redb"), "{}", node.log());

    let file = node.folder().join("rescued").display().to_string();
    let save = ["cluster", "snapshot", "save", &file, "--salvage"];
    assert_eq!(node.command(&save).await.code, Some(1));
    let saved = node
        .command(&[&save[..], &["--skip-damaged"]].concat())
        .await;
    let names_the_loss = saved.stdout.contains(&format!("left out: image {id}"));
    assert!(saved.code == Some(0) && names_the_loss, "{saved:?}");
    std::fs::rename(node.data_dir(), node.folder().join("damaged")).unwrap();
    node.command_ok(&["cluster", "snapshot", "restore", &file])
        .await;
    node.restart().await;
    client.show(&id).await.expect(404);
    assert_eq!(client.list("status=active").await.ids("images"), [&*other]);
    assert!(client.download(&other).await.expect(200).body == random_bytes(1000, 6));
    assert_eq!(node.command(&["doctor", "registry"]).await.code, Some(0));
    let orphans = node.command(&["doctor", "orphans"]).await.stdout;
    assert!(orphans.contains(&format!("--id {id}")), "{orphans}");
    client.create(json!({"id": id})).await.expect(201);
}

#[tokio::test]
async fn read_reverifies_chunk_after_audit_interval() {
    // Disable everything except the audit that could detect the corruption.
    let node = Setup::new()
        .set("cache.audit_interval", "1s")
        .set("cache.residency_interval", "1h")
        .set("cache.memory", 0)
        .start()
        .await;
    let (client, id, data) = upload_image(&node).await;
    let needle = &data[MIB + MIB / 2..MIB + MIB / 2 + 64];
    for round in 1..=3 {
        assert!(flip_bit_in_files(&node.data_dir().join("cache"), needle) > 0);
        // The corrupt bytes may be served until the last check is older than the audit interval.
        wait_until("the damage found by the audit", async || {
            client.download(&id).await.expect(200);
            let found = node.metric("cache_corrupt_slots_total").await;
            found >= f64::from(round)
        })
        .await;
        assert_eq!(
            count_correct_downloads(&client, &id, &data, 6).await,
            6,
            "{round}"
        );
    }
}

#[tokio::test]
async fn audit_finds_corruption_without_reads() {
    // Disable the memory cache, which would mask the corruption on disk.
    let node = Setup::new()
        .set("cache.audit_interval", "2s")
        .set("cache.memory", 0)
        .start()
        .await;
    let (client, id, data) = upload_image(&node).await;
    let needle = &data[MIB + MIB / 2..MIB + MIB / 2 + 64];
    assert!(flip_bit_in_files(&node.data_dir().join("cache"), needle) > 0);
    node.wait_for_metric("cache_corrupt_slots_total", |value| value >= 1.0)
        .await;
    assert!(node.metric("cache_audits_total").await >= 1.0);
    let checks = node.metric("cache_checks_total").await;
    assert!(checks < 1.0, "a reader found it");
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn audit_finds_corruption_in_cold_chunks() {
    let mut node = Setup::on_disk()
        .set("cache.audit_interval", "500ms")
        .set("cache.cold_audit_interval", "1s")
        .set("cache.memory", 0)
        .start()
        .await;
    let (_, _, data) = upload_image(&node).await;
    node.stop().await;
    let cache = node.data_dir().join("cache");
    assert!(flip_bit_in_files(&cache, &data[MIB + MIB / 2..MIB + MIB / 2 + 64]) > 0);
    for file in list_files(&cache) {
        let file = std::fs::File::open(file).unwrap();
        rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    }
    node.restart().await;
    node.wait_for_metric("cache_corrupt_slots_total", |slots| slots > 0.0)
        .await;
    node.wait_for_log("found a damaged chunk on disk").await;
}

#[tokio::test]
async fn chunk_without_intact_copy_aborts_transfer() {
    let mut node = Node::start().await;
    let (client, id, data) = upload_image(&node).await;
    node.stop().await;
    let needle = &data[MIB + MIB / 2..MIB + MIB / 2 + 64];
    assert_eq!(flip_bit_in_files(&node.store_dir(), needle), 1);
    std::fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
    node.restart().await;
    assert_eq!(count_correct_downloads(&client, &id, &data, 4).await, 0);
    assert!(node.metric("cache_corrupt_sources_total").await >= 1.0);
    let good = client
        .range(&id, &format!("bytes=0-{}", MIB - 1))
        .await
        .expect(206);
    assert!(good.body == data.slice(..MIB));
    // Once the operator repairs the file, the image is served again.
    let file = node.stored_files().remove(0);
    std::fs::write(file, &data).unwrap();
    assert_eq!(count_correct_downloads(&client, &id, &data, 2).await, 2);
}

#[tokio::test]
async fn truncated_store_file_aborts_transfer() {
    for left in [0, MIB, 4 * MIB] {
        let mut node = Node::start().await;
        let (client, id, data) = upload_image(&node).await;
        node.stop().await;
        let file = node.stored_files().remove(0);
        OpenOptions::new()
            .write(true)
            .open(file)
            .unwrap()
            .set_len(left as u64)
            .unwrap();
        std::fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
        node.restart().await;
        let request = client.call("GET", &format!("/v2/images/{id}/file"));
        if let Ok(answer) = request.try_send().await {
            assert!(answer.status >= 500, "{left} bytes left: {}", answer.status);
        }
        assert!(node.is_running());
        // Every other attempt requests a range in the second MiB, which may have survived the truncation.
        let whole = count_correct_downloads(&client, &id, &data, 4).await;
        assert_eq!(
            whole,
            if left > 2 * MIB { 2 } else { 0 },
            "{left} bytes left"
        );
    }
}

#[tokio::test]
async fn missing_store_file_fails_download() {
    let mut node = Node::start().await;
    let (client, id, _) = upload_image(&node).await;
    node.stop().await;
    std::fs::remove_file(node.stored_files().remove(0)).unwrap();
    std::fs::remove_dir_all(node.data_dir().join("cache")).unwrap();
    node.restart().await;
    for range in [None, Some("bytes=0-0"), Some("bytes=-1")] {
        let mut request = client.call("GET", &format!("/v2/images/{id}/file"));
        if let Some(range) = range {
            request = request.header("range", range);
        }
        // An aborted transfer shows up as an `Err` from the HTTP client, and is acceptable.
        if let Ok(answer) = request.try_send().await {
            assert!(answer.status >= 500, "{range:?}: {}", answer.status);
        }
    }
    assert_eq!(client.show(&id).await.expect(200).field("status"), "active");
    client.remove(&id).await.expect(204);
}

#[tokio::test]
async fn corrupt_disk_cache_causes_only_misses() {
    let mut node = Node::start().await;
    let (client, id, data) = upload_image(&node).await;
    node.stop().await;
    for file in list_files(&node.data_dir().join("cache")) {
        let length = file.metadata().unwrap().len().min(1 << 20);
        let mut open = OpenOptions::new().write(true).open(&file).unwrap();
        open.write_all(&random_bytes(usize::try_from(length).unwrap(), 3))
            .unwrap();
    }
    node.restart().await;
    assert_eq!(count_correct_downloads(&client, &id, &data, 4).await, 4);
}

#[tokio::test]
async fn lost_or_corrupt_manifest_is_rebuilt() {
    for damage in ["lost", "cut", "flipped"] {
        let mut node = Node::start().await;
        let (client, id, data) = upload_image(&node).await;
        node.stop().await;
        let manifests = list_files(&node.data_dir().join("manifests"));
        assert!(!manifests.is_empty(), "no manifest is on disk");
        for path in manifests {
            let mut content = std::fs::read(&path).unwrap();
            match damage {
                "lost" => std::fs::remove_file(&path).unwrap(),
                "cut" => std::fs::write(&path, &content[..content.len() / 2]).unwrap(),
                _ => {
                    let at = content.len() - 1;
                    content[at] ^= 1;
                    std::fs::write(&path, content).unwrap();
                }
            }
        }
        node.restart().await;
        assert_eq!(
            count_correct_downloads(&client, &id, &data, 4).await,
            4,
            "{damage}"
        );
        // The manifest is back on disk, so the next start does not need the image data to rebuild it.
        node.stop().await;
        assert!(
            !list_files(&node.data_dir().join("manifests")).is_empty(),
            "{damage}"
        );
        std::fs::remove_file(node.stored_files().remove(0)).unwrap();
        node.restart().await;
        assert_eq!(
            count_correct_downloads(&client, &id, &data, 2).await,
            2,
            "{damage}"
        );
    }
}

#[tokio::test]
async fn manifest_is_not_built_from_corrupt_data() {
    for damage in ["lost", "flipped", "cut"] {
        let mut node = Node::start().await;
        let (client, id, data) = upload_image(&node).await;
        node.stop().await;
        for path in list_files(&node.data_dir().join("manifests")) {
            std::fs::remove_file(path).unwrap();
        }
        let file = node.stored_files().remove(0);
        match damage {
            "lost" => std::fs::remove_file(file).unwrap(),
            "flipped" => assert_eq!(
                flip_bit_in_files(&node.store_dir(), &data[MIB..MIB + 64]),
                1
            ),
            _ => std::fs::write(file, &data[..MIB]).unwrap(),
        }
        node.restart().await;
        for _ in 0..2 {
            client.download(&id).await.expect(503);
            client.range(&id, "bytes=0-0").await.expect(503);
        }
        assert_eq!(client.show(&id).await.expect(200).field("status"), "active");
        node.wait_for_worker("store-auditor", |status| {
            status["report"]["details"]["findings"][0]["image"] == id
        })
        .await;
    }
}

#[tokio::test]
async fn eviction_does_not_corrupt_data_in_flight() {
    check_slot_reuse_in_flight("0B").await;
    check_slot_reuse_in_flight("4MiB").await;
}

async fn check_slot_reuse_in_flight(memory: &str) {
    const RANGE: usize = 64 << 10;
    // The cache has four slots, and the second image needs each of them as soon as it is free.
    let node = Setup::on_disk()
        .set("cache.size", "4MiB")
        .set("cache.memory", memory)
        .start()
        .await;
    let client = node.client();
    let (id, data) = client.create_random(4 * MIB, 1).await;
    let (other, others) = client.create_random(16 * MIB, 2).await;
    assert!(client.download(&id).await.expect(200).body == data);
    let before = node.metric("http_sent_bytes_total").await;
    let mut stalled = Vec::new();
    for chunk in 0..4 {
        let from = chunk * MIB + 1000;
        let mut connection = RawConnection::connect(&node.address()).await;
        let request = format!(
            "GET /v2/images/{id}/file HTTP/1.1\r\nhost: a\r\nconnection: close\r\nrange: bytes={from}-{}\r\n\r\n",
            from + RANGE - 1
        );
        assert!(connection.send(request).await);
        stalled.push((from, connection));
    }
    // Wait until all the data is in the kernel's socket buffers. The clients have not read any of it.
    wait_until("the ranges in the sockets", async || {
        let sent = node.metric("http_sent_bytes_total").await - before;
        sent >= (stalled.len() * RANGE) as f64
    })
    .await;
    assert!(client.download(&other).await.expect(200).body == others);
    for (from, mut connection) in stalled {
        let head = connection.read_head().await.expect("an answer");
        assert!(head.starts_with("HTTP/1.1 206"), "{head}");
        assert!(connection.read_to_end().await == data[from..from + RANGE]);
    }
    if memory != "0B" {
        // Data from the memory cache was copied into the sockets, so no slots are busy.
        return;
    }
    assert!(node.metric("cache_busy_slots_total").await >= 4.0);
    // A slot becomes reusable once the kernel releases its pages, which can take a moment.
    wait_until("all slots in use", async || {
        assert!(client.download(&other).await.expect(200).body == others);
        node.metric("cache_used_slots").await == 4.0
    })
    .await;
}
