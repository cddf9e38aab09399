//! Tests that no user of a compute host but root, Nova and QEMU can open an image.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::Output,
};

use bytes::Bytes;
use glimpse_tests::{Node, Setup, Signal, command, eventually, random_bytes};
use rustix::process::kill_process;
use serde_json::json;
use tokio::process::Command;

use crate::{
    compute::Compute,
    host::{Host, MIB, edge_setup},
    lazy::{chunks_fetched, reconfigure_edge},
};

const STRANGER: u32 = 54_321;
/// `libvirt-qemu` on Debian and Ubuntu.
const QEMU: u32 = 64_055;

/// Runs `cat` as a user who is in no other group.
async fn cat_as(user: u32, path: &Path) -> Output {
    let mut cat = Command::new("cat");
    cat.arg(path).uid(user).gid(user).env("LC_ALL", "C");
    cat.kill_on_drop(true).output().await.unwrap()
}

async fn assert_reads(user: u32, path: &Path, data: &Bytes) {
    let output = cat_as(user, path).await;
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.stdout == *data, "user {user}: {error}");
}

async fn assert_refused(path: &Path) {
    let output = cat_as(STRANGER, path).await;
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(error.contains("Permission denied"), "{path:?}: {error}");
}

/// Gives a directory the mode that Nova's have. A temporary directory may be private.
fn open_to_all(directory: &Path) {
    fs::set_permissions(directory, Permissions::from_mode(0o755)).unwrap();
}

async fn start_host(setup: Setup) -> Host {
    let host = Host::start_with_edge(setup, true).await;
    open_to_all(host.nova.instances());
    host
}

/// Returns the path of an image in a view.
fn path_in_view(host: &Host, view: &Path, id: &str) -> PathBuf {
    let target = fs::read_link(host.nova.entry(id)).unwrap();
    view.join(target.file_name().unwrap())
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn stranger_opens_no_lazy_completed_or_seeded_image() {
    let mut host = start_host(Setup::on_disk()).await;
    let data = random_bytes(2 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let entry = host.nova.entry(&id);
    let in_view = path_in_view(&host, &host.own_directory("view"), &id);
    let backing = host.backing_file(&id);

    assert_refused(&entry).await;
    assert_refused(&in_view).await;
    assert!(!backing.exists(), "the edge has looked the image up");
    assert_eq!(chunks_fetched(&host).await, 0);

    assert_reads(QEMU, &entry, &data).await;
    host.complete(&id, &data).await;
    assert_reads(QEMU, &entry, &data).await;
    for path in [&entry, &in_view, &backing] {
        assert_refused(path).await;
    }

    let data = random_bytes(MIB, 2);
    let seeded = host.upload_to_nova_cache("seeded", "raw", &data).await;
    assert_reads(QEMU, &host.nova.entry(&seeded), &data).await;
    assert_refused(&host.nova.entry(&seeded)).await;
    let mut seeds = fs::read_dir(host.own_directory("seeds")).unwrap();
    assert_refused(&seeds.next().unwrap().unwrap().path()).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn view_in_another_directory_refuses_strangers() {
    let parent = tempfile::tempdir_in("/var/tmp").unwrap();
    open_to_all(parent.path());
    let mut host = start_host(Setup::on_disk()).await;
    reconfigure_edge(&mut host, "edge.nova.completion_delay", "1h").await;
    let usual = host.own_directory("view");
    kill_process(host.mount_pid(), Signal::TERM).unwrap();
    eventually("the view is unmounted", async || {
        fs::remove_dir(&usual).ok()
    })
    .await;

    let view = parent.path().join("view");
    let arguments = [
        "mount",
        "--nova",
        "--config",
        "glimpse.toml",
        "--view",
        view.to_str().unwrap(),
    ];
    // When the host is dropped, it unmounts this view through the link to it.
    let _mount = command(host.edge.folder(), &arguments, &[])
        .spawn()
        .unwrap();
    eventually("the view is mounted", async || {
        usual.is_symlink().then_some(())
    })
    .await;
    let data = random_bytes(2 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let in_view = path_in_view(&host, &view, &id);
    let backing = host.backing_file(&id);

    assert_refused(&in_view).await;
    assert!(!backing.exists(), "the edge has looked the image up");

    // The kernel now has the name and the data in its caches.
    assert_reads(QEMU, &in_view, &data).await;
    assert_refused(&in_view).await;
    drop(host);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn open_cache_is_closed_to_all_but_the_users_of_earlier_guests() {
    let mut host = start_host(Setup::on_disk()).await;
    let data = random_bytes(MIB, 1);
    let id = host.upload_to_nova_cache("seeded", "raw", &data).await;
    let entry = host.nova.entry(&id);

    // Release 0.2.0 leaves the directories open, and libvirt gives a file to the user of its guests.
    host.edge.stop().await;
    let directories = [".glimpse", "_base"].map(|name| host.nova.instances().join(name));
    for directory in &directories {
        rustix::fs::removexattr(directory, "system.posix_acl_access").unwrap();
        open_to_all(directory);
    }
    chown(&entry, Some(4242), Some(4242)).unwrap();
    assert_reads(STRANGER, &entry, &data).await;

    host.edge.restart().await;
    eventually("the cache is closed", async || {
        (!cat_as(STRANGER, &entry).await.status.success()).then_some(())
    })
    .await;
    assert_reads(4242, &entry, &data).await;
    let mut seeds = fs::read_dir(host.own_directory("seeds")).unwrap();
    assert_refused(&seeds.next().unwrap().unwrap().path()).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn qemu_is_admitted_by_its_account_and_by_libvirts_directory() {
    // The edge sees this directory and this file as /run/libvirt and /etc/passwd, in a mount namespace of its own.
    let outside = tempfile::tempdir().unwrap();
    let libvirt = outside.path().join("libvirt");
    fs::create_dir(&libvirt).unwrap();
    let accounts = "root:x:0:0::/root:/bin/sh\nqemu:x:4107:4107::/:/sbin/nologin\n";
    fs::write(outside.path().join("passwd"), accounts).unwrap();
    let script = format!(
        "cd {}; mount -t tmpfs tmpfs /run; mkdir /run/libvirt; mount --bind libvirt /run/libvirt; \
         mount --bind passwd /etc/passwd; cd \"$OLDPWD\"; exec \"$@\"",
        outside.path().display()
    );
    let setup = Setup::on_disk().wrapped_in(&["unshare", "--mount", "sh", "-ec", &script, "sh"]);
    let host = start_host(setup).await;
    let data = random_bytes(MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let entry = host.nova.entry(&id);
    assert_reads(4107, &entry, &data).await;
    assert!(!cat_as(4242, &entry).await.status.success());

    // libvirt starts with another user in its qemu.conf.
    fs::create_dir_all(libvirt.join("qemu/dbus")).unwrap();
    chown(libvirt.join("qemu/dbus"), Some(4242), Some(4242)).unwrap();
    eventually("the new user is admitted", async || {
        (cat_as(4242, &entry).await.stdout == data).then_some(())
    })
    .await;
    assert_refused(&entry).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_public_images_are_offered_if_the_cache_cannot_be_closed() {
    let upstream = Node::start().await;
    let client = upstream.client();
    let public = json!({"visibility": "public"});
    let public = client.create_active(public, "public").await;
    let private = json!({"visibility": "private"});
    let private = client.create_active(private, "private").await;

    // As with systemd's PrivateUsers=, the edge cannot name another user here.
    let nova = Compute::new(true);
    let rules = "rules = [{ mode = 'seed', visibility = ['public', 'private'] }]";
    let edge = edge_setup(Setup::new(), &nova, rules)
        .set("edge.upstream", format!("http://{}", upstream.address()))
        .wrapped_in(&["unshare", "--map-root-user"])
        .start()
        .await;
    eventually("the status has the reason", async || {
        let shown = edge.command(&["edge", "status", "-o", "json"]).await.stdout;
        (shown.contains("cannot close") && nova.entry(&public).exists()).then_some(())
    })
    .await;
    assert!(!nova.entry(&private).exists());

    open_to_all(nova.instances());
    assert_reads(QEMU, &nova.entry(&public), &Bytes::from("public")).await;
}
