//! Which tenants' images an edge without rules offers, depending on its login.

use glimpse_tests::{Persona, random_bytes};
use serde_json::json;

use crate::{gateway::Site, host::MIB, lazy::read};

/// Returns a site whose edge is stopped and has no rules. It polls so rarely that only the change stream can tell it
/// of a new image.
async fn prepare_site(roles: &[&str]) -> Site {
    let mut site = Site::start().await;
    site.gateway.lock().persona = Some(Persona::new("hosts", roles));

    let edge = &mut site.host.edge;
    edge.stop().await;
    edge.configure("edge.nova.images", Vec::<toml::Value>::new());
    edge.configure("edge.nova.poll_interval", "1h");
    site
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn image_host_boots_a_tenants_image_that_is_deleted_at_once() {
    let mut site = prepare_site(&["image-host"]).await;
    let signed = json!({"owner": "tenant", "visibility": "private", "img_signature": "c2ln"});
    let signed = site.admin.create_active(signed, "data").await;
    site.host.edge.restart().await;

    for (seed, visibility) in (1..).zip(["public", "community", "shared", "private"]) {
        let disk = random_bytes(6 * MIB, seed);
        let attributes = json!({"owner": "tenant", "visibility": visibility});
        let id = site.admin.create_active(attributes, disk.clone()).await;
        site.host.wait_for_link(&id, true).await;
        site.wait_for_entry(&id).await;

        let file = site.boot(&id).await.unwrap();
        assert!(site.host.nova.entry(&id).is_symlink(), "{visibility}");
        site.admin.remove(&id).await.expect(204);
        let found = read(&file, 0, disk.len()).await.unwrap().unwrap();
        assert!(found == disk, "{visibility}");
    }
    assert!(!site.host.nova.entry(&signed).is_symlink());
}

#[tokio::test]
#[ignore = "needs FUSE and root"]
async fn other_logins_offer_only_public_images() {
    for roles in [["member", "reader"], ["admin", "reader"]] {
        let mut site = prepare_site(&roles).await;
        let mut ids = Vec::new();
        for visibility in ["community", "shared", "private", "public"] {
            let attributes = json!({"owner": "hosts", "visibility": visibility});
            let disk = random_bytes(4096, 1);
            ids.push(site.admin.create_active(attributes, disk).await);
        }
        site.host.edge.restart().await;

        // The first listing has all four images, so the others would be offered together with the public one.
        site.host.wait_for_link(&ids.pop().unwrap(), true).await;
        let status = ["edge", "status", "-o", "json"];
        let status = site.host.edge.command(&status).await.stdout;
        for id in ids {
            assert!(!site.host.nova.entry(&id).is_symlink(), "{roles:?}");
            assert!(!status.contains(&id), "{status}");
        }
    }
}
