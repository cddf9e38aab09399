//! What a running guest and the operator see while the upstream, or something in front of it, refuses an image.

use std::{fs::File, sync::Arc};

use bytes::Bytes;
use glimpse_tests::{Persona, Random, eventually};

use crate::{
    gateway::Site,
    host::MIB,
    lazy::{assert_block, assert_not_offered, open, read, simulate_reboot},
};

const METRIC: &str = "edge_nova_affected_instances";

/// Returns a site with a guest on a held image, and that image's ID, disk and open entry.
async fn start_guest(format: &str) -> (Site, String, Bytes, Arc<File>) {
    let site = Site::start().await;
    let (id, disk) = site.publish(format, &mut Random::new(1)).await;
    site.wait_for_entry(&id).await;
    let file = site.boot(&id).await.unwrap();
    (site, id, disk, file)
}

/// Waits until the metric has the image's instance in `state`, and checks that the doctor and the status name it.
async fn assert_reported(site: &Site, id: &str, state: &str) {
    let edge = &site.host.edge;
    let series = format!("{METRIC}{{server=\"on-{id}\",state=\"{state}\"}} 1");
    eventually(&series, async || {
        edge.admin()
            .get("/metrics")
            .await
            .text()
            .contains(&series)
            .then_some(())
    })
    .await;
    for command in [["doctor", "nova"], ["edge", "status"]] {
        let shown = edge.command(&command).await.stdout;
        assert!(shown.contains(&format!("instance on-{id}")), "{shown}");
    }
}

async fn wait_until_nothing_is_reported(site: &Site) {
    eventually("no instance is reported", async || {
        let metrics = site.host.edge.admin().get("/metrics").await.text();
        (!metrics.contains(&format!("{METRIC}{{server="))).then_some(())
    })
    .await;
}

/// Ends the hold as an operator would, and keeps the edge from taking it again.
async fn end_hold(site: &Site, id: &str) {
    site.gateway.lock().without_hold.insert(id.to_owned());
    site.host.upstream.command_ok(&["hold", "end", id]).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn read_waits_while_proxy_refuses_everything() {
    let check = async |status: u16| {
        let (site, id, disk, file) = start_guest("raw").await;
        site.gateway.lock().failure = Some(status);
        let reading = read(&file, 0, disk.len());
        assert_reported(&site, &id, "waiting").await;

        site.gateway.lock().failure = None;
        assert!(reading.await.unwrap().unwrap() == disk);
        wait_until_nothing_is_reported(&site).await;
    };
    tokio::join!(check(404), check(401), check(200));
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn read_without_hold_waits_for_unshared_image() {
    let (mut site, id, disk, file) = start_guest("raw").await;
    end_hold(&site, &id).await;
    site.gateway.lock().persona = Some(Persona::member("hosts"));
    site.set_visibility(&id, "private").await;
    site.wipe_edge();
    site.host.edge.restart().await;
    assert_reported(&site, &id, "refused").await;

    let reading = read(&file, 0, disk.len());
    assert_reported(&site, &id, "waiting").await;
    site.set_visibility(&id, "public").await;
    assert!(reading.await.unwrap().unwrap() == disk);
    wait_until_nothing_is_reported(&site).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn read_fails_only_when_deletion_is_confirmed() {
    let (site, id, _, file) = start_guest("raw").await;
    end_hold(&site, &id).await;
    site.gateway.lock().is_glance = true;
    site.admin.remove(&id).await.expect(204);
    let reading = read(&file, 4 * MIB, 4096);
    assert_reported(&site, &id, "waiting").await;

    site.gateway.lock().is_glance = false;
    assert_reported(&site, &id, "lost").await;
    assert!(reading.await.unwrap().is_err());
}

#[tokio::test]
#[ignore = "needs qemu-img, FUSE and root"]
async fn hold_survives_wiped_data_directory_and_reboot() {
    for format in ["raw", "qcow2"] {
        let (mut site, id, disk, file) = start_guest(format).await;
        drop(file);
        site.wipe_edge();
        simulate_reboot(&site.host.backing_file(&id));
        site.admin.remove(&id).await.expect(204);

        site.host.edge.restart().await;
        let file = open(site.host.nova.entry(&id)).await.unwrap();
        assert_block(&file, &disk, 4 * MIB).await;
        site.host.complete(&id, &disk).await;
    }
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn hold_serves_guest_while_password_is_refused() {
    let (site, _, disk, file) = start_guest("raw").await;
    let notes = site
        .host
        .edge
        .command_ok(&["doctor", "configuration"])
        .await;
    assert!(notes.contains("has a password"), "{notes}");

    site.gateway.lock().password += 1;
    site.host.edge.wait_for_log("cannot log in").await;
    let reading = read(&file, 0, disk.len());
    eventually("the read ends", async || {
        reading.is_finished().then_some(())
    })
    .await;
    assert!(reading.await.unwrap().unwrap() == disk);

    site.host.wait_for_updates(15).await;
    assert!(site.gateway.lock().refused_logins <= 3);

    site.write_password();
    let (id, _) = site.publish("raw", &mut Random::new(2)).await;
    site.wait_for_entry(&id).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn image_is_left_to_nova_until_it_can_be_held() {
    let mut site = Site::start().await;
    site.host.edge.stop().await;
    let (id, _) = site.publish("raw", &mut Random::new(1)).await;
    let (held, _) = site.publish("raw", &mut Random::new(2)).await;
    site.gateway.lock().without_hold.insert(id.clone());
    site.host.edge.restart().await;

    // The first listing has both images.
    site.wait_for_entry(&held).await;
    assert!(!site.host.nova_finds(&id).await);
    assert_not_offered(&site.host, &id).await;

    site.gateway.lock().without_hold.clear();
    site.wait_for_entry(&id).await;
    assert!(site.gateway.lock().held.contains_key(&id));
}

/// Returns a site with a stopped edge that has offered an image, and whose upstream has since become Glance. Also
/// returns the image's ID and disk.
async fn switch_to_glance() -> (Site, String, Bytes) {
    let mut site = Site::start().await;
    let (id, disk) = site.publish("raw", &mut Random::new(1)).await;
    site.wait_for_entry(&id).await;
    site.host.edge.stop().await;
    site.gateway.lock().is_glance = true;
    // The edge has no cached authorization for a new token.
    site.gateway.lock().password += 1;
    site.write_password();
    (site, id, disk)
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn image_known_from_glimpse_is_left_to_nova_behind_glance() {
    let (mut site, id, _) = switch_to_glance().await;
    site.host.edge.restart().await;

    assert!(!site.host.nova_finds(&id).await);
    assert_not_offered(&site.host, &id).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn image_fills_at_once_behind_glance_if_data_loss_is_allowed() {
    let (mut site, id, disk) = switch_to_glance().await;
    let edge = &mut site.host.edge;
    edge.configure("edge.nova.allow_guest_data_loss", true);
    edge.restart().await;

    site.wait_for_entry(&id).await;
    let _file = site.boot(&id).await.unwrap();
    site.host.complete(&id, &disk).await;
}
