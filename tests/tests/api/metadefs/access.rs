//! Tests for metadef access control. Admins can write, readers in the owning project can read, and everyone can read
//! public namespaces.

use glimpse_tests::{Client, Setup};
use serde_json::{Value, json};

use super::{
    NAMESPACES, create, full_namespace, names, namespace_path, start_clients, start_clients_with,
};

/// The path suffixes of all read routes within a namespace.
const READS: [&str; 8] = [
    "",
    "/objects",
    "/objects/o1",
    "/properties",
    "/properties/p1",
    "/tags",
    "/tags/t1",
    "/resource_types",
];

/// Returns every write request within a namespace, with valid bodies, in an order in which all of them succeed.
fn write_requests(namespace: &str) -> Vec<(&'static str, String, Value)> {
    let property = json!({"name": "new", "type": "string", "title": "t"});
    [
        ("PUT", "", json!({"namespace": namespace})),
        ("POST", "/objects", json!({"name": "new"})),
        ("PUT", "/objects/o1", json!({"name": "o1"})),
        ("DELETE", "/objects/o1", Value::Null),
        ("DELETE", "/objects", Value::Null),
        ("POST", "/properties", property),
        (
            "PUT",
            "/properties/p1",
            json!({"name": "p1", "type": "string", "title": "t"}),
        ),
        ("DELETE", "/properties/p1", Value::Null),
        ("DELETE", "/properties", Value::Null),
        ("POST", "/tags", json!({"tags": [{"name": "t1"}]})),
        ("POST", "/tags/other", Value::Null),
        ("PUT", "/tags/t1", json!({"name": "t1"})),
        ("DELETE", "/tags/t1", Value::Null),
        ("DELETE", "/tags", Value::Null),
        ("POST", "/resource_types", json!({"name": "OS::Z"})),
        ("DELETE", "/resource_types/OS::X", Value::Null),
        ("DELETE", "", Value::Null),
    ]
    .map(|(method, rest, body)| (method, namespace_path(namespace, rest), body))
    .into()
}

async fn write(client: &Client, method: &str, path: &str, body: &Value) -> u16 {
    let request = client.call(method, path);
    let request = if body.is_null() {
        request
    } else {
        request.json(body)
    };
    request.send().await.status
}

#[tokio::test]
async fn projects_read_own_or_public_namespaces() {
    let clients = start_clients().await;
    for (name, visibility) in [("open", "public"), ("closed", "private")] {
        let mut body = full_namespace(name);
        body["owner"] = json!("alpha");
        body["visibility"] = json!(visibility);
        create(&clients.admin, body).await.expect(201);
    }
    for (caller, client, open, closed) in [
        ("admin", &clients.admin, 200, 200),
        ("member", &clients.member, 200, 200),
        ("reader", &clients.reader, 200, 200),
        ("other", &clients.other, 200, 404),
        ("nobody", &clients.nobody, 404, 404),
    ] {
        for read in READS {
            for (name, status) in [("open", open), ("closed", closed)] {
                let response = client.get(&namespace_path(name, read)).await;
                assert_eq!(response.status, status, "{caller} {name}{read}");
            }
        }
    }
    for (client, seen) in [
        (&clients.admin, vec!["closed", "open"]),
        (&clients.reader, vec!["closed", "open"]),
        (&clients.other, vec!["open"]),
    ] {
        let list = client.get(NAMESPACES).await.expect(200);
        assert_eq!(names(&list, "namespaces", "namespace"), seen);
        client.get("/v2/metadefs/resource_types").await.expect(200);
    }
    clients.nobody.get(NAMESPACES).await.expect(404);
    clients
        .nobody
        .get("/v2/metadefs/resource_types")
        .await
        .expect(404);
}

#[tokio::test]
async fn only_admins_write_metadefs() {
    let clients = start_clients().await;
    for name in ["open", "closed"] {
        let mut body = full_namespace(name);
        body["owner"] = json!("alpha");
        body["visibility"] = json!(if name == "open" { "public" } else { "private" });
        create(&clients.admin, body).await.expect(201);
    }
    for client in [
        &clients.member,
        &clients.reader,
        &clients.other,
        &clients.nobody,
    ] {
        let refused = create(client, json!({"namespace": "mine"})).await;
        let nobody = std::ptr::eq(client, &raw const clients.nobody);
        assert_eq!(refused.status, if nobody { 404 } else { 403 });
        for (name, blind) in [("open", false), ("closed", true)] {
            for (method, path, body) in write_requests(name) {
                let hidden = std::ptr::eq(client, &raw const clients.nobody)
                    || (blind && std::ptr::eq(client, &raw const clients.other));
                let expected = if hidden { 404 } else { 403 };
                let status = write(client, method, &path, &body).await;
                assert_eq!(status, expected, "{method} {path}");
            }
        }
    }
    // None of the rejected writes took effect, and an admin can perform them all.
    let shown = clients.admin.get_json(&namespace_path("open", "")).await;
    assert_eq!(shown["tags"].as_array().unwrap().len(), 2);
    for (method, path, body) in write_requests("open") {
        let status = write(&clients.admin, method, &path, &body).await;
        assert!(status < 300, "{method} {path}: {status}");
    }
    clients
        .admin
        .get(&namespace_path("open", ""))
        .await
        .expect(404);
}

#[tokio::test]
async fn missing_namespace_returns_404_everywhere() {
    let clients = start_clients().await;
    for read in READS {
        clients
            .admin
            .get(&namespace_path("none", read))
            .await
            .expect(404);
    }
    for (method, path, body) in write_requests("none") {
        let status = write(&clients.admin, method, &path, &body).await;
        assert_eq!(status, 404, "{method} {path}");
    }
}

#[tokio::test]
async fn each_metadef_policy_rule_is_enforced() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("policy.yaml");
    let rules = [
        "\"add_metadef_namespace\": \"role:member\"",
        "\"modify_metadef_namespace\": \"role:member and project_id:%(project_id)s\"",
        "\"add_metadef_tag\": \"role:member and project_id:%(project_id)s\"",
        "\"delete_metadef_namespace\": \"role:member\"",
        "\"delete_metadef_tags\": \"!\"",
        "\"get_metadef_object\": \"!\"",
        "\"get_metadef_resource_type\": \"!\"",
    ];
    std::fs::write(&file, rules.join("\n")).unwrap();
    let setup = Setup::trusted().set("auth.policy_file", file.to_str().unwrap());
    let clients = start_clients_with(setup).await;
    let body = json!({"namespace": "n", "visibility": "public", "tags": [{"name": "t"}]});
    create(&clients.member, body).await.expect(201);
    // The definitions inside a namespace have their own policy rules.
    let body = json!({"namespace": "m", "objects": [{"name": "o"}]});
    create(&clients.member, body).await.expect(403);
    clients
        .member
        .get(&namespace_path("m", ""))
        .await
        .expect(404);
    let tag = namespace_path("n", "/tags/u");
    clients.other.call("POST", &tag).send().await.expect(403);
    clients.member.call("POST", &tag).send().await.expect(201);
    clients
        .other
        .put(&namespace_path("n", ""), json!({"namespace": "x"}))
        .await
        .expect(403);
    clients
        .admin
        .post(&namespace_path("n", "/objects"), json!({"name": "o"}))
        .await
        .expect(201);
    let types = namespace_path("n", "/resource_types");
    clients
        .admin
        .post(&types, json!({"name": "X"}))
        .await
        .expect(201);
    // Lists omit items that the caller may not read individually.
    let list = clients
        .member
        .get_json(&namespace_path("n", "/objects"))
        .await;
    assert_eq!(list["objects"], json!([]));
    let list = clients.member.get_json(&types).await;
    assert_eq!(list["resource_type_associations"], json!([]));
    clients
        .member
        .get(&namespace_path("n", "/objects/o"))
        .await
        .expect(403);
    // Deleting all tags requires both `delete_metadef_namespace` and `delete_metadef_tags`.
    clients
        .member
        .delete(&namespace_path("n", "/tags"))
        .await
        .expect(403);
    clients
        .member
        .delete(&namespace_path("n", "/objects"))
        .await
        .expect(204);
    clients
        .member
        .delete(&namespace_path("n", ""))
        .await
        .expect(204);
}
