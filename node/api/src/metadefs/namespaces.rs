//! Handlers for metadefs namespaces: list, create, show, update and delete.

use axum::body::Body;
use glimpse_auth::{
    Context,
    policy::metadef::{self, check_project},
};
use glimpse_model::metadef::{Kind, MetadefCommand, Namespace, NamespaceId};
use glimpse_protocol::list_query;
use glimpse_registry::{Error::Rejected, View, outcome::Rejection};
use http::{HeaderMap, Request};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value, json};

use super::{
    bodies, check_namespace_policy, check_preconditions_for_expected_version,
    find_visible_metadef_namespace, json_or_not_modified_response, list::Listing, metadef_bounds,
    metadef_change_api_error, namespace_not_found, render,
};
use crate::{
    ApiError, ApiResult,
    request::precondition::with_etag,
    responses::{self, budgeted_json_value},
    state::ApiState,
};

/// `GET /v2/metadefs/namespaces`
pub(crate) async fn list_namespaces(app: &ApiState, context: &Context, query: &str) -> ApiResult {
    let listing = Listing::parse_namespace_query(query, &app.config.limits)?;
    check_project(&app.policy, "get_metadef_namespaces", context)?;
    check_project(&app.policy, "list_metadef_resource_types", context)?;

    let view = app.registry.read().await?;
    let mut found = view.namespaces()?;
    found.retain(|namespace| metadef::is_visible(context, namespace));
    let marker = listing.marker.as_deref().map(|name| {
        let marker = found
            .iter()
            .find(|namespace| namespace.attributes.name == name);
        marker.cloned().ok_or_else(|| namespace_not_found(name))
    });
    let marker = marker.transpose()?;

    listing.filter_namespaces(&view, &mut found)?;
    listing.sort_and_paginate(&mut found, marker.as_ref());
    let mut full = !found.is_empty() && found.len() == listing.limit;
    found.retain(|namespace| metadef::is_listed(&app.policy, context, namespace));

    let mut rendered = Vec::new();
    let mut bytes = 0;
    let mut last = None;
    for namespace in &found {
        // End the page early if the namespaces are large.
        if bytes >= app.config.limits.page_size {
            full = true;
            break;
        }
        let mut item = render::namespace_json(namespace);
        insert_resource_type_associations(&view, namespace, &mut item)?;
        let item = Value::Object(item);
        bytes += item.to_string().len();
        rendered.push(item);
        last = Some(namespace);
    }

    let mut page = json!({
        "namespaces": rendered,
        "first": listing.link_to_page("/v2/metadefs/namespaces", None),
        "schema": "/v2/schemas/metadefs/namespaces",
    });
    if let Some(last) = last
        && full
    {
        let marker = Some(last.attributes.name.as_str());
        page["next"] = listing
            .link_to_page("/v2/metadefs/namespaces", marker)
            .into();
    }
    budgeted_json_value(app, &page)
}

/// `POST /v2/metadefs/namespaces`: atomically creates a namespace and its definitions.
pub(crate) async fn create_namespace(
    app: &ApiState,
    context: &Context,
    request: Request<Body>,
) -> ApiResult {
    let base = app.base_url(request.headers());
    let new =
        bodies::read_metadef_namespace_body(app, request, context.project_id.as_deref()).await?;

    check_project(&app.policy, "add_metadef_namespace", context)?;
    for (kind, rule) in [
        (Kind::ResourceType, "add_metadef_resource_type_association"),
        (Kind::Object, "add_metadef_object"),
        (Kind::Property, "add_metadef_property"),
        (Kind::Tag, "add_metadef_tag"),
    ] {
        if new.definitions.iter().any(|new| new.kind == kind) {
            check_project(&app.policy, rule, context)?;
        }
    }

    let name = new.attributes.name.clone();
    let command = MetadefCommand::CreateNamespace {
        id: NamespaceId(rand::random()),
        attributes: new.attributes,
        definitions: new.definitions,
        bounds: metadef_bounds(&app.config.limits),
    };
    let created = match app.registry.change_namespace(command).await {
        Err(Rejected(Rejection::NamespaceExists)) => return Err(namespace_exists_error(&name)),
        Err(Rejected(Rejection::DefinitionExists { name: duplicate })) => {
            return Err(ApiError::conflict(format!(
                "A metadata definition with name={duplicate} already exists in namespace={name}."
            )));
        }
        result => result?,
    };

    let mut rendered = render::namespace_json(&created);
    rendered.extend(new.children);
    let name = utf8_percent_encode(&name, NON_ALPHANUMERIC);
    let url = format!("{base}/v2/metadefs/namespaces/{name}");
    let response =
        responses::created_with_location(budgeted_json_value(app, &Value::Object(rendered))?, url);
    Ok(with_etag(response, created.version))
}

/// `GET /v2/metadefs/namespaces/{namespace}`: returns the namespace and all its definitions.
pub(crate) async fn show_namespace(
    app: &ApiState,
    context: &Context,
    name: &str,
    query: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let query = list_query::decode(query)?;
    let value_of = |wanted: &str| {
        let last = query.iter().rfind(|(name, _)| name == wanted);
        last.map(|(_, value)| value)
    };
    if let Some(other) = value_of("visibility")
        && !matches!(other.as_str(), "" | "public" | "private")
    {
        return Err(ApiError::bad_request(format!(
            "Invalid visibility value: {other}"
        )));
    }

    let (view, namespace) = find_visible_metadef_namespace(app, context, name).await?;
    for rule in [
        "get_metadef_namespace",
        "list_metadef_resource_types",
        "get_metadef_objects",
        "get_metadef_properties",
        "get_metadef_tags",
    ] {
        check_namespace_policy(app, rule, context, &namespace)?;
    }

    let prefix = match value_of("resource_type").filter(|name| !name.is_empty()) {
        Some(name) => {
            let association = view.definition(namespace.id, Kind::ResourceType, name)?;
            association.and_then(|found| render::resource_type_property_prefix(&found))
        }
        None => None,
    };
    let rendered =
        render_namespace_with_definitions(&view, &namespace, &prefix.unwrap_or_default())?;
    json_or_not_modified_response(app, headers, namespace.version, &Value::Object(rendered))
}

/// Renders a namespace with all its definitions, prepending `prefix` to property names.
fn render_namespace_with_definitions(
    view: &View,
    namespace: &Namespace,
    prefix: &str,
) -> ApiResult<Map<String, Value>> {
    let mut rendered = render::namespace_json(namespace);
    let id = namespace.id;
    let objects = view.definitions(id, Kind::Object)?;
    let properties = view.definitions(id, Kind::Property)?;
    let tags = view.definitions(id, Kind::Tag)?;
    if !objects.is_empty() {
        let objects = objects.iter();
        let objects = objects.map(|object| render::metadef_object_json(namespace, object, prefix));
        rendered.insert("objects".to_owned(), objects.collect());
    }
    if !properties.is_empty() {
        let properties = render::metadef_properties_json(&properties, prefix);
        rendered.insert("properties".to_owned(), properties);
    }
    if !tags.is_empty() {
        let names = tags.iter().rev().map(|tag| tag.name.as_str());
        rendered.insert("tags".to_owned(), render::tag_names_json(names));
    }
    insert_resource_type_associations(view, namespace, &mut rendered)?;
    Ok(rendered)
}

fn insert_resource_type_associations(
    view: &View,
    namespace: &Namespace,
    rendered: &mut Map<String, Value>,
) -> ApiResult<()> {
    let found = view.definitions(namespace.id, Kind::ResourceType)?;
    if !found.is_empty() {
        let found = found
            .iter()
            .map(render::resource_type_association_json)
            .collect();
        rendered.insert("resource_type_associations".to_owned(), found);
    }
    Ok(())
}

/// `PUT /v2/metadefs/namespaces/{namespace}`: updates the namespace's own attributes. As in Glance, the rest of the
/// body is validated but ignored.
pub(crate) async fn update_namespace(
    app: &ApiState,
    context: &Context,
    name: &str,
    request: Request<Body>,
) -> ApiResult {
    let headers = request.headers().clone();
    let new =
        bodies::read_metadef_namespace_body(app, request, context.project_id.as_deref()).await?;
    let (_, namespace) = find_visible_metadef_namespace(app, context, name).await?;
    check_namespace_policy(app, "modify_metadef_namespace", context, &namespace)?;
    let wanted = new.attributes.name.clone();
    let command = MetadefCommand::UpdateNamespace {
        id: namespace.id,
        expected: check_preconditions_for_expected_version(&headers, namespace.version)?,
        attributes: new.attributes,
    };
    let updated = match app.registry.change_namespace(command).await {
        Err(Rejected(Rejection::NamespaceExists)) => return Err(namespace_exists_error(&wanted)),
        result => result.map_err(|error| metadef_change_api_error(error, name))?,
    };
    let rendered = Value::Object(render::namespace_json(&updated));
    Ok(with_etag(
        budgeted_json_value(app, &rendered)?,
        updated.version,
    ))
}

/// `DELETE /v2/metadefs/namespaces/{namespace}`: deletes the namespace and all its definitions.
pub(crate) async fn delete_namespace(
    app: &ApiState,
    context: &Context,
    name: &str,
    headers: &HeaderMap,
) -> ApiResult {
    let (_, namespace) = find_visible_metadef_namespace(app, context, name).await?;
    check_namespace_policy(app, "delete_metadef_namespace", context, &namespace)?;
    let command = MetadefCommand::DeleteNamespace {
        id: namespace.id,
        expected: check_preconditions_for_expected_version(headers, namespace.version)?,
    };
    let deleted = app.registry.change_metadefs(command).await;
    deleted.map_err(|error| metadef_change_api_error(error, name))?;
    Ok(responses::no_content())
}

fn namespace_exists_error(name: &str) -> ApiError {
    ApiError::conflict(format!(
        "The metadata definition namespace={name} already exists."
    ))
}
