//! Tests for the read-only `http` store, whose data is hosted on other servers.

use glimpse_tests::{
    Client, Fault, FaultProxy, Node, Origin, Setup, assert_contains, random_bytes, samples,
    sha512_hex, wait_until,
};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

pub(crate) fn with_http_store(setup: Setup) -> Setup {
    setup
        .http_store("web")
        .set("api.show_multiple_locations", true)
}

async fn start(setup: Setup) -> Node {
    with_http_store(setup)
        .set("cache.manifest_retry_delay", "100ms")
        .set("outbound.idle_timeout", "1s")
        .start()
        .await
}

/// Starts a node with a long idle timeout for origins. On a busy machine, a short timeout would make the node read data
/// twice.
pub(crate) async fn start_with_long_timeout(setup: Setup) -> Node {
    with_http_store(setup)
        .set("outbound.idle_timeout", "1m")
        .start()
        .await
}

#[tokio::test]
async fn location_on_an_unlisted_internal_host_is_reported_but_not_lost() {
    let mut node = start(Setup::new()).await;
    let origin = Origin::start().await;
    let data = random_bytes(1000, 1);
    origin.put("image", &data);
    let id = node
        .client()
        .create_with_location(&origin.url("image"))
        .await;
    let locations = node.client().show(&id).await.json()["locations"].clone();

    node.stop().await;
    node.configure("import.uri_filter.allowed_hosts", Vec::<String>::new());
    node.restart().await;
    let doctor = node.command(&["doctor", "objects"]).await;
    assert_eq!(doctor.code, Some(1), "{doctor:?}");
    for text in [id.as_str(), "import.uri_filter.internal_hosts"] {
        assert!(doctor.stdout.contains(text), "{text}: {doctor:?}");
    }
    assert_eq!(node.audit().await, json!({}));
    assert_eq!(node.client().show(&id).await.json()["locations"], locations);

    node.stop().await;
    node.configure("import.uri_filter.internal_hosts", vec!["127.0.0.1"]);
    node.restart().await;
    node.command_ok(&["doctor", "objects"]).await;
    assert_eq!(node.client().download(&id).await.expect(200).body, data);
}

#[tokio::test]
async fn http_location_serves_downloads() {
    let node = start(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(3 * MIB + 17, 1);
    origin.put("image", &data);
    let id = client.create_queued(json!({})).await;
    let url = origin.url("image");
    let image = client.add_location(&id, &url).await.expect(200).json();
    assert_eq!(image["status"], "active");
    assert_eq!(image["size"], data.len());
    assert_eq!(image["stores"], "web");
    assert_eq!(
        image["locations"],
        json!([{"url": url, "metadata": {"store": "web"}}])
    );
    assert_eq!(image["checksum"], Value::Null);
    // Request a range first. The node reads the whole image once before it responds.
    let part = client.range(&id, "bytes=1048570-1048590").await.expect(206);
    assert_eq!(part.body, data[1_048_570..=1_048_590]);
    assert_eq!(client.download(&id).await.expect(200).body, data);
    client.remove(&id).await.expect(204);
    // The file at the origin does not belong to the node and is not deleted.
    assert_eq!(
        Client::new(url.strip_suffix("/image").unwrap())
            .get("/image")
            .await
            .expect(200)
            .body,
        data
    );
}

#[tokio::test]
async fn data_that_changed_at_its_origin_is_never_served() {
    let node = start(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let (old, new) = (random_bytes(MIB + 5, 1), random_bytes(MIB + 5, 2));
    // An image with a hash, whose data changes before the first read.
    origin.put("hashed", &old);
    let id = client.create_queued(json!({})).await;
    let hash = json!({"os_hash_algo": "sha512", "os_hash_value": sha512_hex(&old)});
    let value = json!({"url": origin.url("hashed"), "metadata": {}, "validation_data": hash});
    let operation = json!([{"op": "add", "path": "/locations/-", "value": value}]);
    let image = client.patch(&id, operation).await.expect(200).json();
    assert_eq!(image["os_hash_value"], sha512_hex(&old));
    origin.put("hashed", &new);
    client.download(&id).await.expect(503);
    origin.put("hashed", &old);
    let again = async || client.download(&id).await;
    let served = glimpse_tests::eventually("the old data", async || {
        let response = again().await;
        (response.status == 200).then_some(response.body)
    });
    assert_eq!(served.await, old);
    // An image without a hash, whose data changes after the first read.
    origin.put("plain", &old);
    let id = client
        .create_with_location(&origin.faulty_url("ok", "plain"))
        .await;
    let body = client.range(&id, "bytes=0-9").await.expect(206).body;
    assert_eq!(body, old[..10]);
    origin.put("plain", &new);
    // Whether or not the second chunk was already cached, the client gets the old bytes or an error.
    if let Ok(response) = client
        .call("GET", &format!("/v2/images/{id}/file"))
        .try_send()
        .await
    {
        assert!(
            response.status == 503 || response.body == old,
            "{}",
            response.status
        );
    }
}

#[tokio::test]
async fn origin_faults_never_yield_wrong_data() {
    let node = start(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(2 * MIB + 100, 3);
    origin.put("image", &data);
    for fault in [
        "ok",
        "close:1500000",
        "reset:1500000",
        "ignorerange",
        "nohead",
        "redirect:301",
        "redirect",
    ] {
        let id = client
            .create_with_location(&origin.faulty_url(fault, "image"))
            .await;
        let response = client.download(&id).await;
        assert_eq!(response.status, 200, "{fault}: {}", response.text());
        assert!(response.body == data, "{fault}");
        let part = client.range(&id, "bytes=2000000-2000009").await.expect(206);
        assert_eq!(part.body, data[2_000_000..2_000_010], "{fault}");
    }
    for fault in ["longer", "wrongrange", "stall"] {
        let url = origin.faulty_url(fault, "image?spare-first");
        let id = client.create_with_location(&url).await;
        if let Ok(response) = client
            .call("GET", &format!("/v2/images/{id}/file"))
            .try_send()
            .await
        {
            assert!(
                response.status == 503 || response.body == data,
                "{fault}: {}",
                response.status
            );
        }
    }
    // These origins report no length, or use a kind of redirect that the node does not follow.
    for fault in [
        "nolength",
        "chunked",
        "redirect:307",
        "redirect:308",
        "redirect:303",
    ] {
        let id = client.create_queued(json!({})).await;
        let response = client
            .add_location(&id, &origin.faulty_url(fault, "image"))
            .await;
        assert_eq!(response.status, 400, "{fault}: {}", response.text());
        assert_eq!(client.show(&id).await.field("status"), "queued");
    }
}

#[tokio::test]
async fn copying_unread_location_verifies_data() {
    let node = start(Setup::new().add_file_store("b")).await;
    let origin = Origin::start().await;
    let client = node.client();
    let good = random_bytes(MIB + 5, 1);
    origin.put("good", &good);
    let hostile = samples::qcow2_with_backing_file();
    origin.put("hostile", vec![0; hostile.len()]);
    let hash = json!({"os_hash_algo": "sha512", "os_hash_value": sha512_hex(b"other")});
    for (name, validation, copied) in [
        ("hostile", None, false),
        ("good", Some(hash), false),
        ("good", None, true),
    ] {
        let id = client.create_queued(json!({})).await;
        let mut value = json!({"url": origin.url(name), "metadata": {}});
        if let Some(hash) = validation {
            value["validation_data"] = hash;
        }
        let add = json!([{"op": "add", "path": "/locations/-", "value": value}]);
        client.patch(&id, add).await.expect(200);
        // The data becomes unsafe only after its location was accepted.
        origin.put("hostile", &hostile);
        let copy = json!({"method": {"name": "copy-image"}, "stores": ["b"]});
        client.import(&id, copy).await.expect(202);
        let task = client.wait_for_task(&id).await;
        assert_eq!(task["status"] == "success", copied, "{name}: {task}");
        assert_eq!(
            node.files_in_store("b").len(),
            usize::from(copied),
            "{name}"
        );
    }
}

#[tokio::test]
async fn hashing_a_location_fills_no_cache() {
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(2 * MIB + 5, 18);
    origin.put("image", &data);
    let id = client.create_queued(json!({})).await;
    let path = format!("/v2/images/{id}/locations");
    let location = json!({"url": origin.url("image")});
    client.post(&path, location).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "success");
    let image = client.show(&id).await;
    assert_eq!(image.field("os_hash_value"), sha512_hex(&data));
    assert_eq!(node.metric("cache_fill_bytes_total").await, 0.0);
    assert!(client.download(&id).await.expect(200).body == data);
}

#[tokio::test]
async fn origin_without_ranges_is_not_reread_repeatedly() {
    let mut node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let data = random_bytes(24 * MIB, 4);
    origin.put("image", &data);
    // Count bytes in a proxy, because the origin does not count aborted responses.
    let address = origin
        .faulty_url("", "")
        .split('/')
        .nth(2)
        .unwrap()
        .to_owned();
    let proxy = FaultProxy::start(address, Fault::Cut, 0, 0).await;
    let url = format!("{}/ignorerange/image", proxy.url());
    let id = node.client().create_with_location(&url).await;
    // The inspection leaves its response open, and that goes on filling socket buffers until the node stops.
    node.stop().await;
    node.restart().await;
    let before = proxy.bytes_forwarded();
    let response = node.client().download(&id).await.expect(200);
    assert!(response.body == data);
    let moved = proxy.bytes_forwarded() - before;
    assert!(moved < (data.len() + MIB) as u64, "{moved} bytes");
    // Allow requests for the size and the inspection, one full read, and one read for each concurrent chunk fetch.
    let requests = origin.request_targets().len();
    assert!(requests <= 10, "{requests} requests for 24 chunks");
}

#[tokio::test]
async fn first_http_store_read_uses_parallel_ranges() {
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(12 * MIB + 5, 5);
    origin.put("image", &data);
    let id = client
        .create_with_location(&origin.faulty_url("delay:200", "image"))
        .await;
    origin.reset_counters();
    assert!(client.download(&id).await.expect(200).body == data);
    assert_eq!(origin.bytes_sent(), data.len());
    let most = origin.max_concurrent_delayed();
    assert!((2..=8).contains(&most), "{most} at once");
}

#[tokio::test]
async fn http_store_is_read_only() {
    let node = start(Setup::new()).await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let call = client
        .upload_request(&id)
        .header("x-image-meta-store", "web");
    call.body("data").send().await.expect(410);
    assert_eq!(client.show(&id).await.field("status"), "queued");
    let stores = client.get_json("/v2/info/stores").await;
    assert!(
        stores["stores"]
            .as_array()
            .unwrap()
            .contains(&json!({"id": "web", "read-only": "true", "read_random": true, "max_concurrent_range_requests": 8})),
        "{stores}"
    );
    let detail = client.get_json("/v2/info/stores/detail").await;
    let web = detail["stores"]
        .as_array()
        .unwrap()
        .iter()
        .find(|store| store["id"] == "web");
    assert_eq!(web.unwrap()["type"], "http");
    assert_eq!(web.unwrap()["properties"], json!({}));
    let created = client.create(json!({})).await.expect(201);
    assert_eq!(
        created.header("openstack-image-store-ids"),
        Some("local,web")
    );
}

#[tokio::test]
async fn unsafe_http_store_settings_are_reported() {
    let refused = Setup::new()
        .set_store_key("type", "http")
        .start_expecting_failure()
        .await;
    assert_eq!(refused.code, Some(2));
    assert_contains(&refused.output, "stores[0].default");
    let mut node = start(Setup::new()).await;
    assert!(!node.complete_log().await.contains("https_insecure"));
    node.stop().await;
    let setup = Setup::new()
        .http_store("web")
        .last_store("https_insecure", true);
    let node = setup.start().await;
    node.wait_for_log("https_insecure").await;
}

#[tokio::test]
async fn concurrent_first_reads_share_one_fetch() {
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(20 * MIB + 5, 6);
    origin.put("image", &data);
    let id = client
        .create_with_location(&origin.faulty_url("ok", "image"))
        .await;
    origin.reset_counters();
    let downloads = (0..8).map(|_| client.download(&id));
    for response in futures_util::future::join_all(downloads).await {
        assert!(response.expect(200).body == data);
    }
    let part = client.range(&id, "bytes=7000000-7000009").await.expect(206);
    assert_eq!(part.body, data[7_000_000..7_000_010]);
    assert_eq!(origin.bytes_sent(), data.len());
}

#[tokio::test]
async fn first_download_streams_until_origin_fails() {
    let setup = with_http_store(Setup::new())
        .set("outbound.idle_timeout", "5s")
        .set("outbound.resumes", 0);
    let node = setup.start().await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(4 * MIB, 7);
    origin.put("image", &data);
    let id = client
        .create_with_location(&origin.faulty_url("stall:3500000", "image"))
        .await;
    let path = format!("/v2/images/{id}/file");
    let mut response = client.call("GET", &path).open().await;
    assert_eq!(response.status(), 200);
    let mut read = Vec::new();
    let broken = loop {
        match response.chunk().await {
            Ok(Some(bytes)) => read.extend_from_slice(&bytes),
            Ok(None) => break false,
            Err(_) => break true,
        }
    };
    assert!(broken && read.len() == 3 * MIB && data.starts_with(&read));
    // A range request waits until the whole image has been read once, which never happens here.
    client.range(&id, "bytes=0-9").await.expect(503);
    // If the image has a hash, even a full download waits for verification.
    let hash = json!({"os_hash_algo": "sha512", "os_hash_value": sha512_hex(&data)});
    let value = json!({"url": origin.faulty_url("close:3000000", "image"), "metadata": {}, "validation_data": hash});
    let id = client.create_queued(json!({})).await;
    let operation = json!([{"op": "add", "path": "/locations/-", "value": value}]);
    client.patch(&id, operation).await.expect(200);
    client.download(&id).await.expect(503);
}

#[tokio::test]
async fn slow_store_does_not_block_other_stores() {
    let setup = Setup::new().set("cache.max_fills", 1);
    let node = start_with_long_timeout(setup).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(12 * MIB, 8);
    origin.put("image", &data);
    let slow = client
        .create_with_location(&origin.faulty_url("delay:1000", "image"))
        .await;
    client.download(&slow).await.expect(200);
    client
        .delete(&format!("/v2/cache/{slow}"))
        .await
        .expect(204);
    let (id, local) = client.create_random(12 * MIB, 9).await;
    let waits = tokio::spawn({
        let client = client.clone();
        async move { client.download(&slow).await.expect(200).body }
    });
    let requests = origin.request_targets().len();
    wait_until("the slow one has begun", async || {
        origin.request_targets().len() > requests
    })
    .await;
    assert!(client.download(&id).await.expect(200).body == local);
    assert!(!waits.is_finished());
    assert!(waits.await.unwrap() == data);
}

#[tokio::test]
async fn range_requests_take_priority_over_full_downloads() {
    let setup = Setup::new().set("cache.max_fills", 1);
    let node = start_with_long_timeout(setup).await;
    let origin = Origin::start().await;
    let client = node.client();
    origin.put("open", "");
    let mut images = Vec::new();
    for (seed, name) in (0..).zip(["a", "b", "c", "d", "part"]) {
        origin.put(name, random_bytes(9 * MIB, seed));
        let id = client
            .create_with_location(&origin.faulty_url("held", name))
            .await;
        client.download(&id).await.expect(200);
        images.push((name, id));
    }
    node.wait_for_metric("cache_behind_chunks", |value| value == 0.0)
        .await;
    client.delete("/v2/cache").await.expect(204);
    origin.remove("open");
    let before = origin.request_targets().len();
    let mut readers = tokio::task::JoinSet::new();
    for (name, id) in images {
        let client = client.clone();
        let misses = node.metric("cache_misses_total").await;
        readers.spawn(async move {
            match name {
                "part" => client.range(&id, "bytes=100-199").await.expect(206),
                _ => client.download(&id).await.expect(200),
            }
        });
        node.wait_for_metric("cache_misses_total", |value| value > misses)
            .await;
    }
    origin.put("open", "");
    readers.join_all().await;
    // One read already held the permit, and one permit in eight goes to lower-priority reads.
    let first = &origin.request_targets()[before..][..3];
    assert!(first.iter().any(|path| path.ends_with("part")), "{first:?}");
}

#[tokio::test]
async fn replacing_stalled_location_serves_new_data() {
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let (old, new) = (random_bytes(4 * MIB, 11), random_bytes(4 * MIB, 12));
    origin.put("old", &old);
    origin.put("new", &new);
    let id = client
        .create_with_location(&origin.faulty_url("stall:2500000", "old"))
        .await;
    let path = format!("/v2/images/{id}/file");
    let mut response = client.call("GET", &path).open().await;
    let first = response.chunk().await.unwrap().unwrap();
    assert!(old.starts_with(&first));
    let url = origin.faulty_url("ok", "new");
    client.add_location(&id, &url).await.expect(200);
    let remove = json!([{"op": "remove", "path": "/locations/0"}]);
    client.patch(&id, remove).await.expect(200);
    assert!(client.download(&id).await.expect(200).body == new);
}

#[tokio::test]
async fn ranges_of_changing_data_are_never_mixed() {
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    let (old, new) = (random_bytes(4 * MIB, 13), random_bytes(4 * MIB, 14));
    origin.put("image", &old);
    // The first request inspects the location.
    let id = client
        .create_with_location(&origin.faulty_url("held:2", "image"))
        .await;
    let part = tokio::spawn({
        let client = client.clone();
        let id = id.clone();
        async move { client.range(&id, "bytes=0-9").await.expect(206).body }
    });
    wait_until("one range came, and the others wait", async || {
        let requests = origin.request_targets().len();
        origin.bytes_sent() >= MIB && requests >= 7
    })
    .await;
    origin.put("image", &new);
    origin.put("open", "");
    assert!(part.await.unwrap() == new[..10]);
    assert!(client.download(&id).await.expect(200).body == new);
    node.wait_for_log("reading the data again as one stream")
        .await;
}

#[tokio::test]
async fn first_read_respects_store_read_limit() {
    let setup = Setup::new().set("cache.max_fills", 2);
    let node = start_with_long_timeout(setup).await;
    let origin = Origin::start().await;
    let client = node.client();
    let data = random_bytes(8 * MIB, 15);
    origin.put("image", &data);
    let id = client
        .create_with_location(&origin.faulty_url("delay:50", "image"))
        .await;
    assert!(client.download(&id).await.expect(200).body == data);
    assert!(origin.max_concurrent_delayed() <= 2);
}

#[tokio::test]
async fn corrupt_chunk_fails_after_three_reads() {
    let node = start_with_long_timeout(Setup::new()).await;
    let origin = Origin::start().await;
    let client = node.client();
    origin.put("image", random_bytes(MIB, 16));
    let id = client
        .create_with_location(&origin.faulty_url("ok", "image"))
        .await;
    client.download(&id).await.expect(200);
    client.delete("/v2/cache").await.expect(204);
    origin.put("image", random_bytes(MIB, 17));
    let response = client.download(&id).await.expect(503);
    assert_contains(&response.text(), "damaged data");
    assert_eq!(node.metric("cache_corrupt_sources_total").await, 3.0);
}

#[tokio::test]
async fn url_secrets_are_never_reported() {
    let mut node = start_with_long_timeout(Setup::new().set("log.level", "trace")).await;
    let client = node.client();
    let origin = Origin::start().await;
    let url = origin
        .url("image?key=hunter2")
        .replace("://", "://user:hunter2@");
    origin.put("image", "data");
    let known = client.create_with_location(&url).await;
    let unknown = client.create_with_location(&url).await;
    client.download(&known).await.expect(200);
    client.delete("/v2/cache").await.expect(204);
    origin.remove("image");

    let id = client.create_queued(json!({})).await;
    let mut reported = client.add_location(&id, &url).await.expect(400).text();
    let path = format!("/v2/images/{id}/locations");
    client.post(&path, json!({"url": url})).await.expect(202);
    reported += client.wait_for_task(&id).await["message"].as_str().unwrap();
    for id in [known, unknown] {
        reported += &client.download(&id).await.text();
        client.remove(&id).await.expect(204);
    }
    reported += &node.admin().get("/metrics").await.text();
    node.wait_for_log("fetching failed").await;
    node.stop().await;
    reported += &node.log();
    assert_eq!(reported.lines().find(|line| line.contains("hunter2")), None);
}

#[tokio::test]
async fn redacted_location_is_accepted_in_patch() {
    let node = start_with_long_timeout(Setup::new()).await;
    let client = node.client();
    let origin = Origin::start().await;
    origin.put("image", "data");
    let plain = origin.url("image?for=a@b");
    let id = client
        .create_with_location(&plain.replace("://", "://user:hunter2@"))
        .await;
    let shown = client.show(&id).await.json()["locations"].take();
    assert_eq!(shown[0]["url"], plain);
    let same = json!([{"op": "replace", "path": "/locations", "value": shown}]);
    let image = client.patch(&id, same).await.expect(200);
    assert!(!image.text().contains("hunter2"));
}
