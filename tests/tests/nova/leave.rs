//! `glimpse edge leave`, and turning the edge off with a rule, while instances use lazy images.

use std::{
    fs::{self, File},
    os::unix::fs::{MetadataExt as _, symlink},
    path::PathBuf,
};

use bytes::Bytes;
use glimpse_tests::{eventually, random_bytes, samples};
use serde_json::{Value, json};

use crate::{
    host::{Host, MIB},
    lazy::{assert_block, host_without_completion, open, set_rules},
};

/// Returns a host that completes no image by itself, and the ID and data of an image that it offers.
async fn start_host() -> (Host, String, Bytes) {
    let host = host_without_completion().await;
    let data = random_bytes(16 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    (host, id, data)
}

/// Writes the header of a disk that has the image's entry as its backing file.
fn add_disk(host: &Host, instance: &str, id: &str) -> PathBuf {
    let entry = host.nova.entry(id);
    let name = entry.to_str().unwrap().as_bytes();
    let mut header = samples::qcow2(1 << 30);
    header[8..16].copy_from_slice(&1024_u64.to_be_bytes());
    header[16..20].copy_from_slice(&(name.len() as u32).to_be_bytes());
    header[1024..][..name.len()].copy_from_slice(name);

    let folder = host.nova.instances().join(instance);
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("disk"), header).unwrap();
    folder.join("disk")
}

fn assert_plain(path: PathBuf, data: &Bytes) {
    assert!(!path.is_symlink(), "{path:?} is a link");
    assert!(fs::read(&path).unwrap() == *data, "wrong data in {path:?}");
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn leaving_completes_images_and_names_running_guests() {
    let (mut host, id, data) = start_host().await;
    let small = random_bytes(3 * MIB, 2);
    let unused = host.upload_to_nova_cache("lazy", "raw", &small).await;
    let unopened = host.upload_to_nova_cache("lazy", "raw", &small).await;
    let kernel = host.upload_to_nova_cache("lazy", "raw", &small).await;
    let _disk = File::open(add_disk(&host, "running", &id)).unwrap();
    let file = open(host.nova.entry(&id)).await.unwrap();
    let copy = add_disk(&host, "stopped", &unopened).with_file_name("kernel");
    symlink(fs::read_link(host.nova.entry(&kernel)).unwrap(), &copy).unwrap();
    host.upstream.client().remove(&id).await.expect(204);

    let shown = host.edge.command_ok(&["edge", "leave", "-o", "json"]).await;
    let report: Value = serde_json::from_str(&shown).unwrap();
    assert_eq!(report["guests_on_mount"], json!(["running"]));
    assert!(host.nova.entry(&unused).symlink_metadata().is_err());
    assert_eq!(copy.metadata().unwrap().nlink(), 1);
    assert_plain(copy, &small);
    assert_plain(host.nova.entry(&unopened), &small);

    // Without an edge, the command also removes the edge's files. The guest needs only the mount's old process.
    host.edge.stop().await;
    host.restart_mount().await;
    let shown = host.edge.command_ok(&["edge", "leave"]).await;
    assert!(shown.ends_with("\nrunning\n"), "{shown}");
    assert_eq!(
        fs::read_dir(host.own_directory("images")).unwrap().count(),
        0
    );
    assert_block(&file, &data, 12 * MIB).await;
    assert_plain(host.nova.entry(&id), &data);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn leaving_gives_up_during_outage_and_can_be_repeated() {
    let (host, id, data) = start_host().await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    add_disk(&host, "guest-1", &id);
    host.link.pause_after(0);
    let refused = host
        .edge
        .command(&["edge", "leave", "--timeout", "1"])
        .await;
    assert_eq!(refused.code, Some(1), "{refused:?}");
    let (_, reason) = refused.stderr.split_once("no progress").unwrap();
    assert!(
        reason.contains(&id) && reason.contains("guest-1"),
        "{reason}"
    );
    assert!(host.nova.entry(&id).is_symlink());

    host.link.pause_after(u64::MAX);
    host.edge.command_ok(&["edge", "leave"]).await;
    assert_block(&file, &data, 12 * MIB).await;
    assert_plain(host.nova.entry(&id), &data);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn leaving_completes_unopened_image_after_earlier_attempts() {
    let (mut host, id, data) = start_host().await;
    let copy = add_disk(&host, "guest-1", &id).with_file_name("kernel");
    symlink(fs::read_link(host.nova.entry(&id)).unwrap(), &copy).unwrap();
    host.edge.stop().await;
    assert_eq!(host.edge.command(&["edge", "leave"]).await.code, Some(1));

    fs::write(host.nova.instances().join(".glimpse/left"), "").unwrap();
    host.edge.restart().await;
    eventually("the command succeeds", async || {
        (host.edge.command(&["edge", "leave"]).await.code == Some(0)).then_some(())
    })
    .await;
    assert_plain(copy, &data);
    assert_plain(host.nova.entry(&id), &data);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn skip_rule_ends_while_guest_runs() {
    let (mut host, id, data) = start_host().await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    add_disk(&host, "guest-1", &id);
    set_rules(&mut host, "[{ mode = 'skip' }]").await;
    eventually("the file is Nova's", async || {
        let status = host.edge.admin().get("/status").await.json();
        (status["edge"]["nova"]["images"][0]["state"] == "foreign").then_some(())
    })
    .await;

    drop(file);
    eventually("the edge has removed its own name", async || {
        (host.nova.entry(&id).metadata().unwrap().nlink() == 1).then_some(())
    })
    .await;
    assert_plain(host.nova.entry(&id), &data);
}
