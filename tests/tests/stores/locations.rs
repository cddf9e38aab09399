//! Tests what Nova and Cinder do directly in the stores: cloning the node's images, and registering their own objects
//! as locations.

use futures_util::future::join_all;
use glimpse_tests::{Database, Persona, eventually, free_port, random_bytes, sha512_hex};
use serde_json::{Value, json};

use crate::{
    backend::{TestBackend, run_tool},
    helpers::{
        MIB, add_location, assert_serves, bytes_read_from, import_to_all_stores, location,
        post_location, restart_with_cold_cache, setup, small_data, uploading_to,
    },
};

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn rbd_clone_blocks_parent_deletion() {
    let (rbd, vms) = tokio::join!(TestBackend::rbd(), TestBackend::rbd());
    let mut node = setup([&rbd]).start().await;
    let data = random_bytes(5 * MIB, 1);
    let client = node.client();
    let pool = &rbd.name;
    let base = import_to_all_stores(&client, &data).await;
    let url = rbd.url(&base).await;
    let stat = async || {
        let output = node.command(&["store", "stat", &url, "-o", "json"]).await;
        let found: Value = output.stdout.parse().expect(&output.stderr);
        json!([found["store"], found["size"], found["clones"]])
    };
    assert_eq!(stat().await, json!(["rbd", data.len(), false]));
    run_tool(&format!("rbd clone {pool}/{base}@snap {}/disk", vms.name)).await;
    assert_eq!(stat().await, json!(["rbd", data.len(), true]));
    client.remove(&base).await.expect(409);
    let copy = format!("/v2/stores/rbd/{base}");
    client.delete(&copy).await.expect(409);
    assert_serves(&client, &base, &data).await;

    let snapshot = client.create_queued(json!({})).await;
    run_tool(&format!("rbd clone {pool}/{base}@snap {pool}/{snapshot}")).await;
    run_tool(&format!("rbd rm {}/disk", vms.name)).await;
    client.remove(&base).await.expect(409);
    run_tool(&format!("rbd flatten {pool}/{snapshot}")).await;
    rbd.create_protected_snapshot(&snapshot).await;
    let url = rbd.url(&snapshot).await;
    add_location(&client, &snapshot, "rbd", &url)
        .await
        .expect(200);
    client.remove(&base).await.expect(204);
    rbd.wait_for_objects_of(&base, false).await;
    let client = restart_with_cold_cache(&mut node).await;
    assert_serves(&client, &snapshot, &data).await;
    client.remove(&snapshot).await.expect(204);
    rbd.wait_until_empty().await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn rbd_clone_blocks_deletion_of_parent_with_old_location() {
    let (rbd, vms) = tokio::join!(TestBackend::rbd(), TestBackend::rbd());
    let database = Database::sqlite().migrated();
    let mut node = setup([&rbd]).with_database(&database).start().await;
    let data = small_data();
    let pool = &rbd.name;
    let earlier_fsid = "00000000-0000-4000-8000-000000000000";

    for metadata in [r#"{"store": "rbd"}"#, "{}"] {
        let client = uploading_to(&node.client(), "rbd");
        let id = client.create_active(json!({}), data.clone()).await;
        run_tool(&format!("rbd clone {pool}/{id}@snap {}/disk", vms.name)).await;
        node.stop().await;
        database.sql(&format!(
            "UPDATE image_locations SET value = 'rbd://{earlier_fsid}/{pool}/{id}/snap', meta_data = '{metadata}' \
             WHERE image_id = '{id}'"
        ));
        node.restart().await;

        // Make the node connect, because only then does it know that the fsid is not its cluster's.
        let client = uploading_to(&node.client(), "rbd");
        let other = client.create_active(json!({}), data.clone()).await;
        client.remove(&other).await.expect(204);

        assert_serves(&client, &id, &data).await;
        client.remove(&id).await.expect(409);
        run_tool(&format!("rbd rm {}/disk", vms.name)).await;
        client.remove(&id).await.expect(204);
        rbd.wait_until_empty().await;
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn doctor_warns_about_raw_rbd_image_only_while_its_location_is_hidden() {
    let rbd = TestBackend::rbd().await;
    let hidden = setup([&rbd]).set("api.show_multiple_locations", false);
    let mut node = hidden.start().await;
    let data = small_data();
    let client = uploading_to(&node.client(), "rbd");
    let id = client.create_active(json!({}), data.clone()).await;
    assert_serves(&client, &id, &data).await;
    eventually("a warning about the hidden location", async || {
        let report = node.command_ok(&["doctor", "clones"]).await;
        (report.contains(&id) && report.contains("send_service_user_token")).then_some(())
    })
    .await;

    node.stop().await;
    node.configure("api.show_image_direct_url", true);
    node.restart().await;
    assert_serves(&node.client(), &id, &data).await;
    let report = node.command_ok(&["doctor", "clones"]).await;
    assert!(report.starts_with("clones: OK"), "{report}");
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn adding_store_location_requires_service_role() {
    let backends = TestBackend::create_all().await;
    let node = setup(&backends)
        .set("auth.mode", "trusted-headers")
        .start()
        .await;
    let member = node.client_of(&Persona::member("alpha"));
    let service = node.client_of(&Persona::new("alpha", &["service", "member", "reader"]));
    for backend in &backends {
        let id = member.create_queued(json!({})).await;
        let data = small_data();
        backend.put(&id, &data).await;
        let url = backend.url(&id).await;
        post_location(&member, &id, &url).await.expect(403);
        add_location(&member, &id, backend.kind, &url)
            .await
            .expect(400);

        post_location(&service, &id, &url).await.expect(202);
        let task = member.wait_for_task(&id).await;
        assert_eq!(task["status"], "success", "{task}");
        let image = member.show(&id).await;
        assert_eq!(image.field("stores"), backend.kind);
        assert_eq!(image.field("os_hash_value"), sha512_hex(&data));
        assert_serves(&member, &id, &data).await;
        member.remove(&id).await.expect(204);
        backend.wait_until_empty().await;
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn admin_cannot_add_unsafe_store_locations() {
    let backends = TestBackend::create_all().await;
    let node = setup(&backends).start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    for backend in &backends {
        let other = uploading_to(&client, backend.kind)
            .create_active(json!({}), small_data())
            .await;
        let url = backend.url(&other).await;
        add_location(&client, &id, backend.kind, &url)
            .await
            .expect(400);
        post_location(&client, &id, &url).await.expect(403);
    }
    let [.., swift] = &backends;
    swift.put(&id, &small_data()).await;
    let by_reference = format!("swift+config://ref1/{}/{id}", swift.name);
    add_location(&client, &id, "swift", &by_reference)
        .await
        .expect(400);
    post_location(&client, &id, &by_reference).await.expect(403);
    // The object is accepted under its plain URL, which shows that only the form of the URL was rejected.
    add_location(&client, &id, "swift", &swift.url(&id).await)
        .await
        .expect(200);
    assert_eq!(location(&client, &id).await, by_reference);
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn cluster_fetches_added_location_data_only_once() {
    let s3 = TestBackend::s3().await;
    let ports = [free_port(), free_port(), free_port()];
    let nodes = join_all((0..ports.len()).map(|number| {
        // Use long timeouts, because a chunk request that timed out on a busy machine would cause a second read.
        let patient = setup([&s3])
            .set("registry.election_ticks", 30)
            .set("cache.peer_timeout", "20s");
        patient.member(&ports, number).start()
    }))
    .await;
    let client = nodes[0].client();
    let data = random_bytes(4 * MIB + 7, 2);
    let id = client.create_queued(json!({})).await;
    s3.put(&id, &data).await;
    add_location(&client, &id, "s3", &s3.url(&id).await)
        .await
        .expect(200);
    for node in &nodes {
        assert_serves(&node.client(), &id, &data).await;
    }

    // The inspection of the new location has read its start once more.
    let expected = data.len() + (256 << 10);
    let read = join_all(nodes.iter().map(|node| bytes_read_from(node, "s3"))).await;
    assert_eq!(read.iter().sum::<usize>(), expected, "{read:?}");
    client.remove(&id).await.expect(204);
    s3.wait_until_empty().await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn rbd_v2_clones_allow_parent_deletion() {
    let (rbd, vms) = tokio::join!(TestBackend::rbd(), TestBackend::rbd());
    let node = setup([&rbd]).start().await;
    let client = node.client();
    for collection in ["/v2/images", "/v2/stores/rbd"] {
        let data = random_bytes(MIB, rand::random());
        let id = import_to_all_stores(&client, &data).await;
        let disk = format!("{}/{id}", vms.name);
        let snapshot = format!("{}/{id}@snap", rbd.name);
        run_tool(&format!(
            "rbd clone {snapshot} {disk} --rbd-default-clone-format 2"
        ))
        .await;
        client
            .delete(&format!("{collection}/{id}"))
            .await
            .expect(204);
        rbd.wait_for_objects_of(&id, false).await;
        let file = node.folder().join(&id);
        run_tool(&format!("rbd export {disk} {}", file.display())).await;
        assert!(std::fs::read(file).unwrap() == data);
    }
}
