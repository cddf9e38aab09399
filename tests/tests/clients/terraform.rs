//! Replays the requests that terraform-provider-openstack sends to an image service.
//!
//! The requests come, in order, from the provider's resources for images, sharing and accepting a share, and from its
//! data source (`openstack/*images_image*_v2.go` in terraform-provider-openstack/terraform-provider-openstack).
//!
//! Headers and bodies follow gophercloud. So do the accepted statuses and JSON types, because gophercloud rejects all
//! others (`openstack/image/v2` and `provider_client.go` in gophercloud/gophercloud).

use bytes::Bytes;
use futures_util::stream;
use glimpse_tests::{
    Client, Node, PATCH_V21, Persona, Setup, TestResponse, WebPage, WebServer, md5_hex,
};
use serde_json::{Value, json};

/// The body of a request.
enum RequestBody {
    Nothing,
    Json(Value),
    Patch(Value),
    /// A file, which Go sends with chunked encoding and no length.
    File(Bytes),
}
use RequestBody::{File, Json, Nothing, Patch};

/// The client, method, path and body of a request, the only accepted status, and the fields that the response must
/// contain.
type Row<'a> = (&'a Client, &'static str, String, RequestBody, u16, Value);

/// Returns a client that sends the same headers as gophercloud.
fn provider_client(node: &Node, project: &str) -> Client {
    let agent = "HashiCorp Terraform/1.9.8 (+https://www.terraform.io) gophercloud/v2.8.0";
    node.client_of(&Persona::member(project))
        .with_header("user-agent", agent)
        .with_header("x-auth-token", "a-token")
}

async fn replay(table: Vec<Row<'_>>) {
    for (client, method, path, sends, status, shows) in table {
        let request = client.call(method, &path);
        let request = match sends {
            Nothing => request,
            Json(body) => request.json(&body),
            Patch(body) => request
                .header("content-type", PATCH_V21)
                .body(body.to_string()),
            File(data) => request
                .header("content-type", "application/octet-stream")
                .stream(stream::iter([data])),
        };
        let response = request.send().await.expect(status);
        for (key, value) in shows.as_object().into_iter().flatten() {
            assert_eq!(response.json()[key], *value, "{method} {path}: {key}");
        }
        if shows["id"].is_string() {
            assert_go_decodes(&response.json());
        }
    }
}

/// Fails wherever Go's JSON decoder would: each field must be null or have the expected type.
fn assert_go_decodes(image: &Value) {
    let time = |value: &Value| {
        let text = value.as_str().unwrap_or_default().as_bytes();
        text.len() == 20 && text[10] == b'T' && text[19] == b'Z'
    };
    let strings = |value: &Value| {
        value
            .as_array()
            .is_some_and(|all| all.iter().all(Value::is_string))
    };
    for (name, value) in image.as_object().expect("an object") {
        let right = match name.as_str() {
            "tags" => strings(value),
            "min_disk" | "min_ram" | "size" | "virtual_size" => value.is_u64(),
            "protected" | "os_hidden" => value.is_boolean(),
            "created_at" | "updated_at" => time(value),
            // The provider keeps unknown properties only if they are strings.
            _ => value.is_string(),
        };
        assert!(right || value.is_null(), "{name}: {value}");
    }
}

/// Waits for the image to become active the way the provider does, treating any unexpected status as an error.
async fn wait_until_active(client: &Client, id: &str) -> TestResponse {
    loop {
        let image = client.show(id).await.expect(200);
        match image.field("status").as_str() {
            "active" => return image,
            "queued" | "saving" | "importing" => {}
            other => panic!("unexpected state '{other}', wanted target 'active'"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
}

async fn start_node() -> Node {
    Setup::trusted()
        .set("import.uri_filter.allowed_hosts", vec!["127.0.0.1"])
        .set("import.uri_filter.allowed_ports", Vec::<i64>::new())
        // Use one image per page, so that the data source has to follow the pagination links.
        .set("limits.limit_param_default", 1)
        .start()
        .await
}

#[tokio::test]
async fn terraform_manages_image_lifecycle() {
    let node = start_node().await;
    let (owner, friend) = (
        provider_client(&node, "alpha"),
        provider_client(&node, "beta"),
    );
    let id = "5a9f1c1e-0b3f-4e4b-9d0a-3d1b8f7a2c11";
    let image = format!("/v2/images/{id}");
    let data = glimpse_tests::random_bytes(100_000, 7);
    // The resource's initial configuration.
    let first = json!({
        "id": id, "name": "web", "container_format": "bare", "disk_format": "raw", "min_ram": 512,
        "protected": false, "visibility": "private", "tags": ["blue", "web"],
        "os_distro": "debian", "hw_disk_bus": "scsi",
    });
    #[rustfmt::skip]
    let created: Vec<Row<'_>> = vec![
        (&owner, "POST", "/v2/images".into(), Json(first.clone()), 201, json!({"id": id, "status": "queued"})),
        (&owner, "PUT", format!("{image}/file"), File(data.clone()), 204, Value::Null),
    ];
    replay(created).await;
    let shown = wait_until_active(&owner, id).await.json();
    assert_eq!(shown["checksum"], md5_hex(&data));
    assert_eq!(shown["size"], data.len());
    for (key, value) in first
        .as_object()
        .unwrap()
        .iter()
        .filter(|(key, _)| *key != "tags")
    {
        assert_eq!(shown[key], *value, "{key}");
    }

    // Every attribute that a Terraform configuration can change, one operation each, in the provider's order.
    let replace = |path: &str, value: Value| json!({"op": "replace", "path": path, "value": value});
    let changes = json!([
        replace("/visibility", json!("shared")),
        replace("/protected", json!(true)),
        replace("/os_hidden", json!(true)),
        replace("/min_disk", json!(3)),
        replace("/min_ram", json!(0)),
        replace("/name", json!("web 2")),
        replace("/tags", json!(["web"])),
        {"op": "add", "path": "/os_version", "value": "13"},
        replace("/os_distro", json!("fedora")),
        {"op": "remove", "path": "/hw_disk_bus"},
    ]);
    let changed = json!({
        "id": id, "visibility": "shared", "protected": true, "os_hidden": true, "min_disk": 3,
        "min_ram": 0, "name": "web 2", "tags": ["web"], "os_version": "13", "os_distro": "fedora",
        "hw_disk_bus": null, "status": "active",
    });
    let back = json!([
        replace("/protected", json!(false)),
        replace("/os_hidden", json!(false))
    ]);
    let members = format!("{image}/members");
    let member = format!("{members}/beta");
    let is = |status: &str| json!({"image_id": id, "member_id": "beta", "status": status});
    #[rustfmt::skip]
    let rest: Vec<Row<'_>> = vec![
        (&owner, "PATCH", image.clone(), Patch(changes), 200, changed.clone()),
        (&owner, "GET", image.clone(), Nothing, 200, changed),
        // A change to provider-only settings results in an empty patch.
        (&owner, "PATCH", image.clone(), Patch(json!([])), 200, json!({"id": id, "name": "web 2"})),
        (&owner, "PATCH", image.clone(), Patch(back), 200, json!({"id": id, "protected": false})),
        // The owner's `openstack_images_image_access_v2` resource, then the other project's `_access_accept_v2`.
        (&owner, "POST", members.clone(), Json(json!({"member": "beta"})), 200, is("pending")),
        (&owner, "GET", member.clone(), Nothing, 200, is("pending")),
        (&friend, "GET", members, Nothing, 200, json!({"schema": "/v2/schemas/members"})),
        (&friend, "PUT", member.clone(), Json(json!({"status": "accepted"})), 200, is("accepted")),
        (&friend, "GET", member.clone(), Nothing, 200, is("accepted")),
        (&friend, "GET", image.clone(), Nothing, 200, json!({"id": id})),
        // The other project rejects the image when it no longer wants it, and the owner removes the member.
        (&friend, "PUT", member.clone(), Json(json!({"status": "rejected"})), 200, is("rejected")),
        (&owner, "DELETE", member.clone(), Nothing, 204, Value::Null),
        (&owner, "GET", member, Nothing, 404, Value::Null),
        (&friend, "GET", image.clone(), Nothing, 404, Value::Null),
        (&owner, "DELETE", image.clone(), Nothing, 204, Value::Null),
        // A 404 is how the provider learns that a resource is gone.
        (&owner, "GET", image.clone(), Nothing, 404, Value::Null),
        (&owner, "DELETE", image, Nothing, 404, Value::Null),
    ];
    replay(rest).await;
}

#[tokio::test]
async fn terraform_data_source_finds_imported_image() {
    let node = start_node().await;
    let owner = provider_client(&node, "alpha");
    let data = glimpse_tests::random_bytes(3 << 20, 8);
    let web = WebServer::serve(WebPage::new(data.clone())).await;
    let mut made = Vec::new();
    for _ in 0..2 {
        let body = json!({
            "name": "web", "container_format": "bare", "disk_format": "raw", "protected": false,
            "visibility": "private", "tags": ["a", "b"],
        });
        let created = owner.call("POST", "/v2/images").json(&body);
        let id = created.send().await.expect(201).field("id");
        let source = json!({"method": {"name": "web-download", "uri": web.url()}});
        let import = format!("/v2/images/{id}/import");
        replay(vec![(
            &owner,
            "POST",
            import,
            Json(source),
            202,
            Value::Null,
        )])
        .await;
        let shown = wait_until_active(&owner, &id).await.json();
        assert_go_decodes(&shown);
        assert_eq!(shown["checksum"], md5_hex(&data));
        made.push(id);
    }
    let query = "container_format=bare&disk_format=raw&name=web&size_min=1&sort=name%3Aasc&status=active\
                 &tag=a&tag=b&visibility=private";
    let mut found = owner.list_all(query).await;
    found.sort();
    made.sort();
    assert_eq!(found, made);
    assert_eq!(owner.list(query).await.expect(200).ids("images").len(), 1);
}
