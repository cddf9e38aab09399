//! Tests that the access log says who changed an image.

use glimpse_tests::{Persona, Setup};
use serde_json::{Value, json};

#[tokio::test]
async fn changes_are_logged_with_user_and_forwarded_address() {
    for has_proxy in [true, false] {
        let mut node = Setup::trusted()
            .set("api.enable_proxy_headers_parsing", has_proxy)
            .start()
            .await;
        let member = Persona::member("alpha");
        let client = node.client_of(&member).with_header(
            "x-forwarded-for",
            "192.0.2.1, \"forged, 192.0.2.7, 2001:db8::1",
        );
        let id = client.create_active(json!({}), "data").await;
        client.replace(&id, "name", json!("new")).await.expect(200);
        client.remove(&id).await.expect(204);
        node.stop().await;

        let lines: Vec<Value> = node
            .log()
            .lines()
            .filter_map(|line| line.parse().ok())
            .collect();
        for method in ["POST", "PUT", "PATCH", "DELETE"] {
            let line = lines
                .iter()
                .find(|line| line["http.method"] == method)
                .expect(method);
            assert_eq!(line["user.id"], member.user, "{line}");
            assert_eq!(line["project.id"], member.project, "{line}");
            assert_eq!(line["image.id"], id, "{line}");
            assert_eq!(line["client.address"], "127.0.0.1");
            assert_eq!(
                line["client.forwarded_for"].as_str(),
                has_proxy.then_some("192.0.2.7,2001:db8::1")
            );
        }
    }
}
