//! Tests whose holds are still renewed once their project may no longer download the image.

use glimpse_tests::{Node, Persona, Setup, wait_until};
use serde_json::json;

use super::{
    MIB, acquire_hold, assert_held_chunk, call_lease, create_public, eager_reaper, held_chunk,
    request_own_hold, start_each, wait_for_removal,
};

/// Tries both ways to renew a hold, and returns true if it still gives access to the data.
async fn renew_and_read(node: &Node, id: &str, token: &str) -> bool {
    call_lease(node, "PUT", id, token).await;
    held_chunk(node, id, token, 0).await.status == 200
}

#[tokio::test]
async fn members_hold_ends_with_its_term_after_any_loss_of_access() {
    let setup = eager_reaper()
        .set("api.hold_ttl", "10s")
        .with_policy("download_image: \"not 'paid':%(name)s\"");
    let node = setup.start().await;
    let owner = node.client_of(&Persona::member("owner"));
    let partner = node.client_of(&Persona::member("partner"));

    let mut ids = Vec::new();
    for _ in 0..6 {
        let attributes = json!({"name": "free", "visibility": "shared"});
        let id = owner.create_active(attributes, "data").await;
        owner.share(&id, "partner").await.expect(200);
        ids.push(id);
    }
    let [kept, deleted, unshared, private, deactivated, denied] = &ids[..] else {
        unreachable!()
    };
    let mut holds = Vec::new();
    for id in &ids {
        let own = "a".repeat(64);
        let grant = request_own_hold(&partner, id, &own, "").await.expect(200);
        assert_eq!(grant.json()["needs_access"], true);
        holds.extend([(id, own), (id, acquire_hold(&partner, id).await)]);
    }

    owner.remove(deleted).await.expect(204);
    let membership = format!("/v2/images/{unshared}/members/partner");
    owner.delete(&membership).await.expect(204);
    let replaced = owner.replace(private, "visibility", json!("private")).await;
    replaced.expect(200);
    owner
        .post_action(deactivated, "deactivate")
        .await
        .expect(204);
    owner
        .replace(denied, "name", json!("paid"))
        .await
        .expect(200);
    for (id, token) in &holds {
        assert!(renew_and_read(&node, id, token).await);
    }

    // The holds on the first image would have expired before the others.
    wait_until("only the holds with access are left", async || {
        let mut left = Vec::new();
        for (id, token) in &holds {
            if renew_and_read(&node, id, token).await {
                left.push(*id);
            }
        }
        left == [kept, kept]
    })
    .await;
    wait_for_removal(&node, deleted).await;
}

#[tokio::test]
async fn member_does_not_get_the_shared_hold_of_a_host() {
    let node = eager_reaper().start().await;
    let (id, _) = create_public(&node.client_of(&Persona::admin()), 1).await;
    let host = node.client_of(&Persona::new("hosts", &["image-host"]));
    let member = node.client_of(&Persona::member("hosts"));
    let token = acquire_hold(&host, &id).await;
    assert_ne!(acquire_hold(&member, &id).await, token);
    assert_eq!(acquire_hold(&host, &id).await, token);
}

/// A node without authentication stores a hold as release 0.3.0 does, without the holder's roles.
#[tokio::test]
async fn hold_without_recorded_roles_stays_renewable() {
    let setup = eager_reaper().set("auth.mode", "none");
    let mut node = setup.set("api.hold_ttl", "30s").start().await;
    let (id, data) = node.client().create_random(MIB, 1).await;
    let token = acquire_hold(&node.client(), &id).await;
    node.client().remove(&id).await.expect(204);

    node.stop().await;
    node.configure("auth.mode", "trusted-headers");
    node.configure("api.hold_ttl", "1h");
    node.restart().await;
    let grant = call_lease(&node, "PUT", &id, &token).await.expect(200);
    assert!(grant.json()["expires_in"].as_u64().unwrap() > 3000);
    assert_held_chunk(&node, &id, &token, &data, 0).await;
}

#[tokio::test]
async fn renewals_on_other_nodes_do_not_bring_back_an_ended_hold() {
    // Each node has a longer term than the one before, so it renews a hold that the first has just granted.
    let terms = std::sync::Mutex::new(vec!["100h", "10h", "1h"]);
    let setup = || Setup::new().set("api.hold_ttl", terms.lock().unwrap().pop().unwrap());
    let nodes = start_each(3, setup).await;
    let (client, admin) = (nodes[0].client(), nodes[0].admin());
    let id = client.create_active(json!({}), "data").await;
    let end = format!("/holds/{id}/end");

    for _ in 0..20 {
        let token = acquire_hold(&client, &id).await;
        let (_, _, ended) = tokio::join!(
            call_lease(&nodes[1], "PUT", &id, &token),
            call_lease(&nodes[2], "PUT", &id, &token),
            admin.call("POST", &end).send(),
        );
        ended.expect(200);
        held_chunk(&nodes[0], &id, &token, 0).await.expect(403);
    }
}
