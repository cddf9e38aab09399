//! Tests nodes that share a database but have no connection to each other, as after a switch from Glance.

use std::{fs, path::Path};

use glimpse_tests::{Database, Node, Setup, random_bytes, wait_until};
use serde_json::json;

use super::health::wait_for_healthcheck;
use crate::workers::repair::corrupt_file;

const MIB: usize = 1 << 20;

async fn start_on(database: &Database, directory: &Path) -> Node {
    let setup = Setup::new().set_store_key("path", directory.to_str().unwrap());
    setup.with_database(database).start().await
}

#[tokio::test(flavor = "multi_thread")]
async fn ranges_of_another_nodes_images_are_verified() {
    let database = Database::sqlite().migrated();
    let store = tempfile::tempdir().unwrap();
    let mut first = start_on(&database, store.path()).await;
    let client = first.client();
    let (uploaded, imported) = (random_bytes(9 * MIB, 1), random_bytes(9 * MIB, 2));
    let upload = client.create_active(json!({}), uploaded.clone()).await;
    let import = client.create_staged(imported.clone()).await;
    client.import_staged(&import).await.expect(202);
    client.wait_for_status(&import, "active").await;
    // The database does not get the manifest of so small an image.
    let small = random_bytes(3 * MIB, 3);
    let small = client.create_active(json!({}), small).await;
    first.stop().await;
    for id in [&upload, &import, &small] {
        corrupt_file(&store.path().join(id), 2 * MIB);
    }

    let second = start_on(&database, store.path()).await;
    let client = second.client();
    for id in [&upload, &import, &small] {
        client.range(id, "bytes=2097152-2097161").await.expect(503);
    }
    // No manifest can be computed from the damaged files, so the node has got these from the database.
    for (id, data) in [(&upload, &uploaded), (&import, &imported)] {
        let intact = client.range(id, "bytes=0-9").await.expect(206);
        assert_eq!(intact.body, data[..10]);
    }
}

/// Waits until `glimpse doctor node` fails with a finding that contains `text`.
async fn wait_for_finding(node: &Node, text: &str) {
    wait_until(text, async || {
        // A request shows the node that it has a peer, which it would otherwise learn when it renews its lease.
        node.client().list("").await.expect(200);
        let doctor = node.command(&["doctor", "node"]).await;
        doctor.code != Some(0) && doctor.stdout.contains(text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_separate_directories_are_not_healthy() {
    let database = Database::sqlite().migrated();
    let mut first = Setup::new().with_database(&database).start().await;
    let second = Setup::new().with_database(&database).start().await;

    // One image is no reason to leave the load balancer.
    first.client().create_active(json!({}), "data").await;
    wait_for_finding(&first, "another node cannot read").await;
    wait_for_finding(&second, "this node cannot read").await;
    second.client().get("/healthcheck").await.expect(200);

    // The node that has most images gets all clients.
    first.client().create_active(json!({}), "more").await;
    wait_for_healthcheck(&second, 503, "NODE DEGRADED").await;
    second.admin().get("/ready?faults=all").await.expect(503);
    first.client().get("/healthcheck").await.expect(200);

    // If each has half of them, the load balancer must not lose both.
    second.client().create_active(json!({}), "other").await;
    let id = second.client().create_active(json!({}), "last").await;
    wait_for_finding(&first, "this node cannot read").await;
    for node in [&first, &second] {
        wait_for_healthcheck(node, 200, "OK").await;
    }

    // Nor does a node stay out for one that has stopped.
    second.client().remove(&id).await.expect(204);
    wait_for_healthcheck(&second, 503, "NODE DEGRADED").await;
    first.stop().await;
    wait_for_healthcheck(&second, 200, "OK").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_file_in_a_shared_directory_is_no_fault_of_a_node() {
    let database = Database::sqlite().migrated();
    let store = tempfile::tempdir().unwrap();
    let first = start_on(&database, store.path()).await;
    let second = start_on(&database, store.path()).await;
    let lost = first.client().create_active(json!({}), "lost").await;
    fs::remove_file(store.path().join(lost)).unwrap();
    for data in ["data", "more"] {
        first.client().create_active(json!({}), data).await;
    }

    // Once both have answered a node that has its own directory, they have also reported the lost file.
    let apart = Setup::new().with_database(&database).start().await;
    wait_for_healthcheck(&apart, 503, "NODE DEGRADED").await;
    for node in [&first, &second] {
        wait_for_finding(node, "another node cannot read").await;
        node.client().get("/healthcheck").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn images_on_one_nodes_own_disk_take_no_other_node_out() {
    let database = Database::sqlite().migrated();
    let store = tempfile::tempdir().unwrap();
    let mut nodes = Vec::new();
    for _ in 0..3 {
        let setup = Setup::new().set_store_key("path", store.path().to_str().unwrap());
        let setup = setup.add_file_store("own").with_database(&database);
        nodes.push(setup.start().await);
    }
    let client = nodes[0].client();
    client.create_active(json!({}), "shared").await;
    let to_own_disk = client.with_header("x-image-meta-store", "own");
    for _ in 0..3 {
        to_own_disk.create_active(json!({}), "own").await;
    }

    for node in &nodes[1..] {
        wait_for_finding(node, "this node cannot read").await;
    }
    // A node may have heard of the files before it heard that the third node misses them too.
    for node in &nodes {
        wait_for_healthcheck(node, 200, "OK").await;
    }
    nodes[0].kill();
    for node in &nodes[1..] {
        node.client().get("/healthcheck").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_cannot_save_manifests_stores_uploads() {
    let database = Database::sqlite().migrated();
    let store = tempfile::tempdir().unwrap();
    let mut first = start_on(&database, store.path()).await;
    let second = start_on(&database, store.path()).await;
    fs::remove_dir_all(first.data_dir().join("manifests")).unwrap();

    // Only the manifest of the larger image goes to the database.
    let mut images = Vec::new();
    for data in [random_bytes(3 * MIB, 1), random_bytes(9 * MIB, 2)] {
        let id = first.client().create_active(json!({}), data.clone()).await;
        images.push((id, data));
    }

    first.stop().await;
    first.restart().await;
    for node in [&first, &second] {
        for (id, data) in &images {
            let range = node.client().range(id, "bytes=5-9").await.expect(206);
            assert_eq!(range.body, data[5..10]);
        }
    }
}
