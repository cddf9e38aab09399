//! Keystone responds with 403 both to some callers' tokens and to a node whose account may not validate tokens.

use glimpse_tests::Keystone;
use reqwest::Method;
use serde_json::json;

use super::with_token;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Keystone: cargo xtask test --stage keystone"]
async fn only_service_account_rejection_counts_as_outage() {
    let keystone = Keystone::start().await;
    let (trustor, project) = keystone.create_user("demo", "demo", &["member"]).await;
    let (trustee, _) = keystone.create_user("other", "other", &["member"]).await;
    let trust = json!({"trust": {
        "trustor_user_id": trustor, "trustee_user_id": trustee, "project_id": project,
        "impersonation": false, "roles": [{"name": "member"}],
    }});
    let token = keystone.token("demo", "demo").await;
    let (_, created) = keystone
        .call(&token, Method::POST, "/OS-TRUST/trusts", &[], trust)
        .await;
    let scope = json!({"OS-TRUST:trust": {"id": created["trust"]["id"]}});
    let delegated = keystone.token_for("other", scope).await;
    let admin = keystone.admin_token().await;
    let path = format!("/users/{trustor}");
    let disabled = json!({"user": {"enabled": false}});
    keystone
        .call(&admin, Method::PATCH, &path, &[], disabled)
        .await;

    let node = keystone.setup().start().await;
    with_token(&node, &delegated).list("").await.expect(401);
    with_token(&node, &admin).list("").await.expect(200);
    assert!(
        !node
            .complete_log()
            .await
            .contains("the identity service is unavailable")
    );

    let unprivileged = keystone
        .setup()
        .set("auth.keystone.username", "other")
        .set("auth.keystone.project_name", "other")
        .start()
        .await;
    with_token(&unprivileged, &admin).list("").await.expect(503);
    unprivileged
        .wait_for_log("service account with status 403")
        .await;
}
