//! Tests for the strong `ETag` that represents an image record's version, and for preconditions that use it.

use futures_util::future::join_all;
use glimpse_tests::{Client, Node, Origin, PATCH_V21, Setup, wait_until};
use serde_json::{Value, json};

async fn etag_of(client: &Client, id: &str) -> String {
    client
        .show(id)
        .await
        .expect(200)
        .header("etag")
        .unwrap()
        .to_owned()
}

async fn patch_if(client: &Client, id: &str, header: &str, tag: &str, name: &str) -> u16 {
    let document = json!([{"op": "replace", "path": "/name", "value": name}]);
    client
        .call("PATCH", &format!("/v2/images/{id}"))
        .header("content-type", PATCH_V21)
        .header(header, tag)
        .body(document.to_string())
        .send()
        .await
        .status
}

#[tokio::test]
async fn every_record_change_updates_etag() {
    let node = Node::start().await;
    let client = node.client();
    let created = client
        .create(json!({"disk_format": "raw", "container_format": "bare"}))
        .await;
    let id = created.expect(201).field("id");
    let mut seen = vec![etag_of(&client, &id).await];
    assert!(
        seen[0].starts_with('"') && seen[0].ends_with('"'),
        "{}",
        seen[0]
    );
    assert_eq!(etag_of(&client, &id).await, seen[0], "a read changed it");
    let patched = client.replace(&id, "name", json!("x")).await.expect(200);
    seen.push(patched.header("etag").unwrap().to_owned());
    assert_eq!(etag_of(&client, &id).await, seen[1]);
    client.tag(&id, "t").await.expect(204);
    seen.push(etag_of(&client, &id).await);
    client.upload(&id, "data").await.expect(204);
    seen.push(etag_of(&client, &id).await);
    client.post_action(&id, "deactivate").await.expect(204);
    seen.push(etag_of(&client, &id).await);
    let mut distinct = seen.clone();
    distinct.sort();
    distinct.dedup();
    assert_eq!(distinct.len(), seen.len(), "{seen:?}");
}

#[tokio::test]
async fn etag_survives_restart() {
    let mut node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let tag = etag_of(&client, &id).await;
    node.kill();
    node.restart().await;
    assert_eq!(etag_of(&client, &id).await, tag);
}

#[tokio::test]
async fn current_etag_returns_304() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let tag = etag_of(&client, &id).await;
    let ask = async |header: &str, value: &str| {
        client
            .call("GET", &format!("/v2/images/{id}"))
            .header(header, value)
            .send()
            .await
            .status
    };
    assert_eq!(ask("if-none-match", &tag).await, 304);
    assert_eq!(ask("if-none-match", "*").await, 304);
    assert_eq!(ask("if-none-match", "\"x\"").await, 200);
    assert_eq!(ask("if-match", &tag).await, 200);
    assert_eq!(ask("if-match", "\"x\"").await, 412);
    assert_eq!(ask("if-match", "*").await, 200);
    client.replace(&id, "name", json!("x")).await.expect(200);
    assert_eq!(ask("if-none-match", &tag).await, 200);
}

#[tokio::test]
async fn stale_etag_rejects_write() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let old = etag_of(&client, &id).await;
    assert_eq!(patch_if(&client, &id, "if-match", &old, "one").await, 200);
    assert_eq!(patch_if(&client, &id, "if-match", &old, "two").await, 412);
    assert_eq!(patch_if(&client, &id, "if-match", "*", "three").await, 200);
    let now = etag_of(&client, &id).await;
    assert_eq!(
        patch_if(&client, &id, "if-none-match", &now, "four").await,
        412
    );
    assert_eq!(
        patch_if(&client, &id, "if-none-match", "*", "four").await,
        412
    );
    assert_eq!(client.show(&id).await.expect(200).field("name"), "three");
    // `If-Match` uses strong comparison, so a weak tag never matches (RFC 9110 13.1.1).
    assert_eq!(
        patch_if(&client, &id, "if-match", &format!("W/{now}"), "five").await,
        412
    );
    let delete = async |tag: &str| {
        let request = client.call("DELETE", &format!("/v2/images/{id}"));
        request.header("if-match", tag).send().await.status
    };
    assert_eq!(delete(&old).await, 412);
    client.show(&id).await.expect(200);
    assert_eq!(delete(&now).await, 204);
    assert_eq!(delete(&now).await, 404);
}

#[tokio::test]
async fn malformed_preconditions_are_rejected() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({"name": "old"})).await;
    for tag in ["unquoted", "\"open", ""] {
        let status = patch_if(&client, &id, "if-match", tag, "new").await;
        assert!(matches!(status, 400 | 412), "{tag}: {status}");
    }
    assert_eq!(client.show(&id).await.expect(200).field("name"), "old");
}

#[tokio::test]
async fn if_match_prevents_lost_updates() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({"name": "0"})).await;
    let mut writers = Vec::new();
    for _ in 0..8 {
        let client = client.clone();
        let id = id.clone();
        writers.push(tokio::spawn(async move {
            for _ in 0..10 {
                wait_until("an increment", async || {
                    let image = client.show(&id).await.expect(200);
                    let tag = image.header("etag").unwrap().to_owned();
                    let next = image.field("name").parse::<u64>().unwrap() + 1;
                    let status = patch_if(&client, &id, "if-match", &tag, &next.to_string()).await;
                    assert!(matches!(status, 200 | 412), "{status}");
                    status == 200
                })
                .await;
            }
        }));
    }
    for writer in writers {
        writer.await.unwrap();
    }
    assert_eq!(client.show(&id).await.expect(200).field("name"), "80");
}

#[tokio::test]
async fn subresource_writes_check_image_etag() {
    let setup = Setup::new().add_file_store("b").http_store("web");
    let node = setup.start().await;
    let origin = Origin::start().await;
    let client = node.client();
    origin.put("image", "data");
    let write = async |method: &str, path: &str, tag: &str, body: &Value| {
        let request = client.call(method, path).header("if-match", tag);
        let request = match body {
            Value::Null => request,
            Value::String(data) => request
                .header("content-type", "application/octet-stream")
                .body(data.clone()),
            body => request.json(body),
        };
        request.send().await.status
    };
    let direct = json!({"method": {"name": "glance-direct"}});
    let copy = json!({"method": {"name": "copy-image"}, "stores": ["b"]});
    let location = json!({"url": origin.url("image")});
    for writes in [
        vec![
            ("PUT", "tags/x", Value::Null, 204),
            ("DELETE", "tags/x", Value::Null, 204),
            ("POST", "members", json!({"member": "m"}), 200),
            ("PUT", "members/m", json!({"status": "accepted"}), 200),
            ("DELETE", "members/m", Value::Null, 204),
            ("PUT", "file", json!("data"), 204),
            ("POST", "actions/deactivate", Value::Null, 204),
            ("POST", "actions/reactivate", Value::Null, 204),
            ("POST", "import", copy, 202),
            ("DELETE", "b", Value::Null, 204),
        ],
        vec![
            ("PUT", "stage", json!("data"), 204),
            ("POST", "import", direct, 202),
        ],
        vec![("POST", "locations", location, 202)],
    ] {
        let id = client.create_queued(json!({})).await;
        let old = etag_of(&client, &id).await;
        client
            .replace(&id, "name", json!("other"))
            .await
            .expect(200);
        for (method, below, body, status) in writes {
            let path = match below {
                "b" => format!("/v2/stores/b/{id}"),
                below => format!("/v2/images/{id}/{below}"),
            };
            let now = etag_of(&client, &id).await;
            assert_eq!(write(method, &path, &old, &body).await, 412, "{path}");
            assert_eq!(etag_of(&client, &id).await, now, "{path}");
            assert_eq!(write(method, &path, &now, &body).await, status, "{path}");
            if below == "import" {
                client.wait_for_task(&id).await;
            }
        }
    }
}

#[tokio::test]
async fn one_concurrent_conditional_write_wins() {
    let node = Node::start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let tag = etag_of(&client, &id).await;
    let writes = (0..8).map(|number| {
        let path = format!("/v2/images/{id}/tags/{number}");
        client.call("PUT", &path).header("if-match", &tag).send()
    });
    let responses = join_all(writes).await;
    let won = responses
        .iter()
        .filter(|response| response.status == 204)
        .count();
    let lost = responses
        .iter()
        .filter(|response| response.status == 412)
        .count();
    assert_eq!((won, lost), (1, 7));
    let image = client.record(&id).await;
    assert_eq!(image["tags"].as_array().unwrap().len(), 1);
}
