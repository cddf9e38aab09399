//! Renders metadata definitions as JSON in Glance's format: unset fields are omitted, and links are relative to the
//! server root.

use glimpse_base::{Timestamp, timestamp};
use glimpse_model::metadef::{Definition, Namespace, ResourceType};
use serde_json::{Map, Value, json};

/// Renders a namespace without its definitions.
pub(super) fn namespace_json(namespace: &Namespace) -> Map<String, Value> {
    let attributes = &namespace.attributes;
    let mut rendered = Map::new();
    let mut put = |name: &str, value: Value| rendered.insert(name.to_owned(), value);
    put("namespace", attributes.name.as_str().into());
    for (name, text) in [
        ("display_name", &attributes.display_name),
        ("description", &attributes.description),
        ("owner", &attributes.owner),
    ] {
        if let Some(text) = text {
            put(name, text.as_str().into());
        }
    }
    put("visibility", attributes.visibility().into());
    put("protected", attributes.protected.into());
    put("created_at", timestamp_json(namespace.created_at));
    put("self", metadef_namespace_url_path(namespace).into());
    put("schema", "/v2/schemas/metadefs/namespace".into());
    rendered.extend(updated_at_field(namespace.updated_at));
    rendered
}

/// Returns the link to a namespace. As in Glance, the name is not escaped.
fn metadef_namespace_url_path(namespace: &Namespace) -> String {
    format!("/v2/metadefs/namespaces/{}", namespace.attributes.name)
}

/// Renders an object for the response to a create or update, omitting the fields that the client did not send.
pub(super) fn saved_metadef_object_json(parent: &Namespace, definition: &Definition) -> Value {
    with_metadef_object_metadata(parent, definition, parse_stored_metadef_json(definition))
}

/// Renders an object, prepending `prefix` to its property names.
pub(super) fn metadef_object_json(
    parent: &Namespace,
    definition: &Definition,
    prefix: &str,
) -> Value {
    let mut rendered = parse_stored_metadef_json(definition);
    let mut required = rendered.remove("required").unwrap_or_else(|| json!([]));
    for name in required.as_array_mut().into_iter().flatten() {
        if let Value::String(name) = name {
            name.insert_str(0, prefix);
        }
    }
    let properties = match rendered.remove("properties") {
        Some(Value::Object(properties)) => properties,
        _ => Map::new(),
    };
    let properties = properties
        .into_iter()
        .map(|(name, property)| (format!("{prefix}{name}"), property));
    rendered.insert("required".to_owned(), required);
    rendered.insert("properties".to_owned(), properties.collect());
    with_metadef_object_metadata(parent, definition, rendered)
}

fn with_metadef_object_metadata(
    parent: &Namespace,
    definition: &Definition,
    body: Map<String, Value>,
) -> Value {
    let mut rendered = json_with_name_and_timestamps(body, definition);
    rendered["self"] = format!(
        "{}/objects/{}",
        metadef_namespace_url_path(parent),
        definition.name
    )
    .into();
    rendered["schema"] = "/v2/schemas/metadefs/object".into();
    rendered
}

pub(super) fn metadef_property_json(definition: &Definition) -> Value {
    let mut rendered = parse_stored_metadef_json(definition);
    rendered.insert("name".to_owned(), definition.name.as_str().into());
    Value::Object(rendered)
}

/// Renders properties as a map keyed by name, prepending `prefix` to each name.
pub(super) fn metadef_properties_json(definitions: &[Definition], prefix: &str) -> Value {
    let entry = |item: &Definition| {
        (
            format!("{prefix}{}", item.name),
            parse_stored_metadef_json(item),
        )
    };
    definitions.iter().map(entry).collect()
}

pub(super) fn metadef_tag_json(definition: &Definition) -> Value {
    json_with_name_and_timestamps(Map::new(), definition)
}

/// Renders a list of tags, with names only.
pub(super) fn tag_names_json<'n>(names: impl Iterator<Item = &'n str>) -> Value {
    names.map(|name| json!({"name": name})).collect()
}

/// Renders a resource type association.
pub(super) fn resource_type_association_json(definition: &Definition) -> Value {
    json_with_name_and_timestamps(parse_stored_metadef_json(definition), definition)
}

/// Returns the property name prefix of a resource type association.
pub(super) fn resource_type_property_prefix(association: &Definition) -> Option<String> {
    match parse_stored_metadef_json(association).remove("prefix") {
        Some(Value::String(prefix)) => Some(prefix),
        _ => None,
    }
}

pub(super) fn resource_type_json(resource_type: &ResourceType) -> Value {
    let mut rendered = Value::Object(Map::from_iter(updated_at_field(resource_type.updated_at)));
    rendered["name"] = resource_type.name.as_str().into();
    rendered["created_at"] = timestamp_json(resource_type.created_at);
    rendered
}

/// Returns the `updated_at` field, or `None` for a record that `glance-manage` loaded and that has never been updated.
fn updated_at_field(at: Timestamp) -> Option<(String, Value)> {
    (at != Timestamp::NEVER).then(|| ("updated_at".to_owned(), timestamp_json(at)))
}

fn json_with_name_and_timestamps(mut body: Map<String, Value>, definition: &Definition) -> Value {
    body.insert("name".into(), definition.name.as_str().into());
    body.insert("created_at".into(), timestamp_json(definition.created_at));
    body.extend(updated_at_field(definition.updated_at));
    Value::Object(body)
}

/// Parses the JSON stored with a definition. Only JSON objects are ever stored, so the empty fallback is never used.
fn parse_stored_metadef_json(definition: &Definition) -> Map<String, Value> {
    serde_json::from_str(&definition.body).unwrap_or_default()
}

fn timestamp_json(time: Timestamp) -> Value {
    timestamp::text(time).into()
}
