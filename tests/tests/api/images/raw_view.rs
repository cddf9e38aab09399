//! Tests the API under `/raw` without Ceph, where an eligible image is raw but has no copy.

mod large;
mod with_tools;

use glimpse_tests::{
    Client, Node, Persona, Setup, assert_contains, eventually, md5_hex, samples, sparse_disk,
    wait_until,
};
use serde_json::{Value, json};

const MIB: usize = 1 << 20;

async fn start_showing_locations() -> Node {
    let setup = Setup::new()
        .set("api.show_multiple_locations", true)
        .set("api.show_image_direct_url", true);
    setup.start().await
}

async fn upload_qcow2(client: &Client, file: Vec<u8>) -> String {
    client
        .create_active(json!({"disk_format": "qcow2"}), file)
        .await
}

fn assert_is_raw_without_location(record: &Value, size: usize) {
    assert_eq!(record["disk_format"], "raw", "{record}");
    assert!(
        record["size"] == size && record["virtual_size"] == size,
        "{record}"
    );
    for absent in ["checksum", "os_hash_algo", "os_hash_value", "direct_url"] {
        assert!(record[absent].is_null(), "{absent}: {record}");
    }
    assert_eq!(record["locations"], json!([]));
}

#[tokio::test]
async fn qcow2_image_is_raw_only_in_the_view() {
    let node = start_showing_locations().await;
    let (tenant, raw) = (node.client(), node.raw_view_client());
    let disk = sparse_disk(1);
    let file = samples::qcow2_of_disk(&disk);
    let id = upload_qcow2(&tenant, file.clone()).await;
    let before = tenant.record(&id).await;

    assert_is_raw_without_location(&raw.record(&id).await, disk.len());
    let listed = raw.list("").await.expect(200).json();
    assert_is_raw_without_location(&listed["images"][0], disk.len());

    let download = raw.download(&id).await.expect(200);
    assert!(download.body == disk);
    assert_eq!(download.header("content-md5"), None);
    for (first, last) in [(MIB - 3, 3 * MIB), (9 * MIB - 1, disk.len() - 1)] {
        let part = raw.range(&id, &format!("bytes={first}-{last}")).await;
        assert!(part.expect(206).body == disk[first..=last]);
    }

    assert_eq!(tenant.record(&id).await, before);
    assert_eq!(before["checksum"], md5_hex(&file));
    assert!(tenant.download(&id).await.expect(200).body == file);
}

#[tokio::test]
async fn list_never_shows_an_eligible_image_as_qcow2() {
    let node = Node::start().await;
    for seed in 0..6 {
        upload_qcow2(&node.client(), samples::qcow2_of_disk(&sparse_disk(seed))).await;
    }

    let raw = node.raw_view_client();
    wait_until("all images are listed as raw", async || {
        let page = raw.list("").await.expect(200).json();
        let images = page["images"].as_array().unwrap();
        assert_eq!(images.len(), 6);
        assert!(
            images.iter().all(|image| image["disk_format"] != "qcow2"),
            "{page}"
        );
        images.iter().all(|image| image["disk_format"] == "raw")
    })
    .await;
    assert_eq!(raw.list_all("limit=2").await.len(), 6);

    for query in ["disk_format=raw", "size_max=1", "sort=name:asc,size:desc"] {
        raw.get(&format!("/v2/images?{query}")).await.expect(400);
    }
}

#[tokio::test]
async fn ineligible_images_stay_qcow2_and_show_no_location() {
    let node = start_showing_locations().await;
    let (tenant, raw) = (node.client(), node.raw_view_client());
    let good = samples::qcow2_of_disk(&sparse_disk(2));
    let mut is_dirty = good.clone();
    is_dirty[79] |= 1;

    for (file, property) in [
        (good.clone(), "img_signature"),
        (good, "cinder_encryption_key_id"),
        (is_dirty, "note"),
        (
            samples::qcow2_of_disk(&samples::qcow2_with_backing_file()),
            "note",
        ),
    ] {
        let id = upload_qcow2(&tenant, file.clone()).await;
        let add = json!([{"op": "add", "path": format!("/{property}"), "value": "x"}]);
        tenant.patch(&id, add).await.expect(200);

        let shown = raw.record(&id).await;
        assert_eq!(shown["disk_format"], "qcow2", "{shown}");
        assert_eq!(shown["checksum"], md5_hex(&file));
        assert!(
            shown["locations"] == json!([]) && shown["direct_url"].is_null(),
            "{shown}"
        );
        assert!(raw.download(&id).await.expect(200).body == file);
    }
}

/// Returns a disk with a valid protective partition table, and with `bytes` at `offset`.
fn disk_with(offset: usize, bytes: &[u8]) -> Vec<u8> {
    let mut disk = samples::gpt(0, 1);
    disk[offset..offset + bytes.len()].copy_from_slice(bytes);
    disk
}

/// Returns a disk whose boot sector has code instead of a partition table, and has `bytes` at `offset`.
fn unpartitioned_disk_with(offset: usize, bytes: &[u8]) -> Vec<u8> {
    let mut disk = disk_with(offset, bytes);
    disk[446..510].fill(0xfa);
    disk
}

#[tokio::test]
async fn disk_that_nova_refuses_as_raw_stays_qcow2_but_can_boot_lazily() {
    let node = Node::start().await;
    let (tenant, raw) = (node.client(), node.raw_view_client());
    let text = b"text\n".repeat(200);
    let fat = [2, 0, 0, 0, 0, 0xf8];

    for (name, disk, format) in [
        ("protective table", samples::gpt(0, 1), "raw"),
        ("FAT", unpartitioned_disk_with(16, &fat), "raw"),
        ("text", disk_with(0, &text), "raw"),
        ("hybrid table", disk_with(466, &[0x0c]), "qcow2"),
        ("empty table", disk_with(446, &[0; 64]), "qcow2"),
        ("wrong start sector", samples::gpt(0, 2), "qcow2"),
        ("wrong start CHS", disk_with(447, &[0, 1, 0]), "qcow2"),
        ("boot loader", unpartitioned_disk_with(0, b""), "qcow2"),
        ("NTFS", unpartitioned_disk_with(3, b"NTFS    "), "qcow2"),
        ("exFAT", unpartitioned_disk_with(3, b"EXFAT   "), "qcow2"),
        ("floppy", unpartitioned_disk_with(54, b"FAT12"), "qcow2"),
        ("kernel", unpartitioned_disk_with(514, b"HdrS"), "qcow2"),
        (
            "text and code",
            disk_with(0, &[&text[..], &[0xfa]].concat()),
            "qcow2",
        ),
    ] {
        let file = samples::qcow2_of_disk(&disk);
        let id = upload_qcow2(&tenant, file.clone()).await;
        let check = format!("/v2/images/{id}/glimpse/v1/qcow2");
        let state = eventually("the check for lazy boots ends", async || {
            let state = tenant.get(&check).await.expect(200).field("state");
            (state != "running").then_some(state)
        });
        assert_eq!(state.await, "passed", "{name}");

        assert_eq!(raw.record(&id).await["disk_format"], format, "{name}");
        let expected = if format == "raw" { disk } else { file };
        assert!(
            raw.download(&id).await.expect(200).body == expected,
            "{name}"
        );
    }
}

#[tokio::test]
async fn damaged_cluster_fails_the_download() {
    let node = Node::start().await;
    let file = samples::qcow2_with_damaged_cluster(&sparse_disk(3), MIB);
    let id = upload_qcow2(&node.client(), file).await;
    let raw = node.raw_view_client();

    let refused = raw.range(&id, &format!("bytes={MIB}-")).await.expect(409);
    assert_contains(&refused.text(), "compressed cluster");
    let whole = raw.call("GET", &format!("/v2/images/{id}/file"));
    assert!(whole.try_send().await.is_err());
}

#[tokio::test]
async fn writes_work_in_the_view_and_its_values_cannot_be_written_back() {
    let node = start_showing_locations().await;
    let (tenant, raw) = (node.client(), node.raw_view_client());
    let created = raw.create(json!({})).await.expect(201);
    assert!(
        created
            .header("location")
            .unwrap()
            .contains("/raw/v2/images/")
    );

    let plain = raw.create_active(json!({}), "data").await;
    assert_eq!(raw.record(&plain).await, tenant.record(&plain).await);

    let disk = sparse_disk(4);
    let id = upload_qcow2(&raw, samples::qcow2_of_disk(&disk)).await;
    let shown = raw.record(&id).await;
    let before = tenant.record(&id).await;
    for name in ["disk_format", "size", "checksum"] {
        raw.replace(&id, name, shown[name].clone())
            .await
            .expect(403);
    }
    let remove = json!([{"op": "remove", "path": "/locations/0"}]);
    raw.patch(&id, remove).await.expect(409);
    assert_eq!(tenant.record(&id).await, before);

    let renamed = raw.replace(&id, "name", json!("new")).await.expect(200);
    assert_is_raw_without_location(&renamed.json(), disk.len());
    let after = tenant.record(&id).await;
    assert!(
        after["name"] == "new" && after["disk_format"] == "qcow2",
        "{after}"
    );

    raw.remove(&id).await.expect(204);
    tenant.show(&id).await.expect(404);
}

#[tokio::test]
async fn views_share_no_etag_and_no_chunks() {
    let node = Node::start().await;
    let (tenant, raw) = (node.client(), node.raw_view_client());
    let disk = sparse_disk(5);
    let id = upload_qcow2(&tenant, samples::qcow2_of_disk(&disk)).await;

    for path in [format!("/v2/images/{id}"), format!("/v2/images/{id}/file")] {
        let ordinary = tenant.get(&path).await.expect(200);
        let knowing = raw.with_header("if-none-match", ordinary.header("etag").unwrap());
        knowing.get(&path).await.expect(200);
    }
    let download = raw.download(&id).await.expect(200);
    let etag = download.header("etag").unwrap();
    raw.with_header("if-none-match", etag)
        .download(&id)
        .await
        .expect(304);
    tenant
        .with_header("if-none-match", etag)
        .download(&id)
        .await
        .expect(200);

    let manifest = format!("/v2/images/{id}/glimpse/v1/manifest");
    tenant.get(&manifest).await.expect(200);
    raw.get(&manifest).await.expect(404);
    let as_edge = raw.with_header("glimpse-ticket", "?1");
    assert_eq!(
        as_edge
            .download(&id)
            .await
            .expect(200)
            .header("glimpse-ticket"),
        None
    );
}

#[tokio::test]
async fn discovery_stays_in_the_view() {
    let node = Node::start().await;
    for path in ["", "/"] {
        let versions = node.raw_view_client().get(path).await.expect(300).json();
        let link = format!("http://{}/raw/v2/", node.address());
        assert_eq!(versions["versions"][0]["links"][0]["href"], link);
    }
}

#[tokio::test]
async fn service_gets_no_location_of_a_qcow2_file() {
    let node = Setup::trusted().start().await;
    let service = Persona::new("service", &["service", "member", "reader"]);
    let ordinary = node.client_of(&service);
    let id = upload_qcow2(&ordinary, samples::qcow2_of_disk(&sparse_disk(6))).await;

    let path = format!("/v2/images/{id}/locations");
    assert_ne!(ordinary.get_json(&path).await, json!([]));
    let raw = node.raw_view_client().as_persona(&service);
    assert_eq!(raw.get_json(&path).await, json!([]));
}

#[tokio::test]
async fn view_shows_no_image_of_another_project() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("owner"));
    let id = upload_qcow2(&owner, samples::qcow2_of_disk(&sparse_disk(6))).await;

    let raw = node.raw_view_client();
    raw.show(&id).await.expect(401);
    let stranger = raw.as_persona(&Persona::member("other"));
    stranger.show(&id).await.expect(404);
    stranger.download(&id).await.expect(404);
    let shown = raw.as_persona(&Persona::member("owner")).record(&id).await;
    assert_eq!(shown["disk_format"], "raw");
}

#[tokio::test]
async fn access_log_marks_requests_in_the_view() {
    let mut node = Node::start().await;
    let plain = node.client().create_queued(json!({})).await;
    let viewed = node.raw_view_client().create_queued(json!({})).await;
    node.client().record(&plain).await;
    node.raw_view_client().record(&viewed).await;
    node.stop().await;

    let log = node.log();
    let lines: Vec<Value> = log.lines().filter_map(|line| line.parse().ok()).collect();
    for (id, view) in [(plain, None), (viewed, Some("raw"))] {
        for method in ["POST", "GET"] {
            let line = lines
                .iter()
                .find(|line| line["image.id"] == id && line["http.method"] == method);
            assert_eq!(line.expect(method)["view"].as_str(), view);
        }
    }
}
