//! `GET /openapi.json`: an OpenAPI 3.1 description of the API. It is generated once, from the router's path table, the
//! method descriptions in `operations`, and the `/v2/schemas` documents.
//!
//! Like the version documents, it needs no token. It describes only the interface, not any stored data, and tools fetch
//! it before they authenticate.

mod operation;
mod operations;
mod schemas;

use bytes::Bytes;
use glimpse_config::Config;
use http::StatusCode;
use serde_json::{Map, Value, json};

use self::operation::{Body, Operation, Parameter};
use crate::{resource::Resource, routes::PATHS, schemas::Schemas};

/// The URL path of the OpenAPI document.
pub(crate) const PATH: &str = "/openapi.json";

/// Error statuses that any operation can return: 401 if unauthenticated, and 503 if the node is overloaded or a
/// dependency is unavailable.
const COMMON_ERROR_STATUSES: [u16; 2] = [401, 503];

/// Generates the OpenAPI document for a node with this configuration.
pub(crate) fn build_openapi_document(config: &Config, schemas: &Schemas) -> Bytes {
    let mut paths = Map::new();
    for path in PATHS {
        if Resource::from_path(path).is_some_and(|resource| resource.is_disabled(config)) {
            continue;
        }
        let described = operations::all_openapi_operations().filter(|op| op.path == *path);
        let mut item: Map<String, Value> = described
            .map(|op| (op.method.to_ascii_lowercase(), openapi_operation_json(op)))
            .collect();
        item.insert("parameters".into(), openapi_path_parameters(path));
        paths.insert(format!("/v2/{path}"), item.into());
    }
    add_unversioned_openapi_paths(&mut paths);
    let document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "OpenStack Image API",
            "version": "2",
            "description": "The OpenStack Image API v2 and the extensions of Glimpse.",
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": "/"}],
        "security": [{"token": []}, {}],
        "paths": paths,
        "components": {
            "schemas": schemas::openapi_component_schemas(schemas),
            "securitySchemes": {
                "token": {"type": "apiKey", "in": "header", "name": "X-Auth-Token"},
            },
        },
    });
    document.to_string().into()
}

fn openapi_operation_json(op: &Operation) -> Value {
    let mut responses = Map::new();
    for (status, body) in op.responses.iter().filter(|(status, _)| *status != 0) {
        let mut response = json!({"description": http_reason_phrase(*status)});
        if let Some(content) = openapi_body_content(*body) {
            response["content"] = content;
        }
        responses.insert(status.to_string(), response);
    }
    for status in op.error_statuses.iter().chain(&COMMON_ERROR_STATUSES) {
        responses.insert(status.to_string(), openapi_error_response(*status));
    }
    let parameters: Vec<Value> = op.parameters.iter().map(openapi_parameter_json).collect();
    let mut rendered = json!({
        "operationId": format!("{} {}", op.method.to_ascii_lowercase(), op.path),
        "summary": op.summary,
        "responses": responses,
    });
    if !op.rule.is_empty() {
        rendered["x-policy-rule"] = op.rule.into();
    }
    if !parameters.is_empty() {
        rendered["parameters"] = parameters.into();
    }
    if let Some(content) = openapi_body_content(op.body) {
        rendered["requestBody"] = json!({"required": true, "content": content});
    }
    rendered
}

fn openapi_body_content(body: Body) -> Option<Value> {
    let (media, schema) = match body {
        Body::Nothing => return None,
        Body::Json(name) => ("application/json", schema_reference(name)),
        Body::Patch => (
            "application/openstack-images-v2.1-json-patch",
            schema_reference("patch"),
        ),
        Body::Data => ("application/octet-stream", json!({})),
        Body::Lines => ("text/plain", json!({"type": "string"})),
        Body::Part => ("application/partial-upload", json!({})),
    };
    Some(json!({ media: {"schema": schema} }))
}

fn schema_reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

/// Describes an error response in each format that `Accept` can select.
fn openapi_error_response(status: u16) -> Value {
    json!({
        "description": http_reason_phrase(status),
        "content": {
            "application/json": {"schema": schema_reference("error")},
            "text/plain": {"schema": {"type": "string"}},
            "text/html": {"schema": {"type": "string"}},
        },
    })
}

fn http_reason_phrase(status: u16) -> &'static str {
    let known = StatusCode::from_u16(status).ok();
    known
        .and_then(|status| status.canonical_reason())
        .unwrap_or("")
}

fn openapi_parameter_json(parameter: &Parameter) -> Value {
    let (location, name, description, schema) = match parameter {
        Parameter::Query(name, text) => ("query", name, text, json!({"type": "string"})),
        Parameter::Integer(name, text) => {
            let schema = json!({"type": "integer", "minimum": 0});
            ("query", name, text, schema)
        }
        Parameter::Header(name, text) => ("header", name, text, json!({"type": "string"})),
    };
    json!({"in": location, "name": name, "description": description, "schema": schema})
}

/// Describes the `{name}` parameters in a path template.
fn openapi_path_parameters(path: &str) -> Value {
    let names = path
        .split('/')
        .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let rendered = names.map(|name| {
        let schema = match name {
            "id" => json!({"type": "string", "format": "uuid"}),
            _ => json!({"type": "string", "minLength": 1}),
        };
        json!({"in": "path", "name": name, "required": true, "schema": schema})
    });
    rendered.collect()
}

/// Adds the unauthenticated paths outside `/v2/`.
fn add_unversioned_openapi_paths(paths: &mut Map<String, Value>) {
    let json_response = |status: u16, schema: Value| {
        json!({
            "description": http_reason_phrase(status),
            "content": {"application/json": {"schema": schema}},
        })
    };
    let mut add = |path: &str, summary: &str, responses: Value| {
        let get = json!({"summary": summary, "security": [], "responses": responses});
        paths.insert(path.to_owned(), json!({"get": get}));
    };
    for (path, status) in [("/", 300_u16), ("/versions", 200)] {
        let responses =
            json!({status.to_string(): json_response(status, schema_reference("versions"))});
        add(path, "List the versions of the API", responses);
    }
    add(
        "/healthcheck",
        "Check whether the node should receive requests",
        json!({"200": openapi_error_response(200), "503": openapi_error_response(503)}),
    );
    let document = json_response(200, json!({"type": "object"}));
    add(PATH, "Get this OpenAPI document", json!({"200": document}));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use glimpse_protocol::image_format::ImageFormatConfig;

    #[test]
    fn openapi_operations_match_route_table() {
        let routed: BTreeSet<(String, &str)> = PATHS
            .iter()
            .flat_map(|path| {
                let methods = Resource::from_path(path).unwrap().route.allow.split(", ");
                methods.map(|method| (method.to_owned(), *path))
            })
            .collect();
        let described: BTreeSet<(String, &str)> = operations::all_openapi_operations()
            .map(|op| (op.method.to_owned(), op.path))
            .collect();
        assert_eq!(described, routed);
        assert_eq!(
            operations::all_openapi_operations().count(),
            routed.len(),
            "one is described twice"
        );
    }

    #[test]
    fn image_list_allows_unknown_times_of_use() {
        let schemas = Schemas::new(&ImageFormatConfig::default());
        let document = build_openapi_document(&Config::default(), &schemas);
        let document: Value = serde_json::from_slice(&document).unwrap();
        let list = &document["components"]["schemas"]["images"]["properties"];
        let image = &list["images"]["items"]["properties"];
        for time in [
            &image["os_glance_last_used_at"],
            &image["os_glance_unused_since"],
            &list["last_use"]["properties"]["tracked_since"],
        ] {
            assert_eq!(time["type"], json!(["string", "null"]));
        }
    }

    #[test]
    fn openapi_references_resolve() {
        for op in operations::all_openapi_operations().filter(|op| !op.rule.is_empty()) {
            let mut rules = glimpse_auth::policy::defaults::RULES.iter();
            assert!(rules.any(|rule| rule.name == op.rule), "{}", op.rule);
        }
        let schemas = Schemas::new(&ImageFormatConfig::default());
        let document = build_openapi_document(&Config::default(), &schemas);
        let document: Value = serde_json::from_slice(&document).unwrap();
        let mut pending = vec![&document];
        while let Some(value) = pending.pop() {
            match value {
                Value::Object(members) => {
                    if let Some(Value::String(reference)) = members.get("$ref") {
                        let pointer = reference.strip_prefix('#').unwrap();
                        assert!(document.pointer(pointer).is_some(), "{reference}");
                    }
                    pending.extend(members.values());
                }
                Value::Array(items) => pending.extend(items),
                Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
            }
        }
        assert!(document["paths"].get("/v2/cached_images").is_none());
    }
}
