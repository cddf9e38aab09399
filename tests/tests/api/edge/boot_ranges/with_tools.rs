//! Tests inherited boot sets on files made by the real `qemu-img`.

use glimpse_tests::{Setup, compressed_qcow2, random_bytes};
use serde_json::json;

use super::{CLUSTER, MIB, PART, encode, inherited, owner_client, record, report};

/// Returns the parts of the file that hold these compressed clusters of its disk.
fn stored_parts(file: &[u8], clusters: [usize; 3]) -> Vec<usize> {
    let entry_at = |at: usize| u64::from_be_bytes(file[at..at + 8].try_into().unwrap()) as usize;
    let low_bits = (1 << 54) - 1;
    let l2_table = entry_at(entry_at(40)) & low_bits;

    let mut parts = Vec::new();
    for cluster in clusters {
        let entry = entry_at(l2_table + cluster * 8);
        assert_eq!(entry >> 62, 1, "the cluster is compressed");
        let (start, sectors) = (entry & low_bits, ((entry >> 54) & 0xff) + 1);
        parts.extend(start / PART..((start / 512 + sectors) * 512).div_ceil(PART));
    }
    parts
}

#[tokio::test]
#[ignore = "needs qemu-img: cargo xtask test --stage tools"]
async fn compressed_build_inherits_the_stored_bytes_of_moved_clusters() {
    let node = Setup::trusted().start().await;
    let client = owner_client(&node);
    let mut disk = random_bytes(4 * MIB, 5).to_vec();
    for cluster in disk.chunks_mut(CLUSTER) {
        cluster[CLUSTER / 2..].fill(0);
    }
    let old = compressed_qcow2(&disk);
    let reads = encode(&stored_parts(&old, [40, 7, 20]));
    let parent = client.create_active(record("debian-1", "qcow2"), old).await;
    report(&client, &parent, json!({"ranges": reads})).await;

    disk.rotate_right(3 * CLUSTER);
    let new = compressed_qcow2(&disk);
    let expected = stored_parts(&new, [43, 10, 23]);
    let child = client.create_active(record("debian-2", "qcow2"), new).await;
    assert_eq!(inherited(&client, &child).await, expected);
}
