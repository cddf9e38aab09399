//! Tests for the metadata definitions API, covering the status codes, filters and links of every route.

mod access;
mod conditions;
mod definitions;
mod files;
mod lists;
mod namespaces;

use glimpse_tests::{Client, Node, Persona, Setup, TestResponse};
use serde_json::{Value, json};

const NAMESPACES: &str = "/v2/metadefs/namespaces";

/// A node and a client for each kind of caller.
struct MetadefClients {
    node: Node,
    /// An admin in project `operators`.
    admin: Client,
    /// A member of project `alpha`.
    member: Client,
    /// A reader in project `alpha`.
    reader: Client,
    /// A member of project `beta`.
    other: Client,
    /// A user in project `alpha` with no role that grants access.
    nobody: Client,
}

async fn start_clients() -> MetadefClients {
    start_clients_with(Setup::trusted()).await
}

async fn start_clients_with(setup: Setup) -> MetadefClients {
    let node = setup.start().await;
    MetadefClients {
        admin: node.client_of(&Persona::admin()),
        member: node.client_of(&Persona::member("alpha")),
        reader: node.client_of(&Persona::reader("alpha")),
        other: node.client_of(&Persona::member("beta")),
        nobody: node.client_of(&Persona::without_access("alpha")),
        node,
    }
}

/// Returns the path of a resource within a namespace.
fn namespace_path(namespace: &str, rest: &str) -> String {
    format!("{NAMESPACES}/{namespace}{rest}")
}

async fn create(client: &Client, body: Value) -> TestResponse {
    client.post(NAMESPACES, body).await
}

/// Returns a namespace document that contains every kind of definition.
fn full_namespace(name: &str) -> Value {
    json!({
        "namespace": name,
        "display_name": "Display",
        "description": "What it is",
        "visibility": "public",
        "resource_type_associations": [
            {"name": "OS::X", "prefix": "x:"},
            {"name": "OS::Y", "properties_target": "image"},
        ],
        "properties": {
            "p1": {"type": "string", "title": "One"},
            "p2": {
                "type": "integer", "title": "Two", "description": "d", "operators": ["<or>"],
                "default": 5, "minimum": 1, "maximum": 9, "enum": [1, 5], "readonly": false,
                "confidential": true,
            },
        },
        "objects": [
            {
                "name": "o1", "description": "first", "required": ["k"],
                "properties": {"k": {"type": "array", "title": "K", "items": {"type": "string"}}},
            },
            {"name": "o2"},
        ],
        "tags": [{"name": "t1"}, {"name": "t2"}],
    })
}

/// Removes all timestamps from a JSON value, so that it can be compared.
fn without_timestamps(mut value: Value) -> Value {
    fn strip_timestamps(value: &mut Value) {
        match value {
            Value::Object(members) => {
                members.remove("created_at");
                members.remove("updated_at");
                members.values_mut().for_each(strip_timestamps);
            }
            Value::Array(items) => items.iter_mut().for_each(strip_timestamps),
            _ => {}
        }
    }
    strip_timestamps(&mut value);
    value
}

/// Returns the string under `key` for each item of the named list.
fn names(response: &TestResponse, list: &str, key: &str) -> Vec<String> {
    let json = response.json();
    let items = json[list].as_array().expect("a list").iter();
    let names = items.map(|item| item[key].as_str().expect("a name").to_owned());
    names.collect()
}
