//! Handlers for `/v2/metadefs`, the metadata definitions API.
//!
//! Changes to all kinds of definition follow the same steps: validate the body, look up the namespace, check the policy
//! against the namespace, and propose one registry command. The `definitions` module has a table of the names and
//! policy rules that differ by kind.

mod bodies;
mod definitions;
mod list;
mod namespaces;
mod render;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use glimpse_auth::{
    Context,
    policy::{
        image::Denied,
        metadef::{self, check_project},
    },
};
use glimpse_http::error::ApiError;
use glimpse_registry::{
    Error as RegistryError, View,
    metadef::{Kind, MetadefBounds, Namespace},
    outcome::Rejection,
};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use serde_json::Value;

use crate::{
    request::precondition::{self, ReadOutcome},
    resource::Resource,
    responses,
    service::Api,
    state::ApiState,
};

/// Dispatches a metadefs request by resource and method.
pub(crate) async fn handle_request(
    api: &Api,
    context: &Context,
    resource: Resource<'_>,
    method: Method,
    request: Request<Body>,
) -> Result<Response, ApiError> {
    type R<'p> = Resource<'p>;
    const GET: Method = Method::GET;
    const POST: Method = Method::POST;
    const PUT: Method = Method::PUT;
    const DELETE: Method = Method::DELETE;

    let app = &*api.app;
    let query = request.uri().query().unwrap_or_default().to_owned();
    match (resource, method) {
        (R::Namespaces, GET) => namespaces::list(app, context, &query).await,
        (R::Namespaces, POST) => {
            let base = api.base_url(request.headers());
            namespaces::create(app, context, request, &base).await
        }
        (R::Namespace(name), GET) => {
            namespaces::show(app, context, name, &query, request.headers()).await
        }
        (R::Namespace(name), PUT) => namespaces::update(app, context, name, request).await,
        (R::Namespace(name), DELETE) => {
            namespaces::delete(app, context, name, request.headers()).await
        }
        (R::MetadefTypes, GET) => resource_types(app, context).await,
        (R::NamespacePart(name, part), method) => {
            let kind = kind(part);
            match (kind, method) {
                (_, GET) => definitions::list(app, context, name, kind, &query).await,
                (Kind::Tag, POST) => definitions::add_tags(app, context, name, request).await,
                (_, POST) => definitions::add(app, context, name, kind, request).await,
                (Kind::Object | Kind::Property | Kind::Tag, DELETE) => {
                    definitions::clear(app, context, name, kind).await
                }
                _ => Err(ApiError::method_not_allowed(resource.allow())),
            }
        }
        (R::NamespaceItem(name, part, item), method) => {
            let kind = kind(part);
            match (kind, method) {
                (Kind::Object | Kind::Property | Kind::Tag, GET) => {
                    let headers = request.headers();
                    definitions::show(app, context, name, kind, item, &query, headers).await
                }
                (Kind::Tag, POST) => definitions::add_tag(app, context, name, item).await,
                (Kind::Object | Kind::Property | Kind::Tag, PUT) => {
                    definitions::update(app, context, name, kind, item, request).await
                }
                (_, DELETE) => {
                    definitions::remove(app, context, name, kind, item, request.headers()).await
                }
                _ => Err(ApiError::method_not_allowed(resource.allow())),
            }
        }
        (resource, _) => Err(ApiError::method_not_allowed(resource.allow())),
    }
}

/// Maps a path segment to a kind of definition. The router accepts only the four known segments.
fn kind(part: &str) -> Kind {
    match part {
        "objects" => Kind::Object,
        "properties" => Kind::Property,
        "tags" => Kind::Tag,
        _ => Kind::ResourceType,
    }
}

/// `GET /v2/metadefs/resource_types`
async fn resource_types(app: &ApiState, context: &Context) -> Result<Response, ApiError> {
    check_project(&app.policy, "list_metadef_resource_types", context)?;
    let types = app.registry.read().await?.resource_types()?;
    let types: Value = types.iter().map(render::resource_type).collect();
    json_response(app, &serde_json::json!({"resource_types": types}))
}

/// Looks up a namespace that is visible to the caller, and returns it with the registry view it was read from.
async fn find(
    app: &ApiState,
    context: &Context,
    name: &str,
) -> Result<(View, Namespace), ApiError> {
    let view = app.registry.read().await?;
    match view.namespace(name)? {
        Some(namespace) if metadef::is_visible(context, &namespace) => Ok((view, namespace)),
        _ => Err(no_namespace(name)),
    }
}

/// Checks a policy rule against a namespace.
fn check(
    app: &ApiState,
    rule: &str,
    context: &Context,
    namespace: &Namespace,
) -> Result<(), ApiError> {
    metadef::check(&app.policy, rule, context, namespace).map_err(|denied| match denied {
        Denied::NotFound => no_namespace(&namespace.attributes.name),
        Denied::Forbidden(_) => denied.into(),
    })
}

fn no_namespace(name: &str) -> ApiError {
    ApiError::not_found(format!(
        "Metadata definition namespace={name} was not found."
    ))
}

/// Converts the registry's error for a change to a namespace or its contents.
fn map_registry_error(error: RegistryError, namespace: &str) -> ApiError {
    if let RegistryError::Rejected(rejection) = &error {
        if *rejection == Rejection::NamespaceNotFound {
            return no_namespace(namespace);
        }
        if *rejection == Rejection::NamespaceProtected {
            return ApiError::forbidden(format!(
                "Metadata definition namespace {namespace} is protected: nothing in it can be \
                 deleted."
            ));
        }
    }
    error.into()
}

fn metadef_limits(app: &ApiState) -> MetadefBounds {
    let limits = &app.config.limits;
    MetadefBounds {
        namespaces: limits.metadef_namespaces,
        resource_types: limits.metadef_resource_types,
        definitions: limits.metadef_definitions,
        bytes: limits.metadef_namespace_size,
    }
}

/// Builds a 200 JSON response.
fn json_response(app: &ApiState, value: &Value) -> Result<Response, ApiError> {
    responses::budgeted_json(app.memory.reservation(), value.to_string().into_bytes())
}

/// Builds a 200 response for a versioned record, or a 304 if the client's copy is current.
fn record_response(
    app: &ApiState,
    headers: &HeaderMap,
    version: u64,
    value: &Value,
) -> Result<Response, ApiError> {
    match precondition::check_read(headers, version)? {
        ReadOutcome::Modified => Ok(with_etag(json_response(app, value)?, version)),
        ReadOutcome::NotModified => {
            Ok(with_etag(StatusCode::NOT_MODIFIED.into_response(), version))
        }
    }
}

fn with_etag(mut response: Response, version: u64) -> Response {
    let tag = precondition::etag(version);
    response.headers_mut().insert(header::ETAG, tag);
    response
}

fn created(mut response: Response) -> Response {
    *response.status_mut() = StatusCode::CREATED;
    response
}

/// Checks the request's preconditions against `version`. Returns the version that the write must find, or `None` for an
/// unconditional request.
fn expected_version(headers: &HeaderMap, version: u64) -> Result<Option<u64>, ApiError> {
    precondition::check_write(headers, version)?;
    Ok(precondition::is_conditional(headers).then_some(version))
}

/// Parses a boolean header the way Glance does.
fn parse_bool_header(value: Option<&HeaderValue>) -> bool {
    let text = value
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    ["1", "t", "true", "on", "y", "yes"]
        .iter()
        .any(|yes| yes.eq_ignore_ascii_case(text.trim()))
}
