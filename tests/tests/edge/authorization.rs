//! Tests authorization at an edge, with real tokens and each upstream's real policy.

use std::{process::Command, time::Duration};

use glimpse_tests::{Client, Keystone, Setup};
use serde_json::json;

use crate::{
    assert_downloads,
    cloud::{COLLEAGUE, Cloud, OUTSIDER, OWNER, READER, Upstream, shared_keystone, token},
    fresh_data, is_hit, warm_cache,
};

const AUTH_TTL: Duration = Duration::from_secs(1);

/// Returns the configuration for an edge with `auth.mode = "none"`.
fn unauthenticated_edge_setup(_: &Keystone) -> Setup {
    Setup::new().set("edge.authorization_ttl", format!("{}s", AUTH_TTL.as_secs()))
}

/// Returns the configuration for an edge that validates tokens with Keystone itself and does not cache the results.
fn keystone_edge_setup(keystone: &Keystone) -> Setup {
    keystone.setup().set("auth.keystone.token_cache_time", "0s")
}

/// Asserts that both a full download and a range request fail with the given status.
async fn assert_refused(client: &Client, id: &str, status: u16) {
    client.download(id).await.expect(status);
    client.range(id, "bytes=1-9").await.expect(status);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn foreign_private_image_returns_404() {
    Cloud::for_each_upstream(unauthenticated_edge_setup, async |cloud| {
        let (id, data) = cloud.upload_image("private").await;
        let (owner, stranger) = (cloud.login(OWNER).await, cloud.login(OUTSIDER).await);
        assert_refused(&stranger, &id, 404).await;

        assert!(!is_hit(&cloud.edge, &owner, &id, &data).await);
        let proof = match cloud.upstream {
            Upstream::Reference => "hash",
            Upstream::Glimpse => "chunks",
        };
        assert_eq!(warm_cache(&owner, &id, &data).await, proof);
        assert_refused(&stranger, &id, 404).await;
        stranger.show(&id).await.expect(404);
        let project = owner.show(&id).await.expect(200).field("owner");
        let forged = stranger
            .with_header("x-identity-status", "Confirmed")
            .with_header("x-roles", "admin")
            .with_header("x-project-id", &project);
        assert_refused(&forged, &id, 404).await;
        assert_refused(&cloud.edge.client(), &id, 401).await;
        assert_refused(&cloud.with_token("made-up"), &id, 401).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn reader_can_show_but_not_download() {
    Cloud::for_each_upstream(unauthenticated_edge_setup, async |cloud| {
        let (id, data) = cloud.upload_image("private").await;
        let reader = cloud.login(READER).await;
        assert_refused(&reader, &id, 403).await;
        warm_cache(&cloud.login(OWNER).await, &id, &data).await;
        reader.show(&id).await.expect(200);
        assert_refused(&reader, &id, 403).await;
        let colleague = cloud.login(COLLEAGUE).await;
        assert!(is_hit(&cloud.edge, &colleague, &id, &data).await);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn unavailable_image_gets_same_status_as_upstream() {
    Cloud::for_each_upstream(unauthenticated_edge_setup, async |cloud| {
        let owner = cloud.login(OWNER).await;
        let empty = owner.create_queued(json!({})).await;
        owner.download(&empty).await.expect(204);
        owner.upload(&empty, "").await.expect(204);
        let directly = cloud.upstream_client(&token(OWNER).await);
        let status = directly.download(&empty).await.status;
        assert_eq!(owner.download(&empty).await.expect(status).text(), "");

        let (id, data) = cloud.upload_image("private").await;
        warm_cache(&owner, &id, &data).await;
        directly.post_action(&id, "deactivate").await.expect(204);
        tokio::time::sleep(AUTH_TTL).await;
        assert_refused(&owner, &id, 403).await;
        directly.post_action(&id, "reactivate").await.expect(204);
        assert_downloads(&owner, &id, &data).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn revoked_token_fails_within_authorization_ttl() {
    Cloud::for_each_upstream(unauthenticated_edge_setup, async |cloud| {
        let (id, data) = cloud.upload_image("private").await;
        let token = token(OWNER).await;
        let (revoked, other) = (cloud.with_token(&token), cloud.login(OWNER).await);
        warm_cache(&revoked, &id, &data).await;
        shared_keystone().await.revoke(&token).await;
        // Test the exact limit: the very first request after the TTL must be refused.
        tokio::time::sleep(AUTH_TTL).await;
        assert_refused(&revoked, &id, 401).await;
        assert!(is_hit(&cloud.edge, &other, &id, &data).await);

        cloud.cut_link().await;
        assert_refused(&revoked, &id, 503).await;
        assert_downloads(&other, &id, &data).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn offline_revocation_applies_when_link_returns() {
    // Use a long TTL, so that the cached authorization cannot simply expire.
    let patient = |_: &Keystone| Setup::new().set("edge.authorization_ttl", "30m");
    Cloud::for_each_upstream(patient, async |cloud| {
        let (id, data) = cloud.upload_image("private").await;
        let token = token(OWNER).await;
        let client = cloud.with_token(&token);
        warm_cache(&client, &id, &data).await;
        cloud.cut_link().await;
        shared_keystone().await.revoke(&token).await;
        assert_downloads(&client, &id, &data).await;
        cloud.restore_link().await;
        assert_refused(&client, &id, 401).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn offline_without_keystone_only_known_tokens_work() {
    Cloud::for_each_upstream(unauthenticated_edge_setup, async |cloud| {
        let owner = cloud.login(OWNER).await;
        let images = [
            cloud.upload_image("private").await,
            cloud.upload_image("public").await,
        ];
        for (id, data) in &images {
            warm_cache(&owner, id, data).await;
        }
        cloud.cut_link().await;
        tokio::time::sleep(AUTH_TTL).await;
        let newcomers = [cloud.login(OWNER).await, cloud.login(OUTSIDER).await];
        for (id, data) in &images {
            let response = assert_downloads(&owner, id, data).await;
            assert!(response.header("glimpse-offline").is_some());
            for newcomer in &newcomers {
                assert_refused(newcomer, id, 503).await;
            }
        }
        cloud.restore_link().await;
        let (id, data) = &images[0];
        assert!(is_hit(&cloud.edge, &newcomers[0], id, data).await);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn offline_with_keystone_new_tokens_work() {
    Cloud::for_each_upstream(keystone_edge_setup, async |cloud| {
        let (private, public) = (
            cloud.upload_image("private").await,
            cloud.upload_image("public").await,
        );
        let (unseen, _) = cloud.upload_image("public").await;
        for (id, data) in [&private, &public] {
            warm_cache(&cloud.login(OWNER).await, id, data).await;
        }
        cloud.cut_link().await;
        for (user, (id, data)) in [
            (OWNER, &private),
            (COLLEAGUE, &private),
            (OUTSIDER, &public),
        ] {
            let client = cloud.login(user).await;
            let response = assert_downloads(&client, id, data).await;
            assert!(response.header("glimpse-offline").is_some());
            assert_eq!(client.show(id).await.expect(200).field("id"), *id);
            assert_refused(&client, &unseen, 503).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn offline_with_keystone_unauthorized_tokens_fail() {
    Cloud::for_each_upstream(keystone_edge_setup, async |cloud| {
        let (id, data) = cloud.upload_image("private").await;
        warm_cache(&cloud.login(OWNER).await, &id, &data).await;
        cloud.cut_link().await;
        let stranger = cloud.login(OUTSIDER).await;
        assert_refused(&stranger, &id, 503).await;
        stranger.show(&id).await.expect(503);
        assert!(!stranger.list("").await.text().contains(&id));
        assert_refused(&cloud.login(READER).await, &id, 503).await;
        assert_refused(&cloud.edge.client(), &id, 503).await;
        assert_refused(&cloud.with_token("made-up"), &id, 503).await;

        let token = token(OWNER).await;
        assert_downloads(&cloud.with_token(&token), &id, &data).await;
        shared_keystone().await.revoke(&token).await;
        assert_refused(&cloud.with_token(&token), &id, 503).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone and the reference: cargo xtask test --stage edge"]
async fn edge_never_persists_tokens() {
    let talkative = |keystone: &Keystone| keystone_edge_setup(keystone).set("log.level", "trace");
    Cloud::for_each_upstream(talkative, async |mut cloud| {
        let (id, data) = cloud.upload_image("private").await;
        let mut tokens = Vec::new();
        for user in [OWNER, COLLEAGUE, OUTSIDER, OWNER] {
            tokens.push(token(user).await);
        }
        let owner = (cloud.with_token(&tokens[0])).with_header("x-service-token", &tokens[1]);
        owner.create_active(json!({}), fresh_data()).await;
        warm_cache(&owner, &id, &data).await;
        assert_refused(&cloud.with_token(&tokens[2]), &id, 404).await;
        cloud.cut_link().await;
        assert_downloads(&cloud.with_token(&tokens[3]), &id, &data).await;
        owner.remove(&id).await.expect(503);
        for page in ["/status", "/metrics"] {
            let text = cloud.edge.admin().get(page).await.expect(200).body;
            std::fs::write(cloud.edge.folder().join(&page[1..]), text).unwrap();
        }
        assert!(cloud.edge.stop().await.success());

        let files_with = |text: &str| {
            let mut grep = Command::new("grep");
            grep.args(["-rlFe", text]).arg(cloud.edge.folder());
            String::from_utf8(grep.output().unwrap().stdout).unwrap()
        };
        let found = files_with(&id);
        assert!(
            found.contains("node.log") && found.contains("/data/"),
            "{found}"
        );
        for token in &tokens {
            // Not even part of a token may be stored. Use the middle, because all tokens start with the same prefix.
            assert_eq!(files_with(&token[40..64]), "");
        }
    })
    .await;
}
