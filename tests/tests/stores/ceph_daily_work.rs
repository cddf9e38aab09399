//! Tests an operator's daily work with Ceph: who sees the locations that Nova and Cinder clone, which images count as
//! unused, how full the pool is, and what the snapshot of a server costs.

use bytes::Bytes;
use glimpse_tests::{Client, Persona, eventually, md5_hex, random_bytes, sha512_hex};
use serde_json::{Value, json};

use crate::{
    backend::{TestBackend, run_tool},
    helpers::{
        MIB, add_location, bytes_read_from, image_with_known_clones, import_to_all_stores,
        post_location, setup, small_data, uploading_to,
    },
};

/// Creates a queued image and an empty RBD snapshot for it, as Nova does for a server. Returns the ID and the location.
async fn empty_snapshot(client: &Client, rbd: &TestBackend, size: &str) -> (String, String) {
    let id = client.create_queued(json!({})).await;
    run_tool(&format!("rbd create --size {size} {}/{id}", rbd.name)).await;
    rbd.create_protected_snapshot(&id).await;
    let url = rbd.url(&id).await;
    (id, url)
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn only_services_in_the_raw_view_see_rbd_locations_of_unsigned_images() {
    let (east, west) = tokio::join!(TestBackend::rbd(), TestBackend::rbd());
    let west = west.with_setting("name", "west");
    let node = setup([&east, &west])
        .set("api.show_multiple_locations", false)
        .set("auth.mode", "trusted-headers")
        .start()
        .await;
    let user = node.client_of(&Persona::member("alpha"));
    let id = import_to_all_stores(&user, &small_data()).await;
    let mut expected = [east.url(&id).await, west.url(&id).await];
    expected.sort();

    let raw = node.raw_view_client().as_persona(&Persona::member("alpha"));
    for client in [&user, &raw, &user.with_header("x-service-roles", "service")] {
        assert_sees_no_location(client, &id).await;
    }

    let nova = raw.with_header("x-service-roles", "service");
    let record = nova.show(&id).await.expect(200).json();
    let mut shown = Vec::new();
    for location in record["locations"].as_array().unwrap() {
        shown.push(location["url"].as_str().unwrap().to_owned());
    }
    assert_eq!(record["direct_url"], shown[0]);
    shown.sort();
    assert_eq!(shown, expected, "the file store's location stays hidden");

    let sign = json!([{"op": "add", "path": "/img_signature", "value": "AAAA"}]);
    user.patch(&id, sign).await.expect(200);
    assert_sees_no_location(&nova, &id).await;
}

async fn assert_sees_no_location(client: &Client, id: &str) {
    for response in [client.show(id).await, client.list("").await] {
        let text = response.expect(200).text();
        assert!(text.contains(id) && !text.contains("rbd://"), "{text}");
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn image_with_clones_is_never_unused() {
    let (rbd, vms) = tokio::join!(TestBackend::rbd(), TestBackend::rbd());
    let node = setup([&rbd]).start().await;
    let client = uploading_to(&node.client(), "rbd");
    let mut parents = Vec::new();
    for format in [1, 2] {
        let id = client.create_active(json!({}), small_data()).await;
        let (from, to) = (&rbd.name, &vms.name);
        run_tool(&format!(
            "rbd clone {from}/{id}@snap {to}/{id} --rbd-default-clone-format {format}"
        ))
        .await;
        parents.push(id);
    }
    let idle = client.create_active(json!({}), small_data()).await;

    // The pages of the two older images are empty, and must lead on to the third.
    let unused = "os_glance_unused_for=1&limit=1&sort=created_at:asc";
    let listed = eventually("the newest image is unused", async || {
        let listed = client.list_all(unused).await;
        listed.contains(&idle).then_some(listed)
    })
    .await;
    assert_eq!(listed, [idle.as_str()]);
    let console = node.admin().get("/console/api/images?unused_for=1s").await;
    assert_eq!(console.expect(200).ids("images"), [idle.as_str()]);

    for id in &parents {
        let image = image_with_known_clones(&client, id).await;
        assert_eq!(image["os_glance_has_clones"], true);
        assert_eq!(image["os_glance_unused_since"], Value::Null);
        run_tool(&format!("rbd rm {}/{id}", vms.name)).await;
    }
    assert_eq!(client.list_all(unused).await.len(), 3);
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn refused_deletion_names_clones_only_to_admins() {
    let (rbd, vms) = tokio::join!(TestBackend::rbd(), TestBackend::rbd());
    let node = setup([&rbd])
        .set("auth.mode", "trusted-headers")
        .start()
        .await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = import_to_all_stores(&owner, &small_data()).await;
    let volume = format!("{}/volume-of-beta", vms.name);
    run_tool(&format!(
        "rbd clone {}/{id}@snap {volume} --rbd-default-clone-format 1",
        rbd.name
    ))
    .await;

    let refusal = owner.remove(&id).await.expect(409).text();
    assert!(refusal.contains("are clones of it"), "{refusal}");
    assert!(!refusal.contains("volume-of-beta"), "{refusal}");

    let admin = node.client_of(&Persona::admin());
    for collection in ["/v2/images", "/v2/stores/rbd"] {
        let response = admin.delete(&format!("{collection}/{id}")).await;
        let refusal = response.expect(409).text();
        assert!(refusal.contains(&volume), "{refusal}");
    }
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn usage_counts_what_the_pool_stores() {
    let rbd = TestBackend::rbd().await;
    let node = setup([&rbd]).start().await;
    let client = uploading_to(&node.client(), "rbd");
    let data = random_bytes(2 * MIB, 1);
    client.create_active(json!({}), data).await;
    let (id, url) = empty_snapshot(&client, &rbd, "100G").await;
    add_location(&client, &id, "rbd", &url).await.expect(200);

    eventually("the report has the pool's statistics", async || {
        let report = node.admin().get("/usage").await.expect(200).json();
        let stores = report["stores"].as_array()?;
        let pool = stores.iter().find(|store| store["name"] == "rbd")?;
        let used = pool["used_bytes"].as_u64()?;
        let is_real = (2 << 20..64 << 20).contains(&used);
        (is_real && report["used_bytes"] == used).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn hashing_a_snapshot_reads_only_its_data() {
    let rbd = TestBackend::rbd().await;
    let node = setup([&rbd]).start().await;
    let client = node.client();
    // The second part crosses the end of the first query for holes, and the last chunk is a short hole.
    let mut disk = vec![0; 270 * MIB + 512];
    for offset in [5 * MIB, 256 * MIB - 100] {
        disk[offset..offset + 5000].copy_from_slice(&random_bytes(5000, 1));
    }
    let disk = Bytes::from(disk);
    rbd.put("parent", &disk).await;

    // All of the clone's data is in its parent.
    let id = client.create_queued(json!({})).await;
    let pool = &rbd.name;
    run_tool(&format!("rbd clone {pool}/parent@snap {pool}/{id}")).await;
    rbd.create_protected_snapshot(&id).await;
    let url = rbd.url(&id).await;
    post_location(&client, &id, &url).await.expect(202);
    let task = client.wait_for_task(&id).await;
    assert_eq!(task["status"], "success", "{task}");

    let image = client.show(&id).await;
    assert_eq!(image.field("checksum"), md5_hex(&disk));
    assert_eq!(image.field("os_hash_value"), sha512_hex(&disk));
    let read = bytes_read_from(&node, "rbd").await;
    assert!(read < 16 * MIB, "{read}");
}

#[tokio::test]
#[ignore = "needs Ceph and Swift: cargo xtask test --stage stores"]
async fn hashing_a_large_snapshot_does_not_delay_the_next() {
    let rbd = TestBackend::rbd().await;
    let node = setup([&rbd]).set("locations.concurrency", 1).start().await;
    let client = node.client();
    let (large, large_url) = empty_snapshot(&client, &rbd, "500G").await;
    let (small, small_url) = empty_snapshot(&client, &rbd, "4M").await;

    post_location(&client, &large, &large_url).await.expect(202);
    client.wait_for_status(&large, "active").await;
    post_location(&client, &small, &small_url).await.expect(202);
    let task = client.wait_for_task(&small).await;
    assert_eq!(task["status"], "success", "{task}");
    assert_eq!(client.show(&large).await.json()["checksum"], Value::Null);
}
