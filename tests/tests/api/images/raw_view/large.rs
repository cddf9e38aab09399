//! Tests qcow2 images whose disks are far larger than their files.

use glimpse_tests::{Node, Setup, assert_contains, eventually, samples};
use serde_json::{Value, json};

use super::{MIB, upload_qcow2};

const CLUSTER: usize = 65_536;
const TABLE_SPAN: usize = 512 * MIB;
const TIB: usize = 1 << 40;

async fn wait_for_report(node: &Node, id: &str) -> Value {
    let path = format!("/v2/images/{id}/glimpse/v1/qcow2?disk=true");
    eventually("the check ends", async || {
        let report = node.client().get_json(&path).await;
        (report["state"] != "running").then_some(report)
    })
    .await
}

/// Returns a file in which every cluster of the disk is the same one. `flags` are set in all L2 entries.
fn one_cluster_everywhere(tables: usize, flags: u8) -> Vec<u8> {
    let mut file = samples::qcow2_with_one_table(tables * TABLE_SPAN, tables);
    let (entries, _) = file[4 * CLUSTER..5 * CLUSTER].as_chunks_mut::<8>();
    let mut entry = entries[0];
    entry[0] |= flags;
    entries.fill(entry);
    file
}

#[tokio::test]
async fn disk_of_2_tib_with_many_tables_is_raw_and_summarized() {
    let node = Node::start().await;
    let id = upload_qcow2(&node.client(), samples::qcow2_with_one_table(2 * TIB, 300)).await;
    let raw = node.raw_view_client();

    let shown = raw.record(&id).await;
    assert!(
        shown["disk_format"] == "raw" && shown["size"] == 2 * TIB,
        "{shown}"
    );
    let last_data = 299 * TABLE_SPAN;
    for (first, expected) in [
        (last_data - 2, [0, 0, 0xa5, 0xa5]),
        (last_data + CLUSTER - 1, [0xa5, 0, 0, 0]),
        (2 * TIB - 4, [0_u8; 4]),
    ] {
        let part = raw
            .range(&id, &format!("bytes={first}-{}", first + 3))
            .await;
        assert!(part.expect(206).body == expected[..], "{first}");
    }

    let report = wait_for_report(&node, &id).await;
    let mut runs = [511, 1].repeat(300);
    runs[0] = 0;
    let disk = json!({
        "size": 2 * TIB,
        "allocated": 300 * CLUSTER,
        "compressed": 0,
        "data_chunks": runs,
        "tables": 300,
        "table_bytes": 300 * CLUSTER + 4096 * 8,
    });
    assert_eq!(
        (&report["state"], &report["disk"]),
        (&json!("passed"), &disk)
    );

    // An edge of release 0.3.0 takes only a short response.
    let path = format!("/v2/images/{id}/glimpse/v1/qcow2");
    assert_eq!(
        node.client().get_json(&path).await,
        json!({"state": "passed"})
    );
}

#[tokio::test]
async fn fragmented_disk_is_raw_under_the_lowest_limit_on_writes() {
    let setup = Setup::new().set("registry.max_command_size", "64KiB");
    let node = setup.start().await;

    // Every fourth chunk has data, which makes 16,384 runs.
    let mut file = samples::qcow2_with_one_table(128 * TABLE_SPAN, 128);
    let table = 4 * CLUSTER;
    for at in (table..table + CLUSTER).step_by(4 * MIB / CLUSTER * 8) {
        file.copy_within(table..table + 8, at);
    }
    let id = upload_qcow2(&node.client(), file).await;

    let shown = node.raw_view_client().record(&id).await;
    assert_eq!(shown["disk_format"], "raw");
    let report = wait_for_report(&node, &id).await;
    assert_eq!(report["disk"]["data_chunks"], json!([0, 65_533]));
}

#[tokio::test]
async fn invalid_table_at_the_end_of_a_large_disk_is_found() {
    let node = Node::start().await;
    let mut file = samples::qcow2_with_one_table(2 * TIB, 300);
    // The last L1 entry names the data cluster as a table.
    file[3 * CLUSTER + 4095 * 8..][..8].copy_from_slice(&(5 * CLUSTER as u64).to_be_bytes());
    let id = upload_qcow2(&node.client(), file).await;

    assert_contains(
        &wait_for_report(&node, &id).await.to_string(),
        "invalid L2 entry",
    );
    assert_eq!(
        node.raw_view_client().record(&id).await["disk_format"],
        "qcow2"
    );
}

#[tokio::test]
async fn small_file_gets_no_long_examination_or_check() {
    let node = Node::start().await;
    for (file, reason, format) in [
        (
            samples::qcow2_with_one_table(4 * TIB, 8192),
            "more tables than fit in its file",
            "qcow2",
        ),
        (samples::qcow2_with_one_table(4 * TIB, 0), "", "raw"),
    ] {
        let id = upload_qcow2(&node.client(), file).await;
        let report = wait_for_report(&node, &id).await;
        assert_eq!(report["state"] == "passed", reason.is_empty(), "{report}");
        assert_contains(&report.to_string(), reason);
        assert_eq!(
            node.raw_view_client().record(&id).await["disk_format"],
            format
        );
    }

    // The clusters are not valid, which a decompression would report instead. The examination reads the first chunk.
    let mut file = one_cluster_everywhere(3, 0x40);
    file[4 * CLUSTER..][..16 * 8].fill(0);
    let id = upload_qcow2(&node.client(), file).await;
    let report = wait_for_report(&node, &id).await;
    assert_contains(&report.to_string(), "expands to more than 100 times");
}

#[tokio::test]
async fn slow_downloads_share_one_budget_and_hold_up_no_other() {
    let node = Node::start().await;
    let id = upload_qcow2(&node.client(), one_cluster_everywhere(1, 0)).await;
    let raw = node.raw_view_client();
    raw.range(&id, "bytes=0-0").await.expect(206);
    let before = node.anonymous_memory();

    let mut slow = Vec::new();
    for _ in 0..64 {
        let request = format!("GET /raw/v2/images/{id}/file HTTP/1.1\r\nhost: a\r\n\r\n");
        let mut download = node.send_raw(request).await;
        let head = download.read_head().await.unwrap_or_default();
        assert!(head.starts_with("HTTP/1.1 200"), "{head}");
        slow.push(download);
    }
    let part = raw.range(&id, &format!("bytes=1-{}", 16 * MIB)).await;
    assert!(part.expect(206).body == vec![0xa5_u8; 16 * MIB]);

    // Eight chunks for each download would be twice as much.
    let growth = node.anonymous_memory().saturating_sub(before);
    assert!(growth < 256 << 20, "{} MiB", growth >> 20);
}
