//! The JSON schemas of metadata definitions.

use serde_json::{Value, json};

use super::{enum_field_schema, paged_list_schema, typed_field_schema};

/// Returns all metadefs schema documents with their paths below `/v2/schemas/`.
pub(super) fn metadef_schema_documents() -> [(&'static str, Value); 10] {
    let namespace = strict_object_schema("namespace", &["namespace"], namespace_field_schemas());
    let object = strict_object_schema("object", &["name"], metadef_object_fields());
    let property = strict_object_schema(
        "property",
        &["type", "title", "name"],
        property_field_schemas(),
    );
    let unnamed = strict_object_schema("property", &["type", "title"], property_field_schemas());
    let tag = strict_object_schema("tag", &["name"], tag_field_schemas());
    let resource_type = resource_type_association_schema();
    let mut properties = paged_list_schema("properties", Value::Null);
    properties["properties"]["properties"] =
        json!({"type": "object", "additionalProperties": unnamed});
    let namespaces = paged_list_schema("namespaces", namespace.clone());
    let objects = paged_list_schema("objects", object.clone());
    let with_objects = |schema| with_schema_definitions(schema, object_schema_definitions());
    let with_properties = |schema| with_schema_definitions(schema, property_schema_definitions());
    [
        ("metadefs/namespaces", with_objects(namespaces)),
        ("metadefs/namespace", with_objects(namespace)),
        ("metadefs/objects", with_objects(objects)),
        ("metadefs/object", with_objects(object)),
        ("metadefs/properties", with_properties(properties)),
        ("metadefs/property", with_properties(property)),
        ("metadefs/tags", paged_list_schema("tags", tag.clone())),
        ("metadefs/tag", tag),
        (
            "metadefs/resource_types",
            paged_list_schema("resource_type_associations", resource_type.clone()),
        ),
        ("metadefs/resource_type", resource_type),
    ]
}

/// The schemas that request bodies must match. They are stricter than the published documents: nested objects may not
/// have unknown fields, since the service could not use them.
pub(crate) struct MetadefBodies {
    /// The schema of a namespace with its nested definitions.
    pub(crate) namespace: Value,
    pub(crate) object: Value,
    /// The schema of a property, including its name.
    pub(crate) property: Value,
    pub(crate) tag: Value,
    pub(crate) tags: Value,
    pub(crate) resource_type: Value,
}

/// Builds the schemas for request bodies.
pub(crate) fn request_body_schemas() -> MetadefBodies {
    let item = |properties: Value| {
        json!({
            "type": "object",
            "properties": properties,
            "additionalProperties": false,
            "required": ["name"],
        })
    };

    let mut definition = property_field_schemas();
    definition["confidential"] = json!({"type": "boolean"});
    definition["items"]["additionalProperties"] = json!(false);

    let mut definitions = object_schema_definitions();
    let properties = &mut definitions["property"]["additionalProperties"];
    properties["properties"] = definition.clone();
    properties["additionalProperties"] = json!(false);

    let mut whole = namespace_field_schemas();
    for (part, properties) in [
        ("objects", metadef_object_fields()),
        ("tags", tag_field_schemas()),
        ("resource_type_associations", resource_type_field_schemas()),
    ] {
        whole[part]["items"] = item(properties);
    }

    let tags = item(json!({"name": {"type": "string", "maxLength": 80}}));
    MetadefBodies {
        namespace: with_schema_definitions(
            strict_object_schema("namespace", &["namespace"], whole),
            definitions.clone(),
        ),
        object: with_schema_definitions(
            strict_object_schema("object", &["name"], metadef_object_fields()),
            definitions,
        ),
        property: with_schema_definitions(
            strict_object_schema("property", &["type", "title", "name"], definition),
            property_schema_definitions(),
        ),
        tag: strict_object_schema("tag", &["name"], tag_field_schemas()),
        tags: strict_object_schema(
            "tags",
            &["tags"],
            json!({"tags": {"type": "array", "items": tags}}),
        ),
        resource_type: resource_type_association_schema(),
    }
}

fn resource_type_association_schema() -> Value {
    let fields = resource_type_field_schemas();
    strict_object_schema("resource_type_association", &["name"], fields)
}

/// Builds a schema that allows no additional properties.
fn strict_object_schema(name: &str, required: &[&str], properties: Value) -> Value {
    json!({
        "name": name,
        "properties": properties,
        "additionalProperties": false,
        "required": required,
    })
}

fn with_schema_definitions(mut schema: Value, definitions: Value) -> Value {
    schema["definitions"] = definitions;
    schema
}

fn text_field_schema(max_length: u32, description: &str) -> Value {
    json!({"type": "string", "description": description, "maxLength": max_length})
}

fn timestamp_field_schema(description: &str) -> Value {
    json!({
        "type": "string",
        "readOnly": true,
        "description": description,
        "format": "date-time",
    })
}

fn json_type_names() -> Value {
    json!([
        "array", "boolean", "integer", "number", "object", "string", null
    ])
}

fn namespace_field_schemas() -> Value {
    json!({
        "namespace": text_field_schema(80, "The unique namespace text."),
        "display_name": text_field_schema(80, "The user friendly name for the namespace. Used by UI if available."),
        "description": text_field_schema(500, "Provides a user friendly description of the namespace."),
        "visibility": enum_field_schema(&["public", "private"], "Scope of namespace accessibility."),
        "protected": typed_field_schema("boolean", "If true, namespace will not be deletable."),
        "owner": text_field_schema(255, "Owner of the namespace."),
        "created_at": timestamp_field_schema("Date and time of namespace creation"),
        "updated_at": timestamp_field_schema("Date and time of the last namespace modification"),
        "schema": {"readOnly": true, "type": "string"},
        "self": {"readOnly": true, "type": "string"},
        "resource_type_associations": {
            "type": "array",
            "items": {
                "type": "object",
                "properties": {
                    "name": {"type": "string"},
                    "prefix": {"type": "string"},
                    "properties_target": {"type": "string"},
                },
            },
        },
        "properties": {"$ref": "#/definitions/property"},
        "objects": {
            "type": "array",
            "items": {
                "type": "object",
                "properties": {
                    "name": {"type": "string"},
                    "description": {"type": "string"},
                    "required": {"$ref": "#/definitions/stringArray"},
                    "properties": {"$ref": "#/definitions/property"},
                },
            },
        },
        "tags": {
            "type": "array",
            "items": {"type": "object", "properties": {"name": {"type": "string"}}},
        },
    })
}

fn metadef_object_fields() -> Value {
    json!({
        "name": {"type": "string", "maxLength": 80},
        "description": {"type": "string"},
        "required": {"$ref": "#/definitions/stringArray"},
        "properties": {"$ref": "#/definitions/property"},
        "schema": {"readOnly": true, "type": "string"},
        "self": {"readOnly": true, "type": "string"},
        "created_at": timestamp_field_schema("Date and time of object creation"),
        "updated_at": timestamp_field_schema("Date and time of the last object modification"),
    })
}

fn property_field_schemas() -> Value {
    json!({
        "name": {"type": "string", "maxLength": 80},
        "title": {"type": "string"},
        "description": {"type": "string"},
        "operators": {"type": "array", "items": {"type": "string"}},
        "type": {"type": "string", "enum": json_type_names()},
        "required": {"$ref": "#/definitions/stringArray"},
        "minimum": {"type": "number"},
        "maximum": {"type": "number"},
        "maxLength": {"$ref": "#/definitions/positiveInteger"},
        "minLength": {"$ref": "#/definitions/positiveIntegerDefault0"},
        "pattern": {"type": "string", "format": "regex"},
        "enum": {"type": "array"},
        "readonly": {"type": "boolean"},
        "default": {},
        "items": {
            "type": "object",
            "properties": {
                "type": {"type": "string", "enum": json_type_names()},
                "enum": {"type": "array"},
            },
        },
        "maxItems": {"$ref": "#/definitions/positiveInteger"},
        "minItems": {"$ref": "#/definitions/positiveIntegerDefault0"},
        "uniqueItems": {"type": "boolean", "default": false},
        "additionalItems": {"type": "boolean"},
    })
}

fn tag_field_schemas() -> Value {
    json!({
        "name": {"type": "string", "maxLength": 80},
        "created_at": timestamp_field_schema("Date and time of tag creation"),
        "updated_at": timestamp_field_schema("Date and time of the last tag modification"),
    })
}

fn resource_type_field_schemas() -> Value {
    json!({
        "name": {
            "type": "string",
            "description": "Resource type names should be aligned with Heat resource types \
                            whenever possible: https://docs.openstack.org/heat/latest/\
                            template_guide/openstack.html",
            "maxLength": 80,
        },
        "prefix": {
            "type": "string",
            "description": "Specifies the prefix to use for the given resource type. Any \
                            properties in the namespace should be prefixed with this prefix when \
                            being applied to the specified resource type. Must include prefix \
                            separator (e.g. a colon :).",
            "maxLength": 80,
        },
        "properties_target": {
            "type": "string",
            "description": "Some resource types allow more than one key / value pair per \
                            instance.  For example, Cinder allows user and image metadata on \
                            volumes. Only the image properties metadata is evaluated by Nova \
                            (scheduling or drivers). This property allows a namespace target to \
                            remove the ambiguity.",
            "maxLength": 80,
        },
        "created_at": timestamp_field_schema("Date and time of resource type association"),
        "updated_at": timestamp_field_schema("Date and time of the last resource type association modification"),
    })
}

/// Returns the `definitions` section for schemas that embed property definitions, namely namespaces and objects.
fn object_schema_definitions() -> Value {
    let mut definitions = integer_schema_definitions();
    definitions["stringArray"] =
        json!({"type": "array", "items": {"type": "string"}, "uniqueItems": true});
    definitions["property"] = json!({
        "type": "object",
        "additionalProperties": {
            "type": "object",
            "required": ["title", "type"],
            "properties": property_field_schemas(),
        },
    });
    definitions
}

/// Returns the `definitions` section for the schema of a single property.
fn property_schema_definitions() -> Value {
    let mut definitions = integer_schema_definitions();
    definitions["stringArray"] = json!({
        "type": "array",
        "items": {"type": "string"},
        "minItems": 1,
        "uniqueItems": true,
    });
    definitions
}

fn integer_schema_definitions() -> Value {
    json!({
        "positiveInteger": {"type": "integer", "minimum": 0},
        "positiveIntegerDefault0": {
            "allOf": [{"$ref": "#/definitions/positiveInteger"}, {"default": 0}],
        },
    })
}
