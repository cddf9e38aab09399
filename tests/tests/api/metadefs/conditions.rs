//! Tests for the `ETag` that represents the version of a namespace or definition, and for preconditions that use it.

use glimpse_tests::{Client, TestResponse};
use serde_json::{Value, json};

use super::{create, full_namespace, namespace_path, start_clients};

async fn call(
    client: &Client,
    method: &str,
    path: &str,
    tag: &str,
    body: Option<Value>,
) -> TestResponse {
    let call = client.call(method, path).header("if-match", tag);
    let call = match &body {
        Some(body) => call.json(body),
        None => call,
    };
    call.send().await
}

fn response_etag(response: &TestResponse) -> String {
    response.header("etag").expect("an ETag").to_owned()
}

#[tokio::test]
async fn every_namespace_change_updates_etag() {
    let clients = start_clients().await;
    let admin = &clients.admin;
    let path = namespace_path("n", "");
    let mut last = response_etag(&create(admin, full_namespace("n")).await.expect(201));
    let shown = admin.get(&path).await.expect(200);
    assert_eq!(response_etag(&shown), last);
    let unchanged = admin.call("GET", &path).header("if-none-match", &last);
    unchanged.send().await.expect(304);
    for (method, rest, body) in [
        ("PUT", "", Some(json!({"namespace": "n"}))),
        ("POST", "/objects", Some(json!({"name": "x"}))),
        ("PUT", "/objects/x", Some(json!({"name": "y"}))),
        ("DELETE", "/objects/y", None),
        ("DELETE", "/properties", None),
        ("POST", "/tags", Some(json!({"tags": [{"name": "z"}]}))),
        ("DELETE", "/resource_types/OS::X", None),
    ] {
        let call = admin.call(method, &namespace_path("n", rest));
        let call = match &body {
            Some(body) => call.json(body),
            None => call,
        };
        let status = call.send().await.status;
        assert!(status < 300, "{method} {rest}: {status}");
        let now = response_etag(&admin.get(&path).await.expect(200));
        assert_ne!(now, last, "{method} {rest}");
        last = now;
    }
}

#[tokio::test]
async fn metadef_write_with_stale_etag_returns_412() {
    let clients = start_clients().await;
    let admin = &clients.admin;
    create(admin, full_namespace("n")).await.expect(201);
    for (rest, body) in [
        ("", json!({"namespace": "n"})),
        ("/objects/o1", json!({"name": "o1"})),
        ("/tags/t1", json!({"name": "t1"})),
        (
            "/properties/p1",
            json!({"name": "p1", "type": "string", "title": "t"}),
        ),
    ] {
        let path = namespace_path("n", rest);
        let old = response_etag(&admin.get(&path).await.expect(200));
        let new = call(admin, "PUT", &path, &old, Some(body.clone()))
            .await
            .expect(200);
        let new = response_etag(&new);
        assert_ne!(new, old);
        call(admin, "PUT", &path, &old, Some(body))
            .await
            .expect(412);
        call(admin, "DELETE", &path, &old, None).await.expect(412);
        if rest.is_empty() {
            continue;
        }
        call(admin, "DELETE", &path, &new, None).await.expect(204);
        call(admin, "DELETE", &path, "*", None).await.expect(404);
    }
    let path = namespace_path("n", "");
    let last = response_etag(&admin.get(&path).await.expect(200));
    call(admin, "DELETE", &path, &last, None).await.expect(204);
}
