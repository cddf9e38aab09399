//! Tests that an image is lazy only if it is verified and held, and that its hold lasts exactly as long as it is needed.

use std::{fs, sync::Arc};

use bytes::Bytes;
use glimpse_tests::{Node, Origin, Persona, Random, Setup, eventually, random_bytes};
use serde_json::json;

use crate::{
    gateway::Site,
    host::{Host, MIB},
    lazy::{
        assert_block, assert_not_offered, host_without_completion, open, overwrite, read,
        reconfigure_edge, reconfigure_upstream, set_rules, wait_for_reason,
    },
};

async fn is_held(node: &Node, id: &str) -> bool {
    node.command_ok(&["hold", "list"]).await.contains(id)
}

async fn wait_for_hold(node: &Node, id: &str, exists: bool) {
    eventually("the hold is taken or ends", async || {
        (is_held(node, id).await == exists).then_some(())
    })
    .await;
}

async fn assert_whole_disk(file: &Arc<fs::File>, data: &Bytes) {
    assert!(read(file, 0, data.len()).await.unwrap().unwrap() == *data);
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn hold_lasts_from_the_lookup_until_the_copy_is_complete() {
    let mut host = Host::start(true).await;
    let data = random_bytes(8 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    assert!(!is_held(&host.upstream, &id).await);
    assert!(host.nova_finds(&id).await);
    assert!(is_held(&host.upstream, &id).await);

    let _file = open(host.nova.entry(&id)).await.unwrap();
    host.complete(&id, &data).await;
    wait_for_hold(&host.upstream, &id, false).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn deletion_frees_the_data_of_an_image_that_was_only_looked_up() {
    let host = Host::start(true).await;
    let id = host
        .upload_to_nova_cache("lazy", "raw", &random_bytes(4 * MIB, 1))
        .await;
    assert!(host.nova_finds(&id).await);
    host.upstream.client().remove(&id).await.expect(204);
    host.upstream.wait_for_file_count(0).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn hold_on_deleted_image_outlasts_its_ttl() {
    let mut host = host_without_completion().await;
    reconfigure_upstream(&mut host, "api.hold_ttl", "5s").await;
    let data = random_bytes(16 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();
    let client = host.upstream.client();
    client.remove(&id).await.expect(204);

    // A later hold that nobody renews shows when the time is over.
    let other = client.create_active(json!({}), "data").await;
    let path = format!("/v2/images/{other}/glimpse/v1/hold");
    client.call("POST", &path).send().await.expect(200);
    client.remove(&other).await.expect(204);
    wait_for_hold(&host.upstream, &other, false).await;
    assert!(is_held(&host.upstream, &id).await);
    assert_block(&file, &data, 12 * MIB).await;
    assert_whole_disk(&file, &data).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn host_keeps_a_deleted_community_image_until_the_copy_is_complete() {
    let mut site = Site::start().await;
    set_rules(&mut site.host, "[{ visibility = ['community'] }]").await;

    let owner = site.host.upstream.client_of(&Persona::member("tenant"));
    let data = random_bytes(16 * MIB, 1);
    let id = owner
        .create_active(json!({"visibility": "community"}), data.clone())
        .await;
    site.wait_for_entry(&id).await;
    let file = site.boot(&id).await.unwrap();
    owner.remove(&id).await.expect(204);
    assert_block(&file, &data, 12 * MIB).await;
    assert_eq!(site.host.upstream.stored_files().len(), 1);

    reconfigure_edge(&mut site.host, "edge.nova.completion_delay", "0s").await;
    site.host.upstream.wait_for_file_count(0).await;
    assert_whole_disk(&file, &data).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn host_with_a_members_login_completes_an_image_at_once() {
    let mut site = Site::prepare(&[]).await;
    site.gateway.lock().persona = Some(Persona::member("hosts"));
    site.host.edge.restart().await;
    let (id, disk) = site.publish("raw", &mut Random::new(1)).await;
    site.wait_for_entry(&id).await;

    // Nothing but the kind of hold ends the site's completion delay.
    let file = site.boot(&id).await.unwrap();
    site.host.complete(&id, &disk).await;
    site.admin.remove(&id).await.expect(204);
    site.host.upstream.wait_for_file_count(0).await;
    assert_whole_disk(&file, &disk).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn guest_keeps_its_disk_after_a_restore_from_before_the_upload() {
    let mut host = host_without_completion().await;
    let backup = host.upstream.folder().join("backup");
    let backup = backup.to_str().unwrap();
    host.upstream.command_ok(&["backup", backup]).await;
    let data = random_bytes(16 * MIB, 1);
    let id = host.upload_to_nova_cache("lazy", "raw", &data).await;
    let file = open(host.nova.entry(&id)).await.unwrap();

    let upstream = &mut host.upstream;
    upstream.stop().await;
    fs::remove_dir_all(upstream.data_dir()).unwrap();
    upstream.command_ok(&["restore", backup]).await;
    upstream.restart().await;
    upstream.client().show(&id).await.expect(404);

    assert_block(&file, &data, 12 * MIB).await;
    assert!(is_held(&host.upstream, &id).await);
    host.upstream.command_ok(&["restore", "--confirm"]).await;
    assert_whole_disk(&file, &data).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn damaged_image_behind_glance_is_left_to_nova() {
    let mut site = Site::start().await;
    site.host.edge.stop().await;
    site.gateway.lock().is_glance = true;
    let attributes = json!({"name": "lazy", "visibility": "public"});
    let id = site
        .admin
        .create_active(attributes, random_bytes(8 * MIB, 1))
        .await;
    overwrite(
        &site.host.upstream.store_dir().join(&id),
        2 * MIB as u64,
        b"wrong bytes",
    );
    site.host.edge.restart().await;

    wait_for_reason(&site.host, &id, "could get wrong data").await;
    assert_not_offered(&site.host, &id).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn offer_ends_when_glance_takes_the_place_of_the_upstream() {
    let site = Site::start().await;
    let attributes = json!({"name": "lazy", "visibility": "public"});
    let id = site
        .admin
        .create_active(attributes, random_bytes(8 * MIB, 1))
        .await;
    site.host.wait_for_link(&id, true).await;

    site.gateway.lock().is_glance = true;
    assert!(!site.host.nova_finds(&id).await);
    wait_for_reason(&site.host, &id, "could get wrong data").await;
    assert_not_offered(&site.host, &id).await;
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn image_that_is_only_on_a_web_server_is_left_to_nova() {
    let origin = Origin::start().await;
    origin.put("image", random_bytes(8 * MIB, 1));
    let upstream = Setup::new().http_store("web").start().await;
    let client = upstream.client();
    let id = client
        .create_queued(json!({"name": "lazy", "visibility": "public"}))
        .await;
    // Once the task has hashed the image, it lacks only the certainty that its data stays.
    let path = format!("/v2/images/{id}/locations");
    let location = json!({"url": origin.url("image")});
    client.post(&path, location).await.expect(202);
    assert_eq!(client.wait_for_task(&id).await["status"], "success");

    let mut host = Host::start(true).await;
    let url = format!("http://{}", upstream.address());
    reconfigure_edge(&mut host, "edge.upstream", url).await;
    host.wait_for_link(&id, true).await;
    assert!(!host.nova_finds(&id).await);
    wait_for_reason(&host, &id, "on a web server").await;
    assert_not_offered(&host, &id).await;
}
