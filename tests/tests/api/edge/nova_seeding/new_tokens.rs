//! Tests what an offline edge gives to a token that it has not seen before, as Nova has for most boots.

use std::fs;

use glimpse_tests::{Client, Node, Setup, eventually, wait_until};
use serde_json::json;

use super::{Instances, UpstreamNode, public_attributes, start_upstream};
use crate::auth::keystone::{MockKeystone, client_with_new_token, token_body};

const MEMBER: &[&str] = &["member", "reader"];
const ADMIN: &[&str] = &["admin", "member", "reader"];

/// Lets only admins read properties that end in `secret`.
const PROTECTIONS: &str = "[secret$]\ncreate = admin\nread = admin\nupdate = admin\ndelete = admin\n\
                           [.*]\ncreate = @\nread = @\nupdate = @\ndelete = @\n";

fn verifying_edge(keystone: &MockKeystone, upstream: &UpstreamNode) -> Setup {
    keystone
        .setup()
        .set("edge.upstream", upstream.link.url())
        .set("edge.health_interval", "50ms")
        .set("edge.health_timeout", "1m")
        .set("edge.authorization_ttl", "1ms")
}

/// Returns a client with a new token. Keystone gives these roles to all tokens that it validates from here on.
fn log_in(keystone: &MockKeystone, edge: &Node, roles: &[&str]) -> Client {
    let roles = Vec::from_iter(roles.iter().map(|name| json!({"id": name, "name": name})));
    keystone.respond_with("200 OK", &token_body(json!({"roles": roles})).to_string());
    client_with_new_token(edge)
}

async fn wait_for_authorizations(edge: &Node, count: f64) {
    edge.wait_for_metric("edge_rights", |value| value == count)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_grace_starts_at_link_loss() {
    let keystone = MockKeystone::start().await;
    let (upstream, client, _) = start_upstream(Setup::new()).await;
    let kept = client.create_active(public_attributes(), "kept").await;
    let revoked = client.create_active(public_attributes(), "revoked").await;
    let edge = verifying_edge(&keystone, &upstream)
        .set("edge.offline_grace", "20s")
        .start()
        .await;
    let first = log_in(&keystone, &edge, MEMBER);
    first.download(&kept).await.expect(200);
    first.download(&revoked).await.expect(200);
    // Each image has the client's authorization, which expires, and one that the change events renew.
    wait_for_authorizations(&edge, 4.0).await;
    wait_for_authorizations(&edge, 2.0).await;
    client.post_action(&revoked, "deactivate").await.expect(204);
    edge.wait_for_metric("edge_invalidations_total", |value| value > 0.0)
        .await;
    upstream.cut_link(&edge).await;
    let second = log_in(&keystone, &edge, MEMBER);
    second.show(&kept).await.expect(200);
    second.show(&revoked).await.expect(503);
    wait_until("the grace ends", async || {
        second.show(&kept).await.status == 503
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_keeps_nova_cached_images_authorized_by_polling() {
    let keystone = MockKeystone::start().await;
    let (upstream, client, _) = start_upstream(Setup::new().set("api.chunks", false)).await;
    let kept = client.create_active(public_attributes(), "data").await;
    let deleted = client.create_active(public_attributes(), "data").await;
    let absent = client.create_active(public_attributes(), "data").await;
    let nova = Instances::new();
    for id in [&kept, &deleted] {
        fs::write(nova.entry(id), "data").unwrap();
    }
    let edge = verifying_edge(&keystone, &upstream)
        .set("edge.nova.instances_path", nova.0.path().to_str().unwrap())
        .set("edge.nova.nova_config", "")
        .set("edge.nova.poll_interval", "50ms")
        .start()
        .await;
    wait_for_authorizations(&edge, 2.0).await;
    client.remove(&deleted).await.expect(204);
    wait_for_authorizations(&edge, 1.0).await;
    upstream.cut_link(&edge).await;
    let member = log_in(&keystone, &edge, MEMBER);
    assert_eq!(member.record(&kept).await, client.show(&kept).await.json());
    member.show(&deleted).await.expect(503);
    member.show(&absent).await.expect(503);
}

#[tokio::test(flavor = "multi_thread")]
async fn offline_image_record_equals_online_one_or_fails() {
    let keystone = MockKeystone::start().await;
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("protections.conf");
    fs::write(&path, PROTECTIONS).unwrap();
    let protect = |setup: Setup| setup.set("auth.property_protection_file", path.to_str().unwrap());
    let plain = UpstreamNode::from_setup(keystone.setup()).await;
    let protecting = UpstreamNode::from_setup(protect(keystone.setup())).await;
    let open_path = folder.path().join("open.conf");
    fs::write(&open_path, PROTECTIONS.replace("read = admin", "read = @")).unwrap();
    let read_by_all = UpstreamNode::from_setup(
        keystone
            .setup()
            .set("auth.property_protection_file", open_path.to_str().unwrap()),
    )
    .await;
    let locating =
        UpstreamNode::from_setup(keystone.setup().set("api.show_image_direct_url", true)).await;
    let cases = [
        (
            &plain,
            false,
            "trait:HW_CPU_X86_AMD_SEV",
            ADMIN,
            MEMBER,
            200,
        ),
        (&plain, false, "custom", MEMBER, ADMIN, 200),
        (&plain, false, "custom", ADMIN, MEMBER, 200),
        (&read_by_all, false, "secret", MEMBER, ADMIN, 200),
        (&protecting, false, "secret", MEMBER, ADMIN, 503),
        (&protecting, false, "secret", MEMBER, MEMBER, 200),
        (&protecting, false, "hw_secret", ADMIN, MEMBER, 503),
        (&protecting, false, "secret", ADMIN, MEMBER, 503),
        (&protecting, true, "secret", ADMIN, MEMBER, 200),
        (&protecting, true, "secret", MEMBER, ADMIN, 503),
        (&locating, false, "os_distro", MEMBER, MEMBER, 200),
        (&locating, false, "os_distro", ADMIN, MEMBER, 503),
    ];
    for (row, (upstream, has_file, property, before, during, status)) in
        cases.into_iter().enumerate()
    {
        let mut attributes = public_attributes();
        attributes[property] = "required".into();
        let id = log_in(&keystone, &upstream.node, ADMIN)
            .create_active(attributes, "data")
            .await;
        let mut setup = verifying_edge(&keystone, upstream);
        if has_file {
            setup = protect(setup);
        }
        let edge = setup.start().await;
        // The edge waits only briefly for a client's roles, and asks again at the next authorization.
        let first = log_in(&keystone, &edge, before);
        eventually("the roles are saved", async || {
            first.download(&id).await.expect(200);
            let saved = fs::read_to_string(edge.data_dir().join("edge/RIGHTS")).ok()?;
            saved.contains("reader").then_some(())
        })
        .await;
        let online = log_in(&keystone, &edge, during).record(&id).await;
        upstream.cut_link(&edge).await;
        let second = log_in(&keystone, &edge, during);
        let offline = second.show(&id).await;
        assert_eq!(offline.status, status, "row {row}");
        if status == 200 {
            assert_eq!(offline.json(), online, "row {row}");
        }
        second.download(&id).await.expect(200);
        upstream.restore_link(&edge).await;
    }
}
