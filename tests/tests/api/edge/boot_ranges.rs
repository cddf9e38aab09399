//! Tests for the ranges of boot sets: reports of running boots, boots with many ranges, and the sets that images inherit.

mod with_tools;

use glimpse_tests::{
    Client, Persona, Setup, eventually, random_bytes, samples::qcow2_of_disk, wait_until,
};
use serde_json::{Value, json};

use super::{MIB, UpstreamNode, chunk_start_range, owner_client};

const PART: usize = 16 << 10;
const CLUSTER: usize = 64 << 10;

fn path(id: &str) -> String {
    format!("/v2/images/{id}/glimpse/v1/bootset?form=ranges")
}

/// Encodes the numbers of parts as the ranges of a boot.
fn encode(parts: &[usize]) -> Vec<i64> {
    let (mut numbers, mut end) = (Vec::new(), 0);
    for part in parts {
        numbers.extend([*part as i64 - end, 1]);
        end = *part as i64 + 1;
    }
    numbers
}

fn decode(ranges: &Value) -> Vec<usize> {
    let numbers: Vec<i64> = serde_json::from_value(ranges.clone()).unwrap();
    let (mut parts, mut end) = (Vec::new(), 0_i64);
    for pair in numbers.chunks(2) {
        let start = end + pair[0];
        end = start + pair[1];
        parts.extend(start as usize..end as usize);
    }
    parts
}

async fn boot_set(client: &Client, id: &str) -> Value {
    client.get_json(&path(id)).await
}

/// Returns the parts that the running boot has read, followed by the inherited ones.
async fn provisional(client: &Client, id: &str) -> Vec<usize> {
    decode(&boot_set(client, id).await["provisional"])
}

async fn report(client: &Client, id: &str, report: Value) {
    client.post(&path(id), report).await.expect(200);
}

async fn read_chunk_starts(client: &Client, id: &str, chunks: impl IntoIterator<Item = usize>) {
    for chunk in chunks {
        client
            .range(id, &chunk_start_range(chunk))
            .await
            .expect(206);
    }
}

/// Waits until the image has an inherited set, and returns it.
async fn inherited(client: &Client, id: &str) -> Vec<usize> {
    eventually("the image inherits a set", async || {
        Some(provisional(client, id).await).filter(|parts| !parts.is_empty())
    })
    .await
}

/// Returns the parts of the pieces with these numbers, each of which has `size` bytes.
fn parts_of(numbers: &[usize], size: usize) -> Vec<usize> {
    let parts = |number: &usize| number * size / PART..(number + 1) * size / PART;
    numbers.iter().flat_map(parts).collect()
}

fn clusters(numbers: &[usize]) -> Vec<usize> {
    parts_of(numbers, CLUSTER)
}

fn record(name: &str, format: &str) -> Value {
    json!({"name": name, "disk_format": format, "container_format": "bare"})
}

#[tokio::test]
async fn running_boot_is_reported_and_withdrawn_if_it_is_a_copy() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let (guest, node) = (owner_client(&edge), owner_client(&upstream.node));
    let data = random_bytes(MIB, 1).repeat(64);
    let id = node.create_active(json!({}), data).await;

    read_chunk_starts(&guest, &id, [0, 9, 5]).await;
    wait_until("the running boot is reported", async || {
        provisional(&node, &id).await == [0, 9 * 64, 5 * 64]
    })
    .await;
    read_chunk_starts(&guest, &id, [7]).await;
    wait_until("the report is replaced", async || {
        provisional(&node, &id).await == [0, 9 * 64, 5 * 64, 7 * 64]
    })
    .await;

    read_chunk_starts(&guest, &id, 0..64).await;
    wait_until("the copy is withdrawn", async || {
        let answer = boot_set(&node, &id).await;
        answer["provisional"] == json!([]) && answer["exact"] == json!([])
    })
    .await;
}

#[tokio::test]
async fn boot_with_many_ranges_is_learned_exactly() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    let (guest, node) = (owner_client(&edge), owner_client(&upstream.node));
    let id = node
        .create_active(json!({}), random_bytes(20 * MIB, 2))
        .await;

    // No two reads are adjacent, so each is a range.
    let parts = Vec::from_iter(
        [0].into_iter()
            .chain((1..600_usize).rev().map(|step| step * 2)),
    );
    for part in &parts {
        let range = format!("bytes={0}-{0}", part * PART);
        guest.range(&id, &range).await.expect(206);
    }
    let learned = edge.admin().post("/boot-sets/learn", json!({})).await;
    learned.expect(200);
    assert_eq!(decode(&boot_set(&node, &id).await["exact"][0]), parts);
}

#[tokio::test]
async fn snapshot_and_next_build_inherit_by_content() {
    let node = Setup::trusted().start().await;
    let client = owner_client(&node);
    let mut disk = random_bytes(4 * MIB, 3).to_vec();
    disk[..CLUSTER].fill(1);
    let parent = client
        .create_active(record("debian-1", "raw"), disk.clone())
        .await;
    report(
        &client,
        &parent,
        json!({"ranges": encode(&clusters(&[0, 40, 7, 20]))}),
    )
    .await;

    // The changed cluster stays in the set. The second snapshot inherits through the first, which was never booted.
    let mut changed = disk.clone();
    changed[7 * CLUSTER..8 * CLUSTER].fill(2);
    let mut snapshot = parent;
    for name in ["web", "shop"] {
        let mut fields = record(name, "raw");
        fields["base_image_ref"] = json!(snapshot);
        snapshot = client.create_active(fields, changed.clone()).await;
        assert_eq!(
            inherited(&client, &snapshot).await,
            clusters(&[0, 40, 7, 20])
        );
    }

    // A boot that has only begun comes first, and removes nothing.
    let begun = json!({"id": 1, "is_running": true, "ranges": encode(&clusters(&[0, 50]))});
    report(&client, &snapshot, begun).await;
    assert_eq!(
        inherited(&client, &snapshot).await,
        clusters(&[0, 50, 40, 7, 20])
    );

    let mut moved = disk.clone();
    moved[CLUSTER..].rotate_right(3 * CLUSTER);
    let raw = client
        .create_active(record("debian-2", "raw"), moved.clone())
        .await;
    assert_eq!(inherited(&client, &raw).await, clusters(&[0, 43, 10, 23]));
    // In the file, the data follows five clusters of metadata.
    let qcow2 = client
        .create_active(record("debian-3", "qcow2"), qcow2_of_disk(&moved))
        .await;
    assert_eq!(inherited(&client, &qcow2).await, clusters(&[5, 48, 15, 28]));

    let other = client
        .create_active(record("debian-4", "raw"), vec![3; MIB])
        .await;
    assert!(provisional(&client, &other).await.is_empty());
}

#[tokio::test]
async fn hidden_parent_gives_no_boot_set() {
    let node = Setup::trusted().start().await;
    let (owner, stranger) = (
        owner_client(&node),
        node.client_of(&Persona::member("stranger")),
    );
    let (parent, data) = owner.create_random(3 * MIB, 4).await;
    // A boot that was reported as chunk indexes, without byte ranges, is inherited too.
    report(&owner, &parent, json!({"chunks": [2, 0]})).await;
    // A tenant inherits only its own boots, so the stranger needs one from a time when it saw the parent.
    owner.share(&parent, "stranger").await.expect(200);
    report(&stranger, &parent, json!({"chunks": [2, 0]})).await;
    let membership = format!("/v2/images/{parent}/members/stranger");
    owner.delete(&membership).await.expect(204);

    let fields = json!({"base_image_ref": parent, "visibility": "community"});
    let child = owner.create_active(fields.clone(), data.clone()).await;
    assert_eq!(inherited(&owner, &child).await, parts_of(&[2, 0], MIB));
    let guess = stranger.create_active(fields, data).await;
    for id in [&child, &guess] {
        assert!(provisional(&stranger, id).await.is_empty());
    }
    // Like an admin, a host sees the parent, but it would prefetch the set for the stranger's guest.
    let admin = node.client_of(&Persona::admin());
    assert!(provisional(&admin, &guess).await.is_empty());

    owner.share(&parent, "stranger").await.expect(200);
    assert_eq!(inherited(&stranger, &guess).await, parts_of(&[2, 0], MIB));
    admin.post_action(&parent, "deactivate").await.expect(204);
    assert!(provisional(&stranger, &guess).await.is_empty());
}
