//! Parses and validates the request bodies of the metadefs API.

use std::sync::LazyLock;

use axum::body::Body;
use glimpse_model::metadef::{Kind, NamespaceAttributes, NewDefinition};
use glimpse_protocol::attribute;
use http::Request;
use serde_json::{Map, Value};

use crate::{
    ApiError, ApiResult,
    memory::MemoryReservation,
    request::body,
    schemas::{MetadefBodies, metadef_bodies, schema_check},
    state::ApiState,
};

/// The schemas that request bodies are validated against.
static SCHEMAS: LazyLock<MetadefBodies> = LazyLock::new(metadef_bodies);

/// Maximum length of a name, in characters.
const MAX_NAME_LENGTH: usize = 80;

/// Read-only fields of namespaces and objects.
const READ_ONLY: [&str; 4] = ["self", "schema", "created_at", "updated_at"];

/// Read-only fields of properties, tags and resource type associations, which have no `self` or `schema` link.
const READ_ONLY_TIMES: [&str; 2] = ["created_at", "updated_at"];

/// A namespace and its definitions, parsed from a `POST` or `PUT` body.
pub(super) struct NewNamespace {
    /// The namespace's attributes. `owner` defaults to the caller's project.
    pub(super) attributes: NamespaceAttributes,
    /// The namespace's definitions, in creation order.
    pub(super) definitions: Vec<NewDefinition>,
    /// The definitions as the client sent them, to echo in the response.
    pub(super) children: Map<String, Value>,
    /// The body's memory reservation, held until the request ends.
    pub(super) _reservation: MemoryReservation,
}

/// Parses a namespace from the request body.
pub(super) async fn read_metadef_namespace_body(
    app: &ApiState,
    request: Request<Body>,
    project: Option<&str>,
) -> ApiResult<NewNamespace> {
    let (mut children, reserved) =
        read_schema_validated_body(app, request, &READ_ONLY, &SCHEMAS.namespace).await?;
    let attributes = take_namespace_attributes(&mut children, project)?;
    let definitions = extract_namespace_definitions(&mut children)?;
    Ok(NewNamespace {
        attributes,
        definitions,
        children,
        _reservation: reserved,
    })
}

/// Parses a namespace that was read from a file. As with `glance-manage`, its owner defaults to `admin`.
pub(super) fn parse_namespace_file(
    value: &Value,
) -> ApiResult<(NamespaceAttributes, Vec<NewDefinition>)> {
    schema_check::validate_against_json_schema(&SCHEMAS.namespace, value)?;
    let mut members = value.as_object().cloned().unwrap_or_default();
    let attributes = take_namespace_attributes(&mut members, Some("admin"))?;
    Ok((attributes, extract_namespace_definitions(&mut members)?))
}

/// Parses one definition of the given kind from the request body. A tag has only a name.
pub(super) async fn read_metadef_definition_body(
    app: &ApiState,
    request: Request<Body>,
    kind: Kind,
) -> ApiResult<NewDefinition> {
    let (read_only, schema): (&[&str], _) = match kind {
        Kind::Object => (&READ_ONLY, &SCHEMAS.object),
        Kind::Property => (&READ_ONLY_TIMES, &SCHEMAS.property),
        Kind::Tag => (&READ_ONLY_TIMES, &SCHEMAS.tag),
        Kind::ResourceType => (&READ_ONLY_TIMES, &SCHEMAS.resource_type),
    };
    let (members, _reserved) = read_schema_validated_body(app, request, read_only, schema).await?;
    metadef_definition_from_json(kind, members)
}

/// Parses a request body of the form `{"tags": [{"name": ...}]}`.
pub(super) async fn read_metadef_tags_body(
    app: &ApiState,
    request: Request<Body>,
) -> ApiResult<Vec<NewDefinition>> {
    let (members, _reserved) =
        read_schema_validated_body(app, request, &READ_ONLY_TIMES, &SCHEMAS.tags).await?;
    metadef_definitions_from_json(Kind::Tag, members.get("tags"))
}

/// Builds a tag definition, or fails with 400 if the name is invalid.
pub(super) fn build_metadef_tag(name: &str) -> ApiResult<NewDefinition> {
    check_metadef_name(name)?;
    Ok(NewDefinition {
        kind: Kind::Tag,
        name: name.to_owned(),
        body: "{}".to_owned(),
    })
}

/// Reads a JSON object. Fails with 403 if it sets a `read_only` field, and with 400 if it does not match `schema`.
async fn read_schema_validated_body(
    app: &ApiState,
    request: Request<Body>,
    read_only: &[&str],
    schema: &Value,
) -> ApiResult<(Map<String, Value>, MemoryReservation)> {
    let (value, reserved) = body::read_json_body(request, app).await?;
    if let Some(name) = read_only.iter().find(|name| value.get(**name).is_some()) {
        return Err(ApiError::forbidden(format!(
            "Attribute '{name}' is read-only."
        )));
    }
    schema_check::validate_against_json_schema(schema, &value)?;
    let Value::Object(members) = value else {
        return Err(ApiError::bad_request("The body must be a JSON object."));
    };
    Ok((members, reserved))
}

/// Removes the namespace's own attributes from the JSON object and returns them.
fn take_namespace_attributes(
    members: &mut Map<String, Value>,
    project: Option<&str>,
) -> ApiResult<NamespaceAttributes> {
    let mut text = |name: &str| match members.remove(name) {
        Some(Value::String(text)) => attribute::reject_4_byte_chars(&text).map(|()| Some(text)),
        _ => Ok(None),
    };
    let attributes = NamespaceAttributes {
        name: text("namespace")?.unwrap_or_default(),
        display_name: text("display_name")?,
        description: text("description")?,
        public: text("visibility")?.as_deref() == Some("public"),
        owner: text("owner")?.or_else(|| project.map(str::to_owned)),
        protected: members.remove("protected") == Some(Value::Bool(true)),
    };
    check_metadef_name(&attributes.name)?;
    Ok(attributes)
}

/// Returns the definitions nested in a namespace body, in creation order.
fn extract_namespace_definitions(
    members: &mut Map<String, Value>,
) -> ApiResult<Vec<NewDefinition>> {
    let mut found = Vec::new();
    for (key, kind) in [
        ("resource_type_associations", Kind::ResourceType),
        ("objects", Kind::Object),
        ("tags", Kind::Tag),
    ] {
        if let Some(Value::Array(items)) = members.get_mut(key) {
            for item in items.iter_mut().filter_map(Value::as_object_mut) {
                // Drop read-only fields instead of rejecting them, because namespaces exported from another service
                // contain them.
                item.retain(|name, _| !READ_ONLY.contains(&name.as_str()));
            }
        }
        found.extend(metadef_definitions_from_json(kind, members.get(key))?);
    }
    if let Some(Value::Object(properties)) = members.get("properties") {
        for (name, definition) in properties {
            check_metadef_name(name)?;
            found.push(NewDefinition {
                kind: Kind::Property,
                name: name.clone(),
                body: definition.to_string(),
            });
        }
    }
    // Empty collections are omitted from the response.
    members.retain(|_, value| {
        value.as_array().is_none_or(|items| !items.is_empty())
            && value.as_object().is_none_or(|members| !members.is_empty())
    });
    Ok(found)
}

fn metadef_definitions_from_json(
    kind: Kind,
    list: Option<&Value>,
) -> ApiResult<Vec<NewDefinition>> {
    let items = list.and_then(Value::as_array).into_iter().flatten();
    let items = items.filter_map(Value::as_object).cloned();
    items
        .map(|item| metadef_definition_from_json(kind, item))
        .collect()
}

/// Converts a validated JSON body into a definition, moving the name out of the body. A property also keeps the name in
/// its body, because the response that lists properties shows it there.
fn metadef_definition_from_json(
    kind: Kind,
    mut body: Map<String, Value>,
) -> ApiResult<NewDefinition> {
    let name = match kind {
        Kind::Property => body.get("name").cloned(),
        Kind::ResourceType | Kind::Object | Kind::Tag => body.remove("name"),
    };
    let Some(Value::String(name)) = name else {
        return Err(ApiError::bad_request("'name' is a required property"));
    };
    check_metadef_name(&name)?;
    if let Some(Value::String(description)) = body.get("description") {
        attribute::reject_4_byte_chars(description)?;
    }
    Ok(NewDefinition {
        kind,
        name,
        body: Value::Object(body).to_string(),
    })
}

/// Validates a name. Empty names and names with a slash are rejected, because no URL path could address them.
fn check_metadef_name(name: &str) -> ApiResult<()> {
    attribute::reject_4_byte_chars(name)
        .map_err(|_| ApiError::bad_request("Name can't contain 4 byte unicode characters."))?;
    if name.is_empty() || name.contains('/') {
        return Err(ApiError::bad_request(
            "A name must not be empty and must not contain '/'.",
        ));
    }
    if name.chars().count() > MAX_NAME_LENGTH {
        return Err(ApiError::bad_request(format!(
            "A name can't be longer than {MAX_NAME_LENGTH} characters."
        )));
    }
    Ok(())
}
