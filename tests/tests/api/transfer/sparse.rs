//! Tests that the zeros of a raw disk take no space in staging, in thin stores and in the client's files.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _},
    path::Path,
};

use bytes::Bytes;
use glimpse_tests::{
    Client, Fault, FaultProxy, Node, Setup, TestResponse, glimpse, md5_hex, random_bytes, samples,
    sha512_hex,
};
use serde_json::json;

const MIB: usize = 1 << 20;
const SIZE: usize = 16 * MIB + 5;
/// The offsets at which the disk has a MiB of data.
const DATA_AT: [usize; 2] = [MIB, 9 * MIB];
/// 1.2 times the disk's data.
pub(crate) const MAX_BYTES: u64 = 2 * MIB as u64 * 6 / 5;

/// Returns a disk that begins and ends with zeros.
pub(crate) fn disk() -> Bytes {
    let mut disk = vec![0; SIZE];
    for at in DATA_AT {
        disk[at..at + MIB].copy_from_slice(&random_bytes(MIB, at as u64));
    }
    disk.into()
}

fn write_disk(path: &Path) {
    let disk = disk();
    let file = File::create(path).unwrap();
    file.set_len(SIZE as u64).unwrap();
    for at in DATA_AT {
        file.write_all_at(&disk[at..at + MIB], at as u64).unwrap();
    }
}

pub(crate) fn assert_is_sparse_disk(path: &Path) {
    let used = path.metadata().unwrap().blocks() * 512;
    assert!(used <= MAX_BYTES, "{} takes {used} bytes", path.display());
    assert!(fs::read(path).unwrap() == disk(), "{}", path.display());
}

async fn assert_is_stored(node: &Node, id: &str) {
    let image = node.client().record(id).await;
    assert_eq!(image["checksum"], md5_hex(&disk()));
    assert_eq!(image["os_hash_value"], sha512_hex(&disk()));
    assert_is_sparse_disk(&node.store_dir().join(id));
}

async fn stage_and_import(client: &Client, format: &str, data: Vec<u8>) -> String {
    let id = client.create_queued(json!({"disk_format": format})).await;
    client.stage(&id, data).await.expect(204);
    client.import_staged(&id).await.expect(202);
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "success", "{task}");
    id
}

async fn send_without_completing(client: &Client) -> String {
    let id = client.create_queued(json!({})).await;
    let request = client.upload_request(&id).header("upload-complete", "?0");
    let request = request.header("upload-length", &SIZE.to_string());
    request.body(disk()).send().await.expect(201);
    id
}

async fn complete(client: &Client, id: &str) -> TestResponse {
    client
        .call("PATCH", &format!("/v2/images/{id}/uploads/current"))
        .header("content-type", "application/partial-upload")
        .header("upload-offset", &SIZE.to_string())
        .header("upload-complete", "?1")
        .send()
        .await
}

#[tokio::test]
async fn resumable_upload_keeps_holes_and_detects_false_ones() {
    // Two disks fit only without their holes.
    let mut node = Setup::new()
        .set("import.staging_size", "28MiB")
        .start()
        .await;
    let client = node.client();
    let intact = send_without_completing(&client).await;
    let damaged = send_without_completing(&client).await;
    let parts = node.data_dir().join("staging/.parts");
    assert_is_sparse_disk(&parts.join(&intact));

    node.kill();
    let file = File::options()
        .write(true)
        .open(parts.join(&damaged))
        .unwrap();
    file.set_len(8 * MIB as u64).unwrap();
    file.set_len(SIZE as u64).unwrap();
    node.restart().await;

    let client = node.client();
    send_without_completing(&client).await;
    complete(&client, &damaged).await.expect(503);
    complete(&client, &intact).await.expect(204);
    assert_is_stored(&node, &intact).await;
}

#[tokio::test]
async fn client_keeps_holes_in_both_directions() {
    for (takes_deltas, cuts) in [(true, 0), (true, 1), (false, 0)] {
        let node = Setup::new().set("api.chunks", takes_deltas).start().await;
        let proxy = FaultProxy::start(node.address(), Fault::Cut, 1_500_000, cuts).await;
        let url = proxy.url();
        let folder = node.folder();
        let environment = [
            ("OS_AUTH_TYPE", "none"),
            ("OS_ENDPOINT", url.as_str()),
            ("HOME", folder.to_str().unwrap()),
        ];
        write_disk(&folder.join("disk.raw"));

        let output = glimpse(
            folder,
            &["image", "upload", "disk.raw", "-o", "json"],
            &environment,
        )
        .await;
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        let image = output.json();
        let id = image["id"].as_str().unwrap();
        assert_is_stored(&node, id).await;
        assert_eq!(proxy.faults_remaining(), 0);
        if cuts == 0 {
            assert_eq!(proxy.bytes_forwarded() <= MAX_BYTES, takes_deltas);
        }

        // An earlier download stopped within a hole.
        let part = File::create(folder.join(format!("copy.{id}.part"))).unwrap();
        part.set_len(100_001).unwrap();
        let output = glimpse(folder, &["image", "download", id, "copy"], &environment).await;
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        assert_is_sparse_disk(&folder.join("copy"));
    }
}

#[tokio::test]
async fn expanded_disk_needs_staging_only_for_its_data() {
    let setup = Setup::new().set("import.plugins", vec!["image_decompression"]);
    let node = setup.set("import.staging_size", "6MiB").start().await;
    let id = stage_and_import(&node.client(), "raw", super::plugins::gzip(&disk())).await;
    assert_is_stored(&node, &id).await;
}

#[tokio::test]
async fn copy_to_another_store_does_not_read_zeros() {
    let setup = Setup::new().add_file_store("second");
    let node = setup.start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    client.upload(&id, disk()).await.expect(204);
    // The copy would fail if it read this byte.
    let source = File::options().write(true).open(node.store_dir().join(&id));
    source.unwrap().write_all_at(&[1], 5 * MIB as u64).unwrap();

    let body = json!({"method": {"name": "copy-image"}, "stores": ["second"]});
    client.import(&id, body).await.expect(202);
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "success", "{task}");
    assert_is_sparse_disk(&node.files_in_store("second")[0]);
}

/// The node hashes the output while it is written, and must notice if that was too early.
#[tokio::test]
async fn converted_disk_has_right_hashes_in_any_write_order() {
    for order in ["1 9", "9 1"] {
        let setup = Setup::new().set("import.plugins", vec!["image_conversion"]);
        let source = setup.folder().join("disk.raw");
        write_disk(&source);
        let script = format!(
            r#"#!/bin/sh
echo '{{"format": "qcow2", "virtual-size": {SIZE}, "required": {MAX_BYTES}}}'
[ "$1" = convert ] || exit 0
truncate -s {SIZE} out
for at in {order}; do
    dd if={source:?} of=out bs=1M count=1 skip=$at seek=$at conv=notrunc
    sleep 0.3
done
"#
        );
        let program = setup.folder().join("slow-converter");
        fs::write(&program, script).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();

        let setup = setup.set("import.conversion.program", program.to_str().unwrap());
        let node = setup.set("import.staging_size", "4MiB").start().await;
        // The second import fits only if the first has released its space.
        for _ in 0..2 {
            let id = stage_and_import(&node.client(), "qcow2", samples::qcow2(16 << 20)).await;
            assert_is_stored(&node, &id).await;
        }
    }
}
