//! The JSON schemas under `/v2/schemas/`, which clients use to discover formats and to validate data. They are
//! generated once, from the configured formats and properties.

use bytes::Bytes;
use glimpse_protocol::{image_format::ImageFormatConfig, properties::UUID_PATTERN};
use serde_json::{Value, json};

use crate::{ApiError, ApiResult, responses};

mod metadefs;
pub(crate) mod schema_check;

pub(crate) use metadefs::{MetadefBodies, request_body_schemas as metadef_bodies};

/// The schema documents by name, such as `image` or `metadefs/tags`.
pub(crate) struct Schemas(Vec<(&'static str, Bytes)>);

impl Schemas {
    /// Generates all schema documents.
    pub(crate) fn new(formats: &ImageFormatConfig) -> Self {
        let image = image_schema(formats);
        let member = named_schema("member", member_field_schemas());
        let task = named_schema("task", task_field_schemas());
        let mut stub = task_field_schemas();
        if let Value::Object(fields) = &mut stub {
            fields.retain(|name, _| !matches!(name.as_str(), "input" | "result" | "message"));
        }
        let mut documents = vec![
            ("images", paged_list_schema("images", image.clone())),
            ("image", image),
            ("members", unpaged_list_schema("members", member.clone())),
            ("member", member),
            (
                "tasks",
                unpaged_list_schema("tasks", named_schema("task", stub)),
            ),
            ("task", task),
        ];
        documents.extend(metadefs::metadef_schema_documents());
        let encode =
            |(name, document): (&'static str, Value)| (name, Bytes::from(document.to_string()));
        Self(documents.into_iter().map(encode).collect())
    }

    /// Iterates over the documents and their names.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'static str, &Bytes)> {
        self.0.iter().map(|(name, document)| (*name, document))
    }

    /// `GET /v2/schemas/{name}`
    pub(crate) fn show(&self, name: &str) -> ApiResult {
        let document = self.get(name).ok_or_else(|| ApiError::not_found(""))?;
        Ok(responses::json(document))
    }

    /// Returns the document with the given name.
    pub(crate) fn get(&self, name: &str) -> Option<Bytes> {
        let (_, document) = self.0.iter().find(|(known, _)| *known == name)?;
        Some(document.clone())
    }
}

/// Builds a schema with only a name and properties.
fn named_schema(name: &str, properties: Value) -> Value {
    json!({"name": name, "properties": properties})
}

/// Builds the schema of a paginated list.
fn paged_list_schema(name: &str, item: Value) -> Value {
    json!({
        "name": name,
        "properties": {
            name: {"type": "array", "items": item},
            "first": {"type": "string"},
            "next": {"type": "string"},
            "schema": {"type": "string"},
        },
        "links": [
            {"rel": "first", "href": "{first}"},
            {"rel": "next", "href": "{next}"},
            {"rel": "describedby", "href": "{schema}"},
        ],
    })
}

/// Builds the schema of a list without pagination links.
fn unpaged_list_schema(name: &str, item: Value) -> Value {
    json!({
        "name": name,
        "properties": {
            name: {"type": "array", "items": item},
            "schema": {"type": "string"},
        },
        "links": [{"rel": "describedby", "href": "{schema}"}],
    })
}

fn typed_field_schema(kind: &str, description: &str) -> Value {
    json!({"type": kind, "description": description})
}

fn nullable_field_schema(kind: &str, description: &str) -> Value {
    json!({"type": ["null", kind], "description": description})
}

fn nullable_text_schema(max_length: u32, description: &str) -> Value {
    json!({"type": ["null", "string"], "description": description, "maxLength": max_length})
}

fn enum_field_schema(values: &[&str], description: &str) -> Value {
    json!({"type": "string", "description": description, "enum": values})
}

fn mark_schema_read_only(mut field: Value) -> Value {
    field["readOnly"] = true.into();
    field
}

fn read_only_text_schema(description: &str) -> Value {
    mark_schema_read_only(typed_field_schema("string", description))
}

fn uuid_field_schema(description: &str) -> Value {
    json!({"type": "string", "description": description, "pattern": UUID_PATTERN})
}

fn image_schema(formats: &ImageFormatConfig) -> Value {
    let format = |names: &[String], description: &str| {
        let mut values = vec![Value::Null];
        values.extend(names.iter().map(|name| Value::from(name.as_str())));
        json!({"type": ["null", "string"], "description": description, "enum": values})
    };
    let mut properties = image_field_schemas();
    properties["container_format"] = format(&formats.container_formats, "Format of the container");
    properties["disk_format"] = format(&formats.disk_formats, "Format of the disk");
    if let Value::Object(fields) = &mut properties {
        fields.extend(formats.properties.definitions().clone());
    }
    let mut image = json!({
        "name": "image",
        "properties": properties,
        "additionalProperties": {"type": "string"},
        "links": [
            {"rel": "self", "href": "{self}"},
            {"rel": "enclosure", "href": "{file}"},
            {"rel": "describedby", "href": "{schema}"},
        ],
    });
    let required = formats.properties.required();
    if !required.is_empty() {
        image["required"] = required.into();
    }
    image
}

fn image_field_schemas() -> Value {
    json!({
        "id": uuid_field_schema("An identifier for the image"),
        "name": nullable_text_schema(255, "Descriptive name for the image"),
        "status": {
            "type": "string",
            "readOnly": true,
            "description": "Status of the image",
            "enum": [
                "queued", "saving", "active", "killed", "deleted", "uploading", "importing",
                "pending_delete", "deactivated",
            ],
        },
        "visibility": enum_field_schema(&["community", "public", "private", "shared"], "Scope of image accessibility"),
        "protected": typed_field_schema("boolean", "If true, image will not be deletable."),
        "os_hidden": typed_field_schema("boolean", "If true, image will not appear in default image list response."),
        "checksum": mark_schema_read_only(nullable_text_schema(32, "md5 hash of image contents.")),
        "os_hash_algo": mark_schema_read_only(nullable_text_schema(64, "Algorithm to calculate the os_hash_value")),
        "os_hash_value": mark_schema_read_only(nullable_text_schema(
            128,
            "Hexdigest of the image contents using the algorithm specified by the os_hash_algo",
        )),
        "owner": nullable_text_schema(255, "Owner of the image"),
        "size": mark_schema_read_only(nullable_field_schema("integer", "Size of image file in bytes")),
        "virtual_size": mark_schema_read_only(nullable_field_schema("integer", "Virtual size of image in bytes")),
        "created_at": read_only_text_schema("Date and time of image registration"),
        "updated_at": read_only_text_schema("Date and time of the last image modification"),
        "tags": {
            "type": "array",
            "description": "List of strings related to the image",
            "items": {"type": "string", "maxLength": 255},
        },
        "direct_url": read_only_text_schema("URL to access the image file kept in external store"),
        "min_ram": typed_field_schema("integer", "Amount of ram (in MB) required to boot image."),
        "min_disk": typed_field_schema("integer", "Amount of disk space (in GB) required to boot image."),
        "self": read_only_text_schema("An image self url"),
        "file": read_only_text_schema("An image file url"),
        "stores": read_only_text_schema(
            "Store in which image data resides.  Only present when the operator has enabled \
             multiple stores.  May be a comma-separated list of store identifiers.",
        ),
        "schema": read_only_text_schema("An image schema url"),
        "locations": locations_schema(),
    })
}

fn locations_schema() -> Value {
    json!({
        "type": "array",
        "description": "A set of URLs to access the image file kept in external store",
        "items": {
            "type": "object",
            "properties": {
                "url": {"type": "string", "maxLength": 255},
                "metadata": {"type": "object"},
                "validation_data": {
                    "description": "Values to be used to populate the corresponding image \
                                    properties. If the image status is not 'queued', values must \
                                    exactly match those already contained in the image properties.",
                    "type": "object",
                    "writeOnly": true,
                    "additionalProperties": false,
                    "properties": {
                        "checksum": {"type": "string", "minLength": 32, "maxLength": 32},
                        "os_hash_algo": {"type": "string", "maxLength": 64},
                        "os_hash_value": {"type": "string", "maxLength": 128},
                    },
                    "required": ["os_hash_algo", "os_hash_value"],
                },
            },
            "required": ["url", "metadata"],
        },
    })
}

fn member_field_schemas() -> Value {
    json!({
        "member_id": typed_field_schema("string", "An identifier for the image member (tenantId)"),
        "image_id": uuid_field_schema("An identifier for the image"),
        "created_at": typed_field_schema("string", "Date and time of image member creation"),
        "updated_at": typed_field_schema("string", "Date and time of last modification of image member"),
        "status": enum_field_schema(&["pending", "accepted", "rejected"], "The status of this image member"),
        "schema": {"readOnly": true, "type": "string"},
    })
}

fn task_field_schemas() -> Value {
    json!({
        "id": uuid_field_schema("An identifier for the task"),
        "type": enum_field_schema(
            &["import", "api_image_import", "location_import"],
            "The type of task represented by this content",
        ),
        "status": enum_field_schema(&["pending", "processing", "success", "failure"], "The current status of this task"),
        "input": nullable_field_schema("object", "The parameters required by task, JSON blob"),
        "result": nullable_field_schema("object", "The result of current task, JSON blob"),
        "owner": typed_field_schema("string", "An identifier for the owner of this task"),
        "message": typed_field_schema(
            "string",
            "Human-readable informative message only included when appropriate (usually on failure)",
        ),
        "image_id": typed_field_schema("string", "Image associated with the task"),
        "request_id": typed_field_schema("string", "Human-readable informative request-id"),
        "user_id": typed_field_schema("string", "User associated with the task"),
        "expires_at": nullable_field_schema("string", "Datetime when this resource would be subject to removal"),
        "created_at": typed_field_schema("string", "Datetime when this resource was created"),
        "updated_at": typed_field_schema("string", "Datetime when this resource was updated"),
        "self": {"readOnly": true, "type": "string"},
        "schema": {"readOnly": true, "type": "string"},
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use glimpse_protocol::properties::Properties;

    fn read_schema(name: &str) -> Value {
        let formats = ImageFormatConfig {
            disk_formats: vec!["raw".into()],
            container_formats: vec!["bare".into()],
            ..ImageFormatConfig::default()
        };
        serde_json::from_slice(&Schemas::new(&formats).get(name).unwrap()).unwrap()
    }

    #[test]
    fn image_schema_lists_configured_formats() {
        let schema = read_schema("image");
        assert_eq!(
            schema["properties"]["disk_format"]["enum"],
            json!([null, "raw"])
        );
        assert_eq!(schema["additionalProperties"], json!({"type": "string"}));
        assert_eq!(schema["properties"]["kernel_id"]["is_base"], false);
        assert_eq!(schema["properties"].as_object().unwrap().len(), 34);
        assert!(schema.get("required").is_none());
        assert_eq!(
            read_schema("images")["properties"]["images"]["items"],
            schema,
            "the collection holds the item"
        );
    }

    #[test]
    fn custom_properties_appear_in_image_schemas() {
        let defined = json!({"properties": {"team": {}}, "required": ["team"]});
        let formats = ImageFormatConfig {
            properties: Properties::parse(defined).unwrap(),
            ..ImageFormatConfig::default()
        };
        let schemas = Schemas::new(&formats);
        let read = |name| serde_json::from_slice::<Value>(&schemas.get(name).unwrap()).unwrap();
        let image = read("image");
        assert_eq!(image["properties"]["team"], json!({"is_base": false}));
        assert_eq!(image["required"], json!(["team"]));
        assert!(image["properties"].get("kernel_id").is_none());
        assert_eq!(read("images")["properties"]["images"]["items"], image);
    }

    #[test]
    fn task_list_schema_omits_details() {
        let items = &read_schema("tasks")["properties"]["tasks"]["items"]["properties"];
        assert!(items.get("input").is_none() && items.get("id").is_some());
        assert!(read_schema("task")["properties"].get("input").is_some());
    }

    #[test]
    fn all_api_schemas_exist() {
        for name in ["image", "images", "member", "members", "task", "tasks"] {
            assert!(read_schema(name)["name"].is_string(), "{name}");
        }
        for name in [
            "namespace",
            "namespaces",
            "resource_type",
            "resource_types",
            "property",
            "properties",
            "object",
            "objects",
            "tag",
            "tags",
        ] {
            assert!(read_schema(&format!("metadefs/{name}"))["name"].is_string());
        }
    }
}
