//! Tests that a project at its maximum of a shared resource leaves enough for another project and for an admin.

use futures_util::{future::join_all, stream};
use glimpse_tests::{
    Client, Node, Origin, Persona, RawConnection, Setup, assert_contains, random_bytes, samples,
    sparse_disk, wait_until,
};
use serde_json::json;

use crate::cluster::{node_local_stores::with_one_copy, start_each};

const MIB: usize = 1 << 20;

/// The project that takes all it can.
const GREEDY: &str = "greedy";

fn greedy_client(node: &Node) -> Client {
    node.client_of(&Persona::member(GREEDY))
}

fn other_clients(node: &Node) -> [Client; 2] {
    [Persona::member("modest"), Persona::admin()].map(|persona| node.client_of(&persona))
}

/// Sends the head of a request of the greedy project, and leaves the connection open.
pub(crate) async fn begin_request(node: &Node, line: &str, headers: &str) -> RawConnection {
    let identity = Persona::member(GREEDY).headers().into_iter();
    let identity: String = identity
        .map(|(name, value)| format!("{name}: {value}\r\n"))
        .collect();
    let mut connection = RawConnection::connect(&node.address()).await;
    let head = format!("{line} HTTP/1.1\r\nhost: a\r\n{identity}{headers}\r\n");
    assert!(connection.send(head).await);
    connection
}

async fn import_from(client: &Client, url: &str) -> (String, u16) {
    let id = client.create_queued(json!({})).await;
    let status = client.import_url(&id, url).await.status;
    (id, status)
}

#[tokio::test]
async fn one_project_cannot_exhaust_upload_slots() {
    let node = Setup::trusted()
        .set("limits.concurrent_uploads", 2)
        .set("limits.concurrent_uploads_per_project", 1)
        .start()
        .await;
    let client = greedy_client(&node);
    let id = client.create_queued(json!({})).await;
    let headers = "content-type: application/octet-stream\r\ncontent-length: 100\r\n";
    let stalled = begin_request(&node, &format!("PUT /v2/images/{id}/file"), headers).await;
    client.wait_for_status(&id, "saving").await;
    let second = client.create_queued(json!({})).await;
    let (waited, ()) = tokio::join!(client.upload(&second, "data"), async {
        node.wait_for_queue("upload_limit", 1).await;
        for other in other_clients(&node) {
            other.create_active(json!({}), "data").await;
        }
        assert_eq!(node.waiting_transfers("upload_limit").await, 1);
        drop(stalled);
    });
    waited.expect(204);
}

/// Begins a resumable upload with three bytes, and returns its path.
async fn begin_resumable_upload(client: &Client) -> String {
    let id = client.create_queued(json!({})).await;
    let begin = client.upload_request(&id).header("upload-complete", "?0");
    begin.body("abc").send().await.expect(201);
    format!("/v2/images/{id}/uploads/current")
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_parts_of_one_project_block_no_other_requests() {
    let setup = || {
        with_one_copy(Setup::trusted())
            .set("cluster.requests", 1)
            .set("limits.concurrent_uploads_per_project", 1)
    };
    let nodes = start_each(2, setup).await;
    let (holder, forwarder) = (&nodes[0], &nodes[1]);
    let first = begin_resumable_upload(&greedy_client(holder)).await;
    let second = begin_resumable_upload(&greedy_client(holder)).await;

    // The first part stalls, and the second waits for it.
    let headers = "content-type: application/partial-upload\r\ncontent-length: 100\r\n\
                   upload-offset: 3\r\nupload-complete: ?0\r\n";
    let _stalled = begin_request(forwarder, &format!("PATCH {first}"), headers).await;
    forwarder
        .wait_for_metric("upload_transfers", |value| value >= 1.0)
        .await;
    let mut waiting = begin_request(forwarder, &format!("PATCH {second}"), headers).await;
    assert!(waiting.send("def").await);
    forwarder.wait_for_queue("upload_limit", 1).await;

    let path = begin_resumable_upload(&holder.client_of(&Persona::member("modest"))).await;
    let [modest, admin] = other_clients(forwarder);
    modest.call("HEAD", &path).send().await.expect(204);
    let part = modest
        .call("PATCH", &path)
        .header("content-type", "application/partial-upload")
        .header("upload-offset", "3")
        .header("upload-complete", "?1");
    part.body("def").send().await.expect(204);
    let caches = admin.get("/v2/cache?everywhere=true").await.expect(200);
    assert_eq!(caches.header("x-glimpse-missed-nodes"), None);

    // The waiting part gives up its place with its client, although the first one still stalls.
    assert_eq!(forwarder.waiting_transfers("upload_limit").await, 1);
    drop(waiting);
    forwarder.wait_for_queue("upload_limit", 0).await;
    assert!(forwarder.metric("upload_transfers").await >= 1.0);
}

#[tokio::test]
async fn one_project_cannot_exhaust_download_slots() {
    let node = Setup::trusted()
        .set("limits.concurrent_downloads", 8)
        .set("limits.concurrent_downloads_per_project", 1)
        .start()
        .await;
    let public = json!({"visibility": "public"});
    let id = other_clients(&node)[1]
        .create_active(public, random_bytes(32 * MIB, 1))
        .await;
    let token = crate::edge::holds::acquire_hold(&greedy_client(&node), &id).await;
    let mut stalled = begin_request(&node, &format!("GET /v2/images/{id}/file"), "").await;
    assert_eq!(stalled.read_status().await, 200);
    let meanwhile = async {
        node.wait_for_queue("download_limit", 2).await;
        for other in other_clients(&node) {
            other.download(&id).await.expect(200);
            let token = crate::edge::holds::acquire_hold(&other, &id).await;
            crate::edge::holds::held_chunk(&node, &id, &token, 0)
                .await
                .expect(200);
        }
        assert_eq!(node.waiting_transfers("download_limit").await, 2);
        drop(stalled);
    };
    let client = greedy_client(&node);
    let held_chunk = crate::edge::holds::held_chunk(&node, &id, &token, 0);
    let (download, chunk, ()) = tokio::join!(client.download(&id), held_chunk, meanwhile);
    assert_eq!([download.status, chunk.status], [200, 200]);
}

#[tokio::test]
async fn one_project_cannot_exhaust_resumable_uploads() {
    let node = Setup::trusted()
        .set("limits.resumable_uploads", 8)
        .start()
        .await;
    let begin = async |client: &Client| {
        let id = client.create_queued(json!({})).await;
        let upload = client.upload_request(&id).header("upload-complete", "?0");
        upload.body("part").send().await.status
    };
    for expected in [201, 201, 201, 201, 201, 201, 503] {
        assert_eq!(begin(&greedy_client(&node)).await, expected);
    }
    for other in other_clients(&node) {
        assert_eq!(begin(&other).await, 201);
    }
}

#[tokio::test]
async fn one_project_cannot_exhaust_staging_space() {
    let mut node = Setup::trusted()
        .set("import.staging_size", "4MiB")
        .set("limits.reserve_step", "1MiB")
        .start()
        .await;
    let client = greedy_client(&node);
    let staged = client.create_staged(random_bytes(2 * MIB, 1)).await;
    let declared = client.create_queued(json!({})).await;
    let upload = client
        .upload_request(&declared)
        .header("upload-complete", "?0");
    upload
        .header("upload-length", &MIB.to_string())
        .send()
        .await
        .expect(201);
    let refused = client.create_queued(json!({})).await;
    for _ in 0..2 {
        let response = client.stage(&refused, "data").await.expect(413);
        assert_contains(&response.text(), "share of the staging");
        let id = client.create_queued(json!({})).await;
        let upload = client.upload_request(&id).header("upload-complete", "?0");
        let response = upload.header("upload-length", "4").send().await.expect(413);
        assert_contains(&response.text(), "share of the staging");
        for other in other_clients(&node) {
            other.create_staged(random_bytes(MIB / 8, 2)).await;
        }
        node.kill();
        node.restart().await;
    }
    client.remove(&staged).await.expect(204);
    wait_until("room for the project", async || {
        client.stage(&refused, "data").await.status == 204
    })
    .await;
}

#[tokio::test]
async fn only_image_of_project_may_exceed_staging_share() {
    let data = bytes::Bytes::from(vec![7_u8; 7 * MIB]);
    let origin = Origin::start().await;
    origin.put("image", &data);
    let setup = || {
        Setup::trusted()
            .allowing_loopback()
            .set("import.plugins", vec!["image_decompression"])
            .set("import.staging_size", "8MiB")
            .set("limits.reserve_step", "1MiB")
    };

    for way in ["declared", "chunked", "compressed", "web"] {
        let node = setup().start().await;
        let client = greedy_client(&node);
        let id = client.create_queued(json!({})).await;
        let method = if way == "web" {
            json!({"name": "web-download", "uri": origin.url("image")})
        } else {
            let request = client
                .call("PUT", &format!("/v2/images/{id}/stage"))
                .header("content-type", "application/octet-stream");
            let request = match way {
                "declared" => request.body(data.clone()),
                "chunked" => request.stream(stream::iter([data.clone()])),
                _ => request.body(crate::transfer::plugins::gzip(&data)),
            };
            request.send().await.expect(204);
            json!({"name": "glance-direct"})
        };
        client
            .import(&id, json!({"method": method}))
            .await
            .expect(202);
        let task = client.wait_for_task(&id).await;
        assert_eq!(task["status"], "success", "{way}: {task}");
        assert!(client.download(&id).await.expect(200).body == data);
    }

    let node = setup().start().await;
    let client = greedy_client(&node);
    let id = client.create_queued(json!({})).await;
    let upload = client.upload_request(&id).header("upload-complete", "?0");
    let upload = upload.header("upload-length", &data.len().to_string());
    upload.send().await.expect(201);

    // The rest is for other projects.
    let second = client.create_queued(json!({})).await;
    client.stage(&second, "data").await.expect(413);
    for other in other_clients(&node) {
        other.create_staged("data").await;
    }
}

#[tokio::test]
async fn one_project_cannot_exhaust_import_slots() {
    let origin = Origin::start().await;
    origin.put("image", random_bytes(MIB, 1));
    let setup = Setup::trusted()
        .allowing_loopback()
        .set("import.max_jobs", 8);
    let node = setup.set("outbound.idle_timeout", "10m").start().await;
    let stalled = origin.faulty_url("stall:1", "image");
    for expected in [202, 202, 202, 202, 503] {
        assert_eq!(
            import_from(&greedy_client(&node), &stalled).await.1,
            expected
        );
    }
    for other in other_clients(&node) {
        let (id, status) = import_from(&other, &origin.url("image")).await;
        assert_eq!(status, 202);
        other.wait_for_status(&id, "active").await;
    }
}

#[tokio::test]
async fn one_project_cannot_exhaust_json_memory() {
    let node = Setup::trusted()
        .set("limits.page_size", "64KiB")
        .set("limits.image_properties_size", "64KiB")
        .set("limits.json_memory", "2MiB")
        .start()
        .await;
    let mut stalled = begin_request(&node, "POST /v2/images", "content-length: 1000000\r\n").await;
    stalled.send(" ".repeat(900_000)).await;
    node.wait_for_metric("http_held_bytes", |value| value > 900_000.0)
        .await;
    let create = async |client: &Client| {
        let padded = format!("{}{{}}", " ".repeat(600_000));
        client
            .call("POST", "/v2/images")
            .body(padded)
            .send()
            .await
            .status
    };
    assert_eq!(create(&greedy_client(&node)).await, 503);
    for other in other_clients(&node) {
        assert_eq!(create(&other).await, 201);
    }
    drop(stalled);
    wait_until("room for the project", async || {
        create(&greedy_client(&node)).await == 201
    })
    .await;
}

#[tokio::test]
async fn one_project_cannot_exhaust_manifest_builds() {
    let origin = Origin::start().await;
    origin.put("image", random_bytes(2 * MIB, 1));
    let node = Setup::trusted()
        .allowing_loopback()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("outbound.idle_timeout", "10m")
        .set("cache.manifest_rebuild_queue", 4)
        .start()
        .await;
    let add = async |client: &Client, url: String| {
        let id = client.create_queued(json!({})).await;
        client.add_location(&id, &url).await.expect(200);
        id
    };
    let mut stalled = Vec::new();
    for number in 0..2 {
        let id = add(
            &greedy_client(&node),
            origin.faulty_url(&format!("stall:{}", MIB + MIB / 2 + number), "image"),
        )
        .await;
        let mut download = begin_request(&node, &format!("GET /v2/images/{id}/file"), "").await;
        assert_eq!(download.read_status().await, 200);
        stalled.push(download);
    }
    let refused = add(
        &greedy_client(&node),
        origin.faulty_url("stall:500000", "image"),
    )
    .await;
    greedy_client(&node).download(&refused).await.expect(503);
    for (number, other) in other_clients(&node).iter().enumerate() {
        origin.put(&number.to_string(), "data");
        let id = add(other, origin.url(&number.to_string())).await;
        assert_eq!(other.download(&id).await.expect(200).text(), "data");
    }
}

#[tokio::test]
async fn one_project_cannot_exhaust_examinations_of_qcow2_images() {
    let origin = Origin::start().await;
    origin.put("image", random_bytes(2 * MIB, 1));
    let node = Setup::trusted()
        .allowing_loopback()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("outbound.idle_timeout", "10m")
        .start()
        .await;
    let qcow2 = json!({"disk_format": "qcow2"});

    // A list starts the examination of its images, and answers without waiting for the end.
    let greedy = greedy_client(&node);
    let mut lists = Vec::new();
    for number in 0..8 {
        let id = greedy.create_queued(qcow2.clone()).await;
        let url = origin.faulty_url(&format!("stall:{}", MIB + MIB / 2 + number), "image");
        greedy.add_location(&id, &url).await.expect(200);
        lists.push(format!("/raw/v2/images?id={id}"));
    }
    for list in join_all(lists.iter().map(|path| greedy.get(path))).await {
        assert!(list.expect(200).json()["images"][0]["id"].is_string());
    }

    for other in other_clients(&node) {
        let id = other
            .create_active(qcow2.clone(), samples::qcow2_of_disk(&sparse_disk(1)))
            .await;
        wait_until("the image of another project is examined", async || {
            let page = other.get_json(&format!("/raw/v2/images?id={id}")).await;
            page["images"][0]["disk_format"] == "raw"
        })
        .await;
    }
}

#[tokio::test]
async fn quota_leaves_store_space_for_other_projects() {
    let node = Setup::trusted()
        .set("limits.user_storage_quota", "1MiB")
        .start()
        .await;
    let client = greedy_client(&node);
    client.create_active(json!({}), random_bytes(MIB, 1)).await;
    let refused = client.create_queued(json!({})).await;
    client.upload(&refused, "data").await.expect(413);
    join_all(
        other_clients(&node)
            .iter()
            .map(|other| other.create_active(json!({}), "data")),
    )
    .await;
}

#[tokio::test]
async fn one_project_cannot_exhaust_url_check_slots() {
    let origin = Origin::start().await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent_url = format!("http://{}/image", silent.local_addr().unwrap());
    let node = Setup::trusted()
        .http_store("web")
        .set("api.show_multiple_locations", true)
        .set("outbound.idle_timeout", "10m")
        .set("limits.queue_timeout", "100ms")
        .start()
        .await;
    let add = async |client: &Client, url: &str| {
        let id = client.create_queued(json!({})).await;
        client.add_location(&id, url).await.status
    };
    let client = greedy_client(&node);
    let mut stalled = Vec::new();
    // Each request is abandoned once the node has connected, which must not free its permit.
    for _ in 0..4 {
        tokio::select! {
            status = add(&client, &silent_url) => panic!("the patch got {status}"),
            accepted = silent.accept() => stalled.push(accepted.unwrap()),
        }
    }
    assert_eq!(add(&client, &silent_url).await, 503);
    assert_eq!(import_from(&client, &silent_url).await.1, 503);
    for (number, other) in other_clients(&node).iter().enumerate() {
        origin.put(&number.to_string(), "data");
        let url = origin.url(&number.to_string());
        assert_eq!(add(other, &url).await, 200);
        assert_eq!(import_from(other, &url).await.1, 202);
    }
}
