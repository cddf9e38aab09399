//! Tests that the role `image-host` can read and hold every image, and gains nothing else.

use glimpse_tests::{Client, Node, PATCH_V21, Persona, Setup, TestRequest, glimpse};
use serde_json::{Map, Value, json};

use crate::edge::holds::{acquire_hold, held_chunk};

/// The operations on which the role has an effect.
const HOST_OPERATIONS: [&str; 12] = [
    "GET /v2/images",
    "GET /v2/images/{id}",
    "GET /v2/images/{id}/file",
    "HEAD /v2/images/{id}/file",
    "GET /v2/images/{id}/glimpse/v1/manifest",
    "GET /v2/images/{id}/glimpse/v1/chunks",
    "GET /v2/images/{id}/glimpse/v1/bootset",
    "POST /v2/images/{id}/glimpse/v1/bootset",
    "GET /v2/images/{id}/glimpse/v1/qcow2",
    "POST /v2/images/{id}/glimpse/v1/hold",
    "GET /v2/glimpse/v1/changes",
    "GET /v2/glimpse/v1/peers",
];

fn host_client(node: &Node) -> Client {
    node.client_of(&Persona::new("hosts", &["image-host"]))
}

async fn start_with_policy(policy: &Value) -> Node {
    let setup = Setup::trusted().with_policy(&policy.to_string());
    setup.start().await
}

/// Returns a policy file that spells out all of Glance's defaults.
async fn default_policy() -> Map<String, Value> {
    let folder = tempfile::tempdir().unwrap();
    let output = glimpse(folder.path(), &["policy", "list", "-o", "json"], &[]).await;
    let rules: Vec<Value> = serde_json::from_str(&output.stdout).unwrap();

    let mut policy = Map::new();
    for rule in rules {
        let name = rule["name"].as_str().unwrap();
        policy.insert(name.to_owned(), rule["rule"].clone());
    }
    policy
}

async fn assert_reads_and_holds(node: &Node, visibility: &str) {
    let (admin, host) = (node.client_of(&Persona::admin()), host_client(node));
    let attributes = json!({"owner": "alpha", "visibility": visibility});
    let id = admin.create_active(attributes, "data").await;
    let path = |rest: &str| format!("/v2/images/{id}/{rest}");

    let listed = host.list_all(&format!("visibility={visibility}")).await;
    assert_eq!(listed, [id.as_str()]);
    host.show(&id).await.expect(200);
    assert_eq!(host.download(&id).await.expect(200).text(), "data");
    host.call("HEAD", &path("file")).send().await.expect(200);
    for rest in ["manifest", "chunks?at=0", "bootset"] {
        let response = host.get(&path(&format!("glimpse/v1/{rest}"))).await;
        response.expect(200);
    }
    let boot = json!({"chunks": [0]});
    let reported = host.post(&path("glimpse/v1/bootset"), boot).await;
    reported.expect(200);

    let token = acquire_hold(&host, &id).await;
    admin.remove(&id).await.expect(204);
    let chunk = held_chunk(node, &id, &token, 0).await.expect(200);
    assert!(chunk.body.ends_with(b"data"));
}

#[tokio::test]
async fn role_reads_and_holds_every_image_whatever_the_policy() {
    let policies = [
        json!({}),
        Value::Object(default_policy().await),
        json!({"get_images": "role:admin", "get_image": "role:admin", "download_image": "!"}),
        json!({"context_is_admin": "role:admin or role:image-host"}),
    ];
    for policy in policies {
        let node = start_with_policy(&policy).await;
        for visibility in ["public", "community", "shared", "private"] {
            assert_reads_and_holds(&node, visibility).await;
        }
    }
}

#[tokio::test]
async fn role_follows_changes_shares_chunks_and_continues_downloads() {
    let node = Setup::trusted().start().await;
    let host = host_client(&node);
    let changes = host.call("GET", "/v2/glimpse/v1/changes?follow=images");
    let mut changes = changes.open().await;
    assert_eq!(changes.status(), 200);
    assert_eq!(changes.chunk().await.unwrap().unwrap(), "\n");

    let owner = node.client_of(&Persona::member("alpha"));
    let private = json!({"visibility": "private"});
    let id = owner.create_active(private, "data").await;
    let mut lines = Vec::<u8>::new();
    while !lines.ends_with(b"images\n") {
        assert!(lines.len() < 6, "the stream has only heartbeats");
        lines.extend(changes.chunk().await.unwrap().unwrap());
    }

    let announcement = json!({
        "host": {"address": "127.0.0.1:9394", "key": "key"},
        "group": "", "secret": "secret", "uptime": 0,
    });
    let announcing = host.with_header("glimpse-host", &announcement.to_string());
    announcing.get("/v2/glimpse/v1/peers").await.expect(200);

    let continuing = host.with_header("glimpse-continuation", "?1");
    let download = continuing.download(&id).await.expect(200);
    let token = download.header("glimpse-continuation").unwrap();
    let without_login = node.client().with_header("glimpse-continuation", token);
    let chunk = format!("/v2/images/{id}/glimpse/v1/chunks?at=0");
    without_login.get(&chunk).await.expect(200);
}

/// Builds a request for an operation of the OpenAPI document, with a body that gets as far as the authorization.
fn build_request(client: &Client, method: &str, template: &str, id: &str) -> TestRequest {
    let segments = template.split('/').map(|segment| match segment {
        "{id}" => id,
        "{member}" => "beta",
        "{store}" => "local",
        parameter if parameter.starts_with('{') => "name",
        word => word,
    });
    let request = client.call(method, &Vec::from_iter(segments).join("/"));

    match (method, template.trim_start_matches("/v2/images/{id}")) {
        ("PATCH", "") => request
            .header("content-type", PATCH_V21)
            .body(r#"[{"op": "replace", "path": "/name", "value": "changed"}]"#),
        ("PUT", "/file" | "/stage") => request
            .header("content-type", "application/octet-stream")
            .body("data"),
        ("POST", "/import") => request.json(&json!({"method": {"name": "glance-direct"}})),
        ("POST", "/locations") => request.json(&json!({"url": "file:///none"})),
        ("POST", "/members") => request.json(&json!({"member": "hosts"})),
        ("PUT", "/members/{member}") => request.json(&json!({"status": "accepted"})),
        _ => request,
    }
}

/// Checks that every operation but those for hosts gives a caller with the role the same status as one without it.
async fn assert_role_changes_no_other_operation(node: &Node, other_roles: &[&str]) {
    let admin = node.client_of(&Persona::admin());
    let stranger = node.client_of(&Persona::new("others", other_roles));
    let roles = [other_roles, &["image-host"]].concat();
    let host = node.client_of(&Persona::new("hosts", &roles));

    let document = admin.get_json("/openapi.json").await;
    let mut operations = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for key in item.as_object().unwrap().keys() {
            let method = key.to_uppercase();
            let is_for_hosts = HOST_OPERATIONS.contains(&format!("{method} {path}").as_str());
            if path.starts_with("/v2/") && key != "parameters" && !is_for_hosts {
                operations.push((method, path));
            }
        }
    }
    assert!(operations.len() > 60, "{operations:?}");

    let attributes = json!({"owner": "alpha", "visibility": "shared"});
    let queued = admin.create_queued(attributes.clone()).await;
    let active = admin.create_active(attributes, "data").await;
    for id in [queued, active] {
        admin.share(&id, "beta").await.expect(200);
        let before = admin.show(&id).await.json();
        for (method, path) in &operations {
            let expected = build_request(&stranger, method, path, &id).send().await;
            let found = build_request(&host, method, path, &id).send().await;
            assert_eq!(found.status, expected.status, "{method} {path}");
        }
        assert_eq!(admin.show(&id).await.json(), before);
    }
}

#[tokio::test]
async fn role_has_no_effect_on_any_other_operation() {
    let node = Setup::trusted().start().await;
    assert_role_changes_no_other_operation(&node, &["guest"]).await;
    assert_role_changes_no_other_operation(&node, &["member", "reader"]).await;

    // With open rules, as in old policy files, only its visibility protects an image.
    let mut open = default_policy().await;
    open.remove("context_is_admin");
    for rule in open.values_mut() {
        *rule = json!("@");
    }
    let node = start_with_policy(&Value::Object(open)).await;
    assert_role_changes_no_other_operation(&node, &["guest"]).await;
}

#[tokio::test]
async fn role_sees_no_location_protected_property_or_deactivated_data() {
    let setup = Setup::trusted().set("api.show_image_direct_url", true);
    let file = setup.folder().join("protections.conf");
    let protections = "[^secret$]\ncreate = admin\nread = admin\nupdate = admin\ndelete = admin\n\
                       [.*]\ncreate = @\nread = @\nupdate = @\ndelete = @\n";
    std::fs::write(&file, protections).unwrap();
    let setup = setup.set("auth.property_protection_file", file.to_str().unwrap());
    let node = setup.start().await;
    let (admin, host) = (node.client_of(&Persona::admin()), host_client(&node));
    let attributes = json!({"visibility": "private", "secret": "value", "open": "value"});
    let id = admin.create_active(attributes, "data").await;

    let whole = admin.show(&id).await.json();
    let shown = host.record(&id).await;
    let listed = host.list("").await.expect(200).json()["images"][0].take();
    for record in [shown, listed] {
        assert_eq!(record["open"], "value");
        for key in ["direct_url", "secret"] {
            assert!(whole[key].is_string() && record[key].is_null(), "{key}");
        }
    }
    assert!(host.list_all("secret=value").await.is_empty());
    host.list("os_glance_last_use=show").await.expect(403);

    admin.post_action(&id, "deactivate").await.expect(204);
    for rest in ["file", "glimpse/v1/manifest", "glimpse/v1/chunks?at=0"] {
        let path = format!("/v2/images/{id}/{rest}");
        host.get(&path).await.expect(403);
    }
    let hold = format!("/v2/images/{id}/glimpse/v1/hold");
    host.call("POST", &hold).send().await.expect(403);
}

#[tokio::test]
async fn protections_cannot_hide_a_signature_or_a_kernel_from_the_role() {
    let setup = Setup::trusted();
    let file = setup.folder().join("protections.conf");
    let protections = "[.*]\ncreate = admin\nread = admin\nupdate = admin\ndelete = admin\n";
    std::fs::write(&file, protections).unwrap();
    let setup = setup.set("auth.property_protection_file", file.to_str().unwrap());
    let node = setup.start().await;
    let admin = node.client_of(&Persona::admin());
    let part = "0a1b2c3d-0000-4000-8000-00000000000f";
    let attributes = json!({"visibility": "public", "kernel_id": part, "ramdisk_id": part});
    let id = admin.create_active(attributes, "data").await;
    let signature = json!([{"op": "add", "path": "/img_signature", "value": "c2lnbmVk"}]);
    admin.patch(&id, signature).await.expect(200);

    let member = node.client_of(&Persona::member("hosts"));
    for (client, is_visible) in [(host_client(&node), true), (member, false)] {
        let listed = client.list("").await.expect(200).json()["images"][0].take();
        for key in ["img_signature", "kernel_id", "ramdisk_id"] {
            assert_eq!(listed[key].is_string(), is_visible, "{key}");
        }
    }
}

#[tokio::test]
async fn role_counts_only_in_a_user_token_for_a_project() {
    let node = Setup::trusted().start().await;
    let owner = node.client_of(&Persona::member("alpha"));
    let id = owner.create_active(json!({}), "data").await;
    let stranger = node.client_of(&Persona::member("beta"));

    for client in [
        host_client(&node).with_header("x-domain-id", "default"),
        host_client(&node).with_header("openstack-system-scope", "all"),
        node.client_of(&Persona::new("", &["image-host"])),
        stranger.with_header("x-service-roles", "image-host"),
    ] {
        client.show(&id).await.expect(404);
        client.download(&id).await.expect(404);
    }
}
