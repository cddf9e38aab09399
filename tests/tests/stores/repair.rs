//! Tests that a cluster creates, audits and repairs copies on real storage servers while its nodes are being killed.

use std::{fs, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use glimpse_tests::{Node, eventually, free_port, random_bytes};
use serde_json::{Value, json};

use crate::{
    backend::{TestBackend, run_tool, server_variable},
    helpers::{
        FIRST_PART_BYTES, MIB, import_to_all_stores, multipart_data, setup, small_data,
        start_stalled_upload, uploading_to,
    },
};

/// Runs a full audit on every node and returns whether it finds exactly `copies` copies, all intact.
async fn audit_is_clean(nodes: &[Node], copies: u64) -> bool {
    let mut intact = 0;
    for node in nodes {
        let passes = |status: &Value| status["report"]["passes"].as_u64();
        let before = passes(&node.wait_for_worker("store-auditor", |_| true).await);
        node.admin()
            .call("POST", "/workers/store-auditor/run")
            .send()
            .await
            .expect(200);
        let status = node
            .wait_for_worker("store-auditor", |status| passes(status) > before)
            .await;
        let pass = &status["report"]["details"]["last_pass"];
        let doctor = node.admin().call("POST", "/doctor/copies").send().await;
        if pass["defective"] != 0 || doctor.json()["well"] != true {
            return false;
        }
        intact += pass["sound"].as_u64().unwrap();
    }
    intact == copies
}

/// Kills and restarts random nodes at random moments, `times` times.
async fn kill_at_random(nodes: &mut [Node], times: usize) {
    for _ in 0..times {
        let node = rand::random_range(0..nodes.len());
        let after = rand::random_range(0..700);
        println!("node {node} is killed after {after} ms");
        tokio::time::sleep(Duration::from_millis(after)).await;
        nodes[node].kill();
        nodes[node].restart().await;
    }
}

async fn wait_until_repaired(nodes: &[Node], copies: u64) {
    // Wait for each step separately, so that each gets a full timeout. The storage servers share this machine.
    for node in nodes {
        node.wait_for_worker("replicator", |status| status["report"]["backlog"] == 0)
            .await;
    }
    eventually("all copies are sound", async || {
        audit_is_clean(nodes, copies).await.then_some(())
    })
    .await;
}

/// Waits until no server has an object of the image.
async fn wait_for_removal(backends: &[TestBackend], id: &str) {
    let waits = backends
        .iter()
        .map(|backend| backend.wait_for_objects_of(id, false));
    join_all(waits).await;
}

/// Deletes an image and pauses the reaper. On each server, it then restores the image's object as an orphan and leaves
/// a partial upload by killing the node. Returns the image IDs of those uploads.
async fn plant_orphans(node: &mut Node, backends: &[TestBackend], id: &str) -> Vec<String> {
    join_all(backends.iter().map(|backend| backend.copy(id, "aside"))).await;
    node.client().remove(id).await.expect(204);
    wait_for_removal(backends, id).await;
    node.command(&["worker", "pause", "reaper"]).await;
    let data = multipart_data();
    let uploads = join_all(backends.iter().map(async |backend| {
        let upload = start_stalled_upload(node, backend.kind, &data, FIRST_PART_BYTES).await;
        backend.wait_for_objects_of(&upload.0, true).await;
        backend.copy("aside", id).await;
        backend.remove("aside").await;
        upload
    }))
    .await;
    node.kill();
    node.restart().await;
    uploads.into_iter().map(|(id, _)| id).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn remote_copies_are_repaired_despite_node_kills() {
    let backends = TestBackend::create_all().await;
    let ports = [free_port(), free_port(), free_port()];
    let stores = backends.iter().map(|backend| backend.kind).chain(["local"]);
    let rules = Value::from_iter(stores.map(|store| json!({"store": store, "copies": 1})));
    let start = |number| {
        setup(&backends)
            .set("placement", toml::Value::try_from(&rules).unwrap())
            .set("registry.election_ticks", 30)
            // An upload that a killed node was receiving stays locked until this lease expires.
            .set("limits.upload_lease", "15s")
            .set("workers.singleton_lease", "4s")
            .set("workers.quarantine", "1s")
            // A node that is killed during a delete never learns the outcome of that delete.
            .set("workers.reaper.late_delete_window", "5s")
            .set("workers.reaper.sweep_interval", "2s")
            .set("workers.reaper.orphan_grace", "1s")
            .set("workers.replicator.poll", "100ms")
            .set("workers.store_auditor.reads_per_second", 1000)
            .set("workers.store_auditor.recheck_delay", "100ms")
            .set("workers.store_auditor.checkpoint_interval", "100ms")
            .member(&ports, number)
            .start()
    };
    let mut nodes = join_all([0, 1, 2].map(start)).await;
    let mut images = Vec::new();
    for data in [
        multipart_data(),
        small_data(),
        random_bytes(MIB + 1, 1),
        small_data(),
        Bytes::new(),
    ] {
        images.push((
            nodes[0]
                .client()
                .create_active(json!({}), data.clone())
                .await,
            data,
        ));
    }
    let deleted = nodes[0]
        .client()
        .create_active(json!({}), small_data())
        .await;
    kill_at_random(&mut nodes, 2).await;
    wait_until_repaired(&nodes, 4 * 6).await;
    let mut leftovers = plant_orphans(&mut nodes[0], &backends, &deleted).await;
    leftovers.push(deleted.clone());

    // Each of four images keeps one intact copy, in a different store for each image. Its other copies are lost,
    // truncated and corrupted.
    let spoiled = |number: usize, store: usize| {
        let data = &images[number].1;
        match (number + store) % 4 {
            0 => Some(data.clone()),
            1 => None,
            2 => Some(data.slice(1..)),
            _ => Some(random_bytes(data.len(), 2)),
        }
    };
    nodes[0].command(&["worker", "pause", "replicator"]).await;
    for (number, (id, data)) in images.iter().enumerate().take(4) {
        for (store, backend) in backends.iter().enumerate() {
            let left = spoiled(number, store);
            if left.as_ref() != Some(data) {
                backend.remove(id).await;
                if let Some(left) = left {
                    backend.put(id, &left).await;
                }
            }
        }
        let mut files = nodes.iter().map(|node| node.store_dir().join(id));
        let file = files.find(|file| file.exists()).unwrap();
        match spoiled(number, 3) {
            Some(left) => fs::write(file, left).unwrap(),
            None => fs::remove_file(file).unwrap(),
        }
    }
    let orphan = nodes[1].store_dir().join(&deleted);
    let staged = nodes[2].data_dir().join("staging").join(&images[0].0);
    for file in [&orphan, &staged] {
        fs::write(file, "left").unwrap();
    }
    let mut found = 0;
    for node in &nodes {
        node.audit().await;
        found += node.metric("audit_defective_copies").await as usize;
    }
    assert_eq!(found, 4 * 3);

    for worker in ["replicator", "reaper"] {
        nodes[0].command(&["worker", "resume", worker]).await;
    }
    kill_at_random(&mut nodes, 4).await;
    wait_until_repaired(&nodes, 4 * 5).await;
    eventually("the orphan and the staged file are gone", async || {
        (!orphan.exists() && !staged.exists()).then_some(())
    })
    .await;
    for id in &leftovers {
        wait_for_removal(&backends, id).await;
    }
    for (id, data) in &images {
        assert!(nodes[2].client().download(id).await.expect(200).body == *data);
        nodes[2].client().remove(id).await.expect(204);
    }
    // Nothing remains of the operations that the kills interrupted.
    join_all(backends.iter().map(TestBackend::wait_until_empty)).await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn aliased_bucket_counts_as_one_copy() {
    let backend = TestBackend::s3().await;
    let mut alias = backend.store.clone();
    alias["name"] = json!("alias");
    alias["s3"]["endpoint"] = json!(server_variable("RGW_S3_ENDPOINT"));
    let node = setup([&backend])
        .with_store(toml::Table::try_from(alias).unwrap())
        .set(
            "placement",
            toml::Value::try_from(json!([{"store": "alias"}])).unwrap(),
        )
        .start()
        .await;
    let id = uploading_to(&node.client(), "s3")
        .create_active(json!({}), small_data())
        .await;
    node.wait_for_worker("replicator", |status| {
        let failure = status["report"]["details"]["last_failure"].to_string();
        failure.contains("already exists under the image's key")
    })
    .await;
    assert_eq!(node.client().show(&id).await.field("stores"), "s3");
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn defective_rbd_image_with_clones_is_kept() {
    let backend = TestBackend::rbd().await;
    let node = setup([&backend])
        .last_store("weight", 1)
        .set("api.show_image_direct_url", true)
        .set("workers.quarantine", "1s")
        .set("workers.replicator.poll", "100ms")
        .set("workers.store_auditor.recheck_delay", "100ms")
        .set("workers.store_auditor.checkpoint_interval", "100ms")
        .start()
        .await;
    let data = small_data();
    let pool = &backend.name;
    let id = import_to_all_stores(&node.client(), &data).await;
    node.command(&["worker", "pause", "replicator"]).await;
    backend.remove(&id).await;
    backend.put(&id, &small_data()).await;
    run_tool(&format!("rbd clone {pool}/{id}@snap {pool}/disk")).await;
    assert_eq!(node.audit().await, json!({&id: "corrupt"}));

    // No further disk is cloned from it.
    let client = node.client();
    let wait_until_offered = async |is_offered: bool| {
        eventually("only an intact location is offered", async || {
            let record = client.show(&id).await.expect(200).json();
            let listed = client.get(&format!("/v2/images/{id}/locations")).await;
            let listed = listed.expect(200).json();
            let shown = [&record["direct_url"], &listed].map(Value::to_string);
            let shown = shown.map(|urls| urls.contains("rbd://"));
            (shown == [is_offered; 2]).then_some(())
        })
        .await;
    };
    wait_until_offered(false).await;

    node.command(&["worker", "resume", "replicator"]).await;
    let is_held_up = |status: &Value| status["report"].to_string().contains("the data is in use");
    node.wait_for_worker("replicator", is_held_up).await;
    // No deletion may be queued. The driver would refuse it, but the copy would stay marked for deletion permanently.
    assert_eq!(node.metric("reaper_pending_deletes").await, 0.0);

    run_tool(&format!("rbd rm {pool}/disk")).await;
    node.wait_for_worker("replicator", |status| status["report"]["healed"] == 1)
        .await;
    assert_eq!(node.audit().await, json!({}));
    wait_until_offered(true).await;
}
