//! Tests for image members, through which an image is shared with other projects.

use glimpse_tests::{Client, Node, Persona, Setup};
use serde_json::{Value, json};

struct MemberClients {
    node: Node,
    owner: Client,
    member: Client,
    other: Client,
    admin: Client,
}

async fn start_clients() -> MemberClients {
    start_clients_with(Setup::trusted()).await
}

async fn start_clients_with(setup: Setup) -> MemberClients {
    let node = setup.start().await;
    MemberClients {
        owner: node.client_of(&Persona::member("alpha")),
        member: node.client_of(&Persona::member("beta")),
        other: node.client_of(&Persona::member("gamma")),
        admin: node.client_of(&Persona::admin()),
        node,
    }
}

#[tokio::test]
async fn new_image_member_has_pending_status() {
    let clients = start_clients().await;
    let id = clients
        .owner
        .create_queued(json!({"visibility": "shared"}))
        .await;
    let member = clients.owner.share(&id, "beta").await.expect(200).json();
    assert_eq!(member["member_id"], "beta");
    assert_eq!(member["image_id"], id);
    assert_eq!(member["status"], "pending");
    assert_eq!(member["schema"], "/v2/schemas/member");
    assert!(member["created_at"].as_str().unwrap().ends_with('Z'));
    assert_eq!(member["created_at"], member["updated_at"]);
    let path = format!("/v2/images/{id}/members/beta");
    assert_eq!(clients.owner.get_json(&path).await, member);
    assert_eq!(clients.member.get_json(&path).await, member);
}

#[tokio::test]
async fn malformed_or_duplicate_member_is_rejected() {
    let clients = start_clients().await;
    let id = clients
        .owner
        .create_queued(json!({"visibility": "shared"}))
        .await;
    let path = format!("/v2/images/{id}/members");
    for body in [
        json!({}),
        json!({"member": ""}),
        json!({"member": 7}),
        json!([]),
        json!("beta"),
        json!({"member": ["beta"]}),
        json!({"member": "x".repeat(256)}),
    ] {
        let response = clients.owner.post(&path, body.clone()).await;
        assert_eq!(response.status, 400, "{body}: {}", response.text());
    }
    clients.owner.share(&id, "beta").await.expect(200);
    clients.owner.share(&id, "beta").await.expect(409);
}

#[tokio::test]
async fn only_member_or_admin_sets_membership_status() {
    let clients = start_clients().await;
    let id = clients
        .owner
        .create_queued(json!({"visibility": "shared"}))
        .await;
    clients.owner.share(&id, "beta").await.expect(200);
    clients
        .owner
        .set_member_status(&id, "beta", "accepted")
        .await
        .expect(403);
    for status in ["accepted", "rejected", "pending"] {
        let member = clients
            .member
            .set_member_status(&id, "beta", status)
            .await
            .expect(200);
        assert_eq!(member.field("status"), status);
    }
    clients
        .admin
        .set_member_status(&id, "beta", "accepted")
        .await
        .expect(200);
    clients
        .other
        .set_member_status(&id, "beta", "accepted")
        .await
        .expect(404);
    clients
        .member
        .set_member_status(&id, "gamma", "accepted")
        .await
        .expect(404);
    let path = format!("/v2/images/{id}/members/beta");
    for body in [
        json!({}),
        json!({"status": "maybe"}),
        json!({"status": 7}),
        json!([]),
    ] {
        let response = clients.member.put(&path, body.clone()).await;
        assert_eq!(response.status, 400, "{body}: {}", response.text());
    }
}

#[tokio::test]
async fn member_sees_only_own_membership() {
    let clients = start_clients().await;
    let id = clients
        .owner
        .create_queued(json!({"visibility": "shared"}))
        .await;
    clients.owner.share(&id, "beta").await.expect(200);
    clients.owner.share(&id, "gamma").await.expect(200);
    let rows = async |client: &Client| {
        let list = client.get_json(&format!("/v2/images/{id}/members")).await;
        assert_eq!(list["schema"], "/v2/schemas/members");
        let mut rows: Vec<String> = list["members"]
            .as_array()
            .unwrap()
            .iter()
            .map(|row| row["member_id"].as_str().unwrap().to_owned())
            .collect();
        rows.sort();
        rows
    };
    assert_eq!(rows(&clients.owner).await, ["beta", "gamma"]);
    assert_eq!(rows(&clients.admin).await, ["beta", "gamma"]);
    assert_eq!(rows(&clients.member).await, ["beta"]);
    clients
        .member
        .get(&format!("/v2/images/{id}/members/gamma"))
        .await
        .expect(404);
    let stranger = clients.node.client_of(&Persona::member("delta"));
    stranger
        .get(&format!("/v2/images/{id}/members"))
        .await
        .expect(404);
}

#[tokio::test]
async fn only_owner_manages_members() {
    let clients = start_clients().await;
    let id = clients
        .owner
        .create_queued(json!({"visibility": "shared"}))
        .await;
    clients.owner.share(&id, "beta").await.expect(200);
    clients.member.share(&id, "gamma").await.expect(403);
    clients.other.share(&id, "gamma").await.expect(404);
    let path = format!("/v2/images/{id}/members/beta");
    clients.member.delete(&path).await.expect(403);
    clients.other.delete(&path).await.expect(404);
    clients.owner.delete(&path).await.expect(204);
    clients.owner.delete(&path).await.expect(404);
    clients.member.show(&id).await.expect(404);
}

#[tokio::test]
async fn members_survive_visibility_changes() {
    let clients = start_clients().await;
    let id = clients
        .owner
        .create_active(json!({"visibility": "shared"}), "data")
        .await;
    clients.owner.share(&id, "beta").await.expect(200);
    clients
        .member
        .set_member_status(&id, "beta", "accepted")
        .await
        .expect(200);
    let members = format!("/v2/images/{id}/members");
    for visibility in ["private", "community"] {
        clients
            .owner
            .replace(&id, "visibility", json!(visibility))
            .await
            .expect(200);
        clients.owner.get(&members).await.expect(403);
        clients.owner.share(&id, "gamma").await.expect(403);
    }
    clients
        .owner
        .replace(&id, "visibility", json!("private"))
        .await
        .expect(200);
    clients.member.show(&id).await.expect(404);
    clients
        .owner
        .replace(&id, "visibility", json!("shared"))
        .await
        .expect(200);
    clients.member.show(&id).await.expect(200);
    assert_eq!(
        clients.member.list("").await.expect(200).ids("images"),
        [id]
    );
}

#[tokio::test]
async fn member_quota_is_enforced() {
    let node = Setup::new()
        .set("limits.image_member_quota", 2)
        .start()
        .await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    client.share(&id, "a").await.expect(200);
    client.share(&id, "b").await.expect(200);
    client.share(&id, "c").await.expect(413);
    client
        .delete(&format!("/v2/images/{id}/members/a"))
        .await
        .expect(204);
    client.share(&id, "c").await.expect(200);
}

#[tokio::test]
async fn members_of_deleted_image_are_gone() {
    let clients = start_clients().await;
    let id = clients
        .owner
        .create_queued(json!({"visibility": "shared"}))
        .await;
    clients.owner.share(&id, "beta").await.expect(200);
    clients.owner.remove(&id).await.expect(204);
    clients
        .member
        .get(&format!("/v2/images/{id}/members/beta"))
        .await
        .expect(404);
    let list = clients
        .member
        .list("member_status=all")
        .await
        .expect(200)
        .json();
    assert_eq!(list["images"], Value::Array(Vec::new()));
}

#[tokio::test]
async fn member_update_requires_get_member_rule() {
    let clients =
        start_clients_with(Setup::trusted().with_policy("get_member: role:admin\n")).await;
    let id = clients
        .owner
        .create_queued(json!({"visibility": "shared"}))
        .await;
    clients.owner.share(&id, "beta").await.expect(200);
    for (client, status) in [
        (&clients.owner, 403),
        (&clients.member, 403),
        (&clients.other, 404),
    ] {
        for member in ["beta", "unknown"] {
            let path = format!("/v2/images/{id}/members/{member}");
            client.get(&path).await.expect(404);
            client
                .set_member_status(&id, member, "accepted")
                .await
                .expect(status);
            client.delete(&path).await.expect(status);
        }
    }
}

#[tokio::test]
async fn member_sees_no_other_members_under_any_policy() {
    for setup in [
        Setup::trusted().with_policy("get_member: '@'\nmodify_member: '@'\ndelete_member: '@'\n"),
        Setup::trusted().set("auth.enforce_new_defaults", false),
    ] {
        let clients = start_clients_with(setup).await;
        let id = clients
            .owner
            .create_queued(json!({"visibility": "shared"}))
            .await;
        clients.owner.share(&id, "beta").await.expect(200);
        clients.owner.share(&id, "gamma").await.expect(200);
        let members = format!("/v2/images/{id}/members");
        let list = clients.member.get_json(&members).await;
        assert_eq!(list["members"].as_array().unwrap().len(), 1);
        let other = format!("{members}/gamma");
        clients.member.get(&other).await.expect(404);
        clients
            .member
            .set_member_status(&id, "gamma", "accepted")
            .await
            .expect(404);
        clients.member.delete(&other).await.expect(404);
        clients
            .member
            .set_member_status(&id, "beta", "accepted")
            .await
            .expect(200);
    }
}
