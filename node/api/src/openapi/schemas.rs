//! The component schemas of the OpenAPI document: those served under `/v2/schemas`, plus schemas for the request and
//! response bodies that `/v2/schemas` does not describe.

use serde_json::{Map, Value, json};

use super::schema_reference;
use crate::schemas::Schemas;

/// Returns all component schemas by name. Slashes become dots, so `metadefs/tag` is `metadefs.tag`.
pub(super) fn openapi_component_schemas(schemas: &Schemas) -> Value {
    let mut all = Map::new();
    for (name, document) in schemas.iter() {
        let name = name.replace('/', ".");
        // A `$ref` is resolved from the root of the OpenAPI document, so prefix it with this schema's path there.
        let text = String::from_utf8_lossy(document);
        let text = text.replace(
            "\"#/definitions/",
            &format!("\"#/components/schemas/{name}/definitions/"),
        );
        let mut schema: Value = serde_json::from_str(&text).unwrap_or_default();
        if let Some(members) = schema.as_object_mut() {
            members.insert("type".into(), "object".into());
        }
        if name == "images" {
            add_last_use_fields(&mut schema);
        }
        all.insert(name, schema);
    }
    for more in [
        general_api_schemas(),
        cache_api_json_schemas(),
        edge_api_json_schemas(),
    ] {
        if let Value::Object(more) = more {
            all.extend(more);
        }
    }
    all.into()
}

/// Adds the fields that an image list has only if an admin asks about last uses. `/v2/schemas/images` omits them, because
/// it must equal Glance's document.
fn add_last_use_fields(images: &mut Value) {
    let time = json!({"type": ["string", "null"], "readOnly": true});
    let list_fields = &mut images["properties"];
    list_fields["last_use"] = object_schema(
        &["tracked_since", "missing_nodes"],
        json!({
            "tracked_since": time,
            "missing_nodes": array_schema(json!({"type": "string"})),
        }),
    );

    let image_fields = &mut list_fields["images"]["items"]["properties"];
    image_fields["os_glance_last_used_at"] = time.clone();
    image_fields["os_glance_unused_since"] = time;
    image_fields["os_glance_has_clones"] = json!({"type": ["boolean", "null"]});
}

/// Builds the schema of an object that has at least the `required` properties.
fn object_schema(required: &[&str], properties: Value) -> Value {
    json!({"type": "object", "required": required, "properties": properties})
}

/// Builds the schema of an object with one property, which is required.
fn single_property_schema(name: &str, property: Value) -> Value {
    object_schema(&[name], json!({name: property}))
}

fn array_schema(item: Value) -> Value {
    json!({"type": "array", "items": item})
}

fn edge_api_json_schemas() -> Value {
    let index = json!({"type": "integer", "minimum": 0});
    let chunks = json!({"type": "array", "items": index, "minItems": 1});
    let ranges = array_schema(json!({"type": "integer"}));
    json!({
        "boot": {"type": "object", "properties": {
            "id": {"type": "integer", "minimum": 0},
            "is_running": {"type": "boolean"},
            "ranges": ranges,
            "chunks": chunks,
        }},
        "boot_set": object_schema(&["boots"], json!({
            "boots": array_schema(chunks.clone()),
            "exact": array_schema(ranges.clone()),
            "provisional": ranges,
            "is_stored": {"type": "boolean"},
        })),
        "hold": object_schema(&["token", "expires_in"], json!({
            "token": {"type": "string"},
            "expires_in": {"type": "integer", "minimum": 0},
            "is_external": {"type": "boolean"},
            "needs_access": {"type": "boolean"},
        })),
        "qcow2_check": object_schema(&["state"], json!({
            "state": {"type": "string", "enum": ["running", "passed", "failed"]},
            "reason": {"type": "string"},
            "disk": {"type": "object"},
            "manifest": {"type": "string"},
        })),
        "peers": object_schema(&["peers", "is_unreachable"], json!({
            "peers": {"type": "integer"},
            "check": {"type": ["object", "null"]},
            "is_unreachable": {"type": "boolean"},
        })),
        "tickets": object_schema(&["tickets"], json!({
            "tickets": {
                "type": "object",
                "maxProperties": 1024,
                "propertyNames": {"type": "string", "format": "uuid"},
                "additionalProperties": {"type": "string"},
            },
            "edge": {"description": "An edge's report about itself, for the console. A malformed one is ignored."},
        })),
    })
}

fn cache_api_json_schemas() -> Value {
    let ids = array_schema(json!({"type": "string", "format": "uuid"}));
    let images = array_schema(schema_reference("cached_image"));
    json!({
        "cached_image": object_schema(&["image_id", "hits", "last_accessed", "last_modified", "size"], json!({
            "image_id": {"type": "string", "format": "uuid"},
            "hits": {"type": "integer"},
            "last_accessed": {"type": "number"},
            "last_modified": {"type": "number"},
            "size": {"type": ["integer", "null"]},
            "checksum": {"type": ["string", "null"]},
            "chunks": {"type": "integer"},
            "chunks_cached": {"type": "integer"},
            "pinned": {"type": "boolean"},
            "nodes": array_schema(json!({"type": "string"})),
        })),
        "cache": object_schema(&["cached_images", "queued_images"], json!({
            "cached_images": images,
            "queued_images": ids,
            "partial_images": images,
            "failed_images": array_schema(json!({"type": "object"})),
            "images_left_out": {"type": "integer"},
        })),
        "cached_images": single_property_schema("cached_images", images.clone()),
        "queued_images": single_property_schema("queued_images", ids.clone()),
        "nodes": array_schema(json!({"type": "string"})),
        "explained": object_schema(&["explained"], json!({"explained": array_schema(object_schema(&["node", "image_id", "chunks"], json!({
            "node": {"type": "string"},
            "image_id": {"type": "string"},
            "ended_at": {"type": "number"},
            "held": {"type": "integer"},
            "missed": {"type": "integer"},
            "error": {"type": "string"},
            "chunks": array_schema(object_schema(&["first", "count", "state"], json!({
                "first": {"type": "integer"},
                "count": {"type": "integer"},
                "state": {"type": "string"},
                "from": {"type": "string"},
            }))),
        }))), "downloads": array_schema(json!({"type": "object"})), "deletion": {"type": "object"}})),
        "pruned": object_schema(&["total_files_pruned", "total_bytes_pruned"], json!({
            "total_files_pruned": {"type": "integer"},
            "total_bytes_pruned": {"type": "integer"},
        })),
        "deleted": single_property_schema("num_deleted", json!({"type": "integer"})),
    })
}

fn general_api_schemas() -> Value {
    json!({
        "any": {},
        "null": {"type": "null"},
        "schema": {"type": "object"},
        "error": object_schema(&["message", "code", "title"], json!({
            "message": {"type": "string"},
            "code": {"type": "string"},
            "title": {"type": "string"},
        })),
        "versions": single_property_schema("versions", array_schema(object_schema(&["id", "status", "links"], json!({
            "id": {"type": "string"},
            "status": {"enum": ["CURRENT", "SUPPORTED"]},
            "links": {"type": "array"},
        })))),
        "patch": array_schema(object_schema(&["op", "path"], json!({
            "op": {"enum": ["add", "remove", "replace"]},
            "path": {"type": "string"},
            "value": {},
        }))),
        "import": object_schema(&["method"], json!({
            "method": object_schema(&["name"], json!({
                "name": {"type": "string"},
                "uri": {"type": "string"},
                "checksum": {
                    "type": "string",
                    "description": "A digest that the data must match, as HEX or ALGORITHM:HEX, such as sha256:HEX. \
                        Digests in the keys checksum, digest, hash, md5, sha256, sha512, os_hash_value and \
                        validation_data are verified too, inside method or beside it.",
                },
                "glance_region": {"type": "string"},
                "glance_image_id": {"type": "string"},
                "glance_service_interface": {"type": "string"},
            })),
            "stores": array_schema(json!({"type": "string"})),
            "all_stores": {"type": "boolean"},
            "all_stores_must_succeed": {"type": "boolean"},
        })),
        "image_tasks": single_property_schema("tasks", array_schema(json!({"type": "object"}))),
        "location": object_schema(&["url"], json!({
            "url": {"type": "string"},
            "validation_data": {
                "type": "object",
                "properties": {
                    "os_hash_algo": {"type": "string"},
                    "os_hash_value": {"type": "string"},
                },
            },
        })),
        "locations": array_schema(object_schema(&["url", "metadata"], json!({
            "url": {"type": "string"},
            "metadata": {"type": "object"},
        }))),
        "new_member": single_property_schema("member", json!({"type": "string"})),
        "member_status": single_property_schema("status", json!({"enum": ["accepted", "rejected", "pending"]})),
        "import_methods": single_property_schema("import-methods", json!({"type": "object"})),
        "import_details": object_schema(&["import-methods", "plugins"], json!({
            "import-methods": {"type": "object"},
            "plugins": array_schema(object_schema(&["name", "properties"], json!({
                "name": {"type": "string"},
                "properties": {"type": "object"},
            }))),
        })),
        "temp_url": object_schema(&["image_id", "store_id", "temp_url", "expires_at"], json!({
            "image_id": {"type": "string"},
            "store_id": {"type": "string"},
            "temp_url": {"type": "string"},
            "expires_at": {"type": "string"},
        })),
        "stores": single_property_schema("stores", array_schema(object_schema(&["id"], json!({
            "id": {"type": "string"},
            "description": {"type": "string"},
            "default": {"const": "true"},
            "read-only": {"const": "true"},
            "read_random": {"type": "boolean"},
            "max_concurrent_range_requests": {"type": "integer"},
            "temp_url_enabled": {"type": "boolean"},
            "type": {"type": "string"},
            "weight": {"type": "integer"},
            "properties": {"type": "object"},
        })))),
        "usage": single_property_schema("usage", json!({"type": "object"})),
        "new_task": object_schema(&["type", "input"], json!({
            "type": {"type": "string"},
            "input": {"type": "object"},
        })),
        "deleted_images": object_schema(&["images"], json!({
            "images": array_schema(json!({
                "type": "object",
                "required": ["id", "name", "owner", "size", "deleted_at", "kept_until"],
            })),
            "next": {"type": "string"},
        })),
        "metadef_tags": single_property_schema("tags", array_schema(single_property_schema("name", json!({"type": "string"})))),
    })
}
