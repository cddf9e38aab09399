//! Tests the raw copies of qcow2 images in Ceph, as a consumer that clones them sees them.

mod seeded;

use std::{fs, io::Write as _};

use glimpse_tests::{Client, Node, Setup, eventually, free_port, samples, sparse_disk};
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use crate::{
    backend::{TestBackend, run_tool},
    helpers::{MIB, location, setup, uploading_to},
};

/// A pool whose clients make clones of one format. The cluster's own setting is shared with other tests.
struct Pool {
    backend: TestBackend,
    _ceph_conf: NamedTempFile,
}

impl Pool {
    async fn new(clone_format: u8) -> Self {
        let mut backend = TestBackend::rbd().await;
        let settings = fs::read_to_string(backend.key("ceph_conf")).unwrap();
        let mut file = NamedTempFile::new().unwrap();
        let section = format!("[client.{}]", backend.key("user"));
        writeln!(
            file,
            "{settings}\n{section}\nrbd default clone format = {clone_format}"
        )
        .unwrap();
        backend.set_key("ceph_conf", file.path().to_str().unwrap());
        Self {
            backend,
            _ceph_conf: file,
        }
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

    fn clone_command(&self, url: &str, disk: &str) -> String {
        let (pool, copy) = (&self.backend.name, image_name(url));
        format!("rbd clone {pool}/{copy}@snap {pool}/{disk} --rbd-default-clone-format 2")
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

    /// Makes the copy lose its first object, and waits until the audit has removed the copy.
    async fn damage_and_audit(&self, node: &Node, url: &str) {
        let (pool, copy) = (&self.backend.name, image_name(url));
        let info = run_tool(&format!("rbd info {pool}/{copy} --format json")).await;
        let info: Value = serde_json::from_str(&info).unwrap();
        let prefix = info["block_name_prefix"].as_str().unwrap();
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

async fn upload_qcow2(client: &Client, file: Vec<u8>) -> String {
    let client = uploading_to(client, "rbd");
    client
        .create_active(json!({"disk_format": "qcow2"}), file)
        .await
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn raw_copy_is_cloned_and_goes_with_its_image() {
    let pool = Pool::new(2).await;
    let node = pool.setup().start().await;
    let (tenant, raw) = (node.client(), node.raw_view_client());
    let disk = sparse_disk(1);
    let id = upload_qcow2(&tenant, samples::qcow2_of_disk(&disk)).await;
    let before = tenant.show(&id).await.expect(200).json();

    let url = location(&raw, &id).await;
    assert_eq!(pool.copies_of(&id).await, [image_name(&url)]);
    assert_eq!(location(&raw, &id).await, url);
    pool.clone_from(&url, "volume").await;
    assert!(pool.read("volume").await == disk);
    assert_eq!(tenant.show(&id).await.expect(200).json(), before);

    // Only two of the disk's three objects have data.
    let name = &pool.backend.name;
    let info = run_tool(&format!(
        "rbd info {name}/{} --format json",
        image_name(&url)
    ))
    .await;
    let info: Value = serde_json::from_str(&info).unwrap();
    let prefix = info["block_name_prefix"].as_str().unwrap();
    let objects = pool.backend.stored_objects().await;
    assert_eq!(
        objects
            .iter()
            .filter(|object| object.starts_with(prefix))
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
async fn copies_are_made_ahead_once_the_view_is_used() {
    let pool = Pool::new(2).await;
    let node = pool.setup().start().await;
    let tenant = node.client();
    let earlier = upload_qcow2(&tenant, samples::qcow2_of_disk(&sparse_disk(1))).await;
    let asked = upload_qcow2(&tenant, samples::qcow2_of_disk(&sparse_disk(2))).await;
    eventually("Ceph reports the pool's free space", async || {
        let usage = node.admin().get("/usage").await.expect(200).json();
        let mut stores = usage["stores"].as_array().unwrap().iter();
        stores
            .any(|row| row["name"] == "rbd" && row["free_bytes"].is_u64())
            .then_some(())
    })
    .await;
    assert!(pool.copies_of(&earlier).await.is_empty());

    location(&node.raw_view_client(), &asked).await;
    let later = upload_qcow2(&tenant, samples::qcow2_of_disk(&sparse_disk(3))).await;
    for id in [&earlier, &later] {
        pool.wait_for_copies(id, 1).await;
    }
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn lost_or_damaged_copy_is_replaced_under_a_new_name() {
    let pool = Pool::new(2).await;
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
async fn damaged_qcow2_leaves_no_copy() {
    let pool = Pool::new(2).await;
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
async fn clones_of_format_1_get_no_copy() {
    let pool = Pool::new(1).await;
    let node = pool.setup().start().await;
    let raw = node.raw_view_client();
    let disk = sparse_disk(1);
    let id = upload_qcow2(&node.client(), samples::qcow2_of_disk(&disk)).await;

    let shown = raw.show(&id).await.expect(200).json();
    assert!(
        shown["disk_format"] == "raw" && shown["locations"] == json!([]),
        "{shown}"
    );
    assert!(raw.download(&id).await.expect(200).body == disk);
    node.wait_for_log("set-require-min-compat-client").await;
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn full_pool_evicts_only_copies_without_clones() {
    let pool = Pool::new(2).await;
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

    let scans = |status: &Value| status["report"]["passes"].as_u64().unwrap();
    let seen = scans(&node.wait_for_worker("raw-copier", |_| true).await);
    node.wait_for_worker("raw-copier", |status| scans(status) > seen + 1)
        .await;
    assert_eq!(pool.copies_of(&cloned).await.len(), 1);
    assert!(pool.copies_of(&unused).await.is_empty());
}

#[tokio::test]
#[ignore = "needs Ceph: cargo xtask test --stage stores"]
async fn nodes_that_are_asked_at_once_end_with_one_copy() {
    let pool = Pool::new(2).await;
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
