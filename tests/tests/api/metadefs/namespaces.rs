//! Tests for namespaces and their contents.

use glimpse_tests::Setup;
use serde_json::json;

use super::{
    NAMESPACES, create, full_namespace, names, namespace_path, start_clients, start_clients_with,
    without_timestamps,
};

#[tokio::test]
async fn new_namespace_has_default_attributes() {
    let clients = start_clients().await;
    let created = create(&clients.admin, json!({"namespace": "a"}))
        .await
        .expect(201);
    let location = created.header("location").unwrap();
    assert!(location.starts_with("http://"), "{location}");
    assert!(
        location.ends_with("/v2/metadefs/namespaces/a"),
        "{location}"
    );
    let created = created.json();
    assert!(created["created_at"].as_str().unwrap().ends_with('Z'));
    assert_eq!(created["created_at"], created["updated_at"]);
    let expected = json!({
        "namespace": "a",
        "visibility": "private",
        "protected": false,
        "owner": "operators",
        "self": "/v2/metadefs/namespaces/a",
        "schema": "/v2/schemas/metadefs/namespace",
    });
    assert_eq!(without_timestamps(created.clone()), expected);
    assert_eq!(
        clients.admin.get_json(&namespace_path("a", "")).await,
        created
    );
    create(&clients.admin, json!({"namespace": "a"}))
        .await
        .expect(409);
}

#[tokio::test]
async fn namespace_is_created_with_nested_definitions() {
    let clients = start_clients().await;
    let created = create(&clients.admin, full_namespace("n"))
        .await
        .expect(201)
        .json();
    // The response echoes the definitions as they were sent.
    for part in [
        "objects",
        "properties",
        "tags",
        "resource_type_associations",
    ] {
        assert_eq!(created[part], full_namespace("n")[part], "{part}");
    }
    let shown = clients.other.get_json(&namespace_path("n", "")).await;
    assert!(shown["objects"][0]["created_at"].is_string());
    assert!(shown["resource_type_associations"][1]["updated_at"].is_string());
    let properties = full_namespace("n")["properties"].clone();
    let object = &full_namespace("n")["objects"][0];
    let expected = json!({
        "namespace": "n",
        "display_name": "Display",
        "description": "What it is",
        "visibility": "public",
        "protected": false,
        "owner": "operators",
        "self": "/v2/metadefs/namespaces/n",
        "schema": "/v2/schemas/metadefs/namespace",
        "resource_type_associations": full_namespace("n")["resource_type_associations"],
        "properties": properties,
        "objects": [
            {
                "name": "o1", "description": "first", "required": ["k"],
                "properties": object["properties"],
                "self": "/v2/metadefs/namespaces/n/objects/o1",
                "schema": "/v2/schemas/metadefs/object",
            },
            {
                "name": "o2", "required": [], "properties": {},
                "self": "/v2/metadefs/namespaces/n/objects/o2",
                "schema": "/v2/schemas/metadefs/object",
            },
        ],
        "tags": [{"name": "t2"}, {"name": "t1"}],
    });
    assert_eq!(without_timestamps(shown), expected);
}

#[tokio::test]
async fn resource_type_prefixes_property_names() {
    let clients = start_clients().await;
    create(&clients.admin, full_namespace("n"))
        .await
        .expect(201);
    let get = async |query: &str| {
        let path = namespace_path("n", &format!("?resource_type={query}"));
        clients.other.get_json(&path).await
    };
    let prefixed = get("OS::X").await;
    assert_eq!(prefixed["properties"]["x:p1"]["title"], "One");
    assert_eq!(prefixed["properties"]["p1"], json!(null));
    assert_eq!(prefixed["objects"][0]["required"], json!(["x:k"]));
    assert_eq!(prefixed["objects"][0]["properties"]["x:k"]["title"], "K");
    for other in ["OS::Y", "nothing", ""] {
        let plain = get(other).await;
        assert_eq!(plain["properties"]["p1"]["title"], "One", "{other}");
        assert_eq!(plain["objects"][0]["required"], json!(["k"]), "{other}");
    }
    clients
        .other
        .get(&namespace_path("n", "?visibility=x"))
        .await
        .expect(400);
    clients
        .other
        .get(&namespace_path("n", "?foo=bar"))
        .await
        .expect(200);
}

#[tokio::test]
async fn shown_namespace_is_valid_create_input() {
    let clients = start_clients().await;
    create(&clients.admin, full_namespace("n"))
        .await
        .expect(201);
    let mut copy = clients.admin.get_json(&namespace_path("n", "")).await;
    for name in ["self", "schema", "created_at", "updated_at"] {
        copy.as_object_mut().unwrap().remove(name);
    }
    copy["namespace"] = json!("m");
    create(&clients.admin, copy).await.expect(201);
    let copy = clients.admin.get_json(&namespace_path("m", "")).await;
    assert_eq!(copy["objects"].as_array().unwrap().len(), 2);
    assert_eq!(copy["properties"], full_namespace("n")["properties"]);
}

#[tokio::test]
async fn duplicate_definition_fails_whole_namespace_creation() {
    let clients = start_clients().await;
    let twice = json!([{"name": "x"}, {"name": "x"}]);
    for part in ["objects", "tags", "resource_type_associations"] {
        let body = json!({"namespace": "n", part: twice, "properties": {"p": {"type": "string", "title": "t"}}});
        create(&clients.admin, body).await.expect(409);
        clients
            .admin
            .get(&namespace_path("n", ""))
            .await
            .expect(404);
    }
    let types = clients
        .admin
        .get("/v2/metadefs/resource_types")
        .await
        .expect(200);
    assert_eq!(types.json(), json!({"resource_types": []}));
}

#[tokio::test]
async fn invalid_namespace_fields_are_rejected() {
    let clients = start_clients().await;
    let property = json!({"type": "string", "title": "t"});
    let long = "x".repeat(81);
    for body in [
        json!([]),
        json!({}),
        json!({"namespace": 5}),
        json!({"namespace": null}),
        json!({"namespace": ""}),
        json!({"namespace": "a/b"}),
        json!({"namespace": long}),
        json!({"namespace": "a\u{1F600}"}),
        json!({"namespace": "n", "bogus": 1}),
        json!({"namespace": "n", "display_name": long}),
        json!({"namespace": "n", "display_name": null}),
        json!({"namespace": "n", "description": "x".repeat(501)}),
        json!({"namespace": "n", "owner": "x".repeat(256)}),
        json!({"namespace": "n", "protected": "yes"}),
        json!({"namespace": "n", "visibility": "shared"}),
        json!({"namespace": "n", "objects": {}}),
        json!({"namespace": "n", "objects": [{}]}),
        json!({"namespace": "n", "objects": ["x"]}),
        json!({"namespace": "n", "objects": [{"name": "o", "bogus": 1}]}),
        json!({"namespace": "n", "objects": [{"name": long}]}),
        json!({"namespace": "n", "objects": [{"name": "o", "required": ["a", "a"]}]}),
        json!({"namespace": "n", "objects": [{"name": "o", "properties": {"k": {"type": "string"}}}]}),
        json!({"namespace": "n", "tags": [{}]}),
        json!({"namespace": "n", "tags": [{"name": long}]}),
        json!({"namespace": "n", "tags": [{"name": ""}]}),
        json!({"namespace": "n", "resource_type_associations": [{}]}),
        json!({"namespace": "n", "resource_type_associations": [{"name": "o", "bogus": 1}]}),
        json!({"namespace": "n", "resource_type_associations": [{"name": long}]}),
        json!({"namespace": "n", "properties": []}),
        json!({"namespace": "n", "properties": {"k": {"type": "string"}}}),
        json!({"namespace": "n", "properties": {"k": {"type": "text", "title": "t"}}}),
        json!({"namespace": "n", "properties": {"k": {"type": "string", "title": "t", "bogus": 1}}}),
        json!({"namespace": "n", "properties": {long.as_str(): property}}),
    ] {
        let response = create(&clients.admin, body.clone()).await;
        assert_eq!(response.status, 400, "{body}: {}", response.text());
    }
    for name in ["self", "schema", "created_at", "updated_at"] {
        let body = json!({"namespace": "n", name: "x"});
        create(&clients.admin, body.clone()).await.expect(403);
        clients
            .admin
            .put(&namespace_path("n", ""), body)
            .await
            .expect(403);
    }
    let plain = clients
        .admin
        .call("POST", NAMESPACES)
        .body("{")
        .send()
        .await;
    plain.expect(400);
    clients
        .admin
        .call("POST", NAMESPACES)
        .send()
        .await
        .expect(400);
    clients
        .admin
        .get(&namespace_path("n", ""))
        .await
        .expect(404);
}

#[tokio::test]
async fn unicode_namespace_names_resolve_in_url_paths() {
    let clients = start_clients().await;
    let created = create(&clients.admin, json!({"namespace": "sp ace é"}))
        .await
        .expect(201);
    let location = created.header("location").unwrap();
    assert!(location.ends_with("/sp%20ace%20%C3%A9"), "{location}");
    assert_eq!(created.field("self"), "/v2/metadefs/namespaces/sp ace é");
    let shown = clients
        .admin
        .get(&namespace_path("sp%20ace%20%C3%A9", ""))
        .await
        .expect(200);
    assert_eq!(shown.field("namespace"), "sp ace é");
}

#[tokio::test]
async fn namespace_update_keeps_definitions() {
    let clients = start_clients().await;
    create(&clients.admin, full_namespace("n"))
        .await
        .expect(201);
    create(&clients.admin, json!({"namespace": "taken"}))
        .await
        .expect(201);
    let put = async |name: &str, body| clients.admin.put(&namespace_path(name, ""), body).await;
    let body = json!({"namespace": "m", "display_name": "M", "tags": [{"name": "ignored"}]});
    let updated = put("n", body).await.expect(200).json();
    let expected = json!({
        "namespace": "m",
        "display_name": "M",
        "visibility": "private",
        "protected": false,
        "owner": "operators",
        "self": "/v2/metadefs/namespaces/m",
        "schema": "/v2/schemas/metadefs/namespace",
    });
    assert_eq!(without_timestamps(updated), expected);
    clients
        .admin
        .get(&namespace_path("n", ""))
        .await
        .expect(404);
    let tags = clients
        .admin
        .get(&namespace_path("m", "/tags"))
        .await
        .expect(200);
    assert_eq!(names(&tags, "tags", "name"), ["t2", "t1"]);
    let full =
        json!({"namespace": "m", "visibility": "public", "protected": true, "owner": "beta"});
    let updated = put("m", full).await.expect(200).json();
    assert_eq!(updated["owner"], "beta");
    assert_eq!(updated["protected"], true);
    assert_eq!(updated["visibility"], "public");
    put("m", json!({"namespace": "taken"})).await.expect(409);
    put("m", json!({"display_name": "x"})).await.expect(400);
    put("m", json!({"namespace": "m", "visibility": "x"}))
        .await
        .expect(400);
    put("none", json!({"namespace": "m"})).await.expect(404);
}

#[tokio::test]
async fn protected_namespace_blocks_deletion() {
    let clients = start_clients().await;
    let mut body = full_namespace("n");
    body["protected"] = json!(true);
    create(&clients.admin, body).await.expect(201);
    for part in [
        "",
        "/objects",
        "/properties",
        "/tags",
        "/objects/o1",
        "/properties/p1",
        "/tags/t1",
        "/resource_types/OS::X",
    ] {
        clients
            .admin
            .delete(&namespace_path("n", part))
            .await
            .expect(403);
    }
    for part in [
        "/objects/x",
        "/properties/x",
        "/tags/x",
        "/resource_types/x",
    ] {
        clients
            .admin
            .delete(&namespace_path("n", part))
            .await
            .expect(404);
    }
    clients
        .admin
        .post(&namespace_path("n", "/tags/t3"), json!({}))
        .await
        .expect(201);
    clients
        .admin
        .put(&namespace_path("n", ""), json!({"namespace": "n"}))
        .await
        .expect(200);
    clients
        .admin
        .delete(&namespace_path("n", ""))
        .await
        .expect(204);
    clients
        .admin
        .delete(&namespace_path("n", ""))
        .await
        .expect(404);
    for part in ["", "/objects", "/properties", "/tags", "/resource_types"] {
        clients
            .admin
            .get(&namespace_path("n", part))
            .await
            .expect(404);
    }
    // Resource types outlive the namespace.
    let types = clients
        .other
        .get("/v2/metadefs/resource_types")
        .await
        .expect(200);
    assert_eq!(names(&types, "resource_types", "name"), ["OS::X", "OS::Y"]);
    create(&clients.admin, full_namespace("n"))
        .await
        .expect(201);
}

#[tokio::test]
async fn metadef_counts_are_limited() {
    let setup = Setup::trusted()
        .set("limits.metadef_namespaces", 2)
        .set("limits.metadef_definitions", 3)
        .set("limits.metadef_resource_types", 1)
        .set("limits.metadef_namespace_size", "1KiB");
    let clients = start_clients_with(setup).await;
    let tags = |names: &[&str]| -> serde_json::Value {
        names.iter().map(|name| json!({"name": name})).collect()
    };
    let body = json!({"namespace": "n", "tags": tags(&["a", "b", "c", "d"])});
    create(&clients.admin, body).await.expect(413);
    let body = json!({"namespace": "n", "tags": tags(&["a", "b"])});
    create(&clients.admin, body).await.expect(201);
    clients
        .admin
        .post(&namespace_path("n", "/tags/c"), json!({}))
        .await
        .expect(201);
    clients
        .admin
        .post(&namespace_path("n", "/tags/d"), json!({}))
        .await
        .expect(413);
    let replaced = json!({"tags": tags(&["d"])});
    clients
        .admin
        .post(&namespace_path("n", "/tags"), replaced)
        .await
        .expect(201);
    let long = json!({"name": "o", "description": "x".repeat(1024)});
    clients
        .admin
        .post(&namespace_path("n", "/objects"), long)
        .await
        .expect(413);
    let associate = async |name: &str| {
        let path = namespace_path("n", "/resource_types");
        clients.admin.post(&path, json!({"name": name})).await
    };
    associate("OS::X").await.expect(201);
    associate("OS::Y").await.expect(413);
    create(&clients.admin, json!({"namespace": "m"}))
        .await
        .expect(201);
    create(&clients.admin, json!({"namespace": "o"}))
        .await
        .expect(413);
    clients
        .admin
        .delete(&namespace_path("m", ""))
        .await
        .expect(204);
    create(&clients.admin, json!({"namespace": "o"}))
        .await
        .expect(201);
}

#[tokio::test]
async fn metadefs_survive_node_kill() {
    let mut clients = start_clients().await;
    create(&clients.admin, full_namespace("n"))
        .await
        .expect(201);
    clients
        .admin
        .put(&namespace_path("n", "/tags/t1"), json!({"name": "t3"}))
        .await
        .expect(200);
    let before = clients.admin.get_json(&namespace_path("n", "")).await;
    clients.node.kill();
    clients.node.restart().await;
    let after = clients.admin.get_json(&namespace_path("n", "")).await;
    assert_eq!(after, before);
}
