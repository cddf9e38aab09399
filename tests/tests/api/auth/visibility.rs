//! Tests which callers can see which images, for every combination of visibility and caller.

use glimpse_tests::{Client, Node, Persona, Setup};
use serde_json::json;

/// Returns the statuses that a caller gets for show and download, and whether the image is in the caller's default
/// listing.
async fn observed_access(client: &Client, id: &str) -> (u16, u16, bool) {
    let list = client.list_all("").await.contains(&id.to_owned());
    (
        client.show(id).await.status,
        client.download(id).await.status,
        list,
    )
}

async fn is_listed(client: &Client, id: &str, query: &str) -> bool {
    client.list_all(query).await.contains(&id.to_owned())
}

pub(crate) async fn start_with_clients() -> (Node, Client, Client, Client) {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let other = node.client_of(&Persona::member("beta"));
    let admin = node.client_of(&Persona::admin());
    (node, owner, other, admin)
}

#[tokio::test]
async fn private_image_needs_owner_or_admin() {
    let (_node, owner, other, admin) = start_with_clients().await;
    let id = owner
        .create_active(json!({"visibility": "private"}), "x")
        .await;
    assert_eq!(observed_access(&owner, &id).await, (200, 200, true));
    assert_eq!(observed_access(&other, &id).await, (404, 404, false));
    assert_eq!(observed_access(&admin, &id).await, (200, 200, true));
    assert!(!is_listed(&other, &id, "visibility=all").await);
    assert!(!is_listed(&other, &id, "visibility=private").await);
    assert!(is_listed(&owner, &id, "visibility=private").await);
}

#[tokio::test]
async fn public_image_is_visible_to_everyone() {
    let (_node, owner, other, admin) = start_with_clients().await;
    let id = admin
        .create_active(json!({"visibility": "public"}), "x")
        .await;
    assert_eq!(observed_access(&owner, &id).await, (200, 200, true));
    assert_eq!(observed_access(&other, &id).await, (200, 200, true));
    assert!(is_listed(&other, &id, "visibility=public").await);
    assert!(!is_listed(&other, &id, "visibility=shared").await);
}

#[tokio::test]
async fn others_list_community_image_only_with_visibility_filter() {
    let (_node, owner, other, _admin) = start_with_clients().await;
    let id = owner
        .create_active(json!({"visibility": "community"}), "x")
        .await;
    assert_eq!(observed_access(&owner, &id).await, (200, 200, true));
    assert_eq!(observed_access(&other, &id).await, (200, 200, false));
    assert!(is_listed(&other, &id, "visibility=community").await);
    assert!(is_listed(&other, &id, "visibility=all").await);
}

#[tokio::test]
async fn shared_image_is_visible_to_all_members() {
    let (node, owner, other, _admin) = start_with_clients().await;
    let id = owner
        .create_active(json!({"visibility": "shared"}), "x")
        .await;
    assert_eq!(observed_access(&owner, &id).await, (200, 200, true));
    assert_eq!(observed_access(&other, &id).await, (404, 404, false));
    owner.share(&id, "beta").await.expect(200);
    for (status, listed) in [("pending", false), ("accepted", true), ("rejected", false)] {
        other
            .set_member_status(&id, "beta", status)
            .await
            .expect(200);
        assert_eq!(
            observed_access(&other, &id).await,
            (200, 200, listed),
            "{status}"
        );
        for asked in ["pending", "accepted", "rejected"] {
            let query = format!("member_status={asked}");
            assert_eq!(
                is_listed(&other, &id, &query).await,
                asked == status,
                "{status} {query}"
            );
        }
        assert!(
            is_listed(&other, &id, "member_status=all").await,
            "{status}"
        );
        assert!(
            is_listed(&other, &id, "member_status=all&visibility=shared").await,
            "{status}"
        );
    }
    other.list("member_status=maybe").await.expect(400);
    // Access to a rejected image is logged.
    node.wait_for_log("downloading an image it rejected").await;
}

/// An image without an owner passes the lookup whatever its visibility. No caller is its owner, so the `get_image` rule
/// then requires a visibility that admits other projects.
#[tokio::test]
async fn ownerless_image_is_visible_unless_private() {
    let (node, _owner, other, admin) = start_with_clients().await;
    let nobody = node.client_of(&Persona::without_access("beta"));
    for (visibility, wanted) in [
        ("public", (200, 200, true)),
        ("shared", (200, 200, false)),
        ("community", (200, 200, false)),
        ("private", (404, 404, false)),
    ] {
        let id = admin
            .create_active(json!({"owner": null, "visibility": visibility}), "x")
            .await;
        assert_eq!(observed_access(&other, &id).await, wanted, "{visibility}");
        assert_eq!(observed_access(&admin, &id).await.0, 200, "{visibility}");
        nobody.show(&id).await.expect(404);
        let refusal = if wanted.0 == 200 { 403 } else { 404 };
        let renamed = other.replace(&id, "name", json!("mine")).await;
        renamed.expect(refusal);
        other.remove(&id).await.expect(refusal);
        other.share(&id, "beta").await.expect(refusal);
        let members = format!("/v2/images/{id}/members");
        if visibility != "shared" {
            other.get(&members).await.expect(refusal);
        }
    }
}

#[tokio::test]
async fn reader_can_show_but_not_download() {
    let (node, owner, _other, admin) = start_with_clients().await;
    let reader = node.client_of(&Persona::reader("alpha"));
    let id = owner
        .create_active(json!({"visibility": "private"}), "x")
        .await;
    assert_eq!(observed_access(&reader, &id).await, (200, 403, true));
    let public = admin
        .create_active(json!({"visibility": "public"}), "x")
        .await;
    assert_eq!(observed_access(&reader, &public).await, (200, 403, true));
    reader.range(&id, "bytes=0-0").await.expect(403);
    reader.upload(&id, "y").await.expect(403);
}

#[tokio::test]
async fn caller_without_role_sees_no_images() {
    let (node, owner, _other, admin) = start_with_clients().await;
    let nobody = node.client_of(&Persona::without_access("alpha"));
    let own = owner
        .create_active(json!({"visibility": "private"}), "x")
        .await;
    let public = admin
        .create_active(json!({"visibility": "public"}), "x")
        .await;
    for id in [own, public] {
        assert!(matches!(nobody.show(&id).await.status, 403 | 404));
        assert!(matches!(nobody.download(&id).await.status, 403 | 404));
    }
}

#[tokio::test]
async fn admin_lists_images_of_every_project() {
    let (_node, owner, other, admin) = start_with_clients().await;
    let a = owner.create_queued(json!({"visibility": "private"})).await;
    let b = other.create_queued(json!({"visibility": "shared"})).await;
    let mut all = admin.list_all("").await;
    all.sort();
    let mut wanted = vec![a.clone(), b];
    wanted.sort();
    assert_eq!(all, wanted);
    assert_eq!(admin.list_all("owner=alpha").await, [a]);
}

#[tokio::test]
async fn member_removal_revokes_access_immediately() {
    let (_node, owner, other, _admin) = start_with_clients().await;
    let id = owner
        .create_active(json!({"visibility": "shared"}), "secret")
        .await;
    owner.share(&id, "beta").await.expect(200);
    assert_eq!(other.download(&id).await.expect(200).text(), "secret");
    owner
        .delete(&format!("/v2/images/{id}/members/beta"))
        .await
        .expect(204);
    other.download(&id).await.expect(404);
    other.range(&id, "bytes=0-1").await.expect(404);
    owner
        .replace(&id, "visibility", json!("community"))
        .await
        .expect(200);
    assert_eq!(other.download(&id).await.expect(200).text(), "secret");
    owner
        .replace(&id, "visibility", json!("private"))
        .await
        .expect(200);
    other.download(&id).await.expect(404);
}
