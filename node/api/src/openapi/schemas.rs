//! The component schemas of the OpenAPI document: those served under `/v2/schemas`, plus schemas for the bodies that
//! have none there.

use serde_json::{Map, Value, json};

use crate::schemas::Schemas;

/// Returns all component schemas by name. Slashes become dots, so `metadefs/tag` is `metadefs.tag`.
pub(super) fn components(schemas: &Schemas) -> Value {
    let mut all = Map::new();
    for (name, document) in schemas.iter() {
        let name = name.replace('/', ".");
        // References are relative to the document root, so rewrite them to point into the embedded schema.
        let text = String::from_utf8_lossy(document);
        let text = text.replace(
            "\"#/definitions/",
            &format!("\"#/components/schemas/{name}/definitions/"),
        );
        let mut schema: Value = serde_json::from_str(&text).unwrap_or_default();
        if let Some(members) = schema.as_object_mut() {
            members.insert("type".into(), "object".into());
        }
        all.insert(name, schema);
    }
    for more in [other_schemas(), edge_schemas()] {
        if let Value::Object(more) = more {
            all.extend(more);
        }
    }
    all.into()
}

fn edge_schemas() -> Value {
    let index = json!({"type": "integer", "minimum": 0});
    let chunks = json!({"type": "array", "items": index, "minItems": 1});
    json!({
        "boot": {"type": "object", "required": ["chunks"], "properties": {"chunks": chunks}},
        "boot_set": {
            "type": "object",
            "required": ["boots"],
            "properties": {"boots": {"type": "array", "items": chunks}},
        },
        "tickets": {
            "type": "object",
            "required": ["tickets"],
            "properties": {"tickets": {
                "type": "object",
                "maxProperties": 1024,
                "propertyNames": {"type": "string", "format": "uuid"},
                "additionalProperties": {"type": "string"},
            }},
        },
    })
}

fn deleted_images() -> Value {
    let image = json!({
        "type": "object",
        "required": ["id", "name", "owner", "size", "deleted_at", "kept_until"],
    });
    json!({
        "type": "object",
        "required": ["images"],
        "properties": {"images": {"type": "array", "items": image}, "next": {"type": "string"}},
    })
}

fn other_schemas() -> Value {
    let reference = |name: &str| json!({"$ref": format!("#/components/schemas/{name}")});
    let ids = json!({"type": "array", "items": {"type": "string", "format": "uuid"}});
    let list = |item: Value| json!({"type": "array", "items": item});
    json!({
        "any": {},
        "null": {"type": "null"},
        "schema": {"type": "object"},
        "error": {
            "type": "object",
            "required": ["message", "code", "title"],
            "properties": {
                "message": {"type": "string"},
                "code": {"type": "string"},
                "title": {"type": "string"},
            },
        },
        "versions": {
            "type": "object",
            "required": ["versions"],
            "properties": {"versions": list(json!({
                "type": "object",
                "required": ["id", "status", "links"],
                "properties": {
                    "id": {"type": "string"},
                    "status": {"enum": ["CURRENT", "SUPPORTED"]},
                    "links": {"type": "array"},
                },
            }))},
        },
        "patch": list(json!({
            "type": "object",
            "required": ["op", "path"],
            "properties": {
                "op": {"enum": ["add", "remove", "replace"]},
                "path": {"type": "string"},
                "value": {},
            },
        })),
        "import": {
            "type": "object",
            "required": ["method"],
            "properties": {
                "method": {
                    "type": "object",
                    "required": ["name"],
                    "properties": {
                        "name": {"type": "string"},
                        "uri": {"type": "string"},
                        "glance_region": {"type": "string"},
                        "glance_image_id": {"type": "string"},
                        "glance_service_interface": {"type": "string"},
                    },
                },
                "stores": list(json!({"type": "string"})),
                "all_stores": {"type": "boolean"},
                "all_stores_must_succeed": {"type": "boolean"},
            },
        },
        "image_tasks": {
            "type": "object",
            "required": ["tasks"],
            "properties": {"tasks": {"type": "array", "items": {"type": "object"}}},
        },
        "location": {
            "type": "object",
            "required": ["url"],
            "properties": {
                "url": {"type": "string"},
                "validation_data": {
                    "type": "object",
                    "properties": {
                        "os_hash_algo": {"type": "string"},
                        "os_hash_value": {"type": "string"},
                    },
                },
            },
        },
        "locations": list(json!({
            "type": "object",
            "required": ["url", "metadata"],
            "properties": {"url": {"type": "string"}, "metadata": {"type": "object"}},
        })),
        "new_member": {
            "type": "object",
            "required": ["member"],
            "properties": {"member": {"type": "string"}},
        },
        "member_status": {
            "type": "object",
            "required": ["status"],
            "properties": {"status": {"enum": ["accepted", "rejected", "pending"]}},
        },
        "import_methods": {
            "type": "object",
            "required": ["import-methods"],
            "properties": {"import-methods": {"type": "object"}},
        },
        "stores": {
            "type": "object",
            "required": ["stores"],
            "properties": {"stores": list(json!({
                "type": "object",
                "required": ["id"],
                "properties": {
                    "id": {"type": "string"},
                    "description": {"type": "string"},
                    "default": {"const": "true"},
                    "read-only": {"const": "true"},
                    "type": {"type": "string"},
                    "weight": {"type": "integer"},
                    "properties": {"type": "object"},
                },
            }))},
        },
        "usage": {
            "type": "object",
            "required": ["usage"],
            "properties": {"usage": {"type": "object"}},
        },
        "new_task": {
            "type": "object",
            "required": ["type", "input"],
            "properties": {"type": {"type": "string"}, "input": {"type": "object"}},
        },
        "cached_image": {
            "type": "object",
            "required": ["image_id", "hits", "last_accessed", "last_modified", "size"],
            "properties": {
                "image_id": {"type": "string", "format": "uuid"},
                "hits": {"type": "integer"},
                "last_accessed": {"type": "number"},
                "last_modified": {"type": "number"},
                "size": {"type": ["integer", "null"]},
                "checksum": {"type": ["string", "null"]},
                "chunks": {"type": "integer"},
                "chunks_cached": {"type": "integer"},
                "pinned": {"type": "boolean"},
                "nodes": list(json!({"type": "string"})),
            },
        },
        "cache": {
            "type": "object",
            "required": ["cached_images", "queued_images"],
            "properties": {
                "cached_images": list(reference("cached_image")),
                "queued_images": ids,
                "partial_images": list(reference("cached_image")),
                "failed_images": {"type": "array", "items": {"type": "object"}},
                "images_left_out": {"type": "integer"},
            },
        },
        "cached_images": {
            "type": "object",
            "required": ["cached_images"],
            "properties": {"cached_images": list(reference("cached_image"))},
        },
        "queued_images": {
            "type": "object",
            "required": ["queued_images"],
            "properties": {"queued_images": ids},
        },
        "nodes": list(json!({"type": "string"})),
        "explained": explain_schema(),
        "deleted_images": deleted_images(),
        "pruned": {
            "type": "object",
            "required": ["total_files_pruned", "total_bytes_pruned"],
            "properties": {
                "total_files_pruned": {"type": "integer"},
                "total_bytes_pruned": {"type": "integer"},
            },
        },
        "deleted": {
            "type": "object",
            "required": ["num_deleted"],
            "properties": {"num_deleted": {"type": "integer"}},
        },
        "metadef_tags": {
            "type": "object",
            "required": ["tags"],
            "properties": {"tags": list(json!({
                "type": "object",
                "required": ["name"],
                "properties": {"name": {"type": "string"}},
            }))},
        },
    })
}

/// Returns the response schema of `GET /v2/cache/explain/{id}`.
fn explain_schema() -> Value {
    let chunks = json!({
        "type": "object",
        "required": ["first", "count", "state"],
        "properties": {
            "first": {"type": "integer"},
            "count": {"type": "integer"},
            "state": {"type": "string"},
            "from": {"type": "string"},
        },
    });
    let explanation = json!({
        "type": "object",
        "required": ["node", "image_id", "chunks"],
        "properties": {
            "node": {"type": "string"},
            "image_id": {"type": "string"},
            "ended_at": {"type": "number"},
            "held": {"type": "integer"},
            "missed": {"type": "integer"},
            "error": {"type": "string"},
            "chunks": {"type": "array", "items": chunks},
        },
    });
    json!({
        "type": "object",
        "required": ["explained"],
        "properties": {"explained": {"type": "array", "items": explanation}},
    })
}
