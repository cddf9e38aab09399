//! The payloads of the events of metadata definitions, as `glance/notifier.py` builds them.

use glimpse_base::Timestamp;
use glimpse_model::metadef::{Definition, Kind, Namespace};
use serde_json::{Map, Value, json};

use super::payloads::IsoTime;

/// The fields of a property's schema that payloads show.
const SCHEMA_FIELDS: [&str; 16] = [
    "type",
    "title",
    "description",
    "default",
    "minimum",
    "maximum",
    "enum",
    "pattern",
    "minLength",
    "maxLength",
    "confidential",
    "items",
    "uniqueItems",
    "minItems",
    "maxItems",
    "additionalItems",
];

/// Returns the fields of a namespace that was called `old_name` before the change.
pub(crate) fn namespace_event_payload(
    namespace: &Namespace,
    old_name: &str,
    now: Timestamp,
) -> Value {
    let attributes = &namespace.attributes;
    json!({
        "namespace": attributes.name,
        "namespace_old": old_name,
        "display_name": attributes.display_name,
        "protected": attributes.protected,
        "visibility": attributes.visibility(),
        "owner": attributes.owner,
        "description": attributes.description,
        "created_at": format_time_or_now(namespace.created_at, now),
        "updated_at": format_time_or_now(namespace.updated_at, now),
    })
}

/// Returns the fields of a definition that was called `old_name` before the change.
pub(crate) fn metadef_definition_event_payload(
    namespace: &str,
    kind: Kind,
    definition: &Definition,
    old_name: &str,
    now: Timestamp,
) -> Map<String, Value> {
    let body: Value = serde_json::from_str(&definition.body).unwrap_or_default();
    let copied: &[&str] = match kind {
        Kind::Property => &SCHEMA_FIELDS,
        Kind::Object => &["required", "description"],
        Kind::ResourceType => &["prefix", "properties_target"],
        Kind::Tag => &[],
    };
    let mut fields = Map::new();
    let mut put = |name: &str, value: Value| fields.insert(name.to_owned(), value);
    put("namespace", namespace.into());
    put("name", definition.name.as_str().into());
    put("name_old", old_name.into());
    for &name in copied {
        put(name, body.get(name).cloned().unwrap_or_default());
    }
    if kind == Kind::Object {
        let properties = body.get("properties").and_then(Value::as_object);
        let properties = properties.into_iter().flatten();
        let properties =
            properties.map(|(name, schema)| metadef_object_property_payload(name, schema));
        put("properties", properties.collect());
    }
    if kind != Kind::Property {
        put("created_at", format_time_or_now(definition.created_at, now));
        put("updated_at", format_time_or_now(definition.updated_at, now));
    }
    fields
}

/// Returns one entry of an object's `properties`. As in Glance, false, zero and empty values become null.
fn metadef_object_property_payload(name: &str, schema: &Value) -> Value {
    let is_set = |value: &&Value| match value {
        Value::Null => false,
        Value::Bool(flag) => *flag,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
    };
    let mut fields = Map::new();
    fields.insert("name".to_owned(), name.into());
    for field in SCHEMA_FIELDS {
        let value = schema.get(field).filter(is_set).cloned();
        fields.insert(field.to_owned(), value.unwrap_or_default());
    }
    Value::Object(fields)
}

/// Formats a time. As in Glance, a time that is null in the database shows as `now`.
fn format_time_or_now(time: Timestamp, now: Timestamp) -> Value {
    let time = if time == Timestamp::NEVER { now } else { time };
    json!(IsoTime(time))
}
