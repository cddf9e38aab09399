//! Tests for property protections (OSSN-0013).

use glimpse_tests::{Client, Node, Persona, Setup, assert_contains, wait_until};
use serde_json::{Value, json};

const ROLES: &str = "
[^x_owner_]
create = admin, member
read = admin, member, reader
update = admin, member
delete = admin

[^x_billing]
create = billing
read = billing, admin
update = billing
delete = billing

# Never reached for names that the sections above are found in.
[.*secret.*]
create = @
read = !
update = @
delete = @

[^x_open]
create = @
read = @
update = @
delete = @
";

async fn start_with_protections(text: &str, format: &str, policy: &str) -> Node {
    let setup = Setup::trusted();
    let file = setup.folder().join("protections");
    let rules = setup.folder().join("policy.yaml");
    std::fs::write(&file, text).unwrap();
    std::fs::write(&rules, policy).unwrap();
    setup
        .set(
            "auth.property_protection_file",
            file.to_string_lossy().into_owned(),
        )
        .set("auth.property_protection_rule_format", format)
        .set("auth.policy_file", rules.to_string_lossy().into_owned())
        .set("auth.reread_interval", "50ms")
        .start()
        .await
}

/// Returns two clients in the same project: a plain member, and a member with the `billing` role.
fn member_clients(node: &Node) -> (Client, Client) {
    let billing = Persona::new("alpha", &["member", "reader", "billing"]);
    (
        node.client_of(&Persona::member("alpha")),
        node.client_of(&billing),
    )
}

fn patch_operation(op: &str, name: &str, value: &str) -> Value {
    json!([{"op": op, "path": format!("/{name}"), "value": value}])
}

#[tokio::test]
async fn service_token_opens_no_protected_property() {
    let node = start_with_protections(ROLES, "roles", "").await;
    let (member, billing) = member_clients(&node);
    let id = billing.create_queued(json!({"x_billing_code": "a"})).await;
    let nova = member
        .with_header("x-service-identity-status", "Confirmed")
        .with_header("x-service-roles", "service,admin,billing");

    nova.create(json!({"x_open": "b"})).await.expect(201);
    nova.create(json!({"x_billing_code": "b"}))
        .await
        .expect(403);

    let shown = nova.record(&id).await;
    assert!(shown.get("x_billing_code").is_none(), "{shown}");
    for operation in ["replace", "remove"] {
        let change = patch_operation(operation, "x_billing_code", "b");
        nova.patch(&id, change).await.expect(409);
    }
    assert_eq!(billing.show(&id).await.field("x_billing_code"), "a");
}

#[tokio::test]
async fn creating_protected_property_requires_permission() {
    let node = start_with_protections(ROLES, "roles", "").await;
    let (member, billing) = member_clients(&node);
    for (name, by_member, by_billing) in [
        ("x_owner_a", 201, 201),
        ("x_billing_code", 403, 201),
        // The first matching section wins. The later section for "secret" would allow everyone.
        ("x_billing_secret", 403, 201),
        ("x_open", 201, 201),
        // No section matches this name.
        ("plain", 403, 403),
    ] {
        for (client, status) in [(&member, by_member), (&billing, by_billing)] {
            let response = client.create(json!({name: "v"})).await;
            assert_eq!(response.status, status, "POST {name}");
            let id = client.create_queued(json!({})).await;
            let patched = client.patch(&id, patch_operation("add", name, "v")).await;
            let wanted = if status == 201 { 200 } else { 403 };
            assert_eq!(patched.status, wanted, "PATCH {name}");
            if wanted == 403 {
                assert_contains(&patched.text(), "is reserved");
            }
        }
    }
    // A patch with one forbidden operation changes nothing.
    let id = member.create_queued(json!({})).await;
    let both = json!([
        {"op": "add", "path": "/x_open", "value": "v"},
        {"op": "add", "path": "/x_billing", "value": "v"},
        {"op": "replace", "path": "/name", "value": "other"},
    ]);
    member.patch(&id, both).await.expect(403);
    let image = member.record(&id).await;
    assert_eq!(
        (&image["name"], image.get("x_open")),
        (&json!("image"), None)
    );
}

#[tokio::test]
async fn unreadable_properties_are_hidden() {
    let node = start_with_protections(ROLES, "roles", "").await;
    let (member, billing) = member_clients(&node);
    let id = billing
        .create_queued(json!({"x_billing_code": "4711", "x_owner_a": "o", "a_secret": "s"}))
        .await;
    let seen = async |client: &Client| {
        let image = client.record(&id).await;
        let list = client.list("").await.expect(200).json();
        let names = ["x_billing_code", "x_owner_a", "a_secret"];
        let of = |image: &Value| names.map(|name| image.get(name).is_some());
        assert_eq!(of(&image), of(&list["images"][0]), "show and list differ");
        of(&image)
    };
    assert_eq!(seen(&billing).await, [true, true, false]);
    assert_eq!(seen(&member).await, [false, true, false]);
    // List filters cannot be used to probe a hidden value.
    for value in ["4711", "1"] {
        let query = format!("x_billing_code={value}");
        assert_eq!(member.list_all(&query).await.len(), 0, "{query}");
    }
    assert_eq!(billing.list_all("x_billing_code=4711").await.len(), 1);
    assert_eq!(member.list_all("x_owner_a=o").await.len(), 1);
    // To a caller that may not read it, the property does not exist.
    member
        .replace(&id, "x_billing_code", json!("1"))
        .await
        .expect(409);
    let removal = json!([{"op": "remove", "path": "/x_billing_code"}]);
    member.patch(&id, removal.clone()).await.expect(409);
    member
        .patch(&id, patch_operation("add", "x_billing_code", "1"))
        .await
        .expect(403);
    // Patching another attribute preserves the hidden property.
    member.replace(&id, "name", json!("n")).await.expect(200);
    let image = billing.record(&id).await;
    assert_eq!(image["x_billing_code"], "4711");
    billing
        .replace(&id, "x_billing_code", json!("1"))
        .await
        .expect(200);
    billing.patch(&id, removal).await.expect(200);
    let removal = json!([{"op": "remove", "path": "/x_owner_a"}]);
    member.patch(&id, removal.clone()).await.expect(403);
    node.client_of(&Persona::admin())
        .patch(&id, removal)
        .await
        .expect(200);
}

#[tokio::test]
async fn protections_can_use_policy_rules() {
    let text = "[^x_]\ncreate = makers\nread = @\nupdate = makers\ndelete = !\n";
    let node = start_with_protections(text, "policies", "makers: role:billing\n").await;
    let (member, billing) = member_clients(&node);
    let id = billing.create_queued(json!({"x_a": "1"})).await;
    assert_eq!(member.record(&id).await["x_a"], "1");
    member.replace(&id, "x_a", json!("2")).await.expect(403);
    billing.replace(&id, "x_a", json!("2")).await.expect(200);
    let removal = json!([{"op": "remove", "path": "/x_a"}]);
    billing.patch(&id, removal).await.expect(403);
    std::fs::write(node.folder().join("policy.yaml"), "makers: role:member\n").unwrap();
    wait_until("the member may", async || {
        let response = member.replace(&id, "x_a", json!("3")).await;
        response.status == 200
    })
    .await;
    // A reload is rejected if the protections file refers to a policy rule that has been removed.
    std::fs::write(node.folder().join("policy.yaml"), "").unwrap();
    node.wait_for_metric("policy_stale", |value| value == 1.0)
        .await;
    member.replace(&id, "x_a", json!("4")).await.expect(200);
}

#[tokio::test]
async fn invalid_protections_file_prevents_startup() {
    for (text, format) in [
        (Some("[a]\ncreate = x\n"), "roles"),
        (
            Some("[a]\ncreate = @,!\nread = @\nupdate = @\ndelete = @\n"),
            "roles",
        ),
        (
            Some("[a]\ncreate = a,b\nread = @\nupdate = @\ndelete = @\n"),
            "policies",
        ),
        (
            Some("[a]\ncreate = nowhere\nread = @\nupdate = @\ndelete = @\n"),
            "policies",
        ),
        (
            Some("[(]\ncreate = @\nread = @\nupdate = @\ndelete = @\n"),
            "roles",
        ),
        (None, "roles"),
    ] {
        let setup = Setup::new();
        let file = setup.folder().join("protections");
        if let Some(text) = text {
            std::fs::write(&file, text).unwrap();
        }
        let refusal = setup
            .set(
                "auth.property_protection_file",
                file.to_string_lossy().into_owned(),
            )
            .set("auth.property_protection_rule_format", format)
            .start_expecting_failure()
            .await;
        assert_eq!(refusal.code, Some(2), "{text:?}: {}", refusal.output);
        assert_contains(&refusal.output, "protections");
    }
}
