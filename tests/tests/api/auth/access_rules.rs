//! Tests for the advisories on the access rules of application credentials.

use glimpse_tests::Node;
use serde_json::{Value, json};

use super::keystone::{MockKeystone, client_with_new_token, token_body};

/// Starts a node on which every token may only `GET` the path templates in `paths`.
async fn start_with_rules(paths: &[String]) -> Node {
    let rules: Vec<Value> = paths
        .iter()
        .map(|path| json!({"service": "image", "method": "GET", "path": path}))
        .collect();
    let token = token_body(json!({"application_credential": {"access_rules": rules}}));
    let mock = MockKeystone::start().await;
    mock.respond_with("200 OK", &token.to_string());
    mock.setup().start().await
}

#[tokio::test(flavor = "multi_thread")]
async fn ossa_2026_050_user_token_is_no_service_token() {
    let node = start_with_rules(&["/v2/images".to_owned()]).await;
    let client = client_with_new_token(&node).with_header("x-service-token", "of-a-user");
    client.list("").await.expect(200);
    client.get("/v2/schemas/image").await.expect(401);
}

#[tokio::test(flavor = "multi_thread")]
async fn ossa_2026_052_access_rules_have_bounded_cost() {
    let mut paths = vec![
        "/v2/schemas/(i+)+mage".to_owned(),
        "/v2/schemas/.*e".to_owned(),
    ];
    paths.extend((0..300).map(|number| format!("/v2/images/{}-{number}", "**a".repeat(60))));
    paths.extend(["/v2/images".to_owned(), "/v2/images/*".to_owned()]);
    let node = start_with_rules(&paths).await;
    let client = client_with_new_token(&node);

    // A template is not a regular expression.
    client.get("/v2/schemas/image").await.expect(401);
    // The last rule matches both IDs, but the long one uses up the steps before that rule is reached.
    client.show("aaaa").await.expect(404);
    client.show(&"a".repeat(30_000)).await.expect(401);
    client.list("").await.expect(200);
}
