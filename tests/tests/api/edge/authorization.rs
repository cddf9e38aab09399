//! Tests that the upstream decides which callers may download an image, even if the edge has it cached.

use futures_util::future::join_all;
use glimpse_tests::{Persona, random_bytes};
use serde_json::json;

use super::{
    UpstreamNode, edge_setup,
    mock_upstream::{MockUpstream, build_response, correct_response, image_record},
    owner_client, wait_for_download_status,
};

#[tokio::test]
async fn edge_denies_cached_image_when_upstream_denies() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let edge = upstream.edge_setup().start().await;
        let (id, _) = upstream.upload_image(1000, 1).await;
        owner_client(&edge).download(&id).await.expect(200);
        for (caller, status) in [
            (Some(Persona::member("other")), 404),
            (Some(Persona::reader("owner")), 403),
            (None, 401),
        ] {
            let client = |node: &glimpse_tests::Node| {
                caller
                    .as_ref()
                    .map_or(node.client(), |caller| node.client_of(caller))
            };
            let theirs = client(&upstream.node).download(&id).await.expect(status);
            for _ in 0..2 {
                assert_eq!(
                    client(&edge).download(&id).await.expect(status).body,
                    theirs.body
                );
            }
            for (method, rest) in [
                ("HEAD", "file"),
                ("GET", "glimpse/v1/manifest"),
                ("GET", "glimpse/v1/chunks?at=0"),
                ("POST", "glimpse/v1/prefetch"),
            ] {
                let response = client(&edge)
                    .call(method, &format!("/v2/images/{id}/{rest}"))
                    .send()
                    .await;
                assert!(
                    [status, 404].contains(&response.status),
                    "{rest}: {}",
                    response.status
                );
            }
        }
        // A cached denial does not block a caller who has since been granted access.
        owner_client(&upstream.node)
            .share(&id, "other")
            .await
            .expect(200);
        edge.client_of(&Persona::member("other"))
            .download(&id)
            .await
            .expect(200);
    }
}

#[tokio::test]
async fn authorization_is_cached_without_storing_token() {
    let data = random_bytes(1000, 2);
    let mock = MockUpstream::start(move |head| {
        if head.contains("x-auth-token: a-secret") {
            correct_response(head, &image_record(&data), &data)
        } else {
            build_response(401, "", b"")
        }
    })
    .await;
    let mut edge = edge_setup(&mock.url)
        .set("log.level", "debug")
        .start()
        .await;
    let client = edge.client().with_header("x-auth-token", "a-secret");
    let id = uuid::Uuid::new_v4().to_string();
    for _ in 0..2 {
        for response in join_all((0..16).map(|_| client.download(&id))).await {
            response.expect(200);
        }
    }
    assert_eq!(
        mock.requests()
            .iter()
            .filter(|head| head.contains("bytes=0-0"))
            .count(),
        1
    );
    edge.client()
        .with_header("x-auth-token", "another")
        .download(&id)
        .await
        .expect(401);
    client
        .with_header("connection", "x-auth-token")
        .download(&id)
        .await
        .expect(401);
    assert_eq!(edge.metric("edge_right_bound_seconds").await, 600.0);
    edge.stop().await;
    let saved = std::fs::read_to_string(edge.data_dir().join("edge/RIGHTS")).unwrap();
    assert!(
        saved.contains("caller") && !saved.contains("a-secret") && !edge.log().contains("a-secret")
    );
}

/// Revokes access in every possible way, directly at the upstream, and checks that each revocation takes effect at the
/// edge.
async fn assert_revocations_propagate(upstream: &UpstreamNode, edge: &glimpse_tests::Node) {
    let member = edge.client_of(&Persona::member("member"));
    let admin = upstream.admin();
    for (how, status) in [
        ("deactivate", 403),
        ("delete", 404),
        ("unshare", 404),
        ("hide", 404),
    ] {
        let (id, _) = upstream.upload_image(1000, 3).await;
        admin.share(&id, "member").await.expect(200);
        member.download(&id).await.expect(200);
        let done = match how {
            "deactivate" => admin.post_action(&id, how).await,
            "delete" => admin.remove(&id).await,
            "unshare" => {
                admin
                    .delete(&format!("/v2/images/{id}/members/member"))
                    .await
            }
            _ => admin.replace(&id, "visibility", json!("private")).await,
        };
        assert!(done.status < 300);
        wait_for_download_status(&member, &id, status).await;
    }
}

#[tokio::test]
async fn revocation_applies_after_authorization_ttl() {
    let upstream = UpstreamNode::without_chunk_api().await;
    assert_revocations_propagate(
        &upstream,
        &upstream
            .edge_setup()
            .set("edge.authorization_ttl", "200ms")
            .start()
            .await,
    )
    .await;
}

#[tokio::test]
async fn upstream_events_revoke_access_before_ttl() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge_setup().start().await;
    assert_revocations_propagate(&upstream, &edge).await;
    assert!(edge.metric("edge_invalidations_total").await >= 4.0);
}

#[tokio::test]
async fn revocation_through_edge_applies_immediately() {
    let upstream = UpstreamNode::without_chunk_api().await;
    let edge = upstream.edge_setup().start().await;
    let (id, _) = upstream.upload_image(1000, 4).await;
    owner_client(&edge).download(&id).await.expect(200);
    let path = format!(
        "/v2.1/images/{}/actions/deactivate",
        id.to_uppercase().replace('-', "%2D")
    );
    edge.client_of(&Persona::admin())
        .call("POST", &path)
        .send()
        .await
        .expect(204);
    owner_client(&edge).download(&id).await.expect(403);
}

#[tokio::test]
async fn reused_id_never_serves_old_data() {
    let (old, new) = (random_bytes(1000, 5), random_bytes(1000, 6));
    let first = old.clone();
    let second = new.clone();
    let mock = MockUpstream::start(move |head| {
        // The second owner's image even claims the first image's hash.
        let mut record = image_record(&first);
        let is_second = head.contains("x-auth-token: second");
        record["created_at"] = if is_second { "2026" } else { "2020" }.into();
        correct_response(head, &record, if is_second { &second } else { &first })
    })
    .await;
    let edge = edge_setup(&mock.url).start().await;
    let id = uuid::Uuid::new_v4().to_string();
    assert_eq!(edge.client().download(&id).await.body, old);
    edge.client()
        .with_header("x-auth-token", "second")
        .download(&id)
        .await
        .expect(502);
    edge.wait_for_metric("edge_mismatches_total", |value| value == 1.0)
        .await;
}

#[tokio::test]
async fn write_to_other_image_keeps_cached_authorizations() {
    let upstream = UpstreamNode::without_chunk_api().await;
    let edge = upstream.edge_setup().start().await;
    let (id, _) = upstream.upload_image(1000, 7).await;
    let other = edge.client_of(&Persona::member("other"));
    owner_client(&edge).download(&id).await.expect(200);
    other
        .tag(&other.create_queued(json!({})).await, &id)
        .await
        .expect(204);
    owner_client(&edge).download(&id).await.expect(200);
    assert_eq!(edge.metric("edge_right_questions_total").await, 1.0);
}

#[tokio::test]
async fn shared_fetches_omit_caller_specific_headers() {
    let data = random_bytes(1000, 8);
    let mock =
        MockUpstream::start(move |head| correct_response(head, &image_record(&data), &data)).await;
    let edge = edge_setup(&mock.url).start().await;
    let id = uuid::Uuid::new_v4().to_string();
    let long = "x".repeat(5000);
    for name in ["via", "x-openstack-request-id", "x-service-token"] {
        edge.client()
            .with_header(name, &long)
            .download(&id)
            .await
            .expect(200);
    }
    let own: Vec<_> = mock
        .requests()
        .into_iter()
        .filter(|head| head.contains("glimpse-edge"))
        .collect();
    assert!(
        !own.is_empty() && own.iter().all(|head| head.len() < 500),
        "{own:?}"
    );
}
