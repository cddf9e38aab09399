//! Tests for image locations, set through `PATCH` or the locations API: which callers may add which locations, when the
//! data is hashed, and what happens when it does not match the declared hash.

use glimpse_tests::{
    Client, Node, Origin, Persona, Setup, WebServer, md5_hex, random_bytes, samples, sha512_hex,
    wait_until,
};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

fn setup() -> Setup {
    Setup::new()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("cache.manifest_retry_delay", "100ms")
        .set("outbound.idle_timeout", "1s")
}

async fn start() -> (Node, Origin) {
    (setup().start().await, Origin::start().await)
}

fn location_json(url: &str) -> Value {
    json!({"url": url, "metadata": {}})
}

async fn add_location(client: &Client, id: &str, location: Value) -> glimpse_tests::TestResponse {
    let operation = json!([{"op": "add", "path": "/locations/-", "value": location}]);
    client.patch(id, operation).await
}

async fn post_location(
    client: &Client,
    id: &str,
    url: &str,
    hash: Option<(&str, &str)>,
) -> glimpse_tests::TestResponse {
    let mut body = json!({"url": url});
    if let Some((algorithm, value)) = hash {
        body["validation_data"] = json!({"os_hash_algo": algorithm, "os_hash_value": value});
    }
    client
        .post(&format!("/v2/images/{id}/locations"), body)
        .await
}

const SUCCESS: &str = "success";
const FAILED: &str = "failure";

/// Adds a location with `POST`, waits for the resulting task and returns its final status.
async fn post_and_wait(client: &Client, id: &str, url: &str, hash: Option<(&str, &str)>) -> String {
    post_location(client, id, url, hash).await.expect(202);
    let task = client.wait_for_task(id).await;
    assert_eq!(task["type"], "location_import");
    task["status"].as_str().expect("a status").to_owned()
}

#[tokio::test]
async fn location_patches_are_validated() {
    let (node, origin) = start().await;
    let client = node.client();
    for name in ["a", "b", "c", "longer"] {
        origin.put(
            name,
            if name == "longer" {
                "other data"
            } else {
                "data"
            },
        );
    }
    let url = |name: &str| origin.url(name);
    let patch = async |id: &str, operation: Value| client.patch(id, json!([operation])).await;
    let id = client.create_queued(json!({})).await;
    // A queued image has no location to remove.
    patch(&id, json!({"op": "remove", "path": "/locations/0"}))
        .await
        .expect(409);
    add_location(&client, &id, location_json(&url("a")))
        .await
        .expect(200);
    add_location(&client, &id, location_json(&url("a")))
        .await
        .expect(400);
    add_location(&client, &id, location_json(&url("missing")))
        .await
        .expect(400);
    add_location(&client, &id, location_json(&url("longer")))
        .await
        .expect(400);
    add_location(
        &client,
        &id,
        json!({"url": url("b"), "metadata": {"store": "local"}}),
    )
    .await
    .expect(400);
    let first = json!({"op": "add", "path": "/locations/0", "value": location_json(&url("b"))});
    let image = patch(&id, first).await.expect(200).json();
    assert_eq!(image["locations"][0]["url"], url("b"));
    assert_eq!(image["stores"], "web,web");
    // The list may be replaced by the same URLs in a different order and with new metadata, but not by other URLs.
    let replace = |value: Value| json!({"op": "replace", "path": "/locations", "value": value});
    let noted = json!({"url": url("a"), "metadata": {"rack": "7"}});
    let image = patch(&id, replace(json!([noted, location_json(&url("b"))])))
        .await
        .expect(200)
        .json();
    assert_eq!(
        image["locations"][0]["metadata"],
        json!({"rack": "7", "store": "web"})
    );
    patch(&id, replace(json!([location_json(&url("a"))])))
        .await
        .expect(400);
    patch(
        &id,
        replace(json!([location_json(&url("a")), location_json(&url("c"))])),
    )
    .await
    .expect(400);
    patch(&id, replace(json!([]))).await.expect(403);
    // If the last operation of a patch fails, none of the patch is applied.
    let document = json!([
        {"op": "replace", "path": "/name", "value": "other"},
        {"op": "remove", "path": "/locations/0"},
        {"op": "remove", "path": "/locations/0"},
    ]);
    client.patch(&id, document).await.expect(403);
    let image = client.show(&id).await.json();
    assert_eq!(
        (&image["name"], image["locations"].as_array().unwrap().len()),
        (&json!("image"), 2)
    );
    patch(&id, json!({"op": "remove", "path": "/locations/2"}))
        .await
        .expect(400);
    let removed = json!({"op": "remove", "path": "/locations/-"});
    let image = patch(&id, removed.clone()).await.expect(200).json();
    assert_eq!(image["locations"].as_array().unwrap().len(), 1);
    patch(&id, removed).await.expect(403);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    // A queued image accepts a whole list of locations. An image without formats accepts no location.
    let id = client.create_queued(json!({})).await;
    let image = patch(
        &id,
        replace(json!([location_json(&url("a")), location_json(&url("b"))])),
    )
    .await
    .expect(200)
    .json();
    assert_eq!(image["status"], "active");
    let bare = client.create(json!({})).await.expect(201).field("id");
    add_location(&client, &bare, location_json(&url("a")))
        .await
        .expect(400);
}

#[tokio::test]
async fn location_sets_hashes_only_on_queued_images() {
    let (node, origin) = start().await;
    let client = node.client();
    origin.put("a", "data");
    origin.put("b", "data");
    let md5 = md5_hex(b"data");
    let sha512 = sha512_hex(b"data");
    let with = |name: &str, checksum: &str, algorithm: &str, value: &str| {
        json!({"url": origin.url(name), "metadata": {}, "validation_data":
            {"checksum": checksum, "os_hash_algo": algorithm, "os_hash_value": value}})
    };
    let id = client.create_queued(json!({})).await;
    let other = sha512_hex(b"other");
    for bad in [
        with("a", &md5, "sha256", &sha512[..64]),
        with("a", &md5, "sha512", "zz"),
        with("a", &"z".repeat(32), "sha512", &sha512),
    ] {
        add_location(&client, &id, bad).await.expect(409);
    }
    let image = add_location(&client, &id, with("a", &md5, "sha512", &sha512))
        .await
        .expect(200)
        .json();
    assert_eq!(
        (&image["checksum"], &image["os_hash_value"]),
        (&json!(md5), &json!(sha512))
    );
    add_location(&client, &id, with("b", &md5, "sha512", &other))
        .await
        .expect(409);
    add_location(&client, &id, with("b", &md5, "sha512", &sha512))
        .await
        .expect(200);
    let plain = client.create_queued(json!({})).await;
    add_location(&client, &plain, location_json(&origin.url("a")))
        .await
        .expect(200);
    add_location(&client, &plain, with("b", &md5, "sha512", &sha512))
        .await
        .expect(409);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
}

#[tokio::test]
async fn adding_locations_enforces_count_and_storage_quotas() {
    let node = setup().set("limits.image_location_quota", 2).start().await;
    let origin = Origin::start().await;
    let client = node.client();
    for name in ["a", "b", "c"] {
        origin.put(name, "data");
    }
    let id = client.create_queued(json!({})).await;
    add_location(&client, &id, location_json(&origin.url("a")))
        .await
        .expect(200);
    add_location(&client, &id, location_json(&origin.url("b")))
        .await
        .expect(200);
    add_location(&client, &id, location_json(&origin.url("c")))
        .await
        .expect(413);
    // With too many locations, the request is rejected before any origin is asked for a size.
    let before = origin.request_targets().len();
    let many: Vec<Value> = (0..50)
        .map(|number| location_json(&origin.faulty_url("ok", &format!("c?{number}"))))
        .collect();
    let response = client.replace(&id, "locations", json!(many)).await;
    response.expect(413);
    assert_eq!(origin.request_targets().len(), before);
    let node = setup().set("limits.user_storage_quota", "6B").start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    add_location(&client, &id, location_json(&origin.url("a")))
        .await
        .expect(200);
    add_location(&client, &id, location_json(&origin.url("b")))
        .await
        .expect(413);
    let id = client.create_queued(json!({})).await;
    // The quota check fails inside the task, because only the task learns the size.
    assert_eq!(
        post_and_wait(&client, &id, &origin.url("c"), None).await,
        FAILED
    );
    let reason = client.wait_for_task(&id).await["message"].to_string();
    assert!(reason.contains("quota"), "{reason}");
}

#[tokio::test]
async fn location_with_hash_activates_after_verification() {
    let (node, origin) = start().await;
    let client = node.client();
    let data = random_bytes(2 * MIB + 3, 4);
    origin.put("image", &data);
    let hash = sha512_hex(&data);
    let id = client.create_queued(json!({})).await;
    let url = origin.url("image");
    let ended = post_and_wait(&client, &id, &url, Some(("sha512", &hash))).await;
    assert_eq!(ended, SUCCESS);
    let [task] = &client.tasks_of(&id).await[..] else {
        panic!("one task is one task");
    };
    let validation = json!({"os_hash_algo": "sha512", "os_hash_value": hash});
    let input = json!({"image_id": id, "loc_url": url, "validation_data": validation});
    assert_eq!(
        (&task["input"], &task["result"]),
        (&input, &json!({"image_id": id}))
    );
    let listed = client.get_json("/v2/tasks").await;
    assert_eq!(listed["tasks"][0]["type"], "location_import");
    let image = client.show(&id).await.json();
    assert_eq!(image["status"], "active");
    for passing in ["os_glance_import_task", "os_glance_importing_to_stores"] {
        assert_eq!(image.get(passing), None, "{passing}");
    }
    assert_eq!(
        (&image["os_hash_algo"], &image["os_hash_value"]),
        (&json!("sha512"), &json!(hash))
    );
    assert_eq!(
        (&image["checksum"], &image["size"]),
        (&json!(md5_hex(&data)), &json!(data.len()))
    );
    assert_eq!(image.get("os_glance_hash_op_host"), None);
    assert_eq!(client.download(&id).await.expect(200).body, data);
    let listed = client.get_json(&format!("/v2/images/{id}/locations")).await;
    assert_eq!(
        listed,
        json!([{"url": origin.url("image"), "metadata": {"store": "web"}}])
    );
    post_location(&client, &id, &origin.url("image"), None)
        .await
        .expect(409);
    // The hash may use an algorithm other than the configured one.
    let id = client.create_queued(json!({})).await;
    let md5 = md5_hex(&data);
    assert_eq!(
        post_and_wait(&client, &id, &url, Some(("md5", &md5))).await,
        SUCCESS
    );
    assert_eq!(client.show(&id).await.field("os_hash_value"), md5);
}

#[tokio::test]
async fn location_with_wrong_hash_is_discarded() {
    let (node, origin) = start().await;
    let client = node.client();
    origin.put("image", "data");
    let id = client.create_queued(json!({})).await;
    let hash = sha512_hex(b"other");
    let url = origin.url("image");
    let ended = post_and_wait(&client, &id, &url, Some(("sha512", &hash))).await;
    assert_eq!(ended, FAILED);
    let image = client.show(&id).await.json();
    assert_eq!(
        (&image["status"], &image["stores"]),
        (&json!("queued"), &json!("web"))
    );
    for field in ["size", "checksum", "os_hash_algo", "os_hash_value"] {
        assert_eq!(image[field], Value::Null, "{field}");
    }
    client.download(&id).await.expect(204);
    // New data replaces the rejected location, however it arrives.
    assert_eq!(post_and_wait(&client, &id, &url, None).await, SUCCESS);
    assert_eq!(client.download(&id).await.expect(200).text(), "data");
    for method in 0..3 {
        let id = client.create_queued(json!({})).await;
        post_and_wait(&client, &id, &url, Some(("sha512", &hash))).await;
        match method {
            0 => drop(client.upload(&id, "data").await.expect(204)),
            1 => drop(
                add_location(&client, &id, location_json(&url))
                    .await
                    .expect(200),
            ),
            _ => {
                client.stage(&id, "data").await.expect(204);
                client.import_staged(&id).await.expect(202);
                client.wait_for_status(&id, "active").await;
            }
        }
        let image = client.show(&id).await.json();
        assert_eq!(image["locations"].as_array().map(Vec::len), Some(1));
        assert_eq!(client.download(&id).await.expect(200).text(), "data");
    }
}

#[tokio::test]
async fn location_task_can_be_cancelled() {
    let node = setup().set("auth.mode", "trusted-headers").start().await;
    let origin = Origin::start().await;
    origin.put("image", "data".repeat(99));
    let admin = node.client_of(&Persona::admin());
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner.create_queued(json!({})).await;
    admin
        .replace(&id, "visibility", json!("public"))
        .await
        .expect(200);
    let hash = sha512_hex(b"data");
    let url = origin.faulty_url("drip:50", "image");
    post_location(&owner, &id, &url, Some(("sha512", &hash)))
        .await
        .expect(202);
    // The image accepts no other data while the task runs.
    owner.upload(&id, "mine").await.expect(409);
    post_location(&owner, &id, &url, None).await.expect(409);
    wait_until("the data is read", async || {
        origin.request_targets().len() >= 3
    })
    .await;
    let [task] = &owner.tasks_of(&id).await[..] else {
        panic!("one task is one task");
    };
    assert_eq!(task["input"]["loc_url"], url);
    let stranger = node.client_of(&Persona::member("beta"));
    assert!(stranger.tasks_of(&id).await.is_empty());
    let cancel = format!("/v2/tasks/{}/actions/cancel", task["id"].as_str().unwrap());
    owner.call("POST", &cancel).send().await.expect(204);
    assert_eq!(owner.wait_for_task(&id).await["status"], FAILED);
    assert_eq!(owner.show(&id).await.field("status"), "queued");
    owner.upload(&id, "mine").await.expect(204);
}

#[tokio::test]
async fn location_without_hash_activates_before_hashing() {
    let (node, origin) = start().await;
    let client = node.client();
    origin.put("image", "data");
    let id = client.create_queued(json!({})).await;
    let ended = post_and_wait(&client, &id, &origin.url("image"), None).await;
    assert_eq!(ended, SUCCESS);
    let image = client.show(&id).await;
    assert_eq!(image.field("os_hash_value"), sha512_hex(b"data"));
    assert_eq!(image.field("checksum"), md5_hex(b"data"));
    // If the data cannot be read after its inspection, the image stays active without a hash.
    origin.put("cut", "some more data".repeat(9));
    let id = client.create_queued(json!({})).await;
    let cut = origin.faulty_url("stall:3", "cut?spare-first");
    post_location(&client, &id, &cut, None).await.expect(202);
    client.wait_for_status(&id, "active").await;
    let image = client.show(&id).await.json();
    assert_eq!(
        (&image["os_hash_algo"], &image["os_hash_value"]),
        (&json!("sha512"), &Value::Null)
    );
    let task = client.wait_for_task(&id).await;
    let unread = json!("The data at the location could not be read.");
    assert_eq!(
        (&task["status"], &task["message"]),
        (&json!(SUCCESS), &unread)
    );
    let image = client.show(&id).await.json();
    assert_eq!(
        (&image["status"], &image["os_hash_value"]),
        (&json!("active"), &Value::Null)
    );
}

#[tokio::test]
async fn location_hashing_can_be_disabled() {
    let node = setup().set("locations.do_secure_hash", false).start().await;
    let origin = Origin::start().await;
    let client = node.client();
    origin.put("image", "data");
    let id = client.create_queued(json!({})).await;
    let hash = sha512_hex(b"other");
    let url = origin.url("image");
    let ended = post_and_wait(&client, &id, &url, Some(("sha512", &hash))).await;
    assert_eq!(ended, SUCCESS);
    let image = client.show(&id).await.json();
    assert_eq!(
        (&image["status"], &image["os_hash_value"]),
        (&json!("active"), &json!(hash))
    );
    // The hash was accepted unchecked, but downloads are still verified against it.
    client.download(&id).await.expect(503);
}

#[tokio::test]
async fn location_hashing_resumes_after_kill() {
    let (mut node, origin) = start().await;
    let data = random_bytes(MIB, 5);
    origin.put("image", &data);
    let hash = sha512_hex(&data);
    let client = node.client();
    let waits = client.create_queued(json!({})).await;
    // The origin sends data so slowly that the image stays `importing` until the node is killed.
    post_location(
        &client,
        &waits,
        &origin.faulty_url("drip:50", "image"),
        Some(("sha512", &hash)),
    )
    .await
    .expect(202);
    assert_eq!(client.show(&waits).await.field("status"), "importing");
    node.kill();
    node.restart().await;
    wait_until("another read of it", async || {
        let seen = origin.request_targets();
        seen.iter().filter(|target| target.contains("drip")).count() >= 3
    })
    .await;
    let client = node.client();
    assert_eq!(client.show(&waits).await.field("status"), "importing");
    node.wait_for_metric("task_running", |tasks| tasks == 1.0)
        .await;
    client.remove(&waits).await.expect(204);
    client.show(&waits).await.expect(404);
    // Reading to the end would take hours.
    node.wait_for_metric("task_running", |tasks| tasks == 0.0)
        .await;
}

#[tokio::test]
async fn adding_and_listing_locations_require_suitable_roles() {
    let node = setup().set("auth.mode", "trusted-headers").start().await;
    let origin = Origin::start().await;
    origin.put("image", "data");
    let owner = node.client_of(&Persona::member("alpha"));
    let service = node.client_of(&Persona::new(
        "alpha",
        &["admin", "service", "member", "reader"],
    ));
    let id = owner.create_queued(json!({})).await;
    post_location(&owner, &id, "rbd://a/b/c/d", None)
        .await
        .expect(403);
    post_location(&service, &id, "rbd://a/b/c/d", None)
        .await
        .expect(400);
    node.client_of(&Persona::reader("alpha"));
    post_location(
        &node.client_of(&Persona::reader("alpha")),
        &id,
        &origin.url("image"),
        None,
    )
    .await
    .expect(403);
    post_location(
        &node.client_of(&Persona::member("beta")),
        &id,
        &origin.url("image"),
        None,
    )
    .await
    .expect(404);
    post_location(&owner, &id, &origin.url("image"), None)
        .await
        .expect(202);
    let path = format!("/v2/images/{id}/locations");
    owner.get(&path).await.expect(403);
    service.get(&path).await.expect(200);
    // A caller with only the `service` role, such as Cinder, can read the locations of an image that it cannot see.
    let only_service = node.client_of(&Persona::new("services", &["service"]));
    only_service.show(&id).await.expect(404);
    only_service.get(&path).await.expect(200);
    let visible = json!([{"op": "replace", "path": "/visibility", "value": "community"}]);
    service.patch(&id, visible).await.expect(200);
    node.client_of(&Persona::without_access("beta"))
        .get(&path)
        .await
        .expect(404);
}

#[tokio::test]
async fn ossa_2015_002_file_urls_are_rejected() {
    let (node, origin) = start().await;
    let client = node.client();
    origin.put("image", "data");
    let queued = client.create_queued(json!({})).await;
    let active = client.create_queued(json!({})).await;
    add_location(&client, &active, location_json(&origin.url("image")))
        .await
        .expect(200);
    for url in [
        "file:///etc/passwd",
        "FILE:///etc/passwd",
        "File:/etc/passwd",
        "filesystem:///etc/passwd",
        "FileSystem:///etc/passwd",
        "swift+config://x/y/z",
        "SWIFT+CONFIG://x/y/z",
        "http://127.0.0.1/a;ls",
        "http://127.0.0.1/`id`",
        "http://127.0.0.1/a\nls",
        "http://127.0.0.1/../etc/passwd",
    ] {
        for id in [&queued, &active] {
            add_location(&client, id, location_json(url))
                .await
                .expect(400);
            let replace =
                json!([{"op": "replace", "path": "/locations", "value": [location_json(url)]}]);
            client.patch(id, replace).await.expect(400);
        }
        let status = post_location(&client, &queued, url, None).await.status;
        assert!(matches!(status, 400 | 403), "{url}: {status}");
    }
    assert_eq!(client.show(&queued).await.field("status"), "queued");
    assert_eq!(client.download(&active).await.expect(200).text(), "data");
}

#[tokio::test]
async fn ossa_2026_004_internal_locations_are_rejected() {
    let origin = Origin::start().await;
    origin.put("image", "data");
    // This node does not allow loopback addresses.
    let node = setup()
        .set("import.uri_filter.allowed_hosts", Vec::<toml::Value>::new())
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let inside = origin.faulty_url("ok", "image");
    let port = inside
        .split(':')
        .nth(2)
        .and_then(|rest| rest.split('/').next())
        .unwrap();
    for host in [
        "127.0.0.1",
        "localhost",
        "2130706433",
        "0x7f000001",
        "017700000001",
        "127.1",
        "[::ffff:127.0.0.1]",
        "0.0.0.0",
    ] {
        let url = format!("http://{host}:{port}/ok/image");
        add_location(&client, &id, location_json(&url))
            .await
            .expect(400);
        post_location(&client, &id, &url, None).await.expect(400);
    }
    // A redirect cannot reach a forbidden address either.
    let node = setup().start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let forbidden = WebServer::forbidden().await;
    for to in [
        forbidden.url(),
        format!("http://2130706433:{port}/ok/image"),
        format!("http://[::ffff:127.0.0.1]:{port}/ok/image"),
        "file:///etc/passwd".to_owned(),
    ] {
        let url = format!("{}?{to}", origin.faulty_url("away", "image"));
        add_location(&client, &id, location_json(&url))
            .await
            .expect(400);
        assert_eq!(post_and_wait(&client, &id, &url, None).await, FAILED);
    }
    assert_eq!(forbidden.connection_count(), 0);
    let seen = origin.request_targets();
    assert!(
        !seen.is_empty() && seen.iter().all(|target| target.starts_with("/away")),
        "{seen:?}"
    );
}

#[tokio::test]
async fn ossn_0078_fetch_failures_are_indistinguishable() {
    let (node, origin) = start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    origin.put("empty", "");
    let mut told = Vec::new();
    let mut tasks = Vec::new();
    for url in [
        "http://127.0.0.1:1/closed".to_owned(),
        format!(
            "http://127.0.0.1:{}/",
            node.address().split(':').nth(1).unwrap()
        ),
        origin.url("missing"),
        origin.url("empty"),
        "https://127.0.0.1:1/closed".to_owned(),
    ] {
        let response = add_location(&client, &id, location_json(&url)).await;
        told.push((response.status, response.text()));
        assert_eq!(post_and_wait(&client, &id, &url, None).await, FAILED);
        tasks.push(client.wait_for_task(&id).await["message"].clone());
    }
    assert!(tasks.iter().all(|told| *told == tasks[0]), "{tasks:?}");
    let forbidden = WebServer::forbidden().await;
    for url in [forbidden.url().as_str(), "http://no-such-host.invalid/"] {
        let response = add_location(&client, &id, location_json(url)).await;
        told.push((response.status, response.text()));
        post_location(&client, &id, url, None).await.expect(400);
    }
    assert!(
        told.iter().all(|told_of_it| *told_of_it == told[0]),
        "{told:?}"
    );
    assert_eq!(told[0].0, 400);
    assert_eq!(forbidden.connection_count(), 0);
}

#[tokio::test]
async fn unsafe_data_at_location_is_never_served() {
    let (node, origin) = start().await;
    let client = node.client();
    let evil = samples::qcow2_with_backing_file();
    origin.put("evil", &evil);
    let hash = sha512_hex(&evil);
    for format in ["qcow2", "raw"] {
        let url = origin.url("evil");
        let id = client.create_queued(json!({"disk_format": format})).await;
        assert_eq!(
            post_and_wait(&client, &id, &url, Some(("sha512", &hash))).await,
            FAILED
        );
        assert_eq!(client.show(&id).await.field("status"), "queued");
        assert_eq!(post_and_wait(&client, &id, &url, None).await, FAILED);
        client.download(&id).await.expect(204);
    }
}

#[tokio::test]
async fn truncated_location_leaves_image_queued() {
    let (node, origin) = start().await;
    let client = node.client();
    let cut = samples::iso()[..60_000].to_vec();
    origin.put("cut", &cut);
    let url = origin.url("cut");
    let id = client.create_queued(json!({"disk_format": "iso"})).await;
    let hash = sha512_hex(&cut);
    post_and_wait(&client, &id, &url, Some(("sha512", &hash))).await;
    let message = client.wait_for_task(&id).await["message"].to_string();
    assert!(message.contains("3489 bytes are missing"), "{message}");
    assert_eq!(client.show(&id).await.field("status"), "queued");

    let id = client.create_queued(json!({"disk_format": "iso"})).await;
    assert_eq!(post_and_wait(&client, &id, &url, None).await, FAILED);
    let message = client.wait_for_task(&id).await["message"].to_string();
    assert!(message.contains("3489 bytes are missing"), "{message}");
    let message = add_location(&client, &id, location_json(&url))
        .await
        .expect(400)
        .text();
    assert!(message.contains("3489 bytes are missing"), "{message}");
    assert_eq!(client.show(&id).await.field("status"), "queued");
    origin.put("whole", samples::iso());
    add_location(&client, &id, location_json(&origin.url("whole")))
        .await
        .expect(200);
}

#[tokio::test]
async fn both_waivers_admit_truncated_location() {
    let node = setup().with_both_waivers().start().await;
    let origin = Origin::start().await;
    let client = node.client();
    let cut = samples::iso()[..60_000].to_vec();
    origin.put("cut", &cut);
    let url = origin.url("cut");
    let hash = sha512_hex(&cut);
    for hash in [None, Some(("sha512", hash.as_str()))] {
        let id = client.create_queued(json!({"disk_format": "iso"})).await;
        assert_eq!(post_and_wait(&client, &id, &url, hash).await, SUCCESS);
    }
    let id = client.create_queued(json!({"disk_format": "iso"})).await;
    add_location(&client, &id, location_json(&url))
        .await
        .expect(200);
}

#[tokio::test]
async fn accepted_location_stays_readable_under_stricter_rules() {
    let mut node = setup().with_both_waivers().start().await;
    let origin = Origin::start().await;
    let cut = samples::iso()[..60_000].to_vec();
    origin.put("cut", &cut);
    let id = node.client().create_queued(json!({})).await;
    add_location(&node.client(), &id, location_json(&origin.url("cut")))
        .await
        .expect(200);

    node.stop().await;
    node.configure("image_format.require_image_format_match", true);
    node.restart().await;
    assert!(node.client().download(&id).await.expect(200).body == cut);
}

#[tokio::test]
async fn location_is_served_from_a_server_that_gives_a_length_only_for_head() {
    let (node, origin) = start().await;
    let client = node.client();
    origin.put("image", samples::iso());
    let id = client.create_queued(json!({"disk_format": "iso"})).await;
    let url = origin.faulty_url("script", "image");
    assert_eq!(post_and_wait(&client, &id, &url, None).await, SUCCESS);
    assert!(client.download(&id).await.expect(200).body == samples::iso());
}

#[tokio::test]
async fn location_is_refused_when_its_inspection_fails() {
    let (node, origin) = start().await;
    let client = node.client();
    origin.put("image", samples::iso());
    let id = client.create_queued(json!({"disk_format": "iso"})).await;
    let reason = "could not be read for its inspection";
    for fault in ["stall:1", "close:1", "script:1"] {
        let location = location_json(&origin.faulty_url(fault, "image"));
        let refused = add_location(&client, &id, location).await.expect(400);
        assert!(refused.text().contains(reason), "{fault}: {refused:?}");
    }

    let url = origin.faulty_url("close:1", "image");
    assert_eq!(post_and_wait(&client, &id, &url, None).await, FAILED);
    let message = client.wait_for_task(&id).await["message"].to_string();
    assert!(message.contains(reason), "{message}");
    assert_eq!(client.show(&id).await.field("status"), "queued");

    let added = add_location(&client, &id, location_json(&origin.url("image"))).await;
    assert_eq!(added.expect(200).field("status"), "active");
}

#[tokio::test]
async fn location_truncation_check_reads_only_format_tables() {
    let (node, origin) = start().await;
    let client = node.client();
    // The L2 table is at 4 MiB, and its only cluster at 8 MiB.
    let mut file = samples::qcow2(1 << 20);
    file.resize(8 * MIB + 65_536, 0);
    file[196_608..][..8].copy_from_slice(&(4_u64 << 20).to_be_bytes());
    file[4 * MIB..][..8].copy_from_slice(&(8_u64 << 20).to_be_bytes());
    origin.put("cut", &file[..file.len() - 1]);
    origin.put("whole", &file);
    let id = client.create_queued(json!({"disk_format": "qcow2"})).await;
    add_location(&client, &id, location_json(&origin.faulty_url("ok", "cut")))
        .await
        .expect(400);
    assert!(origin.bytes_sent() < 2 * MIB);
    add_location(
        &client,
        &id,
        location_json(&origin.faulty_url("ok", "whole")),
    )
    .await
    .expect(200);
}
