//! Tests the raw copies of qcow2 images in Ceph, as a consumer that clones them sees them.

mod cost;
mod removal;
mod seeded;
mod two_clusters;

use std::fs;

use glimpse_tests::{
    Client, Database, MARKER, Node, Persona, Setup, eventually, free_port, random_bytes, samples,
    sparse_disk,
};
use serde_json::{Value, json};

use crate::{
    backend::{TestBackend, run_tool},
    helpers::{MIB, image_with_known_clones, location, setup, small_data, uploading_to},
};

/// A pool in a cluster with Ceph's default settings.
struct Pool {
    backend: TestBackend,
}

impl Pool {
    async fn new() -> Self {
        let backend = TestBackend::rbd().await;
        Self { backend }
    }

    fn setup(&self) -> Setup {
        setup([&self.backend])
    }

    /// Returns the names of the RBD images that are raw copies of the image, finished or not.
    async fn copies_of(&self, id: &str) -> Vec<String> {
        let names = run_tool(&format!("rbd ls {}", self.backend.name)).await;
        let prefix = format!("glimpse_raw.{id}");
        let copies = names.lines().filter(|name| name.starts_with(&prefix));
        copies.map(str::to_owned).collect()
    }

    async fn wait_for_copies(&self, id: &str, count: usize) {
        eventually(&format!("{id} has {count} raw copies"), async || {
            (self.copies_of(id).await.len() == count).then_some(())
        })
        .await;
    }

    async fn clone_from(&self, url: &str, disk: &str) {
        run_tool(&self.clone_command(url, disk)).await;
    }

    async fn clone_in_format(&self, url: &str, disk: &str, format: u8) {
        let command = self.clone_command(url, disk);
        run_tool(&format!("{command} --rbd-default-clone-format {format}")).await;
    }

    fn clone_command(&self, url: &str, disk: &str) -> String {
        let (pool, copy) = (&self.backend.name, image_name(url));
        format!("rbd clone {pool}/{copy}@snap {pool}/{disk}")
    }

    async fn read(&self, disk: &str) -> Vec<u8> {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("disk");
        run_tool(&format!(
            "rbd export {}/{disk} {}",
            self.backend.name,
            file.display()
        ))
        .await;
        fs::read(file).unwrap()
    }

    /// Returns the start of the names of a copy's objects.
    async fn object_prefix(&self, url: &str) -> String {
        let (pool, copy) = (&self.backend.name, image_name(url));
        let info = run_tool(&format!("rbd info {pool}/{copy} --format json")).await;
        let info: Value = serde_json::from_str(&info).unwrap();
        info["block_name_prefix"].as_str().unwrap().to_owned()
    }

    /// Makes the copy lose its first object, and waits until the audit has removed the copy.
    async fn damage_and_audit(&self, node: &Node, url: &str) {
        let (pool, copy) = (&self.backend.name, image_name(url));
        let prefix = self.object_prefix(url).await;
        run_tool(&format!("rados -p {pool} rm {prefix}.{:016x}", 0)).await;

        node.command_ok(&["worker", "run", "raw-copier"]).await;
        eventually("the damaged copy is removed", async || {
            let names = run_tool(&format!("rbd ls {pool}")).await;
            (!names.contains(copy)).then_some(())
        })
        .await;
    }
}

/// Returns the name of the RBD image in `rbd://FSID/POOL/NAME/snap`.
fn image_name(url: &str) -> &str {
    url.rsplit('/').nth(1).unwrap()
}

/// Waits until the worker has made a whole scan that began after this call, and has run its jobs.
async fn wait_for_scan(node: &Node) {
    let scans = |status: &Value| status["report"]["passes"].as_u64().unwrap();
    let seen = scans(&node.wait_for_worker("raw-copier", |_| true).await);
    node.wait_for_worker("raw-copier", |status| scans(status) > seen + 2)
        .await;
}

async fn wait_for_statistics(node: &Node) {
    eventually("Ceph reports the pool's free space", async || {
        let usage = node.admin().get("/usage").await.expect(200).json();
        let mut stores = usage["stores"].as_array().unwrap().iter();
        stores
            .any(|row| row["name"] == "rbd" && row["free_bytes"].is_u64())
            .then_some(())
    })
    .await;
}

/// Runs a command that must succeed, and returns its JSON document.
async fn run_json(node: &Node, args: &[&str]) -> Value {
    let output = node.command_ok(&[args, &["-o", "json"]].concat()).await;
    serde_json::from_str(&output).unwrap()
}

async fn upload_qcow2(client: &Client, file: Vec<u8>) -> String {
    let client = uploading_to(client, "rbd");
    client
        .create_active(json!({"disk_format": "qcow2"}), file)
        .await
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn copy_with_a_clone_of_format_2_goes_with_its_image() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let (tenant, raw) = (node.client(), node.raw_view_client());
    let disk = sparse_disk(1);
    let id = upload_qcow2(&tenant, samples::qcow2_of_disk(&disk)).await;
    let before = tenant.show(&id).await.expect(200).json();

    let url = location(&raw, &id).await;
    assert_eq!(pool.copies_of(&id).await, [image_name(&url)]);
    assert_eq!(location(&raw, &id).await, url);
    pool.clone_in_format(&url, "volume", 2).await;
    assert!(pool.read("volume").await == disk);
    assert_eq!(tenant.show(&id).await.expect(200).json(), before);

    // Only two of the disk's three objects have data.
    let prefix = pool.object_prefix(&url).await;
    let objects = pool.backend.stored_objects().await;
    assert_eq!(
        objects
            .iter()
            .filter(|object| object.starts_with(&prefix))
            .count(),
        2
    );

    let usage = node.admin().get("/usage").await.expect(200).json();
    let copies = &usage["raw_copies"]["rbd"];
    assert_eq!(copies["copies"], 1, "{usage}");
    assert!(
        (MIB..2 * MIB).contains(&(copies["used_bytes"].as_u64().unwrap() as usize)),
        "{usage}"
    );
    node.command_ok(&["doctor", "orphans"]).await;

    tenant.remove(&id).await.expect(204);
    pool.wait_for_copies(&id, 0).await;
    assert!(pool.read("volume").await == disk);
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn only_the_image_that_is_asked_for_gets_a_copy() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let tenant = node.client();
    let earlier = upload_qcow2(&tenant, samples::qcow2_of_disk(&sparse_disk(1))).await;
    let asked = upload_qcow2(&tenant, samples::qcow2_of_disk(&sparse_disk(2))).await;
    wait_for_statistics(&node).await;
    assert!(pool.copies_of(&earlier).await.is_empty());

    location(&node.raw_view_client(), &asked).await;
    let later = upload_qcow2(&tenant, samples::qcow2_of_disk(&sparse_disk(3))).await;
    wait_for_scan(&node).await;
    assert_eq!(pool.copies_of(&asked).await.len(), 1);
    for id in [&earlier, &later] {
        assert!(pool.copies_of(id).await.is_empty());
    }
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn copies_that_are_asked_for_at_once_share_the_room() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let raw = node.raw_view_client();
    let mut ids = Vec::new();
    for seed in 0..4 {
        let file = samples::qcow2_of_disk(&random_bytes(4 * MIB, seed));
        let local = uploading_to(&node.client(), "local");
        ids.push(
            local
                .create_active(json!({"disk_format": "qcow2"}), file)
                .await,
        );
    }

    // Nine tenths of this quota hold two of the copies.
    let (name, quota) = (&pool.backend.name, 12 * MIB);
    run_tool(&format!("ceph osd pool set-quota {name} max_bytes {quota}")).await;
    wait_for_statistics(&node).await;

    let records = futures_util::future::join_all(ids.iter().map(|id| raw.show(id))).await;
    let mut copies = 0;
    for record in records {
        let record = record.expect(200).json();
        assert_eq!(record["disk_format"], "raw");
        copies += record["locations"].as_array().unwrap().len();
    }
    assert!((1..=2).contains(&copies), "{copies}");
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn lost_or_damaged_copy_is_replaced_under_a_new_name() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let raw = node.raw_view_client();
    let disk = sparse_disk(1);
    let id = upload_qcow2(&node.client(), samples::qcow2_of_disk(&disk)).await;

    let lost = location(&raw, &id).await;
    pool.backend.remove(image_name(&lost)).await;
    let damaged = location(&raw, &id).await;
    pool.damage_and_audit(&node, &damaged).await;
    let url = location(&raw, &id).await;

    assert!(lost != damaged && damaged != url);
    pool.clone_from(&url, "volume").await;
    assert!(pool.read("volume").await == disk);
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn large_sparse_disk_is_copied_and_audited_by_its_data() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let file = samples::qcow2_with_one_table(2 << 40, 300);
    let id = upload_qcow2(&node.client(), file).await;
    let url = location(&node.raw_view_client(), &id).await;

    let (name, prefix) = (&pool.backend.name, pool.object_prefix(&url).await);
    let objects = run_tool(&format!("rados -p {name} ls")).await;
    assert_eq!(objects.matches(&prefix).count(), 300);

    node.command_ok(&["worker", "run", "raw-copier"]).await;
    wait_for_scan(&node).await;
    assert_eq!(location(&node.raw_view_client(), &id).await, url);
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn damaged_qcow2_leaves_no_copy() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let raw = node.raw_view_client();
    let file = samples::qcow2_with_damaged_cluster(&sparse_disk(1), 6 * MIB + 200_000);
    let id = upload_qcow2(&node.client(), file).await;

    let shown = raw.show(&id).await.expect(200).json();
    assert!(
        shown["disk_format"] == "raw" && shown["locations"] == json!([]),
        "{shown}"
    );
    let refused = raw.download(&id).await.expect(409);
    assert!(
        refused.text().contains("compressed cluster"),
        "{}",
        refused.text()
    );
    pool.wait_for_copies(&id, 0).await;
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn clone_of_format_1_only_delays_the_removal() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let disk = sparse_disk(1);
    let id = upload_qcow2(&node.client(), samples::qcow2_of_disk(&disk)).await;
    let url = location(&node.raw_view_client(), &id).await;
    pool.clone_in_format(&url, "volume", 1).await;

    node.client().remove(&id).await.expect(204);
    wait_for_scan(&node).await;
    assert_eq!(pool.copies_of(&id).await, [image_name(&url)]);
    assert!(pool.read("volume").await == disk);

    let usage = node.admin().get("/usage").await.expect(200).json();
    assert_eq!(usage["raw_copies"]["rbd"]["copies"], 1, "{usage}");
    let report = node.command_ok(&["doctor", "clones"]).await;
    assert!(report.starts_with("clones: OK"), "{report}");
    assert!(!node.complete_log().await.contains("removal of rbd://"));

    run_tool(&format!("rbd rm {}/volume", pool.backend.name)).await;
    node.command_ok(&["worker", "run", "raw-copier"]).await;
    pool.wait_for_copies(&id, 0).await;
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn nova_gets_only_the_copy_and_the_tenant_no_location() {
    let pool = Pool::new().await;
    let node = pool
        .setup()
        .set("api.show_multiple_locations", false)
        .set("auth.mode", "trusted-headers")
        .start()
        .await;
    let owner = Persona::member("alpha");
    let (ordinary, raw) = (
        node.client_of(&owner),
        node.raw_view_client().as_persona(&owner),
    );
    let nova = raw.with_header("x-service-roles", "service");
    let cinder = node
        .raw_view_client()
        .as_persona(&Persona::new("service", &["service"]));
    let file = samples::qcow2_of_disk(&sparse_disk(1));
    let id = upload_qcow2(&ordinary, file.clone()).await;
    let encrypted = json!({"disk_format": "qcow2", "cinder_encryption_key_id": "a-key"});
    let encrypted = uploading_to(&ordinary, "rbd")
        .create_active(encrypted, file)
        .await;

    let url = location(&nova, &id).await;
    assert!(image_name(&url).starts_with("glimpse_raw."), "{url}");
    let locations_of = |id: &str| format!("/v2/images/{id}/locations");
    let listed = cinder.get(&locations_of(&id)).await.expect(200).json();
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(listed[0]["url"], url);
    let page = nova.list("").await.expect(200).text();
    assert!(!page.replace(&url, "").contains("rbd://"), "{page}");

    for response in [
        nova.show(&encrypted).await,
        cinder.get(&locations_of(&encrypted)).await,
        raw.show(&id).await,
        raw.list("").await,
        ordinary.show(&id).await,
    ] {
        let text = response.expect(200).text();
        assert!(!text.contains("rbd://"), "{text}");
    }
    raw.get(&locations_of(&id)).await.expect(403);
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn clone_is_a_use_of_an_image_outside_ceph() {
    let pool = Pool::new().await;
    let node = pool
        .setup()
        .set("api.show_multiple_locations", false)
        .set("auth.mode", "trusted-headers")
        .start()
        .await;
    let admin = node.client_of(&Persona::admin());
    let file = samples::qcow2_of_disk(&sparse_disk(1));
    let id = uploading_to(&admin, "local")
        .create_active(json!({"disk_format": "qcow2"}), file)
        .await;

    let nova = node.raw_view_client().as_persona(&Persona::admin());
    let nova = nova.with_header("x-service-roles", "service");
    pool.clone_from(&location(&nova, &id).await, "disk").await;

    let image = image_with_known_clones(&admin, &id).await;
    assert!(image["os_glance_last_used_at"].is_string(), "{image}");
    assert_eq!(image["os_glance_has_clones"], true);
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn doctor_accepts_hidden_locations_once_a_service_uses_the_view() {
    let pool = Pool::new().await;
    let hidden = pool.setup().set("api.show_multiple_locations", false);
    let node = hidden.start().await;
    let client = uploading_to(&node.client(), "rbd");
    let id = client.create_active(json!({}), small_data()).await;
    client.download(&id).await.expect(200);
    eventually("a warning about the hidden location", async || {
        let report = node.command_ok(&["doctor", "clones"]).await;
        report.contains(&id).then_some(())
    })
    .await;

    let path = format!("/v2/images/{id}/locations");
    node.raw_view_client().get(&path).await.expect(200);
    let report = node.command_ok(&["doctor", "clones"]).await;
    assert!(report.starts_with("clones: OK"), "{report}");
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn cluster_gets_one_copy_in_its_store_with_the_highest_weight() {
    let (light, heavy) = tokio::join!(Pool::new(), TestBackend::rbd());
    let backend = heavy
        .with_setting("name", "heavy")
        .with_setting("weight", 100);
    let heavy = Pool { backend };
    let node = setup([&light.backend, &heavy.backend]).start().await;
    // The node learns a store's cluster with its first call.
    let client = uploading_to(&node.client(), "heavy");
    client.create_active(json!({}), small_data()).await;
    let id = upload_qcow2(&node.client(), samples::qcow2_of_disk(&sparse_disk(1))).await;

    let url = location(&node.raw_view_client(), &id).await;
    wait_for_scan(&node).await;
    assert_eq!(heavy.copies_of(&id).await, [image_name(&url)]);
    assert!(light.copies_of(&id).await.is_empty());
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn copy_stays_out_of_glances_tables_and_unmigrate_lists_it() {
    let pool = Pool::new().await;
    let database = Database::sqlite().migrated();
    let mut node = pool.setup().with_database(&database).start().await;
    let disk = sparse_disk(1);
    let id = upload_qcow2(&node.client(), samples::qcow2_of_disk(&disk)).await;
    let rows =
        "SELECT disk_format, size, updated_at FROM images; SELECT value FROM image_locations";
    let before = database.sql(rows);

    let url = location(&node.raw_view_client(), &id).await;
    node.stop().await;
    node.restart().await;
    assert_eq!(location(&node.raw_view_client(), &id).await, url);
    assert_eq!(database.sql(rows), before);
    pool.clone_in_format(&url, "volume", 2).await;

    node.stop().await;
    let report = run_json(&node, &["registry", "unmigrate", "--yes"]).await;
    let mut findings = report["findings"].as_array().unwrap().iter();
    let finding = findings
        .find(|finding| finding["kind"] == "raw_copies")
        .unwrap();
    assert_eq!(finding["subjects"], json!([format!("{id}: {url}")]));

    // The operator runs the command in the remedy, when there is neither a node nor a record of the copy.
    let remedy = finding["remedy"].as_str().unwrap();
    let command = Vec::from_iter(remedy.split('`').nth(1).unwrap().split(' '));
    fs::remove_dir_all(node.data_dir()).unwrap();
    node.command_ok(&command[1..]).await;
    assert!(pool.copies_of(&id).await.is_empty());
    assert!(pool.read("volume").await == disk);
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn full_pool_evicts_only_copies_without_clones() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let raw = node.raw_view_client();
    let cloned = upload_qcow2(&node.client(), samples::qcow2_of_disk(&sparse_disk(1))).await;
    let unused = upload_qcow2(&node.client(), samples::qcow2_of_disk(&sparse_disk(2))).await;
    pool.clone_from(&location(&raw, &cloned).await, "volume")
        .await;
    location(&raw, &unused).await;

    let name = &pool.backend.name;
    run_tool(&format!("ceph osd pool set-quota {name} max_bytes {MIB}")).await;
    pool.wait_for_copies(&unused, 0).await;

    wait_for_scan(&node).await;
    assert_eq!(pool.copies_of(&cloned).await.len(), 1);
    assert!(pool.copies_of(&unused).await.is_empty());
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn unused_copy_makes_room_for_one_that_is_needed() {
    let pool = Pool::new().await;
    let node = pool.setup().start().await;
    let raw = node.raw_view_client();
    let file = |seed| samples::qcow2_of_disk(&random_bytes(8 * MIB, seed));
    let unused = upload_qcow2(&node.client(), file(1)).await;
    let needed = upload_qcow2(&node.client(), file(2)).await;
    location(&raw, &unused).await;

    // Both images and one copy leave some room, but not enough for a second copy.
    let name = &pool.backend.name;
    run_tool(&format!(
        "ceph osd pool set-quota {name} max_bytes {}",
        34 * MIB
    ))
    .await;
    eventually("Ceph has counted the data", async || {
        let report: Value = serde_json::from_str(&run_tool("ceph df -f json").await).unwrap();
        let mut pools = report["pools"].as_array().unwrap().iter();
        let stats = &pools.find(|row| row["name"] == *name)?["stats"];
        (stats["stored"].as_u64()? >= 24 << 20).then_some(())
    })
    .await;
    wait_for_scan(&node).await;
    assert_eq!(pool.copies_of(&unused).await.len(), 1);

    eventually("the needed copy is made", async || {
        raw.show(&needed).await.expect(200);
        (pool.copies_of(&needed).await.len() == 1).then_some(())
    })
    .await;
    assert!(pool.copies_of(&unused).await.is_empty());
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn nodes_that_are_asked_at_once_end_with_one_copy() {
    let pool = Pool::new().await;
    let ports = [free_port(), free_port(), free_port()];
    let [first, second, third] = [0, 1, 2].map(|number| pool.setup().member(&ports, number));
    let (first, second, _third) = tokio::join!(first.start(), second.start(), third.start());
    let disk = sparse_disk(1);
    let id = upload_qcow2(&first.client(), samples::qcow2_of_disk(&disk)).await;

    let clients = [first.raw_view_client(), second.raw_view_client()];
    tokio::join!(location(&clients[0], &id), location(&clients[1], &id));
    pool.wait_for_copies(&id, 1).await;

    let url = location(&clients[0], &id).await;
    assert_eq!(location(&clients[1], &id).await, url);
    pool.clone_from(&url, "volume").await;
    assert!(pool.read("volume").await == disk);
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn copies_made_after_a_backup_go_after_its_restore_unless_they_have_clones() {
    let pool = Pool::new().await;
    let (mut old, neighbor) = tokio::join!(pool.setup().start(), pool.setup().start());
    let disk = sparse_disk(1);
    let file = samples::qcow2_of_disk(&disk);
    let unused = upload_qcow2(&old.client(), file.clone()).await;
    let cloned = upload_qcow2(&old.client(), file.clone()).await;
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup").display().to_string();
    old.command_ok(&["cluster", "snapshot", "save", &backup])
        .await;

    location(&old.raw_view_client(), &unused).await;
    let url = location(&old.raw_view_client(), &cloned).await;
    pool.clone_in_format(&url, "volume", 2).await;
    old.stop().await;
    // Another cluster shares the pool, and the restored one has no record of its copy either.
    let foreign = upload_qcow2(&neighbor.client(), file).await;
    let foreign_url = location(&neighbor.raw_view_client(), &foreign).await;

    let mut new = pool.setup().prepare();
    fs::create_dir(new.store_dir()).unwrap();
    fs::write(new.store_dir().join(MARKER), "").unwrap();
    new.command_ok(&["cluster", "snapshot", "restore", &backup])
        .await;
    new.restart().await;
    new.command_ok(&["restore", "--confirm"]).await;

    pool.wait_for_copies(&unused, 0).await;
    wait_for_scan(&new).await;
    assert_eq!(pool.copies_of(&cloned).await, [image_name(&url)]);
    assert!(pool.read("volume").await == disk);
    let usage = new.admin().get("/usage").await.expect(200).json();
    assert_eq!(usage["raw_copies"]["rbd"]["copies"], 1, "{usage}");

    run_tool(&format!("rbd rm {}/volume", pool.backend.name)).await;
    new.command_ok(&["worker", "run", "raw-copier"]).await;
    pool.wait_for_copies(&cloned, 0).await;
    assert_eq!(pool.copies_of(&foreign).await, [image_name(&foreign_url)]);
}
