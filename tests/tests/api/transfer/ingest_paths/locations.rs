//! Tests that data at a location gets the same inspection as an upload, however the location is added.

use glimpse_tests::{Client, Node, Origin, random_bytes, samples, sha512_hex};
use serde_json::{Value, json};

use super::{MIB, start};

#[derive(Debug, Clone, Copy)]
enum Request {
    Patch,
    Post,
    PostWithHash,
}

const REQUESTS: [Request; 3] = [Request::Patch, Request::Post, Request::PostWithHash];

impl Request {
    /// Adds `data` as the location of a new image. Returns the image's ID, its final status and any error message.
    async fn send(
        self,
        client: &Client,
        origin: &Origin,
        attributes: &Value,
        data: &[u8],
    ) -> (String, String, String) {
        let id = client.create_queued(attributes.clone()).await;
        origin.put(&id, data);
        let url = origin.url(&id);
        let message = match self {
            Self::Patch => client.add_location(&id, &url).await.text(),
            Self::Post => post_location(client, &id, json!({"url": url})).await,
            Self::PostWithHash => {
                let hash = json!({"os_hash_algo": "sha512", "os_hash_value": sha512_hex(data)});
                post_location(client, &id, json!({"url": url, "validation_data": hash})).await
            }
        };
        let status = client.show(&id).await.expect(200).field("status");
        (id, status, message)
    }
}

/// Returns the final message of the task.
async fn post_location(client: &Client, id: &str, body: Value) -> String {
    let path = format!("/v2/images/{id}/locations");
    client.post(&path, body).await.expect(202);
    client.wait_for_task(id).await["message"].to_string()
}

async fn start_with_origin() -> (Node, Origin) {
    let node = start(|setup| {
        setup
            .http_store("web")
            .set("api.show_multiple_locations", true)
    })
    .await;
    (node, Origin::start().await)
}

fn formats(disk: &str, container: &str) -> Value {
    json!({"disk_format": disk, "container_format": container})
}

/// Returns a VHD of 1 MiB that begins with `start`, and ends with a footer for this disk type.
fn vhd_with_footer(mut start: Vec<u8>, disk_type: u8) -> Vec<u8> {
    start.resize(MIB, 0);
    start.extend_from_slice(&samples::vhd()[..512]);
    start[MIB + 63] = disk_type;
    start
}

#[tokio::test]
async fn location_is_refused_for_the_same_reason_as_an_upload() {
    let (node, origin) = start_with_origin().await;
    let client = node.client();
    let backed = samples::qcow2_with_backing_file();
    let flat = samples::vmdk_descriptor("monolithicFlat", "RW 1 FLAT \"/other\" 0");
    let late_keyword = format!("{}createType", "#".repeat(MIB / 2)) + &"#".repeat(MIB);
    let cut_iso = samples::iso()[..60_000].to_vec();
    let page = b"<!DOCTYPE html>\n<title>Log in</title>\n".to_vec();
    for (disk, container, data, reason) in [
        ("qcow2", "bare", backed.clone(), "backing_file"),
        ("qcow2", "ovf", backed.clone(), "backing_file"),
        ("raw", "compressed", backed.clone(), "backing_file"),
        ("ami", "ami", backed.clone(), "backing_file"),
        ("qcow2", "bare", backed[..100].to_vec(), "truncated"),
        ("vmdk", "ova", flat.into_bytes(), "descriptor"),
        ("raw", "bare", late_keyword.into_bytes(), "descriptor"),
        ("vhd", "ovf", vhd_with_footer(Vec::new(), 4), "parent disk"),
        ("raw", "bare", cut_iso, "bytes are missing"),
        ("raw", "bare", page.clone(), "a web page"),
        ("qcow2", "ovf", page.repeat(100), "a web page"),
        ("vdi", "bare", samples::qcow2(1 << 20), "does not match"),
        ("iso", "bare", vec![0; MIB], "does not match"),
    ] {
        let attributes = formats(disk, container);
        let id = client.create_queued(attributes.clone()).await;
        let message = client.upload(&id, data.clone()).await.expect(415).text();
        assert!(message.contains(reason), "{attributes}: {message}");

        for request in REQUESTS {
            let (id, status, message) = request.send(&client, &origin, &attributes, &data).await;
            let what = format!("{attributes} by {request:?}: {message}");
            assert_eq!(status, "queued", "{what}");
            assert!(message.contains(reason), "{what}");
            client.download(&id).await.expect(204);
        }
    }
}

#[tokio::test]
async fn sound_data_at_a_location_is_served() {
    let (node, origin) = start_with_origin().await;
    let client = node.client();
    for (disk, container, data) in [
        ("qcow2", "bare", samples::qcow2(1 << 20)),
        ("qcow2", "ovf", samples::qcow2(1 << 20)),
        ("vhd", "bare", vhd_with_footer(samples::gpt(0, 1), 2)),
        ("iso", "bare", samples::iso()),
        ("iso", "bare", samples::iso()[..31 * 2048 + 10].to_vec()),
        // Nova and Tempest declare raw data at a location as qcow2.
        ("qcow2", "bare", samples::luks(2)),
        ("qcow2", "bare", random_bytes(MIB, 1).to_vec()),
        ("qcow2", "bare", random_bytes(100, 1).to_vec()),
    ] {
        let attributes = formats(disk, container);
        for request in REQUESTS {
            let (id, status, message) = request.send(&client, &origin, &attributes, &data).await;
            assert_eq!(status, "active", "{attributes} by {request:?}: {message}");
            assert!(client.download(&id).await.expect(200).body == data);
        }
    }
}

#[tokio::test]
async fn inspection_of_a_raw_snapshot_reads_only_its_start() {
    let (node, origin) = start_with_origin().await;
    let client = node.client();
    origin.put("disk", samples::gpt(0, 1));
    let disk = std::fs::File::options()
        .write(true)
        .open(origin.path("disk"));
    disk.unwrap().set_len(8 << 30).unwrap();

    let id = client.create_queued(json!({})).await;
    let added = client
        .add_location(&id, &origin.faulty_url("ok", "disk"))
        .await;
    assert_eq!(added.expect(200).field("status"), "active");
    assert_eq!(origin.bytes_sent(), 256 << 10);
}

#[tokio::test]
async fn patch_inspects_every_location_under_the_formats_that_it_sets() {
    let (node, origin) = start_with_origin().await;
    let client = node.client();
    origin.put("safe", samples::qcow2(1 << 20));
    origin.put("unsafe", samples::qcow2_with_backing_file());
    let location = |name: &str| json!({"url": origin.url(name), "metadata": {}});
    let id = client.create_queued(json!({"disk_format": "qcow2"})).await;

    let both = json!([location("safe"), location("unsafe")]);
    let refused = client.replace(&id, "locations", both).await;
    assert!(refused.expect(400).text().contains("backing_file"));

    let relabeled = json!([
        {"op": "add", "path": "/locations/-", "value": location("safe")},
        {"op": "replace", "path": "/disk_format", "value": "iso"},
    ]);
    let refused = client.patch(&id, relabeled).await;
    assert!(refused.expect(400).text().contains("does not match"));

    // Until the data has been read, a further location could replace the first one.
    client
        .add_location(&id, &origin.url("safe"))
        .await
        .expect(200);
    let refused = client.add_location(&id, &origin.url("unsafe")).await;
    assert!(refused.expect(400).text().contains("backing_file"));
}

#[tokio::test]
async fn data_that_becomes_unsafe_at_its_location_is_not_served() {
    let (node, origin) = start_with_origin().await;
    let client = node.client();
    let safe = samples::qcow2(1 << 20);
    for container in ["bare", "ovf", "ova", "compressed"] {
        let attributes = formats("qcow2", container);
        let (id, status, message) = Request::Patch
            .send(&client, &origin, &attributes, &safe)
            .await;
        assert_eq!(status, "active", "{container}: {message}");
        origin.put(&id, samples::qcow2_with_backing_file());
        client.download(&id).await.expect(503);
    }
}
