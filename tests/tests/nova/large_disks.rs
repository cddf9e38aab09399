//! The start of a lazy image costs what its guest reads, and not what its disk holds.

use std::{
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
    process::Command,
    sync::Arc,
};

use bytes::Bytes;
use glimpse_tests::eventually;
use tempfile::TempDir;

use crate::{
    blocks::link_bytes,
    converted::qemu_img,
    host::{Host, MIB},
    lazy::{
        host_without_completion, host_without_manifests, open, overwrite, read, reconfigure_edge,
        set_rules, simulate_reboot, wait_for_reason,
    },
    mount::open_direct,
};

const DISK_BYTES: usize = 2 << 40;
const CLUSTER_BYTES: usize = 64 << 10;

/// The number of places with data. Each has its own L2 table, and the tables take 19 MiB.
const PLACES: usize = 300;

/// The places that get a second cluster after all others have been written, so that it is far from its table in the file.
const REWRITTEN: [usize; 3] = [70, 200, 140];
const SECOND_CLUSTER: usize = 4 * MIB;

fn offset_of(place: usize) -> usize {
    place * (6 << 30)
}

fn byte_of(place: usize) -> u8 {
    (place % 250 + 1) as u8
}

fn large_qcow2() -> Bytes {
    let folder = TempDir::new().unwrap();
    qemu_img(folder.path(), &format!("create -f qcow2 disk {DISK_BYTES}"));
    let first = (0..PLACES).map(|place| (place, offset_of(place)));
    let second = REWRITTEN.map(|place| (place, offset_of(place) + SECOND_CLUSTER));

    let mut write = Command::new("qemu-io");
    write.args(["-t", "unsafe"]).current_dir(folder.path());
    for (place, offset) in first.chain(second) {
        let byte = byte_of(place);
        write.arg("-c");
        write.arg(format!("write -q -P {byte} {offset} {CLUSTER_BYTES}"));
    }
    assert!(write.arg("disk").status().unwrap().success());
    fs::read(folder.path().join("disk")).unwrap().into()
}

async fn assert_filled(file: &Arc<File>, offset: usize, byte: u8) {
    let found = read(file, offset, 4096).await.unwrap().unwrap();
    assert!(found == [byte; 4096], "wrong data at {offset}");
}

fn has_cluster(file: &File, offset: usize, byte: u8) -> bool {
    let mut found = vec![0; CLUSTER_BYTES];
    file.read_exact_at(&mut found, offset as u64).unwrap();
    found == vec![byte; CLUSTER_BYTES]
}

fn disk_usage(path: &Path) -> usize {
    fs::metadata(path).unwrap().blocks() as usize * 512
}

async fn assert_completed(host: &Host, id: &str) {
    let entry = host.nova.entry(id);
    let metadata = eventually("a file replaces the link", async || {
        entry.symlink_metadata().ok().filter(fs::Metadata::is_file)
    })
    .await;
    assert_eq!(metadata.len() as usize, DISK_BYTES);
    assert_eq!(disk_usage(&entry) / MIB, PLACES + REWRITTEN.len());

    let file = File::open(entry).unwrap();
    for place in 0..PLACES {
        assert!(has_cluster(&file, offset_of(place), byte_of(place)));
        assert!(has_cluster(&file, offset_of(place) + MIB, 0));
    }
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn large_disk_fetches_only_the_tables_that_are_read() {
    let mut host = host_without_completion().await;
    let id = host
        .upload_to_nova_cache("lazy", "qcow2", &large_qcow2())
        .await;
    let entry = host.nova.entry(&id);
    let _file = open(entry.clone()).await.unwrap();
    let file = open_direct(&entry);

    // The holes need no table, although the space for all data is reserved.
    assert_filled(&file, offset_of(100) + 9 * MIB, 0).await;
    assert_filled(&file, DISK_BYTES - 4096, 0).await;
    let fetched = link_bytes(&host).await;
    assert!(fetched < MIB + CLUSTER_BYTES, "{fetched}");
    let backing = host.backing_file(&id);
    assert_eq!(disk_usage(&backing) / MIB, PLACES + REWRITTEN.len());

    // Only a whole chunk gets a digest.
    let chunk = read(&file, offset_of(150), MIB).await.unwrap().unwrap();
    assert_eq!(chunk[0], byte_of(150));
    assert_filled(&file, offset_of(299), byte_of(299)).await;
    let fetched = link_bytes(&host).await;
    assert!(fetched < 5 * MIB, "{fetched}");
    let translation = disk_usage(&backing.with_added_extension("translation"));
    assert!(translation < 5 * MIB, "{translation}");

    // After a reboot, the host's own files show what is intact and what is a hole.
    let instance = host.nova.instances().join("instance");
    fs::create_dir(&instance).unwrap();
    let create = format!("create -f qcow2 -u -F raw -b {} disk 2T", entry.display());
    qemu_img(&instance, &create);
    host.edge.kill();
    host.upstream.kill();
    simulate_reboot(&backing);
    for offset in [offset_of(20), offset_of(20) + MIB] {
        overwrite(&backing, offset as u64, b"wrong bytes");
    }
    fs::remove_dir_all(host.edge.folder().join("data/cache")).unwrap();
    host.edge.restart().await;
    assert_filled(&file, offset_of(150), byte_of(150)).await;
    assert_filled(&file, offset_of(20) + MIB, 0).await;

    host.upstream.restart().await;
    assert_completed(&host, &id).await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn edge_checks_a_large_disk_once_if_its_upstream_cannot() {
    let host = host_without_manifests().await;
    let image = large_qcow2();
    let id = host.upload_to_nova_cache("lazy", "qcow2", &image).await;
    eventually("Nova finds the image", async || {
        host.nova_finds(&id).await.then_some(())
    })
    .await;
    assert!(host.nova_finds(&id).await);

    // The tables are in all chunks, of which the cache holds less than half.
    let fetched = link_bytes(&host).await;
    assert!(fetched < image.len() * 5 / 4, "{fetched}");

    let file = open(host.nova.entry(&id)).await.unwrap();
    assert_filled(&file, offset_of(299), byte_of(299)).await;
    assert_completed(&host, &id).await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn link_returns_when_a_check_ends_that_has_outlasted_the_lookup() {
    let mut host = host_without_manifests().await;
    let id = host
        .upload_to_nova_cache("lazy", "qcow2", &large_qcow2())
        .await;
    // Neither a poll nor the retry of a failed offer comes within this test.
    reconfigure_edge(&mut host, "edge.nova.poll_interval", "1h").await;
    host.wait_for_link(&id, true).await;

    host.link.pause_after(4 * MIB as u64);
    assert!(!host.nova_finds(&id).await);
    wait_for_reason(&host, &id, "the edge is still checking").await;
    assert!(!host.nova.entry(&id).is_symlink());

    host.link.pause_after(u64::MAX);
    host.wait_for_link(&id, true).await;
    // The paused link has made the lookup time out, so the mount hides the image for a while.
    eventually("Nova finds the image", async || {
        host.nova_finds(&id).await.then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn boot_set_of_a_large_disk_needs_only_its_own_tables() {
    let mut host = host_without_completion().await;
    let id = host
        .upload_to_nova_cache("lazy", "qcow2", &large_qcow2())
        .await;
    let entry = host.nova.entry(&id);
    let file = open(entry.clone()).await.unwrap();
    assert_filled(&file, 0, byte_of(0)).await;
    for place in REWRITTEN {
        assert_filled(&file, offset_of(place) + SECOND_CLUSTER, byte_of(place)).await;
    }
    let admin = host.edge.admin();
    admin
        .call("POST", "/boot-sets/learn")
        .send()
        .await
        .expect(200);
    drop(file);

    // The host starts again with nothing.
    set_rules(&mut host, "[{ name = 'other', mode = 'lazy' }]").await;
    host.wait_for_removal_of_files().await;
    host.edge.stop().await;
    fs::remove_dir_all(host.edge.folder().join("data/cache")).unwrap();
    host.edge.restart().await;
    set_rules(&mut host, "[{ name = 'lazy', mode = 'lazy' }]").await;
    host.wait_for_link(&id, true).await;

    let _file = open(entry).await.unwrap();
    let backing = File::open(host.backing_file(&id)).unwrap();
    for place in REWRITTEN {
        let offset = offset_of(place) + SECOND_CLUSTER;
        eventually("the boot set arrives", async || {
            has_cluster(&backing, offset, byte_of(place)).then_some(())
        })
        .await;
    }
    let fetched = link_bytes(&host).await;
    assert!(fetched < 3 * MIB, "{fetched}");
}
