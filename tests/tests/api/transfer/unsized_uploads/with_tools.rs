//! Tests uploads without a declared size with the disks that real tools make, and the mistakes that curl allows.

use std::process::Command;

use glimpse_tests::{Node, random_bytes};
use serde_json::json;

use super::{PIECE, as_service, assert_needs_size, assert_stored, snapshot};
use crate::transfer::ingest_paths::with_tools::build_with_script;

const PARTITION: &str = "truncate -s 3M out; echo , | sfdisk --no-tell-kernel -X";

#[tokio::test]
#[ignore = "needs sfdisk, mkfs.ext4, genisoimage and qemu-img: cargo xtask test --stage tools"]
async fn real_disks_are_stored_whole_and_refused_without_their_start() {
    let node = Node::start().await;
    let client = node.client();
    let nova = as_service(&client);
    for script in [
        format!("{PARTITION} dos out").as_str(),
        format!("{PARTITION} gpt out").as_str(),
        "truncate -s 3M out; mkfs.ext4 -qF out",
        "genisoimage -o out disk",
        "qemu-img convert -O luks --object secret,id=key,data=test -o key-secret=key,iter-time=10 disk out",
    ] {
        let disk = build_with_script(script, &random_bytes(PIECE, 1));
        assert_stored(&client, json!({}), disk.clone()).await;

        let base = client.create_active(json!({}), disk.clone()).await;
        assert_stored(&nova, snapshot(0, &base), disk.clone()).await;
        assert_needs_size(&nova, snapshot(0, &base), disk.slice(PIECE..), "incomplete").await;
    }
}

#[tokio::test]
#[ignore = "needs mkfs.ext4: cargo xtask test --stage tools"]
async fn file_system_of_an_odd_size_is_stored_without_a_partition_table() {
    let node = Node::start().await;
    let service = as_service(&node.client());
    let disk = build_with_script("truncate -s 3M out; mkfs.ext4 -qF out", &[]);
    for record in [json!({}), snapshot(10, "deleted")] {
        assert_stored(&service, record.clone(), disk.clone()).await;
        assert_needs_size(&service, record, disk.slice(PIECE..), "incomplete").await;
    }
}

#[tokio::test]
#[ignore = "needs sfdisk: cargo xtask test --stage tools"]
async fn backup_gpt_reveals_a_lost_start_whatever_the_record_says() {
    let node = Node::start().await;
    let disk = build_with_script(&format!("{PARTITION} gpt out"), &[]);
    let words = "backup GPT of a disk of 3145728 bytes";
    assert_needs_size(&node.client(), json!({}), disk.slice(1 << 20..), words).await;
}

#[tokio::test]
#[ignore = "needs curl: cargo xtask test --stage tools"]
async fn curl_options_that_change_the_file_are_refused() {
    let node = Node::start().await;
    let client = node.client();
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("disk"), random_bytes(4 * PIECE, 1)).unwrap();

    for (option, file, status) in [
        ("-T", "disk", "active"),
        ("-d", "@disk", "queued"),
        ("-F", "file=@disk", "queued"),
    ] {
        let id = client.create_queued(json!({})).await;
        let output = Command::new("curl")
            .args(["-sS", "--noproxy", "*", "-X", "PUT", option, file])
            .args(["-H", "Content-Type: application/octet-stream"])
            .arg(format!("http://{}/v2/images/{id}/file", node.address()))
            .current_dir(folder.path())
            .output()
            .unwrap();
        let answer = String::from_utf8_lossy(&output.stdout);
        assert_eq!(
            answer.contains("not a disk"),
            status == "queued",
            "{output:?}"
        );
        client.wait_for_status(&id, status).await;
    }
}
