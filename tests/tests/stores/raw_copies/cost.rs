//! Tests what `glimpse usage` and `glimpse doctor` say about the cost of images in Ceph.

use glimpse_tests::{Node, Persona, eventually, free_port, random_bytes, samples, sparse_disk};
use serde_json::{Value, json};

use super::{Pool, image_name, run_json, upload_qcow2};
use crate::{
    backend::run_tool,
    helpers::{MIB, location, small_data, uploading_to},
};

/// Waits until the usage of an image is known and passes `test`.
async fn wait_for_image(node: &Node, id: &str, test: impl Fn(&Value) -> bool) -> Value {
    eventually("the expected usage of an image", async || {
        let usage = run_json(node, &["usage", id]).await;
        (usage["used_bytes"].is_u64() && test(&usage)).then_some(usage)
    })
    .await
}

/// Returns the count and the bytes of one kind of content of the pool.
fn pool_content(usage: &Value, content: &str) -> (Option<u64>, Option<u64>) {
    let mut rows = usage["pools"].as_array().unwrap().iter();
    let row = rows.find(|row| row["content"] == content).unwrap();
    (row["count"].as_u64(), row["used_bytes"].as_u64())
}

async fn wait_for_trash(node: &Node, count: u64, bytes: usize) {
    let what = format!("the trash has {count} images of {bytes} bytes");
    eventually(&what, async || {
        let usage = run_json(node, &["usage"]).await;
        (pool_content(&usage, "trash") == (Some(count), Some(bytes as u64))).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn all_nodes_show_the_same_cost_of_an_image() {
    let pool = Pool::new().await;
    let ports = [free_port(), free_port(), free_port()];
    let [first, second, third] = [0, 1, 2].map(|number| pool.setup().member(&ports, number));
    let (first, second, third) = tokio::join!(first.start(), second.start(), third.start());
    let file = samples::qcow2_of_disk(&sparse_disk(1));
    let id = upload_qcow2(&first.client(), file.clone()).await;
    let url = location(&first.raw_view_client(), &id).await;
    pool.clone_in_format(&url, "volume", 2).await;
    pool.clone_in_format(&url, "disk", 1).await;
    second.raw_view_client().download(&id).await.expect(200);

    let usage = wait_for_image(&third, &id, |usage| usage["raw_download_at"].is_u64()).await;
    let [data, copy] = &usage["objects"].as_array().unwrap()[..] else {
        panic!("{usage}");
    };
    assert_eq!(data["kind"], "data");
    assert_eq!(data["used_bytes"], file.len());
    assert_eq!(data["clone_count"], 0);
    assert_eq!(copy["kind"], "raw_copy");
    assert_eq!(copy["rbd_name"], image_name(&url));
    let name = &pool.backend.name;
    let clones = [format!("{name}/disk"), format!("{name}/volume")];
    assert_eq!(copy["clones"], json!(clones));
    let copy_bytes = copy["used_bytes"].as_u64().unwrap() as usize;
    assert!((1_500_000..2 * MIB).contains(&copy_bytes), "{usage}");
    assert_eq!(usage["used_bytes"], file.len() + copy_bytes);

    for node in [&first, &second, &third] {
        assert_eq!(wait_for_image(node, &id, |_| true).await, usage);
        let console = node.admin().get(&format!("/console/api/usage/{id}")).await;
        assert_eq!(console.expect(200).json(), usage);
        let report = node.command_ok(&["doctor", "clones"]).await;
        assert!(
            report.contains(&id) && report.contains("9.00 MiB"),
            "{report}"
        );
    }
    let text = first.command_ok(&["usage", &id]).await;
    assert!(
        text.contains(&clones[1]) && text.contains("last at"),
        "{text}"
    );
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn thin_image_takes_only_its_objects() {
    let backend = Pool::new().await.backend;
    let backend = backend.with_setting("thin_provisioning", true);
    let pool = Pool { backend };
    let node = pool.setup().start().await;
    let mut disk = random_bytes(4 * MIB, 1).to_vec();
    disk.resize(16 * MIB, 0);
    let client = uploading_to(&node.client(), "rbd");
    let id = client.create_active(json!({}), disk).await;

    let usage = wait_for_image(&node, &id, |_| true).await;
    assert_eq!(usage["size"], 16 * MIB);
    assert_eq!(usage["used_bytes"], 4 * MIB);
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn only_whole_downloads_of_consumers_are_reported() {
    let pool = Pool::new().await;
    let setup = pool.setup().set("auth.mode", "trusted-headers");
    let node = setup.start().await;
    let owner = Persona::member("alpha");
    let tenant = uploading_to(&node.client_of(&owner), "rbd");
    let raw = node.raw_view_client().as_persona(&owner);
    let nova = tenant.with_header("x-service-roles", "service");
    let quiet = upload_qcow2(&tenant, samples::qcow2_of_disk(&sparse_disk(1))).await;
    let under_raw = tenant.create_active(json!({}), small_data()).await;
    let by_service = tenant.create_active(json!({}), small_data()).await;

    tenant.download(&quiet).await.expect(200);
    let path = format!("/v2/images/{quiet}/file");
    for client in [&raw, &nova] {
        client.range(&quiet, "bytes=0-999").await.expect(206);
        client.call("HEAD", &path).send().await.expect(200);
        let script = client.with_header("glimpse-use", "?0");
        script.download(&quiet).await.expect(200);
    }
    raw.download(&under_raw).await.expect(200);
    nova.download(&by_service).await.expect(200);

    let has_time = |usage: &Value, key: &str| usage[key].is_u64();
    for (id, expected) in [
        (&under_raw, (true, false)),
        (&by_service, (false, true)),
        (&quiet, (false, false)),
    ] {
        wait_for_image(&node, id, |usage| {
            let under_raw = has_time(usage, "raw_download_at");
            (under_raw, has_time(usage, "service_download_at")) == expected
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn deleted_image_is_reported_while_a_clone_keeps_it_in_the_trash() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let client = uploading_to(&node.client(), "rbd");
    let id = client
        .create_active(json!({}), random_bytes(5 * MIB, 1))
        .await;
    client
        .create_active(json!({}), random_bytes(2 * MIB, 2))
        .await;
    pool.clone_in_format(&location(&client, &id).await, "volume", 2)
        .await;
    wait_for_trash(&node, 0, 0).await;

    client.remove(&id).await.expect(204);
    wait_for_trash(&node, 1, 5 * MIB).await;
    let name = &pool.backend.name;
    let usage = wait_for_image(&node, &id, |usage| usage["status"] == "deleted").await;
    assert_eq!(usage["used_bytes"], 5 * MIB);
    assert_eq!(usage["objects"][0]["kind"], "trash");
    assert_eq!(
        usage["objects"][0]["clones"],
        json!([format!("{name}/volume")])
    );

    // The other image and RBD's own small objects are the rest of the pool.
    eventually("Ceph's statistics include both images", async || {
        let usage = run_json(&node, &["usage"]).await;
        let (count, bytes) = pool_content(&usage, "images");
        (count == Some(1) && (2 * MIB..3 * MIB).contains(&(bytes? as usize))).then_some(())
    })
    .await;
    let text = node.command_ok(&["usage"]).await;
    let expected = ["rbd", "trash", "1", "5.00", "MiB"];
    assert!(
        text.lines()
            .any(|line| line.split_whitespace().eq(expected)),
        "{text}"
    );

    run_tool(&format!("rbd rm {name}/volume")).await;
    wait_for_trash(&node, 0, 0).await;
    let output = node.command(&["usage", &id]).await;
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.stderr.contains("no such image"), "{output:?}");
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn trash_includes_raw_copies_and_what_others_have_deleted() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let file = samples::qcow2_of_disk(&random_bytes(3 * MIB, 1));
    let id = upload_qcow2(&node.client(), file).await;
    let url = location(&node.raw_view_client(), &id).await;
    pool.clone_in_format(&url, "volume", 2).await;
    node.client().remove(&id).await.expect(204);
    wait_for_trash(&node, 1, 3 * MIB).await;

    // Glance moves an image to the trash in this way. What a clone reads from its parent must not count twice.
    let name = &pool.backend.name;
    run_tool(&format!("rbd trash mv {name}/volume")).await;
    wait_for_trash(&node, 2, 3 * MIB).await;

    let is_only_in_trash = |usage: &Value| usage["objects"].as_array().unwrap().len() == 1;
    let usage = wait_for_image(&node, &id, is_only_in_trash).await;
    assert_eq!(usage["objects"][0]["rbd_name"], image_name(&url));
    assert_eq!(usage["objects"][0]["clone_count"], 1);
}
