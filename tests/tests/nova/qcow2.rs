//! Lazy qcow2 images with `force_raw_images = true`, which the edge shows as raw disks.

use std::{fs, os::unix::fs::MetadataExt as _};

use bytes::Bytes;
use glimpse_tests::{eventually, random_bytes, samples};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    converted::qemu_img,
    host::{Host, MIB},
    lazy::{
        assert_block, assert_not_offered, chunks_fetched, host_without_completion,
        host_without_manifests, open, overwrite, read, reconfigure_edge, simulate_reboot,
        wait_for_reason,
    },
    mount::open_direct,
};

/// Returns data that compresses to about half its size.
pub(crate) fn compressible_data(length: usize, seed: u64) -> Vec<u8> {
    let mut data = random_bytes(length, seed).to_vec();
    data.chunks_mut(512)
        .for_each(|sector| sector[256..].fill(0));
    data
}

/// Returns 8 chunks of compressible data, 8 of zeros, one of random data, 7 more compressible ones and a short one.
fn mixed_disk_data() -> Bytes {
    let parts = [
        compressible_data(8 * MIB, 1),
        vec![0; 8 * MIB],
        random_bytes(MIB, 2).to_vec(),
        compressible_data(7 * MIB + 512, 3),
    ];
    parts.concat().into()
}

/// Converts a raw disk with these options of `qemu-img convert`.
pub(crate) fn to_qcow2(disk: &[u8], options: &str) -> Bytes {
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join("raw"), disk).unwrap();
    qemu_img(
        folder.path(),
        &format!("convert -f raw -O qcow2 {options} raw qcow2"),
    );
    fs::read(folder.path().join("qcow2")).unwrap().into()
}

fn number_at(image: &[u8], offset: usize) -> u64 {
    u64::from_be_bytes(*image[offset..].first_chunk().unwrap())
}

/// Returns where the L2 entry for a disk's offset is, in a small image with clusters of 64 KiB.
fn l2_entry(image: &[u8], offset: usize) -> usize {
    let l1_table = number_at(image, 40) as usize;
    number_at(image, l1_table) as u32 as usize + (offset >> 16) * 8
}

/// Returns a compressed image whose cluster at 20 MiB cannot be decompressed.
fn image_with_corrupt_cluster() -> Bytes {
    let mut image = to_qcow2(&mixed_disk_data(), "-c").to_vec();
    let stream = number_at(&image, l2_entry(&image, 20 * MIB)) as u32;
    image[stream as usize] = 0xff;
    image.into()
}

/// Uploads a disk as a compressed qcow2 image, and returns its ID once it has a link.
async fn offer_compressed(host: &Host, disk: &[u8]) -> String {
    host.upload_to_nova_cache("lazy", "qcow2", &to_qcow2(disk, "-c"))
        .await
}

async fn status(host: &Host) -> Value {
    host.edge.admin().get("/status").await.json()["edge"]["nova"].clone()
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn every_qcow2_encoding_reads_as_raw() {
    let mut host = Host::start(true).await;
    let data = mixed_disk_data();
    for options in [
        "-c",
        "-c -o compat=0.10,cluster_size=4k",
        "-c -o compression_type=zstd,cluster_size=1M",
        "-o preallocation=metadata",
    ] {
        let id = host
            .upload_to_nova_cache("lazy", "qcow2", &to_qcow2(&data, options))
            .await;
        let file = open(host.nova.entry(&id)).await.unwrap();
        assert!(
            read(&file, 0, data.len()).await.unwrap().unwrap() == data,
            "{options}"
        );
        host.complete(&id, &data).await;
        let blocks = fs::metadata(host.nova.entry(&id)).unwrap().blocks();
        assert_eq!(blocks as usize * 512 / MIB, 16, "{options}");
    }
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn only_needed_qcow2_clusters_are_fetched() {
    let host = host_without_completion().await;
    let data = mixed_disk_data();
    let id = offer_compressed(&host, &data).await;
    assert_eq!(chunks_fetched(&host).await, 0);
    let file = open(host.nova.entry(&id)).await.unwrap();
    assert_block(&file, &data, 0).await;
    assert_block(&file, &data, 12 * MIB).await;
    assert!(chunks_fetched(&host).await <= 1);
    assert_block(&file, &data, 20 * MIB).await;
    assert!(chunks_fetched(&host).await <= 3);
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn qcow2_disk_budget_counts_mapped_size_plus_tables() {
    let mut host = host_without_completion().await;
    reconfigure_edge(&mut host, "edge.nova.budget", "12MiB").await;
    let image = to_qcow2(&mixed_disk_data(), "-c");
    assert!(image.len() < 11 * MIB);
    let too_large = host.upload_to_nova_cache("lazy", "qcow2", &image).await;
    assert!(!host.nova_finds(&too_large).await);
    wait_for_reason(&host, &too_large, "does not fit").await;

    let data = mixed_disk_data().slice(..16 * MIB);
    let id = offer_compressed(&host, &data).await;
    let _file = open(host.nova.entry(&id)).await.unwrap();
    wait_for_disk_usage(&host, 9).await;
    host.edge.stop().await;
    host.edge.restart().await;
    host.complete(&id, &data).await;
    wait_for_disk_usage(&host, 8).await;
}

async fn wait_for_disk_usage(host: &Host, mib: usize) {
    eventually("the status shows the disk space", async || {
        let bytes = status(host).await["disk_bytes"].as_u64()?;
        (bytes as usize / MIB == mib).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn unsupported_qcow2_images_are_not_served_lazily() {
    let host = Host::start(true).await;
    let data = compressible_data(4 * MIB, 1);
    let mut bad_table = to_qcow2(&data, "-c").to_vec();
    let entry = l2_entry(&bad_table, 3 * MIB);
    // The offset is not aligned to a cluster. One past the end of the file would already fail the upload.
    bad_table[entry..entry + 8].copy_from_slice(&0x5_0200_u64.to_be_bytes());
    for (image, reason) in [
        (to_qcow2(&data, "-o extended_l2=on"), "extended L2"),
        (to_qcow2(&data, "-o cluster_size=2M"), "above 1 MiB"),
        (
            to_qcow2(&samples::qcow2_with_backing_file(), "-c"),
            "backing file",
        ),
        (Bytes::from(bad_table), "invalid L2 entry"),
    ] {
        let id = host.upload_to_nova_cache("lazy", "qcow2", &image).await;
        assert!(!host.nova_finds(&id).await);
        wait_for_reason(&host, &id, reason).await;
        wait_for_reason(&host, &id, "skipped").await;
        assert!(host.nova.entry(&id).symlink_metadata().is_err());
    }
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn corrupt_compressed_cluster_keeps_image_from_nova() {
    let host = host_without_completion().await;
    let id = host
        .upload_to_nova_cache("lazy", "qcow2", &image_with_corrupt_cluster())
        .await;
    assert!(!host.nova_finds(&id).await);
    wait_for_reason(&host, &id, "invalid compressed cluster").await;
    assert_not_offered(&host, &id).await;
    assert!(
        chunks_fetched(&host).await <= 1,
        "the host read the image itself"
    );
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn unchecked_corrupt_compressed_cluster_withdraws_image() {
    let host = host_without_manifests().await;
    let id = host
        .upload_to_nova_cache("lazy", "qcow2", &image_with_corrupt_cluster())
        .await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    assert!(read(&file, 20 * MIB, 4096).await.unwrap().is_err());
    host.edge.wait_for_log("invalid compressed cluster").await;
    assert_not_offered(&host, &id).await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn hold_on_deleted_qcow2_survives_edge_kill() {
    let mut host = host_without_completion().await;
    let data = mixed_disk_data();
    let id = offer_compressed(&host, &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    host.upstream.client().remove(&id).await.expect(204);
    assert_not_offered(&host, &id).await;
    assert_block(&file, &data, 22 * MIB).await;

    host.edge.kill();
    let reading = read(&file, 0, data.len());
    host.edge.restart().await;
    assert!(reading.await.unwrap().unwrap() == data);
    drop(file);
    host.wait_for_removal_of_files().await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn reboot_replaces_only_corrupt_chunks() {
    let mut host = host_without_completion().await;
    let data = mixed_disk_data();
    let id = offer_compressed(&host, &data).await;
    let backing = host.backing_file(&id);
    let file = open(host.nova.entry(&id)).await.unwrap();
    // Only a whole chunk gets a digest.
    let direct = open_direct(&host.nova.entry(&id));
    for chunk in [4, 20] {
        read(&direct, chunk * MIB, MIB).await.unwrap().unwrap();
    }
    drop((file, direct));
    let instance = host.nova.instances().join("instance");
    fs::create_dir(&instance).unwrap();
    let entry = host.nova.entry(&id);
    qemu_img(
        &instance,
        &format!("create -f qcow2 -u -F raw -b {} disk 32M", entry.display()),
    );
    host.edge.kill();
    host.upstream.kill();
    for chunk in [4, 10, 23] {
        overwrite(&backing, (chunk * MIB) as u64, b"wrong bytes");
    }
    simulate_reboot(&backing);
    fs::remove_dir_all(host.edge.folder().join("data/cache")).unwrap();

    host.edge.restart().await;
    let file = open(entry).await.unwrap();
    assert_block(&file, &data, 21 * MIB - 512 * 1024).await;
    assert_block(&file, &data, 10 * MIB).await;
    host.upstream.restart().await;
    host.complete(&id, &data).await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn qcow2_without_manifest_is_verified_in_one_download() {
    let mut host = host_without_manifests().await;
    let data = Bytes::from(compressible_data(80 * MIB, 4));
    let image = to_qcow2(&data, "-c -o compression_type=zstd");
    let id = host.upload_to_nova_cache("lazy", "qcow2", &image).await;
    let _file = open(host.nova.entry(&id)).await.unwrap();
    host.complete(&id, &data).await;
    host.edge.wait_for_log("verified an image").await;
    assert!(chunks_fetched(&host).await < image.len() / MIB * 5 / 4);
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn image_without_manifest_recovers_after_kill() {
    let mut host = host_without_manifests().await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
    let data = mixed_disk_data();
    let id = offer_compressed(&host, &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    assert_block(&file, &data, 20 * MIB).await;
    host.edge.kill();
    overwrite(&host.backing_file(&id), 20 * MIB as u64, b"wrong bytes");
    host.edge.restart().await;
    host.complete(&id, &data).await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn boot_set_records_qcow2_offsets_not_raw_offsets() {
    let host = host_without_completion().await;
    let data = mixed_disk_data();
    let image = to_qcow2(&data, "-c");
    let id = host.upload_to_nova_cache("lazy", "qcow2", &image).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    for chunk in [0, 4, 22, 18] {
        assert_block(&file, &data, chunk * MIB).await;
    }
    host.edge
        .admin()
        .call("POST", "/boot-sets/learn")
        .send()
        .await
        .expect(200);
    let path = format!("/v2/images/{id}/glimpse/v1/bootset");
    let set = host.upstream.client().get(&path).await.json();
    let source = number_at(&image, l2_entry(&image, 22 * MIB)) as u32 >> 20;
    let chunks = set["boots"][0].as_array().unwrap();
    assert!(chunks.contains(&Value::from(source)), "{set}");
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn enabling_force_raw_images_switches_backing_file() {
    let mut host = Host::start(false).await;
    let data = mixed_disk_data();
    let id = offer_compressed(&host, &data).await;
    let entry = host.nova.entry(&id);
    let before = fs::read_link(&entry).unwrap();
    reconfigure_edge(&mut host, "edge.nova.force_raw_images", true).await;
    eventually("the link has another target", async || {
        fs::read_link(&entry)
            .ok()
            .filter(|target| target.file_name() != before.file_name())
    })
    .await;
    let _file = open(entry).await.unwrap();
    host.complete(&id, &data).await;
}
