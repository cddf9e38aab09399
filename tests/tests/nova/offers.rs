//! What an offer costs, when Nova finds it, and when its disk space is free again.

use std::{fs, path::PathBuf, time::SystemTime};

use bytes::Bytes;
use glimpse_tests::{eventually, random_bytes};
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::{
    host::{Host, MIB},
    lazy::{assert_block, assert_not_offered, open, reconfigure_edge, set_rules, wait_for_reason},
};

fn count_files(directory: PathBuf) -> usize {
    fs::read_dir(directory).unwrap().count()
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn scan_of_all_entries_checks_few_images_and_hides_none_from_a_boot() {
    let host = Host::start(true).await;
    let data = random_bytes(64 << 10, 1);
    let mut entries = Vec::new();
    for _ in 0..30 {
        entries.push(host.nova.entry(&host.upload("lazy", "raw", &data).await));
    }
    eventually("all have links", async || {
        entries.iter().all(|entry| entry.is_symlink()).then_some(())
    })
    .await;
    assert_eq!(count_files(host.nova.instances().join("locks")), 0);

    let nova = spawn_blocking(move || {
        let found = entries.iter().filter(|entry| entry.is_file()).count();
        // A busy machine may interrupt the scan, which then counts as several.
        assert!(found < 10, "the scan found {found} images");
        assert!((0..2).any(|_| entries[10].exists()));
        assert!(fs::read(&entries[10]).unwrap() == data);
    });
    nova.await.unwrap();
    // Each image that was checked has four files.
    assert!(count_files(host.own_directory("images")) <= 13 * 4);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn idle_edge_notices_changes_of_entries_and_images() {
    let host = Host::start(true).await;
    let data = random_bytes(4096, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let entry = host.nova.entry(&id);
    // The edge stops reading a directory that has not changed for a while.
    let become_idle = async || {
        let base = fs::File::open(entry.parent().unwrap()).unwrap();
        base.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        host.wait_for_updates(3).await;
    };

    become_idle().await;
    wait_for_reason(&host, &id, "lazy").await;
    let lazy = host
        .edge
        .metric_with_labels("edge_nova_images", &["lazy"])
        .await;
    assert_eq!(lazy, 1.0);
    fs::remove_file(&entry).unwrap();
    host.wait_for_link(&id, true).await;

    become_idle().await;
    host.upstream.client().remove(&id).await.expect(204);
    assert_not_offered(&host, &id).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn new_images_are_offered_without_a_scan_of_all_links() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.poll_interval", "1h").await;
    let data = random_bytes(4096, 1);
    let mut scans = Vec::new();
    let mut ids: Vec<String> = Vec::new();
    for _ in 0..3 {
        let id = host.upload("lazy", "raw", &data).await;
        eventually("the image is offered", async || {
            let lazy = host.edge.metric_with_labels("edge_nova_images", &["lazy"]);
            (lazy.await == ids.len() as f64 + 1.0).then_some(())
        })
        .await;
        assert!(host.nova.entry(&id).is_symlink());
        scans.push(host.edge.metric("edge_nova_scans_total").await);
        ids.push(id);
    }
    assert_eq!(scans[1], scans[2]);

    // No rule selects this name.
    let client = host.upstream.client();
    client
        .replace(&ids[0], "name", json!("other"))
        .await
        .expect(200);
    host.wait_for_link(&ids[0], false).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn image_deleted_since_the_listing_has_no_entry() {
    let mut host = Host::start(true).await;
    reconfigure_edge(&mut host, "edge.nova.poll_interval", "1h").await;
    for has_empty_file in [false, true] {
        let id = host
            .upload_to_nova_cache("lazy", "raw", &random_bytes(4 * MIB, 1))
            .await;
        if has_empty_file {
            assert!(host.nova_finds(&id).await);
        }
        host.upstream.client().remove(&id).await.expect(204);
        // The kernel remembers a lookup for a second.
        eventually("Nova finds no entry", async || {
            (!host.nova_finds(&id).await).then_some(())
        })
        .await;
        assert!(!host.nova.entry(&id).is_symlink());
    }
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn tenants_image_in_wrong_format_is_no_problem_of_the_host() {
    let mut host = Host::start(true).await;
    set_rules(&mut host, "[{ visibility = ['private'] }]").await;

    let attributes = json!({"disk_format": "raw", "visibility": "private"});
    let data = Bytes::from([&b"WithoutFreeSpace"[..], &[0; 1000][..]].concat());
    let id = host.upstream.client().create_active(attributes, data).await;
    host.wait_for_link(&id, true).await;

    assert!(!host.nova_finds(&id).await);
    wait_for_reason(&host, &id, "Nova does not accept").await;
    let found = host.edge.command(&["doctor", "nova"]).await.stdout;
    assert!(found.contains("nova") && !found.contains(&id), "{found}");
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn image_that_stopped_fitting_has_no_entry() {
    let mut host = Host::start(true).await;
    host.edge.configure("edge.nova.poll_interval", "1h");
    reconfigure_edge(&mut host, "edge.nova.budget", "6MiB").await;
    let data = random_bytes(4 * MIB, 1);
    let first = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let second = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let _file = open(host.nova.entry(&first)).await.unwrap();
    assert!(!host.nova_finds(&second).await);
    wait_for_reason(&host, &second, "does not fit").await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn only_unused_lazy_images_age() {
    let mut host = Host::start(true).await;
    let conf = host.edge.folder().join("nova.conf");
    fs::write(&conf, "").unwrap();
    reconfigure_edge(&mut host, "edge.nova.nova_config", conf.to_str().unwrap()).await;
    let data = random_bytes(2 * MIB, 1);
    let seeded = host.upload_to_nova_cache("seeded", "raw", &data).await;
    let used = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let unused = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let _file = open(host.nova.entry(&used)).await.unwrap();
    host.complete(&used, &data).await;
    let entry = host.nova.entry(&unused);
    drop(open(entry.clone()).await.unwrap());
    host.complete(&unused, &data).await;

    fs::write(
        &conf,
        "[image_cache]\nremove_unused_original_minimum_age_seconds = 2",
    )
    .unwrap();
    host.wait_for_link(&unused, true).await;
    for id in [seeded, used] {
        assert!(host.nova.entry(&id).symlink_metadata().unwrap().is_file());
    }
    assert_block(&open(entry).await.unwrap(), &data, MIB).await;
}
