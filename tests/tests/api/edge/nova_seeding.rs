//! Tests for seeding Nova's image cache, which needs neither FUSE nor qemu-img. Stage `nova` covers lazy and converted
//! images.

mod leave;
mod listing;
mod login;
mod new_tokens;
pub(super) mod own_files;
mod policy;
mod private_images;
mod settings;

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use glimpse_tests::{
    Client, Node, Setup, SmallDisk, eventually, random_bytes, samples, wait_until,
};
use rustix::fs::{FlockOperation, fcntl_lock};
use serde_json::{Value, json};
use sha1::{Digest as _, Sha1};
use tempfile::TempDir;

use super::{
    MIB, UpstreamNode, chunks_fetched, edge_setup,
    mock_upstream::{MockUpstream, build_response, correct_response, image_record},
    status,
};
use crate::operations::usage::last_use;

pub(super) const SEED_ALL: &str = "{ mode = 'seed' }";

/// Nova's instances directory.
pub(super) struct Instances(TempDir);

impl Instances {
    pub(super) fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    /// Returns the configuration of an edge with these comma-separated rules.
    pub(super) fn edge_setup(&self, upstream: &str, rules: &str) -> Setup {
        let mut table: toml::Table = format!("rules = [{rules}]").parse().unwrap();
        edge_setup(upstream)
            .set("edge.nova.instances_path", self.0.path().to_str().unwrap())
            .set("edge.nova.poll_interval", "50ms")
            .set("edge.nova.min_free_space", 0)
            .set("edge.nova.nova_config", "")
            .set("edge.nova.images", table.remove("rules").unwrap())
    }

    fn path(&self, below: &str) -> PathBuf {
        let path = self.0.path().join(below);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    pub(super) fn entry(&self, id: &str) -> PathBuf {
        self.path(&format!("_base/{}", entry_name(id)))
    }

    pub(super) fn own_files(&self) -> usize {
        fs::read_dir(self.path(".glimpse/seeds")).unwrap().count()
    }

    /// Writes the header of an instance's disk that has the image's entry as its backing file.
    fn add_disk(&self, id: &str, format: &str) -> PathBuf {
        let mut disk = samples::qcow2(1 << 30);
        let name = self.entry(id);
        let name = name.to_str().unwrap().as_bytes();
        for (at, bytes) in [
            (8, &1024_u64.to_be_bytes()[..]),
            (16, &(name.len() as u32).to_be_bytes()[..]),
            (104, &0xe279_2aca_u32.to_be_bytes()[..]),
            (108, &(format.len() as u32).to_be_bytes()[..]),
            (112, format.as_bytes()),
            (1024, name),
        ] {
            disk[at..at + bytes.len()].copy_from_slice(bytes);
        }
        let path = self.path(&format!("instance-{id}/disk"));
        fs::write(&path, disk).unwrap();
        path
    }

    async fn wait_until_removed(&self, id: &str) {
        wait_until("the entry is removed", async || !self.entry(id).exists()).await;
    }
}

fn entry_name(id: &str) -> String {
    Sha1::digest(id.as_bytes())
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

async fn start_upstream(setup: Setup) -> (UpstreamNode, Client, String) {
    let upstream = UpstreamNode::from_setup(setup).await;
    let (client, url) = (upstream.node.client(), upstream.link.url());
    (upstream, client, url)
}

fn public_attributes() -> Value {
    json!({"visibility": "public"})
}

async fn image_status(edge: &Node, id: &str) -> Option<Value> {
    let nova = status(edge).await["nova"].take();
    nova["images"]
        .as_array()?
        .iter()
        .find(|image| image["id"] == id)
        .cloned()
}

/// Waits until the image has this state, with `reason` in its reason.
pub(super) async fn wait_for_state(edge: &Node, id: &str, state: &str, reason: &str) {
    eventually(&format!("{id} is {state} {reason}"), async || {
        let image = image_status(edge, id).await?;
        (image["state"] == state
            && image["reason"]
                .as_str()
                .unwrap_or_default()
                .contains(reason))
        .then_some(())
    })
    .await;
}

/// Waits until the edge's status lists a problem with Nova's cache that contains `text`.
async fn wait_for_problem(edge: &Node, text: &str) {
    wait_until(text, async || {
        let problems = status(edge).await["nova"]["problems"].to_string();
        problems.contains(text)
    })
    .await;
}

/// Waits until the edge has updated Nova's cache several more times.
async fn wait_for_updates(edge: &Node) {
    let updates = async || edge.metric("edge_nova_updates_total").await;
    let before = updates().await;
    wait_until("more updates", async || updates().await >= before + 5.0).await;
}

#[tokio::test]
async fn seeded_image_is_complete_sparse_file() {
    for has_chunk_api in [true, false] {
        let (_upstream, client, url) =
            start_upstream(Setup::new().set("api.chunks", has_chunk_api)).await;
        let data = [&random_bytes(MIB + 5, 1)[..], &vec![0; 8 * MIB][..]].concat();
        let attributes = json!({"visibility": "public", "name": "red\u{202e}"});
        let id = client.create_active(attributes, data.clone()).await;
        let nova = Instances::new();
        let edge = nova.edge_setup(&url, SEED_ALL).start().await;
        wait_for_state(&edge, &id, "seeded", "").await;
        assert!(fs::read(nova.entry(&id)).unwrap() == data);
        let file = fs::symlink_metadata(nova.entry(&id)).unwrap();
        assert!(file.is_file() && file.blocks() * 512 < 2 * MIB as u64);
        assert_eq!(file.mode() & 0o777, 0o644);
        assert_eq!(
            edge.metric_with_labels("edge_nova_images", &["seeded"])
                .await,
            1.0
        );
        let shown = edge.command(&["edge", "status"]).await.stdout;
        assert!(shown.contains(&id) && shown.contains("seeded"), "{shown}");
        assert!(!shown.contains('\u{202e}'), "{shown:?}");
    }
}

#[tokio::test]
async fn first_matching_rule_selects_nova_cache_mode() {
    let (_upstream, client, url) = start_upstream(
        Setup::new()
            .set("limits.api_limit_max", 2)
            .set("limits.limit_param_default", 2),
    )
    .await;
    let mut images = Vec::new();
    for (attributes, is_seeded) in [
        (json!({"visibility": "public", "name": "debian-13"}), true),
        (
            json!({"visibility": "public", "name": "debian-9", "tags": ["old"]}),
            false,
        ),
        (json!({"visibility": "public", "name": "fedora"}), false),
        (json!({"visibility": "private", "name": "debian-13"}), false),
        (json!({"visibility": "private", "tier": "gold"}), true),
        (json!({"visibility": "public", "name": "debian-12"}), true),
    ] {
        images.push((client.create_active(attributes, "data").await, is_seeded));
    }
    let signed = client
        .create_active(json!({"visibility": "public", "name": "debian-11"}), "data")
        .await;
    let signature = json!([{"op": "add", "path": "/img_signature", "value": "c2lnbmVk"}]);
    client.patch(&signed, signature).await.expect(200);
    images.push((signed, false));
    let rules = "{ mode = 'skip', tags = ['old'] }, { mode = 'seed', name = 'debian-*' }, \
                 { mode = 'seed', visibility = ['private'], properties = { tier = 'gold' } }";
    let nova = Instances::new();
    let edge = nova.edge_setup(&url, rules).start().await;
    for (id, _) in images.iter().filter(|(_, is_seeded)| *is_seeded) {
        wait_for_state(&edge, id, "seeded", "").await;
    }
    for (id, is_seeded) in &images {
        assert_eq!(image_status(&edge, id).await.is_some(), *is_seeded);
        assert_eq!(nova.entry(id).exists(), *is_seeded);
    }
}

#[tokio::test]
async fn disk_on_a_seeded_image_counts_as_use() {
    let (upstream, client, url) = start_upstream(Setup::new()).await;
    let booted = client.create_active(public_attributes(), "data").await;
    let idle = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    let setup = nova.edge_setup(&url, SEED_ALL);
    let edge = setup.set("cache.stats_save_interval", "50ms").start().await;
    for id in [&booted, &idle] {
        wait_for_state(&edge, id, "seeded", "").await;
    }
    nova.add_disk(&booted, "raw");
    wait_until("the edge's report", async || {
        last_use(&upstream.node, &booted).await.is_string()
    })
    .await;
    assert!(last_use(&upstream.node, &idle).await.is_null());
}

#[tokio::test]
async fn deleted_image_stays_in_nova_cache_while_used() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    let mut ids = Vec::new();
    for _ in 0..4 {
        let id = client.create_active(public_attributes(), "data").await;
        wait_for_state(&edge, &id, "seeded", "").await;
        ids.push(id);
    }
    let disk = nova.add_disk(&ids[0], "raw");
    client.remove(&ids[0]).await.expect(204);
    client.remove(&ids[1]).await.expect(204);
    client.post_action(&ids[2], "deactivate").await.expect(204);
    client
        .replace(&ids[3], "visibility", json!("private"))
        .await
        .expect(200);
    for id in &ids[1..] {
        nova.wait_until_removed(id).await;
    }
    wait_for_state(&edge, &ids[0], "withdrawn", "disk").await;
    let shown = edge.command(&["edge", "status"]).await.stdout;
    assert!(shown.contains(&format!("{} withdrawn", ids[0])), "{shown}");
    assert!(shown.contains("not counting reads of Nova's"), "{shown}");
    assert_eq!(fs::read(nova.entry(&ids[0])).unwrap(), b"data");
    fs::remove_file(disk).unwrap();
    wait_until("all files are gone", async || nova.own_files() == 0).await;
    assert!(!nova.entry(&ids[0]).exists());
}

#[tokio::test]
async fn seeded_image_survives_upstream_outage_and_restart() {
    let (upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    let mut edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    upstream.cut_link(&edge).await;
    edge.kill();
    client.remove(&id).await.expect(204);
    edge.restart().await;
    wait_for_updates(&edge).await;
    assert!(nova.entry(&id).exists());
    upstream.restore_link(&edge).await;
    nova.wait_until_removed(&id).await;
}

#[tokio::test]
async fn bad_upstream_responses_leave_nova_cache_unchanged() {
    const GOOD: &str = "00000000-0000-4000-8000-000000000001";
    const BAD: &str = "00000000-0000-4000-8000-000000000002";
    let data = random_bytes(1000, 1);
    let is_broken = Arc::new(AtomicBool::new(false));
    let describe = |id: &str, data: &[u8]| {
        let mut image = image_record(data);
        for (key, value) in [
            ("id", id),
            ("visibility", "public"),
            ("disk_format", "raw"),
            ("container_format", "bare"),
        ] {
            image[key] = value.into();
        }
        image
    };
    let (good, bad) = (describe(GOOD, &data), describe(BAD, &random_bytes(1000, 2)));
    let fails = Arc::clone(&is_broken);
    let upstream = MockUpstream::start(move |head| {
        let page = |page: Value| build_response(200, "", page.to_string().as_bytes());
        if !head.starts_with("GET /v2/images?") {
            correct_response(head, if head.contains(GOOD) { &good } else { &bad }, &data)
        } else if !head.contains("marker=") {
            page(json!({"images": [bad], "next": format!("/v2/images?marker={BAD}")}))
        } else if fails.load(Ordering::Relaxed) {
            build_response(500, "", b"")
        } else {
            page(json!({"images": [good]}))
        }
    })
    .await;
    let nova = Instances::new();
    let edge = nova.edge_setup(&upstream.url, SEED_ALL).start().await;
    wait_for_state(&edge, GOOD, "seeded", "").await;
    wait_for_state(&edge, BAD, "failed", "hash").await;
    assert!(!nova.entry(BAD).exists());
    is_broken.store(true, Ordering::Relaxed);
    wait_for_problem(&edge, "cannot list").await;
    wait_for_updates(&edge).await;
    assert!(nova.entry(GOOD).exists());
    edge.wait_for_log("cannot seed").await;
    assert_eq!(edge.log().matches("cannot seed").count(), 1);
}

#[tokio::test]
async fn mislabeled_format_is_not_seeded() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    let parallels = [&b"WithoutFreeSpace"[..], &[0; 1000][..]].concat();
    for (data, reason) in [
        (samples::qcow2(1 << 20), "its data is qcow2"),
        (parallels, "does not accept"),
    ] {
        let id = client.create_active(public_attributes(), data).await;
        wait_for_state(&edge, &id, "failed", reason).await;
        assert!(!nova.entry(&id).exists());
    }
}

#[tokio::test]
async fn encrypted_image_is_not_seeded() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    let mut attributes = public_attributes();
    attributes["cinder_encryption_key_id"] = "a-key".into();
    let id = client.create_active(attributes, "ciphertext").await;
    wait_for_state(&edge, &id, "skipped", "it is encrypted").await;
    assert!(!nova.entry(&id).exists());
}

#[tokio::test]
async fn seeding_never_modifies_foreign_files() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let mut ids = Vec::new();
    for _ in 0..3 {
        ids.push(client.create_active(public_attributes(), "data").await);
    }
    fs::write(nova.entry(&ids[0]), "Nova's").unwrap();
    symlink(nova.entry(&ids[0]), nova.entry(&ids[1])).unwrap();
    let mut edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_state(&edge, &ids[2], "seeded", "").await;
    edge.kill();
    fs::remove_file(nova.entry(&ids[2])).unwrap();
    fs::write(nova.entry(&ids[2]), "Nova's").unwrap();
    let modified = |id: &String| fs::metadata(nova.entry(id)).unwrap().modified().unwrap();
    let before = Vec::from_iter(ids.iter().map(modified));
    edge.restart().await;
    for id in &ids {
        wait_for_state(&edge, id, "foreign", "").await;
        client.remove(id).await.expect(204);
    }
    wait_for_updates(&edge).await;
    for id in &ids {
        assert_eq!(fs::read(nova.entry(id)).unwrap(), b"Nova's");
    }
    assert_eq!(Vec::from_iter(ids.iter().map(modified)), before);
    assert_eq!(nova.own_files(), 0);
}

#[tokio::test]
async fn seeded_file_replaces_dangling_link() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    symlink(
        format!("../.glimpse/view/{id}.0011223344556677"),
        nova.entry(&id),
    )
    .unwrap();
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    assert_eq!(fs::read(nova.entry(&id)).unwrap(), b"data");
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn seeding_as_root_refuses_another_users_directory() {
    let (_upstream, _client, url) = start_upstream(Setup::new()).await;
    for (owner, mode, problem) in [
        (65_534, 0o755, "belongs to user 65534"),
        (0, 0o775, "runs as root"),
    ] {
        let nova = Instances::new();
        chown(nova.0.path(), Some(owner), None).unwrap();
        fs::set_permissions(nova.0.path(), fs::Permissions::from_mode(mode)).unwrap();
        let edge = nova.edge_setup(&url, SEED_ALL).start().await;
        wait_for_problem(&edge, problem).await;
        assert_eq!(fs::read_dir(nova.0.path()).unwrap().count(), 0);
        assert_one_cause(&edge, nova.0.path(), "run the edge as Nova's user").await;
    }
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn seeding_as_root_uses_the_disk_until_min_free_space_is_reached() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let _disk = SmallDisk::mount(nova.0.path().to_owned(), "100M");
    fs::set_permissions(nova.0.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let first = client
        .create_active(public_attributes(), random_bytes(2 * MIB, 1))
        .await;
    let edge = nova
        .edge_setup(&url, SEED_ALL)
        .set("edge.nova.min_free_space", "4MiB")
        .start()
        .await;
    wait_for_state(&edge, &first, "seeded", "").await;

    // This leaves 10 MiB, which is half of the reserve that lazy images must leave.
    fs::write(nova.path("guests"), vec![1_u8; 88 * MIB]).unwrap();
    let second = client
        .create_active(public_attributes(), random_bytes(2 * MIB, 2))
        .await;
    wait_for_state(&edge, &second, "seeded", "").await;
    assert_eq!(
        image_status(&edge, &first).await.unwrap()["state"],
        "seeded"
    );
    assert_eq!(nova.own_files(), 2);

    // This leaves 1 MiB, so both images must go.
    let growing = nova.path("growing");
    fs::write(&growing, vec![1_u8; 7 * MIB]).unwrap();
    wait_until("the space is free", async || nova.own_files() == 0).await;
    assert!(!nova.entry(&first).exists() && !nova.entry(&second).exists());

    fs::remove_file(growing).unwrap();
    for id in [&first, &second] {
        wait_for_state(&edge, id, "seeded", "").await;
    }
}

#[tokio::test]
async fn missing_instances_directory_is_reported_once() {
    let (_upstream, _client, url) = start_upstream(Setup::new()).await;
    let nova = Instances::new();
    let path = nova.path("missing");
    let setup = nova
        .edge_setup(&url, SEED_ALL)
        .set("edge.nova.instances_path", path.to_str().unwrap());
    let edge = setup.start().await;
    wait_for_problem(&edge, "edge.nova.instances_path").await;
    assert_one_cause(&edge, &path, "which must exist").await;
}

/// Checks that the status and doctor name `path`, and that doctor gives `remedy` once and blames no subdirectory.
async fn assert_one_cause(edge: &Node, path: &Path, remedy: &str) {
    let shown = edge.command(&["edge", "status"]).await.stdout;
    let found = edge.command(&["doctor", "-o", "json"]).await.stdout;
    for output in [&shown, &found] {
        assert!(output.contains(path.to_str().unwrap()), "{output}");
    }
    assert_eq!(found.matches(remedy).count(), 1, "{found}");
    assert!(!found.contains("is not writable"), "{found}");
}

#[tokio::test]
async fn seeding_waits_for_nova_lock() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    let lock = File::create(nova.path(&format!("locks/nova-{}", entry_name(&id)))).unwrap();
    fcntl_lock(&lock, FlockOperation::LockExclusive).unwrap();
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_state(&edge, &id, "waiting", "Nova holds its lock").await;
    assert!(!nova.entry(&id).exists());
    drop(lock);
    wait_for_state(&edge, &id, "seeded", "").await;
}

#[tokio::test]
async fn edge_touches_and_restores_nova_cache_entry() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    let file = File::open(nova.entry(&id)).unwrap();
    let day = Duration::from_secs(86_400);
    file.set_modified(SystemTime::now() - 2 * day).unwrap();
    wait_until("the file is touched", async || {
        file.metadata().unwrap().modified().unwrap() > SystemTime::now() - day
    })
    .await;
    fs::remove_file(nova.entry(&id)).unwrap();
    let again = eventually("the entry is back", async || {
        fs::metadata(nova.entry(&id)).ok()
    })
    .await;
    assert_eq!(again.ino(), file.metadata().unwrap().ino());
}

#[tokio::test]
async fn seeding_skips_image_while_disk_expects_other_format() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    let disk = nova.add_disk(&id, "qcow2");
    let edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_state(&edge, &id, "skipped", "another format").await;
    fs::remove_file(disk).unwrap();
    wait_for_state(&edge, &id, "seeded", "").await;
}

#[tokio::test]
#[ignore = "needs root: cargo xtask test --stage root"]
async fn seeding_as_root_has_a_budget_that_follows_the_disk() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client
        .create_active(public_attributes(), random_bytes(MIB, 1))
        .await;
    for (disk, expected_gib) in [("120G", 100), ("601G", 300)] {
        let nova = Instances::new();
        let _disk = SmallDisk::mount(nova.0.path().to_owned(), disk);
        fs::set_permissions(nova.0.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let edge = nova.edge_setup(&url, SEED_ALL).start().await;
        wait_for_state(&edge, &id, "seeded", "").await;
        let budget = status(&edge).await["nova"]["budget_bytes"].as_u64();
        assert_eq!(budget.unwrap() >> 30, expected_gib);
    }
}

#[tokio::test]
async fn image_beyond_budget_is_not_fetched() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let first = client
        .create_active(public_attributes(), random_bytes(2 * MIB, 1))
        .await;
    let nova = Instances::new();
    let edge = nova
        .edge_setup(&url, SEED_ALL)
        .set("edge.nova.budget", "3MiB")
        .start()
        .await;
    wait_for_state(&edge, &first, "seeded", "").await;
    let second = client
        .create_active(public_attributes(), random_bytes(2 * MIB, 2))
        .await;
    wait_for_state(&edge, &second, "skipped", "edge.nova.budget").await;
    assert_eq!(chunks_fetched(&edge).await, 2);
    client.remove(&first).await.expect(204);
    wait_for_state(&edge, &second, "seeded", "").await;
}

#[tokio::test]
async fn kill_during_seeding_leaves_no_partial_file() {
    let (upstream, client, url) = start_upstream(Setup::new()).await;
    let data = random_bytes(8 * MIB, 1);
    let nova = Instances::new();
    let id = client
        .create_active(public_attributes(), data.clone())
        .await;
    upstream.link.pause_after(4 * MIB as u64);
    let mut edge = nova.edge_setup(&url, SEED_ALL).start().await;
    wait_for_state(&edge, &id, "seeding", "").await;
    wait_until("there is a partial file", async || nova.own_files() == 1).await;
    edge.kill();
    assert!(!nova.entry(&id).exists());
    upstream.link.pause_after(u64::MAX);
    edge.restart().await;
    wait_for_state(&edge, &id, "seeded", "").await;
    assert!(fs::read(nova.entry(&id)).unwrap() == data);
    assert_eq!(nova.own_files(), 1);
}

#[tokio::test]
async fn lazy_image_is_skipped_without_fuse_mount() {
    let (_upstream, client, url) = start_upstream(Setup::new()).await;
    let id = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    let conf = nova.path("nova.conf");
    let text = "[DEFAULT]\nforce_raw_images = False\ntransport_url = hunter2\n\
                [image_cache]\nsubdirectory_name = cache\n";
    fs::write(&conf, text).unwrap();
    let edge = nova
        .edge_setup(&url, "{ mode = 'lazy' }")
        .set("edge.nova.force_raw_images", true)
        .set("edge.nova.base_directory", "_base")
        .set("edge.nova.nova_config", conf.to_str().unwrap());
    let edge = edge.start().await;
    wait_for_state(&edge, &id, "skipped", "not mounted").await;
    assert!(fs::symlink_metadata(nova.entry(&id)).is_err());
    let output = edge.command(&["doctor", "-o", "json"]).await;
    assert_eq!(output.code, Some(1), "{output:?}");
    for expected in ["not mounted", "force_raw_images", "subdirectory_name"] {
        assert!(output.stdout.contains(expected), "{expected}: {output:?}");
    }
    assert!(!output.stdout.contains("hunter2"));
}

#[tokio::test]
async fn invalid_nova_settings_are_rejected_by_name() {
    let setup = Instances::new().edge_setup("http://127.0.0.1:1", "{ visibility = ['everyone'] }");
    let setup = setup
        .set("edge.nova.base_directory", "../up")
        .set("edge.nova.completion_delay", "2h")
        .set("edge.nova.cloud", "host");
    let output = setup.start_expecting_failure().await.output;
    for key in [
        "images[0].visibility",
        "base_directory",
        "cloud",
        "completion_delay",
    ] {
        assert!(output.contains(&format!("edge.nova.{key}")), "{output}");
    }
}
