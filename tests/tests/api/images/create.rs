//! Tests for creating images with `POST /v2/images`.

use glimpse_tests::{Node, Persona, Setup};
use serde_json::{Value, json};

#[tokio::test]
async fn empty_create_request_uses_defaults() {
    let node = Node::start().await;
    let response = node.client().create(json!({})).await.expect(201);
    let image = response.json();
    let id = response.field("id");
    for (key, value) in [
        ("name", Value::Null),
        ("status", json!("queued")),
        ("visibility", json!("shared")),
        ("protected", json!(false)),
        ("os_hidden", json!(false)),
        ("owner", json!("default")),
        ("disk_format", Value::Null),
        ("container_format", Value::Null),
        ("min_disk", json!(0)),
        ("min_ram", json!(0)),
        ("size", Value::Null),
        ("virtual_size", Value::Null),
        ("checksum", Value::Null),
        ("os_hash_algo", Value::Null),
        ("os_hash_value", Value::Null),
        ("tags", json!([])),
        ("self", json!(format!("/v2/images/{id}"))),
        ("file", json!(format!("/v2/images/{id}/file"))),
        ("schema", json!("/v2/schemas/image")),
    ] {
        assert_eq!(image.get(key), Some(&value), "{key} of {image}");
    }
    for hidden in ["locations", "direct_url", "deleted", "deleted_at"] {
        assert!(image.get(hidden).is_none(), "{hidden} is shown");
    }
    for key in ["created_at", "updated_at"] {
        let time = response.field(key);
        assert!(
            time.len() == 20 && time.ends_with('Z') && !time.contains('.'),
            "{time}"
        );
    }
    assert_eq!(image["created_at"], image["updated_at"]);
}

#[tokio::test]
async fn create_response_headers_name_location_stores_and_methods() {
    let node = Setup::new().add_file_store("second").start().await;
    let response = node.client().create(json!({})).await.expect(201);
    let location = format!(
        "http://{}/v2/images/{}",
        node.address(),
        response.field("id")
    );
    assert_eq!(response.header("location"), Some(location.as_str()));
    let mut stores: Vec<&str> = response
        .header("openstack-image-store-ids")
        .unwrap()
        .split(',')
        .collect();
    stores.sort_unstable();
    assert_eq!(stores, ["local", "second"]);
    assert_eq!(
        response.header("openstack-image-import-methods"),
        Some("glance-direct,web-download,copy-image")
    );
}

#[tokio::test]
async fn location_header_uses_host_or_public_endpoint() {
    let node = Node::start().await;
    let client = node.client().with_header("host", "images.example.org:99");
    let response = client.create(json!({})).await.expect(201);
    let path = format!("/v2/images/{}", response.field("id"));
    let location = format!("http://images.example.org:99{path}");
    assert_eq!(response.header("location"), Some(location.as_str()));
    // Links in the body are relative and contain no host.
    assert_eq!(response.field("self"), path);
    let node = Setup::new()
        .set("api.public_endpoint", "https://images.example.org/base/")
        .start()
        .await;
    let client = node.client().with_header("host", "elsewhere.example.org");
    let response = client.create(json!({})).await.expect(201);
    let path = format!("/v2/images/{}", response.field("id"));
    let location = format!("https://images.example.org/base{path}");
    assert_eq!(response.header("location"), Some(location.as_str()));
    assert_eq!(response.field("file"), format!("{path}/file"));
}

/// Some properties in the operator's schema are nullable and some must be IDs. The rest are strings.
#[tokio::test]
async fn properties_are_validated_against_schema() {
    let node = Node::start().await;
    let client = node.client();
    let kernel = "11111111-2222-3333-4444-555555555555";
    let image = client
        .create(json!({"kernel_id": null, "ramdisk_id": kernel, "os_distro": "debian"}))
        .await
        .expect(201)
        .json();
    assert_eq!(image["kernel_id"], Value::Null);
    assert_eq!(image["ramdisk_id"], kernel);
    let id = image["id"].as_str().unwrap();
    let replaced = client.replace(id, "kernel_id", json!(kernel)).await;
    assert_eq!(replaced.expect(200).field("kernel_id"), kernel);
    for body in [
        json!({"kernel_id": "vmlinuz"}),
        json!({"kernel_id": 7}),
        json!({"os_distro": null}),
        json!({"architecture": 64}),
    ] {
        let response = client.create(body.clone()).await;
        assert_eq!(response.status, 400, "{body}: {}", response.text());
    }
}

#[tokio::test]
async fn image_creation_saves_all_submitted_fields() {
    let node = Node::start().await;
    let body = json!({
        "id": "9a1b2c3d-0000-4000-8000-00000000abcd",
        "name": "everything",
        "visibility": "private",
        "protected": true,
        "os_hidden": true,
        "owner": "someone",
        "disk_format": "qcow2",
        "container_format": "bare",
        "min_disk": 2_147_483_647,
        "min_ram": 512,
        "tags": ["one", "two"],
        "hw_disk_bus": "scsi",
        "empty": "",
        "kernel_id": null,
    });
    let created = node.client().create(body.clone()).await.expect(201);
    let shown = node.client().show(&created.field("id")).await.expect(200);
    assert_eq!(created.json(), shown.json());
    for (key, value) in body.as_object().unwrap() {
        if key == "tags" {
            let mut tags: Vec<String> =
                serde_json::from_value(shown.json()["tags"].clone()).unwrap();
            tags.sort();
            assert_eq!(tags, ["one", "two"]);
        } else if !value.is_null() {
            assert_eq!(shown.json().get(key), Some(value), "{key}");
        }
    }
}

#[tokio::test]
async fn image_id_is_lowercased() {
    let node = Node::start().await;
    let upper = "9A1B2C3D-0000-4000-8000-00000000ABCD";
    let response = node.client().create(json!({"id": upper})).await.expect(201);
    assert_eq!(response.field("id"), upper.to_lowercase());
    node.client().show(upper).await.expect(200);
    node.client().show(&upper.to_lowercase()).await.expect(200);
    node.client()
        .create(json!({"id": upper.to_lowercase()}))
        .await
        .expect(409);
}

#[tokio::test]
async fn deleted_image_id_stays_reserved() {
    let mut node = Node::start().await;
    let id = node.client().create_queued(json!({})).await;
    node.client().create(json!({"id": id})).await.expect(409);
    node.client().remove(&id).await.expect(204);
    node.client().create(json!({"id": id})).await.expect(409);
    node.kill();
    node.restart().await;
    node.client().create(json!({"id": id})).await.expect(409);
    node.client().show(&id).await.expect(404);
}

#[tokio::test]
async fn schema_violations_return_400() {
    let node = Node::start().await;
    let long = "x".repeat(256);
    for body in [
        json!({"id": "not-a-uuid"}),
        json!({"id": ""}),
        json!({"id": null}),
        json!({"id": 7}),
        json!({"name": 7}),
        json!({"name": long}),
        json!({"visibility": "everyone"}),
        json!({"visibility": null}),
        json!({"protected": "yes"}),
        json!({"os_hidden": "true"}),
        json!({"owner": long}),
        json!({"disk_format": "floppy"}),
        json!({"container_format": "box"}),
        json!({"min_disk": -1}),
        json!({"min_ram": -1}),
        json!({"min_disk": 2_147_483_648_u64}),
        json!({"min_ram": 2_147_483_648_u64}),
        json!({"min_ram": 1.5}),
        json!({"min_ram": "512"}),
        json!({"tags": "one"}),
        json!({"tags": [1]}),
        json!({"tags": [long]}),
        json!({"some_property": 7}),
        json!({"some_property": true}),
        json!({"some_property": null}),
        json!({"some_property": {"nested": "x"}}),
        json!({"some_property": ["x"]}),
        json!({ long.as_str(): "key too long" }),
    ] {
        let response = node.client().create(body.clone()).await;
        assert_eq!(response.status, 400, "{body}: {}", response.text());
    }
    let fits = "x".repeat(255);
    node.client()
        .create(json!({"name": fits, "owner": fits, "tags": [fits], fits.as_str(): "v"}))
        .await
        .expect(201);
    assert_eq!(
        node.client().list_all("").await.len(),
        1,
        "a refused create left an image"
    );
}

#[tokio::test]
async fn read_only_fields_return_403() {
    let node = Node::start().await;
    for body in [
        json!({"status": "active"}),
        json!({"checksum": "0123456789abcdef0123456789abcdef"}),
        json!({"size": 5}),
        json!({"virtual_size": 5}),
        json!({"created_at": "2020-01-01T00:00:00Z"}),
        json!({"updated_at": "2020-01-01T00:00:00Z"}),
        json!({"direct_url": "file:///x"}),
        json!({"self": "/v2/images/x"}),
        json!({"file": "/v2/images/x/file"}),
        json!({"schema": "/v2/schemas/image"}),
        json!({"os_hash_algo": "sha512"}),
        json!({"os_hash_value": "00"}),
        json!({"location": "file:///etc/passwd"}),
        json!({"deleted": "false"}),
        json!({"deleted_at": "2020-01-01T00:00:00Z"}),
        json!({"os_glance_import_task": "x"}),
        json!({"os_glancefoo": "x"}),
        json!({"stores": "local"}),
    ] {
        let response = node.client().create(body.clone()).await;
        assert_eq!(response.status, 403, "{body}: {}", response.text());
    }
}

#[tokio::test]
async fn duplicate_tags_are_merged() {
    let node = Node::start().await;
    let response = node
        .client()
        .create(json!({"tags": ["a", "a", "b"]}))
        .await
        .expect(201);
    assert_eq!(response.json()["tags"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn image_creation_enforces_property_and_tag_quotas() {
    let node = Setup::new()
        .set("limits.image_property_quota", 2)
        .set("limits.image_tag_quota", 2)
        .start()
        .await;
    let client = node.client();
    client
        .create(json!({"a": "1", "b": "2", "tags": ["a", "b"]}))
        .await
        .expect(201);
    client
        .create(json!({"a": "1", "b": "2", "c": "3"}))
        .await
        .expect(413);
    client
        .create(json!({"tags": ["a", "b", "c"]}))
        .await
        .expect(413);
}

#[tokio::test]
async fn only_admin_sets_owner_or_public_visibility() {
    let node = Setup::trusted().start().await;
    let member = node.client_of(&Persona::member("alpha"));
    let admin = node.client_of(&Persona::admin());
    assert_eq!(
        member.create(json!({})).await.expect(201).field("owner"),
        "alpha"
    );
    member.create(json!({"owner": "alpha"})).await.expect(201);
    member.create(json!({"owner": "beta"})).await.expect(403);
    member.create(json!({"owner": null})).await.expect(403);
    member
        .create(json!({"visibility": "public"}))
        .await
        .expect(403);
    member
        .create(json!({"visibility": "community"}))
        .await
        .expect(201);
    admin
        .create(json!({"owner": "beta", "visibility": "public"}))
        .await
        .expect(201);
    let ownerless = admin.create(json!({"owner": null})).await.expect(201);
    assert_eq!(ownerless.json()["owner"], Value::Null);
    node.client_of(&Persona::reader("alpha"))
        .create(json!({}))
        .await
        .expect(403);
    node.client_of(&Persona::without_access("alpha"))
        .create(json!({}))
        .await
        .expect(403);
}
