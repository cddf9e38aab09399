//! Tests the raw view on files made by the real `qemu-img`.

use std::{fs, process::Command};

use glimpse_tests::{Node, sparse_disk};

use super::{MIB, upload_qcow2};

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn compressed_qcow2_is_downloaded_as_its_disk() {
    let node = Node::start().await;
    let mut disk = sparse_disk(7);
    for (at, byte) in disk[4 * MIB..5 * MIB].iter_mut().enumerate() {
        *byte = (at % 7) as u8;
    }
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("disk.raw"), &disk).unwrap();

    for options in ["compat=0.10", "compression_type=zstd", "cluster_size=4096"] {
        let made = Command::new("qemu-img")
            .args(["convert", "-c", "-f", "raw", "-O", "qcow2", "-o", options])
            .args(["disk.raw", "disk.qcow2"])
            .current_dir(folder.path())
            .status();
        assert!(made.expect("qemu-img").success(), "{options}");

        let file = fs::read(folder.path().join("disk.qcow2")).unwrap();
        let id = upload_qcow2(&node.client(), file).await;
        let download = node.raw_view_client().download(&id).await.expect(200);
        assert!(download.body == disk, "{options}");
    }
}
