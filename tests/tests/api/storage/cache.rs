//! Tests for the cache API, and that the known deficiencies of Glance's image cache do not apply here.

use bytes::Bytes;
use glimpse_tests::{
    Client, Node, Persona, Setup, assert_contains, eventually, md5_hex, random_bytes, wait_until,
};
use serde_json::{Value, json};

use crate::{
    cluster::{start_each, with_long_election_timeout},
    storage::integrity::{flip_bit_in_files, list_files},
};

const MIB: usize = 1 << 20;
const UNKNOWN: &str = "11111111-2222-3333-4444-555555555555";

/// Returns the body of `GET /v2/cache`, including the Glimpse-specific details.
async fn cache_state(client: &Client) -> Value {
    let response = client.get("/v2/cache?detail=true").await;
    response.expect(200).json()
}

/// Returns the image IDs in one list of the cache state.
fn listed_ids(state: &Value, list: &str) -> Vec<String> {
    let rows = state[list].as_array().unwrap().iter();
    rows.map(|row| row["image_id"].as_str().unwrap().to_owned())
        .collect()
}

fn find_entry(state: &Value, list: &str, id: &str) -> Option<Value> {
    let rows = state[list].as_array().unwrap();
    rows.iter().find(|row| row["image_id"] == id).cloned()
}

/// Waits until the image appears in the named list, and returns its entry.
async fn wait_until_listed(client: &Client, list: &str, id: &str) -> Value {
    eventually(list, async || {
        find_entry(&cache_state(client).await, list, id)
    })
    .await
}

async fn queue_image(client: &Client, id: &str) -> glimpse_tests::TestResponse {
    client.call("PUT", &format!("/v2/cache/{id}")).send().await
}

async fn clear(client: &Client, target: &str) -> glimpse_tests::TestResponse {
    let request = client.call("DELETE", "/v2/cache");
    request
        .header("x-image-cache-clear-target", target)
        .send()
        .await
}

/// Uploads an image of `chunks` full chunks without reading it, and returns its ID and data.
async fn upload_image(client: &Client, chunks: usize, seed: u64) -> (String, Bytes) {
    let data = random_bytes(chunks * MIB, seed);
    (client.create_active(json!({}), data.clone()).await, data)
}

#[tokio::test]
async fn downloaded_image_is_listed_with_cache_statistics() {
    let node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 2, 1).await;
    let mut empty = json!({"cached_images": [], "queued_images": []});
    assert_eq!(client.get_json("/v2/cache").await, empty);
    for more in ["partial_images", "failed_images"] {
        empty[more] = json!([]);
    }
    empty["images_left_out"] = json!(0);
    assert_eq!(cache_state(&client).await, empty);
    for _ in 0..3 {
        client.download(&id).await.expect(200);
    }
    let shown = eventually("two hits", async || {
        find_entry(&cache_state(&client).await, "cached_images", &id).filter(|row| row["hits"] == 2)
    })
    .await;
    assert_eq!(shown["size"], data.len());
    assert_eq!(
        (&shown["chunks"], &shown["chunks_cached"]),
        (&json!(2), &json!(2))
    );
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.unwrap().as_secs_f64();
    for time in ["last_accessed", "last_modified"] {
        let time = shown[time].as_f64().unwrap();
        assert!((now - 600.0..now + 1.0).contains(&time), "{time}");
    }
}

#[tokio::test]
async fn queued_active_image_is_prefetched_into_cache() {
    let node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 3, 2).await;
    queue_image(&client, &id).await.expect(202);
    wait_until_listed(&client, "cached_images", &id).await;
    assert_eq!(cache_state(&client).await["queued_images"], json!([]));
    // The cached image can be served without the store.
    for file in node.stored_files() {
        std::fs::remove_file(file).unwrap();
    }
    assert!(client.download(&id).await.expect(200).body == data);

    queue_image(&client, UNKNOWN).await.expect(404);
    queue_image(&client, "no-uuid").await.expect(404);
    let queued = client.create_queued(json!({})).await;
    queue_image(&client, &queued).await.expect(400);
}

#[tokio::test]
async fn failing_prefetch_is_abandoned() {
    let node = Setup::new().set("cache.prefetch_attempts", 2).start().await;
    let client = node.client();
    let (id, _) = upload_image(&client, 1, 3).await;
    let (large, _) = upload_image(&client, 1, 4).await;
    for file in node.stored_files() {
        std::fs::remove_file(file).unwrap();
    }
    queue_image(&client, &id).await.expect(202);
    queue_image(&client, &large).await.expect(202);
    let failed = wait_until_listed(&client, "failed_images", &id).await;
    assert!(!failed["message"].as_str().unwrap().is_empty());
    assert!(failed["failed_at"].is_f64());
    wait_until_listed(&client, "failed_images", &large).await;
    assert!(node.metric("cache_prefetch_failures_total").await >= 2.0);
    assert_eq!(cache_state(&client).await["queued_images"], json!([]));
    // `clean` removes the failure records of deleted images.
    client.remove(&id).await.expect(204);
    client
        .call("POST", "/v2/cache/clean")
        .send()
        .await
        .expect(200);
    assert_eq!(
        listed_ids(&cache_state(&client).await, "failed_images"),
        [large]
    );
}

#[tokio::test]
async fn image_larger_than_cache_is_not_fetched() {
    let node = Setup::new().set("cache.size", "4MiB").start().await;
    let client = node.client();
    let (id, _) = upload_image(&client, 5, 5).await;
    queue_image(&client, &id).await.expect(202);
    let failed = wait_until_listed(&client, "failed_images", &id).await;
    assert!(
        failed["message"].as_str().unwrap().contains("larger"),
        "{failed}"
    );
}

#[tokio::test]
async fn bounded_prefetch_queue_survives_restart() {
    let mut node = Setup::new()
        .set("cache.queue", 2)
        .set("cache.prefetch_attempts", 1_000_000)
        .start()
        .await;
    let client = node.client();
    let mut images = Vec::new();
    for seed in 0..3 {
        images.push(upload_image(&client, 1, 10 + seed).await.0);
    }
    let away = node.folder().join("away");
    std::fs::rename(node.store_dir(), &away).unwrap();
    queue_image(&client, &images[0]).await.expect(202);
    queue_image(&client, &images[1]).await.expect(202);
    queue_image(&client, &images[0]).await.expect(202);
    let refused = queue_image(&client, &images[2]).await.expect(503);
    assert!(refused.header("retry-after").is_some());
    node.kill();
    node.restart_until(503).await;
    let mut queued: Vec<String> =
        serde_json::from_value(cache_state(&client).await["queued_images"].clone()).unwrap();
    queued.sort();
    let mut wanted = images[..2].to_vec();
    wanted.sort();
    assert_eq!(queued, wanted);
    node.kill();
    drop(std::fs::remove_dir_all(node.store_dir()));
    std::fs::rename(away, node.store_dir()).unwrap();
    node.restart().await;
    wait_until_listed(&client, "cached_images", &images[0]).await;
    wait_until_listed(&client, "cached_images", &images[1]).await;
}

#[tokio::test]
async fn delete_clears_cache_or_queue_or_both() {
    let node = Setup::new()
        .set("cache.prefetch_attempts", 1_000_000)
        .start()
        .await;
    let client = node.client();
    let (id, data) = upload_image(&client, 2, 20).await;
    let (waits, _) = upload_image(&client, 1, 21).await;
    client.download(&id).await.expect(200);
    wait_until_listed(&client, "cached_images", &id).await;
    wait_for_cached_chunks(&node, 2).await;
    // Remove this image's data, so that it can never be fetched and stays queued.
    let lost = node.stored_files();
    let lost = lost.iter().find(|file| file.ends_with(&waits)).unwrap();
    std::fs::remove_file(lost).unwrap();
    queue_image(&client, &waits).await.expect(202);
    clear(&client, "everything").await.expect(400);
    clear(&client, "cache").await.expect(204);
    let found = cache_state(&client).await;
    assert_eq!(
        (
            listed_ids(&found, "cached_images").len(),
            &found["queued_images"]
        ),
        (0, &json!([waits]))
    );
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
    assert!(client.download(&id).await.expect(200).body == data);
    wait_until_listed(&client, "cached_images", &id).await;
    clear(&client, "QUEUE").await.expect(204);
    let found = cache_state(&client).await;
    assert_eq!(
        (
            listed_ids(&found, "cached_images").len(),
            &found["queued_images"]
        ),
        (1, &json!([]))
    );
    queue_image(&client, &waits).await.expect(202);
    client.delete("/v2/cache").await.expect(204);
    let found = cache_state(&client).await;
    assert_eq!(
        (
            listed_ids(&found, "cached_images").len(),
            &found["queued_images"]
        ),
        (0, &json!([]))
    );
}

#[tokio::test]
async fn eviction_keeps_chunks_shared_with_cached_image() {
    let node = Node::start().await;
    let client = node.client();
    let shared = random_bytes(2 * MIB, 30);
    let one = [&shared[..], &random_bytes(MIB, 31)].concat();
    let two = [&shared[..], &random_bytes(MIB, 32)].concat();
    let one = client.create_active(json!({}), one).await;
    let two = client.create_active(json!({}), two).await;
    for id in [&one, &two] {
        client.download(id).await.expect(200);
        wait_until_listed(&client, "cached_images", id).await;
    }
    wait_for_cached_chunks(&node, 4).await;
    let drop_image = async |id: &str| client.delete(&format!("/v2/cache/{id}")).await;
    drop_image(&one).await.expect(204);
    assert_eq!(node.metric("cache_used_slots").await, 3.0);
    assert_eq!(
        listed_ids(&cache_state(&client).await, "cached_images"),
        std::slice::from_ref(&two)
    );
    drop_image(&two).await.expect(204);
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
    // Dropping an uncached image succeeds, but the image must exist.
    drop_image(&one).await.expect(204);
    drop_image(UNKNOWN).await.expect(404);
    drop_image("no-uuid").await.expect(404);
}

/// Creates two images of four chunks each that share their first two chunks.
async fn half_shared_images(client: &Client) -> [(String, Bytes); 2] {
    let shared = random_bytes(2 * MIB, 30);
    let image = async |seed| {
        let data = Bytes::from([&shared[..], &random_bytes(2 * MIB, seed)].concat());
        (client.create_active(json!({}), data.clone()).await, data)
    };
    [image(31).await, image(32).await]
}

/// Waits until the disk cache holds exactly `count` chunks.
async fn wait_for_cached_chunks(node: &Node, count: u32) {
    node.wait_for_metric("cache_used_slots", |value| value == f64::from(count))
        .await;
}

#[tokio::test]
async fn eviction_keeps_chunks_shared_with_partial_image() {
    let node = Node::start().await;
    let client = node.client();
    let [(one, _), (two, data)] = half_shared_images(&client).await;
    client.download(&one).await.expect(200);
    client.range(&two, "bytes=0-9").await.expect(206);
    wait_until_listed(&client, "partial_images", &two).await;
    wait_for_cached_chunks(&node, 4).await;
    client.delete(&format!("/v2/cache/{one}")).await.expect(204);
    wait_for_cached_chunks(&node, 2).await;
    let filled = node.metric("cache_fill_bytes_total").await;
    let part = client.range(&two, "bytes=0-2097151").await.expect(206);
    assert!(part.body == data[..2 * MIB]);
    assert_eq!(node.metric("cache_fill_bytes_total").await, filled);
}

#[tokio::test]
async fn delete_evicts_only_unshared_chunks() {
    let mut node = Node::start().await;
    let client = node.client();
    let [(one, _), (two, data)] = half_shared_images(&client).await;
    for id in [&one, &two] {
        client.download(id).await.expect(200);
        wait_until_listed(&client, "cached_images", id).await;
    }
    wait_for_cached_chunks(&node, 6).await;
    // The record of which chunks belong to which image survives a restart.
    node.stop().await;
    node.restart().await;
    let client = node.client();
    wait_for_cached_chunks(&node, 6).await;
    client.remove(&one).await.expect(204);
    wait_for_cached_chunks(&node, 4).await;
    std::fs::rename(node.store_dir(), node.folder().join("away")).unwrap();
    assert!(client.download(&two).await.expect(200).body == data);
    assert_eq!(node.metric("cache_fill_bytes_total").await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn delete_evicts_image_on_every_node() {
    let mut nodes = start_each(3, || with_long_election_timeout(Setup::new())).await;
    let client = nodes[0].client();
    let [(one, _), (two, data)] = half_shared_images(&client).await;
    for node in &nodes {
        for id in [&one, &two] {
            queue_image(&node.client(), id).await.expect(202);
            wait_until_listed(&node.client(), "cached_images", id).await;
        }
        wait_for_cached_chunks(node, 6).await;
    }
    nodes[2].stop().await;
    client.remove(&one).await.expect(204);
    nodes[2].restart().await;
    for node in &nodes {
        wait_for_cached_chunks(node, 4).await;
        assert!(node.client().download(&two).await.expect(200).body == data);
    }
}

#[tokio::test]
async fn cache_nodes_route_lists_caching_node() {
    let node = Node::start().await;
    let client = node.client();
    let (id, _) = upload_image(&client, 1, 40).await;
    let path = format!("/v2/cache/nodes/{id}");
    assert_eq!(client.get_json(&path).await, json!([]));
    client.download(&id).await.expect(200);
    wait_until_listed(&client, "cached_images", &id).await;
    let here = node.url();
    assert_eq!(client.get_json(&path).await, json!([here]));
    client
        .get(&format!("/v2/cache/nodes/{UNKNOWN}"))
        .await
        .expect(404);
}

/// Covers OSSN-0048.
#[tokio::test]
async fn cache_management_requires_admin() {
    let node = Setup::trusted().set("cache.legacy_api", true).start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let other = node.client_of(&Persona::member("beta"));
    let id = owner
        .create_active(json!({"visibility": "private"}), "data")
        .await;
    let paths = [
        "/v2/cache".to_owned(),
        format!("/v2/cache/{id}"),
        format!("/v2/cache/nodes/{id}"),
        "/v2/cache/clean".to_owned(),
        "/v2/cache/prune".to_owned(),
        "/v2/cached_images".to_owned(),
        format!("/v2/cached_images/{id}"),
        "/v2/queued_images".to_owned(),
        format!("/v2/queued_images/{id}"),
    ];
    for path in &paths {
        for method in ["GET", "HEAD", "PUT", "POST", "PATCH", "DELETE", "OPTIONS"] {
            for (client, allowed) in [(&owner, [403, 405]), (&other, [403, 405])] {
                let status = client.call(method, path).send().await.status;
                // Another project's private image appears not to exist.
                let hidden = status == 404 && std::ptr::eq(client, &other);
                let options = status == 200 && method == "OPTIONS";
                assert!(
                    allowed.contains(&status) || hidden || options,
                    "{method} {path}: {status}"
                );
            }
            let anonymous = node.client().call(method, path).send().await.status;
            assert!(
                anonymous == 401 || method == "OPTIONS",
                "{method} {path}: {anonymous}"
            );
        }
    }
    let admin = node.client_of(&Persona::admin());
    assert_eq!(cache_state(&admin).await["cached_images"], json!([]));
    queue_image(&admin, &id).await.expect(202);
    wait_until_listed(&admin, "cached_images", &id).await;
}

#[tokio::test]
async fn legacy_cache_routes_can_be_enabled() {
    let node = Node::start().await;
    for path in ["/v2/cached_images", "/v2/queued_images"] {
        node.client().get(path).await.expect(404);
    }
    let node = Setup::new()
        .set("cache.legacy_api", true)
        .set("cache.api", false)
        .start()
        .await;
    let client = node.client();
    let (id, data) = upload_image(&client, 1, 50).await;
    let queued = format!("/v2/queued_images/{id}");
    let cached = format!("/v2/cached_images/{id}");
    let request = async |method: &str, path: &str| {
        let response = client.call(method, path).send().await;
        response.expect(200).json()
    };
    assert_eq!(request("PUT", &queued).await, Value::Null);
    let shown = eventually("the image in the cache", async || {
        let list = request("GET", "/v2/cached_images").await;
        list["cached_images"].get(0).cloned()
    })
    .await;
    assert_eq!(
        (&shown["image_id"], &shown["size"]),
        (&json!(id), &json!(data.len()))
    );
    assert_eq!(
        request("GET", "/v2/queued_images").await,
        json!({"queued_images": []})
    );
    assert_eq!(request("DELETE", &queued).await, Value::Null);
    assert_eq!(request("DELETE", &cached).await, Value::Null);
    assert_eq!(
        request("GET", "/v2/cached_images").await,
        json!({"cached_images": []})
    );
    client.download(&id).await.expect(200);
    eventually("the image is counted", async || {
        let list = request("GET", "/v2/cached_images").await;
        (list["cached_images"].as_array()?.len() == 1).then_some(())
    })
    .await;
    assert_eq!(
        request("DELETE", "/v2/cached_images").await,
        json!({"num_deleted": 1})
    );
    assert_eq!(
        request("DELETE", "/v2/queued_images").await,
        json!({"num_deleted": 0})
    );
    client.get("/v2/cache").await.expect(404);
}

#[tokio::test]
async fn range_requests_use_cache() {
    let node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 2, 60).await;
    client.range(&id, "bytes=0-99").await.expect(206);
    let partial = wait_until_listed(&client, "partial_images", &id).await;
    assert_eq!(
        (&partial["chunks"], &partial["chunks_cached"]),
        (&json!(2), &json!(1))
    );
    client.range(&id, "bytes=-1").await.expect(206);
    wait_until_listed(&client, "cached_images", &id).await;
    let filled = node.metric("cache_fill_bytes_total").await;
    let part = client.range(&id, "bytes=1048000-1049000").await.expect(206);
    assert!(part.body == data[1_048_000..=1_049_000]);
    assert_eq!(node.metric("cache_fill_bytes_total").await, filled);
}

#[tokio::test]
async fn concurrent_misses_read_store_once() {
    let node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 8, 61).await;
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..12 {
        let client = client.clone();
        let id = id.clone();
        readers.spawn(async move { client.download(&id).await.expect(200).body });
    }
    while let Some(body) = readers.join_next().await {
        assert!(body.unwrap() == data);
    }
    assert_eq!(
        node.metric("cache_fill_bytes_total").await,
        data.len() as f64
    );
}

#[tokio::test]
async fn aborted_download_stays_cached() {
    let node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 40, 62).await;
    let connection = node.stalled_download(&id).await;
    drop(connection);
    let kept = wait_until_listed(&client, "partial_images", &id).await;
    let kept = kept["chunks_cached"].as_u64().unwrap();
    assert!(kept >= 1);
    assert!(client.download(&id).await.expect(200).body == data);
    let filled = node.metric("cache_fill_bytes_total").await;
    assert!(filled <= data.len() as f64, "{filled}");
}

#[tokio::test]
async fn corrupted_cached_image_is_never_served() {
    let mut node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 2, 63).await;
    client.download(&id).await.expect(200);
    node.stop().await;
    assert!(flip_bit_in_files(&node.data_dir().join("cache"), &data[MIB + 5..MIB + 69]) > 0);
    node.restart().await;
    let response = client.download(&id).await.expect(200);
    assert!(response.body == data);
    assert_eq!(response.header("content-md5").unwrap(), md5_hex(&data));
}

#[tokio::test]
async fn truncated_cache_is_never_served_short() {
    let mut node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 2, 64).await;
    client.download(&id).await.expect(200);
    node.stop().await;
    for file in list_files(&node.data_dir().join("cache")) {
        let length = std::fs::metadata(&file).unwrap().len();
        if length >= MIB as u64 {
            let file = std::fs::File::options().write(true).open(file).unwrap();
            file.set_len(MIB as u64 + 4096).unwrap();
        }
    }
    node.restart().await;
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn only_verified_data_is_cached() {
    let node = Setup::new().set("cache.prefetch_attempts", 1).start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 2, 65).await;
    assert_eq!(flip_bit_in_files(&node.store_dir(), &data[5..69]), 1);
    queue_image(&client, &id).await.expect(202);
    wait_until_listed(&client, "failed_images", &id).await;
    let found = cache_state(&client).await;
    assert_eq!(listed_ids(&found, "cached_images").len(), 0, "{found}");
    client.download(&id).await.expect(503);
}

#[tokio::test]
async fn fetch_tries_every_location_in_turn() {
    let node = Setup::new()
        .add_file_store("b")
        .add_file_store("c")
        .set("cache.prefetch_attempts", 1)
        .start()
        .await;
    let client = node.client();
    let (id, data) = upload_image(&client, 2, 68).await;
    let copy = json!({"method": {"name": "copy-image"}, "all_stores": true});
    client.import(&id, copy).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "success");
    assert_eq!(client.show(&id).await.field("stores"), "local,b,c");
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
    // Remove the data from the first store and corrupt it in the second.
    for file in node.stored_files() {
        std::fs::remove_file(file).unwrap();
    }
    assert_eq!(flip_bit_in_files(&node.folder().join("b"), &data[5..69]), 1);
    queue_image(&client, &id).await.expect(202);
    wait_until_listed(&client, "cached_images", &id).await;
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn deleted_image_is_never_served() {
    let node = Node::start().await;
    let client = node.client();
    let (id, _) = upload_image(&client, 1, 66).await;
    client.download(&id).await.expect(200);
    wait_until_listed(&client, "cached_images", &id).await;
    client.remove(&id).await.expect(204);
    let found = cache_state(&client).await;
    assert_eq!(listed_ids(&found, "cached_images").len(), 0, "{found}");
    client.download(&id).await.expect(404);
    wait_for_cached_chunks(&node, 0).await;
    client.delete(&format!("/v2/cache/{id}")).await.expect(404);
}

#[tokio::test]
async fn cache_size_is_hard_limit() {
    let node = Setup::new()
        .set("cache.size", "4MiB")
        .set("cache.memory", 0)
        .start()
        .await;
    let client = node.client();
    let (id, data) = upload_image(&client, 12, 67).await;
    assert!(client.download(&id).await.expect(200).body == data);
    assert!(node.metric("cache_used_slots").await <= 4.0);
    let size: u64 = list_files(&node.data_dir().join("cache"))
        .iter()
        .map(|file| std::fs::metadata(file).unwrap().len())
        .sum();
    assert!(size < 5 * MIB as u64, "{size}");

    // If the client was slow, the last chunks evicted all four slots but could not use them, because the socket still
    // referred to their pages. The cache is then empty until the next read.
    let partial = eventually("a chunk is cached", async || {
        client.range(&id, "bytes=0-9").await.expect(206);
        find_entry(&cache_state(&client).await, "partial_images", &id)
    })
    .await;
    assert!(partial["chunks_cached"].as_u64().unwrap() <= 4);
}

#[tokio::test]
async fn cache_maintenance_always_terminates() {
    let node = Node::start().await;
    let client = node.client();
    let (id, _) = upload_image(&client, 1, 68).await;
    client.download(&id).await.expect(200);
    let stray = node.data_dir().join("cache").join("stray");
    std::fs::write(stray, vec![1; 2 * MIB]).unwrap();
    let pruned = client.call("POST", "/v2/cache/prune").send().await;
    assert_eq!(
        pruned.expect(200).json(),
        json!({"total_files_pruned": 0, "total_bytes_pruned": 0})
    );
    let cleaned = client.call("POST", "/v2/cache/clean").send().await;
    assert_eq!(cleaned.expect(200).text(), "");
    wait_until_listed(&client, "cached_images", &id).await;
}

#[tokio::test]
async fn cache_hit_validates_prefer_parameter() {
    let node = Node::start().await;
    let client = node.client();
    let (id, _) = upload_image(&client, 1, 69).await;
    client.download(&id).await.expect(200);
    wait_until_listed(&client, "cached_images", &id).await;
    let path = |store: &str| format!("/v2/images/{id}/file?prefer={store}");
    client.get(&path("local")).await.expect(200);
    client.get(&path("nowhere")).await.expect(400);
}

#[tokio::test]
async fn hits_persist_without_registry_writes() {
    let mut node = Node::start().await;
    let client = node.client();
    let (id, _) = upload_image(&client, 1, 70).await;
    let log = node.metric("registry_applied_index").await;
    for _ in 0..30 {
        client.download(&id).await.expect(200);
    }
    let before = eventually("29 hits", async || {
        find_entry(&cache_state(&client).await, "cached_images", &id)
            .filter(|row| row["hits"] == 29)
    })
    .await;
    assert_eq!(node.metric("registry_applied_index").await, log);
    let file = node.data_dir().join("CACHED-IMAGES");
    assert!(!file.exists(), "written before its time");
    node.stop().await;
    node.restart().await;
    assert_eq!(
        wait_until_listed(&client, "cached_images", &id).await,
        before
    );
}

#[tokio::test]
async fn cache_hit_counts_are_saved_despite_paused_prefetcher() {
    let mut node = Setup::new()
        .set("cache.stats_save_interval", "50ms")
        .start()
        .await;
    node.command(&["worker", "pause", "prefetcher"]).await;
    node.wait_for_worker("prefetcher", |worker| worker["activity"] == "paused")
        .await;
    let client = node.client();
    let (id, _) = upload_image(&client, 1, 70).await;
    for _ in 0..3 {
        client.download(&id).await.expect(200);
    }
    eventually("the file has them", async || {
        let file = std::fs::read_to_string(node.data_dir().join("CACHED-IMAGES")).ok()?;
        file.contains("\"hits\":2").then_some(())
    })
    .await;
    node.kill();
    node.restart().await;
    client.download(&id).await.expect(200);
    eventually("they count on", async || {
        find_entry(&cache_state(&client).await, "cached_images", &id)
            .filter(|row| row["hits"].as_u64() >= Some(2))
    })
    .await;
}

#[tokio::test]
async fn equal_chunks_are_deduplicated() {
    let node = Node::start().await;
    let client = node.client();
    let (one, data) = upload_image(&client, 3, 71).await;
    client.download(&one).await.expect(200);
    let two = client.create_active(json!({}), data.clone()).await;
    let zeros = client.create_active(json!({}), vec![0; 3 * MIB]).await;
    assert!(client.download(&two).await.expect(200).body == data);
    client.download(&zeros).await.expect(200);
    assert_eq!(
        node.metric("cache_fill_bytes_total").await,
        data.len() as f64
    );
    wait_for_cached_chunks(&node, 3).await;
    for (id, hits) in [(&one, 0), (&two, 1), (&zeros, 1)] {
        assert_eq!(
            wait_until_listed(&client, "cached_images", id).await["hits"],
            hits
        );
    }
}

/// This covers a single node, which has no external database to lose, but whose store may be unavailable.
#[tokio::test]
async fn cache_serves_during_store_outage() {
    let node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 2, 72).await;
    queue_image(&client, &id).await.expect(202);
    wait_until_listed(&client, "cached_images", &id).await;
    std::fs::rename(node.store_dir(), node.folder().join("away")).unwrap();
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn cache_listing_shows_image_checksum() {
    let node = Node::start().await;
    let client = node.client();
    let (id, data) = upload_image(&client, 1, 73).await;
    client.download(&id).await.expect(200);
    let shown = wait_until_listed(&client, "cached_images", &id).await;
    assert_eq!(shown["checksum"], md5_hex(&data));
}

/// A single process both serves and prefetches, so there is no separate worker that could miss its wake-up.
#[tokio::test]
async fn queued_images_are_fetched_immediately() {
    let node = Node::start().await;
    let client = node.client();
    for seed in 80..85 {
        let (id, _) = upload_image(&client, 1, seed).await;
        queue_image(&client, &id).await.expect(202);
        wait_until_listed(&client, "cached_images", &id).await;
    }
    node.wait_for_metric("cache_prefetched_images_total", |value| value == 5.0)
        .await;
}

#[tokio::test]
async fn local_data_enters_disk_cache_on_reread() {
    let mut node = Setup::new()
        .set_store_key("cache", "auto")
        .set("cache.memory", "4MiB")
        // With read-ahead, the memory cache may run out of slots, and a chunk would then go straight to the disk
        // cache.
        .set("cache.read_ahead", 0)
        .start()
        .await;
    let client = node.client();
    let (id, data) = upload_image(&client, 12, 71).await;
    assert!(client.download(&id).await.expect(200).body == data);
    assert_eq!(node.metric("cache_used_memory_slots").await, 4.0);
    // A verified image in a local store counts as cached, even after a restart with an empty disk cache.
    wait_until_listed(&client, "partial_images", &id).await;
    queue_image(&client, &id).await.expect(202);
    wait_until_listed(&client, "cached_images", &id).await;
    node.stop().await;
    node.restart().await;
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
    let client = node.client();
    wait_until_listed(&client, "cached_images", &id).await;
    for _ in 0..3 {
        assert!(client.download(&id).await.expect(200).body == data);
    }
    node.wait_for_metric("cache_used_slots", |value| value >= 8.0)
        .await;
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn verified_local_file_counts_as_cached() {
    let mut node = Setup::new()
        .set_store_key("cache", "auto")
        .set("cache.prefetch_attempts", 1)
        .start()
        .await;
    let client = node.client();
    let (good, _) = upload_image(&client, 3, 90).await;
    let (lost, _) = upload_image(&client, 3, 91).await;
    let (damaged, data) = upload_image(&client, 3, 92).await;
    let (spoilt, later) = upload_image(&client, 3, 93).await;
    // Having the whole image in the cache does not prove that its file is intact.
    client.download(&damaged).await.expect(200);
    let remove = |id: &str| {
        let files = node.stored_files();
        let file = files.iter().find(|file| file.ends_with(id)).unwrap();
        std::fs::remove_file(file).unwrap();
    };
    remove(&lost);
    assert_eq!(
        flip_bit_in_files(&node.store_dir(), &data[2 * MIB + 5..2 * MIB + 69]),
        1
    );
    for (id, code) in [(&good, 0), (&lost, 1), (&damaged, 1), (&spoilt, 0)] {
        let output = node.command(&["cache", "fetch", id]).await;
        assert_eq!(
            output.code,
            Some(code),
            "{}{}",
            output.stdout,
            output.stderr
        );
    }
    clear(&client, "queue").await.expect(204);
    let cached = async || {
        let mut cached = listed_ids(&cache_state(&client).await, "cached_images");
        cached.retain(|id| *id != damaged);
        cached.sort();
        cached
    };
    let mut wanted = vec![good.clone(), spoilt.clone()];
    wanted.sort();
    assert_eq!(cached().await, wanted);
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
    // A read detects corruption that happened after the verification.
    assert_eq!(flip_bit_in_files(&node.store_dir(), &later[5..69]), 1);
    client.download(&spoilt).await.expect(503);
    assert_eq!(cached().await, std::slice::from_ref(&good));
    remove(&good);
    assert!(cached().await.is_empty());
    // Chunks that were only in memory are lost in a restart.
    node.stop().await;
    node.restart().await;
    assert!(listed_ids(&cache_state(&node.client()).await, "cached_images").is_empty());
}

#[tokio::test]
async fn corrupt_local_file_falls_back_to_other_location() {
    let node = Setup::new()
        .set_store_key("cache", "auto")
        .add_file_store("b")
        .set("cache.prefetch_attempts", 1)
        .start()
        .await;
    let client = node.client();
    let (id, data) = upload_image(&client, 3, 94).await;
    let copy = json!({"method": {"name": "copy-image"}, "all_stores": true});
    client.import(&id, copy).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "success");
    assert_eq!(flip_bit_in_files(&node.store_dir(), &data[5..69]), 1);
    queue_image(&client, &id).await.expect(202);
    wait_until_listed(&client, "cached_images", &id).await;
    std::fs::rename(node.folder().join("b"), node.folder().join("away")).unwrap();
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn uncached_store_bypasses_disk_cache() {
    let node = Setup::new()
        .set_store_key("cache", "none")
        .set("cache.memory", "2MiB")
        .start()
        .await;
    let client = node.client();
    let (id, data) = upload_image(&client, 6, 72).await;
    for _ in 0..4 {
        assert!(client.download(&id).await.expect(200).body == data);
    }
    assert_eq!(node.metric("cache_used_slots").await, 0.0);
}

#[tokio::test]
async fn responses_report_cache_status() {
    let setup = Setup::trusted().set("auth.allow_anonymous", true);
    // Allow callers without any role to download.
    let policy = setup.folder().join("policy.yaml");
    std::fs::write(&policy, "download_image: \"\"\n").unwrap();
    let policy = policy.to_string_lossy().into_owned();
    let node = setup.set("auth.policy_file", policy).start().await;
    let client = node.client_of(&Persona::admin());
    let public = json!({"visibility": "public"});
    let id = client.create_active(public, random_bytes(3 * MIB, 1)).await;
    let part = "bytes=0-9";
    for (range, had) in [
        (Some(part), "glimpse; fwd=miss"),
        (Some(part), "glimpse; hit"),
        (None, "glimpse; fwd=partial"),
        (None, "glimpse; hit"),
    ] {
        let response = match range {
            Some(range) => client.range(&id, range).await.expect(206),
            None => client.download(&id).await.expect(200),
        };
        assert_eq!(response.header("cache-status"), Some(had));
    }
    let stranger = node.client();
    let response = stranger.download(&id).await.expect(200);
    assert_eq!(response.header("cache-status"), None);
}

#[tokio::test]
async fn cache_command_manages_cached_images() {
    let node = Node::start().await;
    let client = node.client();
    let id = client
        .create_active(json!({"name": "boot"}), random_bytes(2 * MIB, 1))
        .await;
    let reported = async |args: &[&str]| {
        let reported = node.command(&[&["cache"], args].concat()).await;
        assert_eq!(reported.code, Some(0), "{}", reported.stderr);
        reported.stdout
    };
    assert_eq!(reported(&["fetch", "boot"]).await, "fetched    boot\n");
    let listed = reported(&["list"]).await;
    let row = listed.lines().nth(1).unwrap();
    assert!(
        row.starts_with(&id) && row.contains("cached  2 of 2"),
        "{listed}"
    );
    assert_eq!(reported(&["drop", &id]).await, format!("dropped    {id}\n"));
    assert_eq!(reported(&["list"]).await.lines().count(), 1);
    assert_eq!(
        reported(&["fetch", "--no-wait", &id]).await,
        format!("queued     {id}\n")
    );
    reported(&["fetch", &id]).await;
    reported(&["clean"]).await;
    assert_eq!(reported(&["list"]).await.lines().count(), 2);
    reported(&["clear"]).await;
    assert_eq!(reported(&["list"]).await.lines().count(), 1);
    let missing = node.command(&["cache", "fetch", "no such image"]).await;
    missing.assert_stdout(1, "there is no image");
}

#[tokio::test]
async fn fetch_command_fills_the_queue_before_it_waits() {
    let node = Setup::new().set("cache.queue", 2).start().await;
    let client = node.client();
    let mut ids = Vec::new();
    for seed in 0..3 {
        ids.push(upload_image(&client, 1, seed).await.0);
    }
    node.command_ok(&["worker", "pause", "prefetcher"]).await;

    let args = ["cache", "fetch", &ids[0], &ids[1], &ids[2], UNKNOWN];
    let resume = async {
        wait_until("a full queue", async || {
            cache_state(&client).await["queued_images"] == json!(ids[..2])
        })
        .await;
        node.command_ok(&["worker", "resume", "prefetcher"]).await;
    };
    let (output, ()) = tokio::join!(node.command(&args), resume);
    let results = output
        .stdout
        .lines()
        .filter_map(|line| line.split(' ').next());
    assert_eq!(
        Vec::from_iter(results),
        ["fetched", "fetched", "fetched", "failed"],
        "{output:?}"
    );
    assert_eq!(
        listed_ids(&cache_state(&client).await, "cached_images").len(),
        3
    );
}

#[tokio::test]
async fn pinned_image_is_never_evicted() {
    let node = Setup::new()
        .set("cache.size", "16MiB")
        .set("cache.memory", "0")
        .set_store_key("cache", "pool")
        .start()
        .await;
    let client = node.client();
    let (id, data) = upload_image(&client, 4, 1).await;
    let output = node.command(&["cache", "pin", &id]).await;
    assert_eq!(
        output.stdout,
        format!("pinned     {id}\n"),
        "{}",
        output.stderr
    );
    assert_eq!(
        wait_until_listed(&client, "cached_images", &id).await["pinned"],
        true
    );
    for seed in 2..5 {
        let (other, _) = upload_image(&client, 10, seed).await;
        client.download(&other).await.expect(200);
    }
    let all =
        find_entry(&cache_state(&client).await, "cached_images", &id).expect("it is still there");
    assert_eq!(all["chunks_cached"], 4);
    // The pin survives a restart, and the image is fetched again if its chunks were lost.
    let mut node = node;
    node.stop().await;
    std::fs::remove_dir_all(node.data_dir().join("cache/segments")).unwrap();
    node.restart().await;
    let client = node.client();
    eventually("all of it to be back", async || {
        find_entry(&cache_state(&client).await, "cached_images", &id)
    })
    .await;
    for seed in 8..10 {
        let (other, _) = upload_image(&client, 10, seed).await;
        client.download(&other).await.expect(200);
    }
    assert!(find_entry(&cache_state(&client).await, "cached_images", &id).is_some());
    assert!(client.download(&id).await.expect(200).body == data);
    // A pin that would leave no room for other images is rejected.
    let (large, _) = upload_image(&client, 9, 20).await;
    let refused = client.call("PUT", &format!("/v2/cache/pins/{large}"));
    assert!(
        refused
            .send()
            .await
            .expect(409)
            .text()
            .contains("Pinned images")
    );
    node.command(&["cache", "unpin", &id]).await;
    let all =
        find_entry(&cache_state(&client).await, "cached_images", &id).expect("it stays for now");
    assert_eq!(all["pinned"], false);
}

#[tokio::test]
async fn explain_reports_chunk_sources_of_download() {
    let node = Setup::new().set_store_key("cache", "pool").start().await;
    let client = node.client();
    let mut data = vec![0; 2 * MIB];
    data.extend(random_bytes(3 * MIB, 1));
    let id = client.create_active(json!({"name": "boot"}), data).await;
    let explain = async |what: &str| {
        let output = node.command(&["cache", "explain", what]).await;
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        output.stdout
    };
    let before = explain("boot").await;
    assert!(before.contains("0-1     zero\n2-4     absent"), "{before}");
    let response = client.download(&id).await.expect(200);
    let request = response
        .header("x-openstack-request-id")
        .unwrap()
        .to_owned();
    let reason = node.wait_for_success(&["cache", "explain", &request]).await;
    assert!(
        reason.contains(&id) && reason.contains("2-4     absent  store local"),
        "{reason}"
    );
    let now = explain(&id).await;
    assert!(now.contains("2-4     memory"), "{now}");
    // A download that was served entirely from the cache is explained too, chunk by chunk.
    let path = format!("/v2/images/{id}/file");
    let warm = client
        .call("GET", &path)
        .header("range", "bytes=1048576-3145728");
    let response = warm.send().await.expect(206);
    let request = response
        .header("x-openstack-request-id")
        .unwrap()
        .to_owned();
    let how = node.wait_for_success(&["cache", "explain", &request]).await;
    assert!(how.contains("all 3 chunks were cache hits"), "{how}");
    assert!(how.contains("1       zero\n2-3     memory"), "{how}");
}

#[tokio::test]
async fn cache_explain_fails_for_untracked_request_ids() {
    let node = Setup::new()
        .set("cache.max_download_traces", 1)
        .start()
        .await;
    let client = node.client();
    let id = client
        .create_active(json!({"name": "small"}), "bytes")
        .await;
    let ask = async |path: &str, name: &str| {
        let request = client
            .call("GET", path)
            .header("x-openstack-request-id", name);
        request.send().await
    };
    let file = format!("/v2/images/{id}/file");
    let nowhere = "/v2/images/00000000-0000-4000-8000-000000000000/file";
    ask(nowhere, "req-refused").await.expect(404);
    // The first download is a cache miss. The other two are hits, and only the latest hit is remembered.
    for name in ["req-cold", "req-first", "req-last"] {
        ask(&file, name).await.expect(200);
        node.wait_for_success(&["cache", "explain", name]).await;
    }
    let cold = node.command(&["cache", "explain", "req-cold"]).await;
    assert_contains(&cold.stdout, "chunk hits: 0, misses: 1");
    for name in ["req-refused", "req-first", "req-unknown"] {
        let output = node.command(&["cache", "explain", name]).await;
        assert_eq!(output.code, Some(1), "{}", output.stdout);
        for part in [
            "No download trace exists",
            "rejected",
            "never received",
            "the last 1 ",
        ] {
            assert_contains(&output.stderr, part);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_wide_cache_requests_reach_every_node() {
    let setup = || with_long_election_timeout(Setup::new()).set("cache.legacy_api", true);
    let mut nodes = start_each(3, setup).await;
    let clients: Vec<Client> = nodes.iter().map(Node::client).collect();
    let (id, data) = upload_image(&clients[0], 3, 1).await;
    // This works with any API version in the path.
    let versioned = clients[1].call("PUT", &format!("/v2.16/cache/{id}?everywhere=true"));
    versioned.send().await.expect(202);
    let everywhere = eventually("all nodes have it", async || {
        let all = clients[2].get("/v2/cache?everywhere=true").await;
        let all = find_entry(&all.expect(200).json(), "cached_images", &id)?;
        let nodes = all["nodes"].as_array()?.len();
        (nodes == 3 && all["chunks_cached"] == 3).then_some(all)
    });
    everywhere.await;
    let urls = clients[0].get(&format!("/v2/cache/nodes/{id}")).await;
    let mut urls: Vec<String> = serde_json::from_value(urls.expect(200).json()).unwrap();
    urls.sort_unstable();
    let mut own: Vec<String> = nodes.iter().map(Node::url).collect();
    own.sort_unstable();
    assert_eq!(urls, own);
    // Ask for the explanation on a different node from the one that served the download.
    let response = clients[1].download(&id).await.expect(200);
    assert!(response.body == data);
    let request = response.header("x-openstack-request-id").unwrap();
    let path = format!("/v2/cache/explain/{request}?everywhere=true");
    let reported = eventually("the download has ended", async || {
        let reported = clients[0].get(&path).await;
        (reported.status == 200).then(|| reported.json())
    })
    .await;
    assert_eq!(reported["explained"][0]["node"], "node-1");
    assert_eq!(reported["explained"][0]["held"], 3);
    assert_eq!(reported["explained"][0]["missed"], 0);
    let explained = {
        let path = format!("/v2/cache/explain/{id}?everywhere=true");
        clients[0].get(&path).await
    };
    assert_eq!(
        explained.expect(200).json()["explained"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    // Without `everywhere`, which is how Glance's clients call it, a request affects only one node.
    clients[0].delete("/v2/cache").await.expect(204);
    for (client, count) in clients.iter().zip([0, 1, 1]) {
        assert_eq!(
            listed_ids(&cache_state(client).await, "cached_images").len(),
            count
        );
    }
    let path = format!("/v2/cache/{id}?everywhere=true");
    let dropped = clients[2].delete(&path).await.expect(204);
    assert_eq!(dropped.header("x-glimpse-missed-nodes"), None);
    for client in &clients {
        assert!(listed_ids(&cache_state(client).await, "cached_images").is_empty());
    }
    // An unreachable node is named in the response and does not hold it up.
    nodes[2].kill();
    let missed = eventually("a node is missed", async || {
        let response = clients[0].get("/v2/cached_images?everywhere=true").await;
        let response = response.expect(200);
        response.header("x-glimpse-missed-nodes").map(str::to_owned)
    });
    assert!(missed.await.starts_with("node-2: "));
    let reported = nodes[0].command(&["cache", "list"]).await;
    assert_contains(&reported.stderr, "did not carry out the request: node-2");
    let alone = nodes[0].command(&["cache", "list", "--local"]).await;
    assert_eq!(alone.stderr, "");
}

#[tokio::test]
async fn trusted_store_is_read_without_verification() {
    let node = Setup::new().set_store_key("cache", "trust").start().await;
    node.wait_for_log("without verification").await;
    let client = node.client();
    let (id, data) = upload_image(&client, 3, 1).await;
    let response = client.download(&id).await.expect(200);
    assert_eq!(response.header("cache-status"), Some("glimpse; fwd=bypass"));
    assert!(response.body == data);
    let part = client.range(&id, "bytes=1048570-2000000").await.expect(206);
    assert!(part.body == data.slice(1_048_570..2_000_001));
    let request = part.header("x-openstack-request-id").unwrap();
    let output = node.wait_for_success(&["cache", "explain", request]).await;
    assert!(output.contains("bypassed the cache"), "{output}");
    assert!(output.contains("0-1     trusted  store local"), "{output}");
    assert_eq!(node.metric("cache_used_memory_slots").await, 0.0);
    let stored = &node.stored_files()[0];
    let file = std::fs::File::options().write(true).open(stored).unwrap();
    file.set_len(2 * MIB as u64).unwrap();
    let broken = client.call("GET", &format!("/v2/images/{id}/file"));
    let broken = broken.try_send().await;
    assert!(broken.is_err());
}
