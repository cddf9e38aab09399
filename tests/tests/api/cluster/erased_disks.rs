//! Erases the disk of a random node right after an acknowledged upload, again and again, in a cluster with default
//! settings.
//!
//! `GLIMPSE_ERASED_DISKS` sets the number of rounds. `GLIMPSE_ERASED_SEED` reproduces the data and the choice of nodes,
//! but not the image IDs or the timing.

use std::fs;

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{Node, Random, Setup, eventually, wait_until};
use serde_json::{Value, json};

use crate::cluster::{
    durable_uploads::nodes_with_copy,
    membership::{join, member_address, named_setup},
    start_each, wait_for_voter_count,
};

const NODES: usize = 3;
/// The number of images that exist at a time. All of them are verified in each round.
const MAX_IMAGES: usize = 6;
/// The size limit of an image. It allows three chunks.
const MAX_IMAGE_BYTES: usize = 5 << 19;

fn setup() -> Setup {
    Setup::new().unset_store_key("cache")
}

fn node_name(number: usize) -> String {
    format!("node-{number}")
}

/// Uploads `data` to a new image until that is acknowledged, and returns the image's ID. An election may cause a 503.
async fn upload(node: &Node, data: &Bytes) -> String {
    let client = node.client();
    eventually("an acknowledged upload", async || {
        let attributes = json!({"disk_format": "raw", "container_format": "bare"});
        let created =
            Some(client.create(attributes).await).filter(|response| response.status != 503)?;
        let id = created.expect(201).field("id");
        let uploaded = Some(client.upload(&id, data.clone()).await)
            .filter(|response| response.status != 503)?;
        uploaded.expect(204);
        Some(id)
    })
    .await
}

/// Downloads each image. A node may return 503 until the cluster has a leader, but never other bytes.
async fn assert_serves(node: &Node, images: &[(String, Bytes)]) {
    let client = node.client();
    for (id, data) in images {
        let response = eventually(&format!("a download of {id}"), async || {
            Some(client.download(id).await).filter(|response| response.status != 503)
        })
        .await;
        assert!(response.expect(200).body == *data, "wrong bytes of {id}");
    }
}

/// Waits until the cluster can lose another node: all nodes vote, and each image has two recorded and real copies.
async fn wait_for_recovery(nodes: &[Node], replacement: &Node, images: &[(String, Bytes)]) {
    wait_for_voter_count(replacement, NODES).await;
    // Until this scan has ended, the records still count the copies on the erased disk.
    let has_scanned = |status: &Value| status["report"]["passes"].as_u64() > Some(0);
    replacement
        .wait_for_worker("store-scanner", has_scanned)
        .await;
    wait_until("two copies of each image", async || {
        let doctor = replacement
            .admin()
            .call("POST", "/doctor/copies")
            .send()
            .await;
        let is_whole = |(id, data): &(String, Bytes)| {
            !doctor.text().contains(id.as_str()) && nodes_with_copy(nodes, id, data).len() >= 2
        };
        doctor.status == 200 && images.iter().all(is_whole)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upload_survives_immediate_disk_erasure() {
    let rounds: usize =
        std::env::var("GLIMPSE_ERASED_DISKS").map_or(3, |text| text.parse().unwrap());
    let mut random = Random::from_env("GLIMPSE_ERASED_SEED");
    let mut nodes = start_each(NODES, setup).await;
    let mut addresses = join_all(
        (0..NODES).map(async |number| member_address(&nodes[0], &node_name(number)).await),
    )
    .await;
    let mut images: Vec<(String, Bytes)> = Vec::new();
    for round in 1..=rounds {
        let (receiver, erased) = (random.below(NODES), random.below(NODES));
        println!("round {round}: upload to node-{receiver}, erase node-{erased}");
        if images.len() == MAX_IMAGES {
            let (id, _) = images.swap_remove(random.below(MAX_IMAGES));
            let client = nodes[receiver].client();
            wait_until("a deletion", async || {
                matches!(client.remove(&id).await.status, 204 | 404)
            })
            .await;
        }
        let size = 1 + random.below(MAX_IMAGE_BYTES);
        let data = random.bytes(size);
        images.push((upload(&nodes[receiver], &data).await, data));
        nodes[erased].kill();
        fs::remove_dir_all(nodes[erased].folder()).unwrap();

        // Check the files too, because a cache could serve an image that no store has.
        for (id, data) in &images {
            assert!(
                !nodes_with_copy(&nodes, id, data).is_empty(),
                "image {id} is lost"
            );
        }
        let survivors = [(erased + 1) % NODES, (erased + 2) % NODES];
        for survivor in survivors {
            assert_serves(&nodes[survivor], &images).await;
        }

        let (replacement, address) = named_setup(setup(), &node_name(erased));
        nodes[erased] = join(replacement, &addresses[survivors[0]], &["--replace"]).await;
        addresses[erased] = address;
        wait_for_recovery(&nodes, &nodes[erased], &images).await;
        assert_serves(&nodes[erased], &images).await;
    }
    println!("{rounds} disks erased: 0 images lost, 0 wrong bytes");
}

#[tokio::test(flavor = "multi_thread")]
async fn replacement_marks_lost_copies_while_their_records_change() {
    let mut nodes = start_each(NODES, setup).await;
    let member = member_address(&nodes[0], &node_name(0)).await;
    let mut images = Vec::new();
    for number in 1..=16 {
        let data = Bytes::from(vec![number; 1024]);
        images.push((upload(&nodes[2], &data).await, data));
    }
    nodes[2].kill();
    fs::remove_dir_all(nodes[2].folder()).unwrap();

    let client = nodes[0].client();
    let change_records = async {
        for method in ["PUT", "DELETE"].into_iter().cycle() {
            // The scan goes the other way, so it meets these changes.
            for (id, _) in images.iter().rev() {
                let path = format!("/v2/images/{id}/tags/changed");
                client.call(method, &path).send().await;
            }
        }
    };
    let replace = async {
        let (replacement, _) = named_setup(setup(), &node_name(2));
        nodes[2] = join(replacement, &member, &["--replace"]).await;
        wait_for_recovery(&nodes, &nodes[2], &images).await;
    };
    tokio::select! {
        () = change_records => {}
        () = replace => {}
    }
    assert_serves(&nodes[2], &images).await;
}
