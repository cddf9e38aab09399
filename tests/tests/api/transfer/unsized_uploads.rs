//! Tests what is accepted without a declared size if no node has seen an earlier attempt. The tests of `glimpse-format`
//! cover disks of whole GiB.

mod with_tools;

use bytes::Bytes;
use futures_util::stream;
use glimpse_tests::{Client, Node, Persona, Random, Setup, random_bytes, samples};
use serde_json::{Value, json};

use crate::transfer::plugins::gzip;

const KIB: usize = 1 << 10;
/// Nova and Cinder read a disk in multiples of this size.
const PIECE: usize = 64 * KIB;

/// Returns a client with the headers of Nova and Cinder.
fn as_service(client: &Client) -> Client {
    let request_id = format!("req-{}", uuid::Uuid::new_v4());
    client
        .with_header("user-agent", "python-glanceclient")
        .with_header("x-openstack-request-id", &request_id)
}

fn snapshot(min_disk: usize, base: &str) -> Value {
    json!({"instance_uuid": "a-server", "min_disk": min_disk, "base_image_ref": base})
}

/// Sends `data` in chunks to `/file` or `/stage` of a new image. Returns the response's status and text.
async fn send(client: &Client, record: Value, target: &str, data: Bytes) -> (u16, String) {
    let id = client.create_queued(record).await;
    let request = client.call("PUT", &format!("/v2/images/{id}/{target}"));
    let request = request.header("content-type", "application/octet-stream");
    let response = request.stream(stream::iter([data])).send().await;
    if response.status != 204 {
        client.wait_for_status(&id, "queued").await;
    }
    (response.status, response.text())
}

async fn assert_stored(client: &Client, record: Value, data: Bytes) {
    let what = format!("{} bytes for {record}", data.len());
    let (status, message) = send(client, record, "file", data).await;
    assert_eq!(status, 204, "{what}: {message}");
}

/// Requires that an upload and staging both refuse `data` with these words, and accept it with a declared size.
async fn assert_needs_size(client: &Client, record: Value, data: Bytes, words: &str) {
    let sized = client.with_header("x-openstack-image-size", &data.len().to_string());
    for target in ["file", "stage"] {
        let (status, message) = send(client, record.clone(), target, data.clone()).await;
        assert_eq!(status, 415, "{record} to {target}: {message}");
        assert!(
            message.contains(words) && message.contains("X-OpenStack-Image-Size"),
            "{record} to {target}: {message}"
        );

        let (status, message) = send(&sized, record.clone(), target, data.clone()).await;
        assert_eq!(status, 204, "{record} to {target}: {message}");
    }
}

#[tokio::test]
async fn rest_of_a_saved_disk_is_refused_until_its_size_is_declared() {
    let node = Node::start().await;
    let client = as_service(&node.client());
    let (base, disk) = node.client().create_random(4 * PIECE, 1).await;
    for (record, words) in [
        (snapshot(1, "deleted"), "less than its min_disk"),
        (snapshot(0, &base), "is a snapshot of 196608 bytes"),
        (json!({"cinder_encryption_key_id": "a-key"}), "is a volume"),
        (json!({}), "not a whole number of GiB"),
        (json!({"container_format": "compressed"}), "header"),
        (
            json!({"disk_format": "qcow2", "container_format": "ovf"}),
            "header",
        ),
    ] {
        assert_needs_size(&client, record, disk.slice(PIECE..), words).await;
    }
}

#[tokio::test]
async fn volume_that_was_made_from_a_snapshot_is_checked_as_a_volume() {
    let node = Node::start().await;
    let cinder = as_service(&node.client()).with_header("x-openstack-base-image-ref", "a-snapshot");

    // Cinder copies the snapshot's properties, but not its `min_disk`.
    let record = snapshot(0, "deleted");
    let rest = random_bytes(PIECE, 1);
    assert_needs_size(&cinder, record, rest, "not a whole number of GiB").await;
}

#[tokio::test]
async fn encrypted_volume_with_its_header_may_have_any_size() {
    let node = Node::start().await;
    let mut volume = samples::luks(1);
    volume.resize(3 * PIECE, 0);
    let record = json!({"cinder_encryption_key_id": "a-key"});
    assert_stored(&as_service(&node.client()), record, volume.into()).await;
}

#[tokio::test]
async fn content_length_from_a_buffering_proxy_is_no_declared_size() {
    let node = Node::start().await;
    let client = node.client();
    let rest = random_bytes(PIECE, 1);
    let id = client.create_queued(snapshot(1, "deleted")).await;
    let nova = as_service(&client);
    nova.upload(&id, rest.clone()).await.expect(415);
    client.wait_for_status(&id, "queued").await;

    // Any other client has measured the whole file.
    client.upload(&id, rest).await.expect(204);
}

#[tokio::test]
async fn empty_pipe_is_refused_except_for_a_volume_backed_server() {
    let node = Node::start().await;
    let client = node.client();
    assert_needs_size(&client, json!({}), Bytes::new(), "is empty").await;

    let mut record = snapshot(1, "");
    record["block_device_mapping"] = json!("[]");
    for disk_format in ["raw", "qcow2"] {
        record["disk_format"] = json!(disk_format);
        assert_stored(&as_service(&client), record.clone(), Bytes::new()).await;
    }
}

#[tokio::test]
async fn compressed_disk_is_not_held_to_the_size_of_a_disk() {
    let node = Node::start().await;
    let client = node.client();
    let file = Bytes::from(gzip(&random_bytes(PIECE, 1)));
    let (status, message) = send(&client, snapshot(1, "deleted"), "stage", file.clone()).await;
    assert_eq!(status, 204, "{message}");

    let volume = json!({"container_format": "compressed"});
    assert_stored(&as_service(&client), volume, file).await;
}

#[tokio::test]
async fn base_image_of_another_project_is_not_revealed() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("owner"));
    let other = node.client_of(&Persona::member("other"));
    let (base, disk) = owner.create_random(2 * PIECE, 1).await;
    for (client, expected) in [(owner, 415), (other, 204)] {
        let (status, message) =
            send(&client, snapshot(0, &base), "file", disk.slice(PIECE..)).await;
        assert_eq!(status, expected, "{message}");
    }
}

/// Returns the first bytes of a disk that has no partition table.
fn unpartitioned_start(random: &mut Random) -> Vec<u8> {
    match random.below(6) {
        0 => Vec::new(),
        1 => samples::luks(1),
        2 => samples::luks(2),
        3 => samples::iso(),
        // The magic number of ext4.
        4 => [&[0; 1080][..], b"\x53\xef"].concat(),
        _ => random.bytes(PIECE).to_vec(),
    }
}

fn partitioned_start(random: &mut Random) -> Vec<u8> {
    let mut start = samples::gpt(0, 1);
    if random.one_in(2) {
        // Make it an MBR with one Linux partition.
        start[450] = 0x83;
        start[512..].fill(0);
    }
    start
}

/// Fills a disk up with zeros, to whole sectors or to whole pieces.
fn disk_with(mut start: Vec<u8>, random: &mut Random) -> Bytes {
    let unit = *random.pick(&[512, PIECE]);
    start.resize(PIECE + unit * random.below(2 * PIECE / unit), 0);
    start.into()
}

/// Returns a kernel, an Ignition file, or the random bytes that Tempest uploads.
fn small_file(random: &mut Random) -> Bytes {
    let length = 1024 + random.below(8 * KIB);
    let mut data = random.bytes(length).to_vec();
    match random.below(3) {
        0 => data[510..518].copy_from_slice(b"\x55\xaa\xeb\x6aHdrS"),
        1 => {
            let user = json!({"name": "core", "sshAuthorizedKeys": ["A".repeat(length)]});
            let config = json!({"ignition": {"version": "3.4.0"}, "passwd": {"users": [user]}});
            data = config.to_string().into_bytes();
        }
        _ => {}
    }
    data.into()
}

#[tokio::test]
async fn none_of_200_honest_raw_uploads_is_refused() {
    let node = Node::start().await;
    let plain = node.client();
    let agents = [
        "curl/8",
        "gophercloud/v2",
        "keystoneauth1/5",
        "python-glanceclient",
    ];
    for seed in 0..200 {
        let random = &mut Random::new(seed);
        let service = as_service(&plain);
        let agent = *random.pick(&agents);
        let user = plain.with_header("user-agent", agent);
        let min_disk = *random.pick(&[0, 1, 20]);
        let partitioned = disk_with(partitioned_start(random), random);
        let unpartitioned = disk_with(unpartitioned_start(random), random);

        match seed % 8 {
            // Snapshots with a flavor that has no root disk, whose base image exists or has been deleted.
            0 | 1 => {
                let blank = vec![0; unpartitioned.len()];
                let base = plain.create_active(json!({}), blank).await;
                assert_stored(&service, snapshot(min_disk, &base), unpartitioned).await;
            }
            2 => assert_stored(&service, snapshot(min_disk, "deleted"), partitioned).await,
            3 => assert_stored(&service, snapshot(0, "deleted"), unpartitioned).await,
            // A volume that Cinder has taken over from its backend can have any size.
            4 => assert_stored(&service, json!({}), partitioned).await,
            5 => assert_stored(&user, json!({"min_disk": min_disk}), partitioned).await,
            6 => assert_stored(&user, json!({"min_disk": min_disk}), unpartitioned).await,
            _ => assert_stored(&user, json!({"min_disk": min_disk}), small_file(random)).await,
        }
    }
}
