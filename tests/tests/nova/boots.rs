//! Nova makes a disk from an image that the edge has put into its cache, and Debian boots from that disk.

use std::{fs, process::Command};

use bytes::Bytes;
use glimpse_tests::eventually;
use tempfile::NamedTempFile;

use crate::{
    compute::{Compute, InstanceDisk},
    guest::Guest,
    host::{Host, MIB},
    path_from_env,
    qcow2::to_qcow2,
};

/// Returns the Debian disk as an image of this format.
fn debian_image(format: &str) -> Bytes {
    let image = NamedTempFile::new().unwrap();
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-f", "raw", "-O", format]);
    convert
        .arg(path_from_env("GLIMPSE_DEBIAN"))
        .arg(image.path());
    assert!(convert.status().unwrap().success());
    fs::read(image.path()).unwrap().into()
}

/// Makes a disk on the host, and checks it against the disk that a Nova without an edge makes of the same image.
async fn make_disk_like_stock_nova(host: &Host, id: &str, force_raw_images: bool) -> InstanceDisk {
    let stock_nova = Compute::new(force_raw_images);
    let stock = stock_nova.make_disk(&host.upstream, id).await;
    assert!(stock.was_downloaded);

    let disk = host.nova.make_disk(&host.upstream, id).await;
    assert!(!disk.was_downloaded);
    assert_eq!(disk.backing_file, host.nova.entry(id));
    assert_eq!(disk.backing_format, stock.backing_format);
    if !disk.backing_file.is_symlink() {
        let [seeded, downloaded] =
            [&disk, &stock].map(|disk| fs::read(&disk.backing_file).unwrap());
        assert!(seeded == downloaded, "the file differs from Nova's own");
    }
    disk
}

async fn boot_seeded(format: &str, force_raw_images: bool, backing_format: &str) {
    let mut host = Host::start(force_raw_images).await;
    let id = host
        .upload_to_nova_cache("seeded", format, &debian_image(format))
        .await;
    // A seeded image needs no edge.
    host.edge.kill();
    let disk = make_disk_like_stock_nova(&host, &id, force_raw_images).await;
    assert_eq!(disk.backing_format, backing_format);
    Guest::boot(&disk, &["minimal"]).finish().await;
}

async fn boot_lazy(format: &str, force_raw_images: bool, kind: &str) {
    let mut host = Host::start(force_raw_images).await;
    let data = debian_image(format);
    // That is enough for Nova's inspection, and far less than a boot reads.
    host.link.pause_after(8 * MIB as u64);
    let id = host.upload_to_nova_cache("lazy", format, &data).await;
    assert!(
        host.link.bytes_forwarded() < MIB as u64,
        "the offer fetched image data"
    );
    let disk = make_disk_like_stock_nova(&host, &id, force_raw_images).await;
    assert_eq!(disk.backing_format, format);
    boot_before_completion(&mut host, &id, &disk, &data, kind).await;
}

/// Boots over a link that delivers little more than the guest waits for. `data` is what the entry must hold.
async fn boot_before_completion(
    host: &mut Host,
    id: &str,
    disk: &InstanceDisk,
    data: &Bytes,
    kind: &str,
) {
    let image = host.lazy_image(id, data);
    let mut guest = Guest::boot(disk, &[kind]);
    let mut has_waited = false;
    while guest.is_running() {
        has_waited = has_waited || host.awaited_chunk(&guest, &image).is_some();
        host.release_some_data(&guest).await;
    }
    guest.finish().await;
    assert!(has_waited, "the guest never waited for a missing chunk");
    host.complete(id, data).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova, QEMU and FUSE: cargo xtask test --stage nova"]
async fn debian_boots_from_seeded_raw_image() {
    boot_seeded("raw", true, "raw").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova, QEMU and FUSE: cargo xtask test --stage nova"]
async fn debian_boots_from_seeded_qcow2_image() {
    boot_seeded("qcow2", false, "qcow2").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova, QEMU and FUSE: cargo xtask test --stage nova"]
async fn debian_boots_from_qcow2_seeded_as_raw() {
    boot_seeded("qcow2", true, "raw").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova, QEMU and FUSE: cargo xtask test --stage nova"]
async fn debian_boots_from_lazy_raw_image() {
    boot_lazy("raw", true, "systemd").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova, QEMU and FUSE: cargo xtask test --stage nova"]
async fn debian_boots_from_lazy_qcow2_image() {
    boot_lazy("qcow2", false, "minimal").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Nova, QEMU and FUSE: cargo xtask test --stage nova"]
async fn debian_boots_from_lazily_converted_qcow2() {
    let mut host = Host::start(true).await;
    let data = debian_image("raw");
    host.link.pause_after(8 * MIB as u64);
    let id = host
        .upload_to_nova_cache("lazy", "qcow2", &to_qcow2(&data, "-c"))
        .await;
    // On a busy machine, the node needs longer for its check than a lookup waits.
    let (client, path) = (
        host.upstream.client(),
        format!("/v2/images/{id}/glimpse/v1/qcow2"),
    );
    eventually("the node has checked the image", async || {
        (client.get(&path).await.expect(200).field("state") == "passed").then_some(())
    })
    .await;
    let disk = make_disk_like_stock_nova(&host, &id, true).await;
    assert_eq!(disk.backing_format, "raw");
    boot_before_completion(&mut host, &id, &disk, &data, "minimal").await;
}
