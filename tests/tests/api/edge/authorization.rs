//! Tests that the upstream decides which callers may download an image, even if the edge has it cached.

use futures_util::future::join_all;
use glimpse_tests::{Persona, eventually, random_bytes};
use serde_json::json;

use super::{
    UpstreamNode, edge_setup,
    mock_upstream::{MockUpstream, build_response, correct_response, record},
    owner, wait_for_download_status,
};

#[tokio::test]
async fn a_held_image_is_refused_as_the_upstream_refuses_it() {
    for upstream in [
        UpstreamNode::start().await,
        UpstreamNode::without_chunk_api().await,
    ] {
        let edge = upstream.edge().start().await;
        let (id, _) = upstream.image(1000, 1).await;
        owner(&edge).download(&id).await.expect(200);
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
        owner(&upstream.node).share(&id, "other").await.expect(200);
        edge.client_of(&Persona::member("other"))
            .download(&id)
            .await
            .expect(200);
    }
}

#[tokio::test]
async fn one_question_serves_all_requests_of_a_token_and_no_token_is_written_down() {
    let data = random_bytes(1000, 2);
    let mock = MockUpstream::start(move |head| {
        if head.contains("x-auth-token: a-secret") {
            correct_response(head, &record(&data), &data)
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
    let saved = std::fs::read_to_string(edge.data().join("edge/RIGHTS")).unwrap();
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
        let (id, _) = upstream.image(1000, 3).await;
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
async fn a_revocation_takes_effect_when_the_upstreams_word_is_too_old() {
    let upstream = UpstreamNode::without_chunk_api().await;
    assert_revocations_propagate(
        &upstream,
        &upstream.edge().set("edge.right_ttl", "200ms").start().await,
    )
    .await;
}

#[tokio::test]
async fn a_glimpse_upstream_tells_of_a_revocation_long_before_that() {
    let upstream = UpstreamNode::start().await;
    let edge = upstream.edge().start().await;
    assert_revocations_propagate(&upstream, &edge).await;
    assert!(edge.metric("edge_invalidations_total").await >= 4.0);
}

#[tokio::test]
async fn a_revocation_through_the_edge_takes_effect_at_once_in_any_spelling() {
    let upstream = UpstreamNode::without_chunk_api().await;
    let edge = upstream.edge().start().await;
    let (id, _) = upstream.image(1000, 4).await;
    owner(&edge).download(&id).await.expect(200);
    let path = format!(
        "/v2.1/images/{}/actions/deactivate",
        id.to_uppercase().replace('-', "%2D")
    );
    edge.client_of(&Persona::admin())
        .call("POST", &path)
        .send()
        .await
        .expect(204);
    owner(&edge).download(&id).await.expect(403);
}

#[tokio::test]
async fn an_id_that_is_used_again_never_gives_the_bytes_of_before() {
    let (old, new) = (random_bytes(1000, 5), random_bytes(1000, 6));
    let first = old.clone();
    let second = new.clone();
    let mock = MockUpstream::start(move |head| {
        // The second owner's image even claims the first image's hash.
        let mut record = record(&first);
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
    eventually("a mismatch", || async {
        (edge.metric("edge_mismatches_total").await == 1.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn to_name_anothers_image_in_a_write_does_not_end_the_rights_to_it() {
    let upstream = UpstreamNode::without_chunk_api().await;
    let edge = upstream.edge().start().await;
    let (id, _) = upstream.image(1000, 7).await;
    let other = edge.client_of(&Persona::member("other"));
    owner(&edge).download(&id).await.expect(200);
    other
        .tag(&other.create_queued(json!({})).await, &id)
        .await
        .expect(204);
    owner(&edge).download(&id).await.expect(200);
    assert_eq!(edge.metric("edge_right_questions_total").await, 1.0);
}

#[tokio::test]
async fn what_an_edge_asks_for_all_has_nothing_of_a_caller_that_a_server_would_stumble_over() {
    let data = random_bytes(1000, 8);
    let mock = MockUpstream::start(move |head| correct_response(head, &record(&data), &data)).await;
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
