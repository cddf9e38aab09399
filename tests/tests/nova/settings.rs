//! Tests that Nova finds a link only while it can use one, and that its copies of links keep working.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use glimpse_tests::{Fault, Setup, random_bytes};
use tokio::task::spawn_blocking;

use crate::{
    host::{Host, MIB},
    lazy::{open, wait_for_reason},
};

/// Copies an image's link into an instance's directory, as `cp -r` does.
fn copy_link(host: &Host, id: &str) -> PathBuf {
    let directory = host.nova.instances().join("guest");
    fs::create_dir(&directory).unwrap();
    let copy = directory.join("kernel");
    symlink(fs::read_link(host.nova.entry(id)).unwrap(), &copy).unwrap();
    copy
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn edge_removes_unused_symlinks_when_stopped_or_offline() {
    let mut host = Host::start(true).await;
    let unused = host
        .upload_to_nova_cache("lazy", "raw", &random_bytes(MIB, 1))
        .await;
    let used = host
        .upload_to_nova_cache("lazy", "raw", &random_bytes(MIB, 2))
        .await;
    copy_link(&host, &used);

    assert!(host.edge.stop().await.success());
    assert!(!host.nova.entry(&unused).is_symlink());
    assert!(host.nova.entry(&used).is_symlink());
    host.edge.restart().await;
    host.wait_for_link(&unused, true).await;

    host.link.fail_after(Fault::Cut, 0);
    host.wait_for_link(&unused, false).await;
    host.wait_for_updates(10).await;
    assert!(host.nova.entry(&used).is_symlink());
    host.link.end_outage();
    host.wait_for_link(&unused, true).await;

    host.edge.kill();
    host.upstream.stop().await;
    host.upstream.configure("auth.mode", "trusted-headers");
    host.upstream.restart().await;
    host.edge.restart().await;
    host.edge.wait_for_log("401 Unauthorized").await;
    host.wait_for_link(&unused, false).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn copied_image_symlink_stays_readable_after_image_deletion() {
    let mut host = Host::start(true).await;
    let data = random_bytes(MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let copy = copy_link(&host, &id);
    let read = async || {
        let path = copy.clone();
        spawn_blocking(move || fs::read(path))
            .await
            .unwrap()
            .unwrap()
    };
    assert!(read().await == data);
    host.complete(&id, &data).await;
    host.upstream.client().remove(&id).await.expect(204);
    host.wait_for_updates(10).await;
    assert!(read().await == data);

    let download = host.nova.instances().join("download");
    fs::write(&download, &data).unwrap();
    fs::rename(download, host.nova.entry(&id)).unwrap();
    host.wait_for_updates(10).await;
    assert!(read().await == data);

    fs::remove_file(&copy).unwrap();
    host.wait_for_removal_of_files().await;
}

/// Starts a host whose edge sees AppArmor as enabled, with `profile` as that of the guests. Stage `host` has the real one.
async fn start_confined_host(profile: &str) -> Host {
    // The edge sees these files in a mount namespace of its own, which receives the view's mount.
    let script = format!(
        "mount -t tmpfs tmpfs /sys/module; mkdir -p /sys/module/apparmor/parameters /etc/apparmor.d; \
         echo Y >/sys/module/apparmor/parameters/enabled; \
         mount -t tmpfs tmpfs /etc/apparmor.d; mkdir /etc/apparmor.d/libvirt; \
         echo '{profile}' >/etc/apparmor.d/libvirt/TEMPLATE.qemu; exec \"$@\""
    );
    let setup = Setup::on_disk().wrapped_in(&["unshare", "--mount", "sh", "-ec", &script, "sh"]);
    Host::start_with_edge(setup, true).await
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn image_that_apparmor_would_refuse_is_left_to_nova() {
    let host = start_confined_host("deny /**/.glimpse/view/* r,").await;
    let id = host.upload("lazy", "raw", &random_bytes(MIB, 1)).await;
    wait_for_reason(&host, &id, "AppArmor").await;
    assert!(!host.nova.entry(&id).is_symlink());
    let found = host.edge.command(&["doctor", "nova"]).await;
    assert_eq!(found.code, Some(1));
    assert!(found.stdout.contains("remove the `deny` rule"), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs FUSE, qemu-io and root"]
async fn confined_host_replaces_a_link_only_once_qemu_has_opened_the_disk() {
    let mut host = start_confined_host("deny /** w,").await;
    let data = random_bytes(2 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let entry = host.nova.entry(&id);
    let disk = host.nova.instances().join("starting/disk");
    fs::create_dir(disk.parent().unwrap()).unwrap();
    let mut create = tokio::process::Command::new("qemu-img");
    create.args(["create", "-q", "-f", "qcow2", "-F", "raw", "-u", "-b"]);
    assert!(
        create
            .args([&entry, &disk])
            .arg("2M")
            .status()
            .await
            .unwrap()
            .success()
    );

    open(entry.clone()).await.unwrap();
    wait_for_reason(&host, &id, "a guest may be starting").await;
    // These updates take longer than the link would stay for a running guest.
    host.wait_for_updates(10).await;
    host.wait_for_updates(10).await;
    assert!(entry.is_symlink());

    let _guest = tokio::process::Command::new("qemu-io")
        .arg(&disk)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    host.complete(&id, &data).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn one_failed_image_listing_keeps_lazy_links() {
    let mut host = Host::start(true).await;
    let id = host
        .upload_to_nova_cache("lazy", "raw", &random_bytes(MIB, 1))
        .await;
    host.edge.kill();
    host.edge.configure("edge.nova.poll_interval", "1h");
    host.upstream.stop().await;
    host.upstream.configure("auth.mode", "trusted-headers");
    host.upstream.restart().await;
    host.edge.restart().await;
    // The edge logs this after the update that follows the listing.
    host.edge.wait_for_log("cannot list the images").await;
    assert!(host.nova.entry(&id).is_symlink());
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn kernel_boot_id_mismatch_prevents_lazy_links() {
    let script = "id=$(mktemp); printf %036d 0 >$id; \
                  mount --bind $id /proc/sys/kernel/random/boot_id; rm $id; exec \"$@\"";
    let setup = Setup::on_disk().wrapped_in(&["unshare", "--mount", "sh", "-ec", script, "sh"]);
    let host = Host::start_with_edge(setup, true).await;
    let id = host.upload("lazy", "raw", &random_bytes(MIB, 1)).await;
    wait_for_reason(&host, &id, "different boot IDs").await;
    assert!(!host.nova.entry(&id).is_symlink());
    let found = host.edge.command(&["doctor", "-o", "json"]).await.stdout;
    assert!(found.contains("random/boot_id"), "{found}");
}
