//! Tests for requests whose cost would be the product of two sizes that a tenant chooses.

use glimpse_tests::{Node, Origin, Setup, assert_contains};
use serde_json::json;

const NAMESPACES: &str = "/v2/metadefs/namespaces";

#[tokio::test]
async fn location_operations_per_patch_are_limited() {
    let origin = Origin::start().await;
    origin.put("image", "data");
    let setup = Setup::new().http_store("web");
    let mut node = setup.set("api.show_multiple_locations", true).start().await;
    let client = node.client();
    let id = client.create_queued(json!({})).await;
    let location = json!({"url": origin.faulty_url("ok", "image"), "metadata": {}});
    let replace = json!({"op": "replace", "path": "/locations", "value": [location]});

    let refused = client
        .patch(&id, json!(vec![&replace; 257]))
        .await
        .expect(400);
    assert_contains(&refused.text(), "at most 256");
    assert_eq!(origin.request_targets().len(), 0);

    let image = client
        .patch(&id, json!(vec![&replace; 256]))
        .await
        .expect(200);
    assert_eq!(image.field("status"), "active");

    // A patch may always replace as many locations as an image can have.
    node.stop().await;
    node.configure("limits.image_location_quota", 200);
    node.restart().await;
    let patch = json!(vec![&replace; 400]);
    node.client().patch(&id, patch).await.expect(200);
}

#[tokio::test]
async fn schema_check_does_not_copy_long_names() {
    let node = Node::start().await;
    let name = "n".repeat(100_000);
    let property = json!({"title": "t", "type": "string", "operators": [1]});
    let body = json!({"namespace": "n", "properties": {name: property}});
    let refused = node
        .client()
        .post(NAMESPACES, body)
        .await
        .expect(400)
        .text();
    // A long message is cut off, so its end shows only if the name was shortened.
    assert!(refused.contains("operators[0]"), "{refused}");
}

#[tokio::test]
async fn list_accepts_many_resource_types() {
    let node = Node::start().await;
    let client = node.client();
    let body = json!({"namespace": "n", "resource_type_associations": [{"name": "t99"}]});
    client.post(NAMESPACES, body).await.expect(201);

    let other = json!({"namespace": "o", "resource_type_associations": [{"name": "other"}]});
    client.post(NAMESPACES, other).await.expect(201);

    let types: Vec<_> = (0..1000).map(|number| format!("t{number}")).collect();
    let path = format!("{NAMESPACES}?resource_types={}", types.join(","));
    let page = client.get_json(&path).await;
    assert_eq!(page["namespaces"][0]["namespace"], "n");
    assert_eq!(page["namespaces"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn many_collated_names_find_each_spelling_once() {
    let node = Setup::new().set("api.name_match", "mysql").start().await;
    let client = node.client();
    let mut wanted = Vec::new();
    for name in ["ab0", "Ab500 ", "\u{e1}B999"] {
        wanted.push(client.create_queued(json!({"name": name})).await);
    }
    client.create_queued(json!({"name": "ab1000"})).await;

    let names: Vec<_> = (0..2000)
        .map(|number| format!("AB{}", number % 1000))
        .collect();
    let page = client.list(&format!("name=in:{}", names.join(","))).await;
    wanted.reverse();
    assert_eq!(page.expect(200).ids("images"), wanted);
}
