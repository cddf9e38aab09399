//! Tests for the schema and discovery endpoints.

use glimpse_tests::{Node, Persona, Setup, assert_contains};
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;

async fn schema(node: &Node, name: &str) -> Value {
    let path = format!("/v2/schemas/{name}");
    node.client().get_json(&path).await
}

fn has_properties(schema: &Value, keys: &[&str]) {
    for key in keys {
        assert!(schema["properties"].get(key).is_some(), "{key}");
    }
}

#[tokio::test]
async fn image_schema_has_fields_clients_need() {
    let node = Node::start().await;
    let schema = schema(&node, "image").await;
    assert_eq!(schema["name"], "image");
    has_properties(
        &schema,
        &[
            "id",
            "name",
            "status",
            "visibility",
            "protected",
            "os_hidden",
            "owner",
            "disk_format",
            "container_format",
            "min_disk",
            "min_ram",
            "size",
            "virtual_size",
            "checksum",
            "os_hash_algo",
            "os_hash_value",
            "created_at",
            "updated_at",
            "tags",
            "self",
            "file",
            "schema",
        ],
    );
    let properties = schema["properties"].as_object().unwrap();
    for key in [
        "kernel_id",
        "ramdisk_id",
        "architecture",
        "os_distro",
        "os_version",
        "description",
    ] {
        assert_eq!(properties[key]["is_base"], false, "{key}");
    }
    let formats = properties["disk_format"]["enum"].as_array().unwrap();
    for format in [
        "raw", "qcow2", "vmdk", "vdi", "iso", "vhd", "vhdx", "ami", "ari", "aki",
    ] {
        assert!(formats.contains(&json!(format)), "{format}");
    }
    // glanceclient turns writable properties into command-line options, and `file` and `size` would clash with its
    // own.
    for key in [
        "file",
        "size",
        "self",
        "schema",
        "status",
        "checksum",
        "created_at",
        "updated_at",
        "virtual_size",
        "os_hash_algo",
        "os_hash_value",
    ] {
        assert_eq!(properties[key]["readOnly"], true, "{key}");
    }
    // glanceclient fails at startup if an array has no `items`.
    assert_eq!(properties["tags"]["items"]["type"], "string");
    assert_eq!(schema["additionalProperties"]["type"], "string");
}

#[tokio::test]
async fn schema_lists_configured_formats() {
    let formats = toml::Value::Array(vec!["raw".into(), "luks".into()]);
    let node = Setup::new()
        .set("image_format.disk_formats", formats)
        .start()
        .await;
    let schema = schema(&node, "image").await;
    let shown = schema["properties"]["disk_format"]["enum"]
        .as_array()
        .unwrap();
    assert!(
        shown.contains(&json!("luks")) && !shown.contains(&json!("qcow2")),
        "{shown:?}"
    );
    node.client()
        .create(json!({"disk_format": "luks"}))
        .await
        .expect(201);
    node.client()
        .create(json!({"disk_format": "qcow2"}))
        .await
        .expect(400);
}

#[tokio::test]
async fn image_list_and_member_schemas_are_served() {
    let node = Node::start().await;
    let images = schema(&node, "images").await;
    has_properties(&images, &["first", "next", "schema", "images"]);
    assert!(images["links"].is_array());
    let member = schema(&node, "member").await;
    has_properties(
        &member,
        &[
            "member_id",
            "image_id",
            "status",
            "created_at",
            "updated_at",
            "schema",
        ],
    );
    let members = schema(&node, "members").await;
    assert_eq!(members["name"], "members");
    node.client().get("/v2/schemas/nothing").await.expect(404);
}

#[tokio::test]
async fn any_authenticated_caller_may_read_schemas() {
    let node = Setup::trusted().start().await;
    node.client_of(&Persona::without_access("p"))
        .get("/v2/schemas/image")
        .await
        .expect(200);
    node.client().get("/v2/schemas/image").await.expect(401);
}

#[tokio::test]
async fn store_info_encodes_flags_as_strings() {
    let node = Setup::new()
        .set_store_key("description", "the local disk")
        .add_file_store("second")
        .start()
        .await;
    let stores = node.client().get_json("/v2/info/stores").await;
    let rows = stores["stores"].as_array().unwrap();
    assert_eq!(rows.len(), 2);
    let local = rows.iter().find(|row| row["id"] == "local").unwrap();
    assert_eq!(local["default"], "true");
    assert_eq!(local["description"], "the local disk");
    let second = rows.iter().find(|row| row["id"] == "second").unwrap();
    assert_eq!(second.get("default"), None);
}

#[tokio::test]
async fn stores_announce_ranged_reads_and_temp_urls() {
    let setup = Setup::new().set("api.max_concurrent_range_requests", 3);
    let node = setup
        .set_store_key("temp_url_enabled", true)
        .add_file_store("second")
        .start()
        .await;
    let client = node.client();
    let summary = client.get_json("/v2/info/stores").await;
    assert_eq!(
        summary["stores"][1],
        json!({"id": "second", "read_random": true, "max_concurrent_range_requests": 3})
    );
    let detail = client.get_json("/v2/info/stores/detail").await;
    assert_eq!(detail["stores"][0]["read_random"], true);
    assert_eq!(detail["stores"][0]["temp_url_enabled"], true);
    assert_eq!(detail["stores"][1]["temp_url_enabled"], false);
}

#[tokio::test]
async fn import_details_list_plugins_with_their_options() {
    let node = Setup::new()
        .set(
            "import.plugins",
            vec![
                "inject_image_metadata",
                "image_decompression",
                "image_conversion",
            ],
        )
        .set("import.inject.properties", vec!["os_distro=fedora"])
        .set("import.conversion.program", "/bin/true")
        .start()
        .await;
    let client = node.client();
    let mut expected = client.get_json("/v2/info/import").await;
    expected["plugins"] = json!([
        {
            "name": "inject_image_metadata",
            "properties": {"ignore_user_roles": ["admin"], "inject": {"os_distro": "fedora"}},
        },
        {"name": "image_decompression", "properties": {}},
        {"name": "image_conversion", "properties": {"output_format": "raw"}},
    ]);
    assert_eq!(client.get_json("/v2/info/import/detail").await, expected);
}

#[tokio::test]
async fn store_details_require_admin_or_service() {
    let node = Setup::trusted()
        .set_store_key("thin_provisioning", false)
        .set_store_key("weight", 7)
        .add_file_store("second")
        .start()
        .await;
    for caller in [Persona::admin(), Persona::new("services", &["service"])] {
        let client = node.client_of(&caller);
        let detail = client.get_json("/v2/info/stores/detail").await;
        let rows = detail["stores"].as_array().unwrap();
        assert_eq!(rows.len(), 2, "{detail}");
        let local = rows.iter().find(|row| row["id"] == "local").unwrap();
        assert_eq!(local["type"], "file");
        assert_eq!(local["default"], "true");
        assert_eq!(local["weight"], 7);
        let properties = local["properties"].as_object().unwrap();
        assert_eq!(properties.len(), 3, "{local}");
        assert!(properties["data_dir"].is_string(), "{local}");
        assert_eq!(properties["chunk_size"], MIB);
        assert_eq!(properties["thin_provisioning"], false);
        let second = rows.iter().find(|row| row["id"] == "second").unwrap();
        assert_eq!(second["properties"]["thin_provisioning"], true);
        // Both stores are writable, and writable stores omit the `read-only` flag.
        assert!(rows.iter().all(|row| row.get("read-only").is_none()));
    }
    for caller in [Persona::member("p"), Persona::without_access("p")] {
        node.client_of(&caller)
            .get("/v2/info/stores/detail")
            .await
            .expect(403);
    }
}

#[tokio::test]
async fn every_schema_name_is_served() {
    const NAMES: [&str; 16] = [
        "image",
        "images",
        "member",
        "members",
        "task",
        "tasks",
        "metadefs/namespace",
        "metadefs/namespaces",
        "metadefs/resource_type",
        "metadefs/resource_types",
        "metadefs/property",
        "metadefs/properties",
        "metadefs/object",
        "metadefs/objects",
        "metadefs/tag",
        "metadefs/tags",
    ];
    let node = Node::start().await;
    for name in NAMES {
        let schema = schema(&node, name).await;
        assert!(schema["name"].is_string(), "{name}");
        assert!(
            !schema["properties"].as_object().unwrap().is_empty(),
            "{name}"
        );
    }
}

#[tokio::test]
async fn import_info_lists_configured_methods() {
    let info = async |node: &Node| node.client().get_json("/v2/info/import").await;
    let usual = info(&Node::start().await).await;
    assert_eq!(
        usual["import-methods"]["value"],
        json!(["glance-direct", "web-download", "copy-image"])
    );
    let none = Setup::new().set("import.methods", Vec::<String>::new());
    let none = info(&none.start().await).await;
    assert_eq!(none["import-methods"]["value"], json!([]));
}

#[tokio::test]
async fn custom_property_schema_is_enforced() {
    let setup = Setup::new();
    let path = setup.folder().join("schema-image.json");
    let file = json!({
        "properties": {"team": {
            "type": ["string", "null"],
            "description": "who to ask",
            "pattern": "^[a-z]+$",
        }},
        "required": ["team"],
    });
    std::fs::write(&path, file.to_string()).unwrap();
    let node = setup
        .set("image_format.schema_file", path.to_str().unwrap())
        .start()
        .await;
    let client = node.client();
    let image = schema(&node, "image").await;
    assert_eq!(image["properties"]["team"]["description"], "who to ask");
    assert_eq!(image["properties"]["team"]["is_base"], false);
    assert_eq!(image["required"], json!(["team"]));
    let images = schema(&node, "images").await;
    assert_eq!(images["properties"]["images"]["items"], image);
    let missing = client.create(json!({"name": "n"})).await.expect(400);
    assert_contains(&missing.text(), "team");
    client.create(json!({"team": "A1"})).await.expect(400);
    let id = client
        .create(json!({"team": "a"}))
        .await
        .expect(201)
        .field("id");
    client.replace(&id, "team", json!("A1")).await.expect(400);
    client.replace(&id, "team", json!("b")).await.expect(200);
    // A required property is enforced only when the image is created.
    client.replace(&id, "name", json!("n")).await.expect(200);
    client.replace(&id, "team", json!(null)).await.expect(200);
    let shown = client.record(&id).await;
    assert_eq!(shown["team"], Value::Null);
    client
        .patch(&id, json!([{"op": "remove", "path": "/team"}]))
        .await
        .expect(200);
}

#[tokio::test]
async fn invalid_property_schema_prevents_startup() {
    let setup = Setup::new();
    let path = setup.folder().join("schema-image.json");
    std::fs::write(&path, r#"{"team": {"type": "integer"}}"#).unwrap();
    let refusal = setup
        .set("image_format.schema_file", path.to_str().unwrap())
        .start_expecting_failure()
        .await;
    for expected_text in ["image_format.schema_file", "schema-image.json", "team"] {
        assert_contains(&refusal.output, expected_text);
    }
}
