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

use axum::body::Body;
use glimpse_auth::{
    Context,
    policy::{
        image::Denied,
        metadef::{self, check_project},
    },
};
use glimpse_http::error::ApiError;
use glimpse_registry::{
    Error as RegistryError,
    Error::Rejected,
    View,
    metadef::{Kind, MetadefBounds, Namespace},
    outcome::Rejection,
};
use http::{HeaderMap, Method, Request};
use serde_json::Value;

use crate::{
    ApiResult,
    metadefs::definitions::Definitions,
    request::precondition::{self, ReadOutcome, with_etag},
    resource::Resource,
    responses::budgeted_value,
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
) -> ApiResult {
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
            let definitions = Definitions::new(app, context, name, kind(part));
            match (kind(part), method) {
                (_, GET) => definitions.list(&query).await,
                (Kind::Tag, POST) => definitions.add_tags(request).await,
                (_, POST) => definitions.add(request).await,
                (Kind::Object | Kind::Property | Kind::Tag, DELETE) => definitions.clear().await,
                _ => Err(ApiError::method_not_allowed(resource.allow())),
            }
        }
        (R::NamespaceItem(name, part, item), method) => {
            let definitions = Definitions::new(app, context, name, kind(part));
            match (kind(part), method) {
                (_, DELETE) => definitions.remove(item, request.headers()).await,
                (Kind::ResourceType, _) => Err(ApiError::method_not_allowed(resource.allow())),
                (_, GET) => definitions.show(item, &query, request.headers()).await,
                (Kind::Tag, POST) => definitions.add_tag(item).await,
                (_, PUT) => definitions.update(item, request).await,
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
async fn resource_types(app: &ApiState, context: &Context) -> ApiResult {
    check_project(&app.policy, "list_metadef_resource_types", context)?;
    let types = app.registry.read().await?.resource_types()?;
    let types: Value = types.iter().map(render::resource_type).collect();
    budgeted_value(app, &serde_json::json!({"resource_types": types}))
}

/// Looks up a namespace that is visible to the caller, and returns it with the registry view it was read from.
async fn find(app: &ApiState, context: &Context, name: &str) -> ApiResult<(View, Namespace)> {
    let view = app.registry.read().await?;
    match view.namespace(name)? {
        Some(namespace) if metadef::is_visible(context, &namespace) => Ok((view, namespace)),
        _ => Err(no_namespace(name)),
    }
}

/// Checks a policy rule against a namespace.
fn check(app: &ApiState, rule: &str, context: &Context, namespace: &Namespace) -> ApiResult<()> {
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
    match error {
        Rejected(Rejection::NamespaceNotFound) => no_namespace(namespace),
        Rejected(Rejection::NamespaceProtected) => ApiError::forbidden(format!(
            "Metadata definition namespace {namespace} is protected: nothing in it can be deleted."
        )),
        Rejected(_) | RegistryError::Unavailable(_) | RegistryError::Fault(_) => error.into(),
    }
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

/// Builds a 200 response for a versioned record, or a 304 if the client's copy is current.
fn record_response(app: &ApiState, headers: &HeaderMap, version: u64, value: &Value) -> ApiResult {
    match precondition::check_read(headers, version)? {
        ReadOutcome::Modified => Ok(with_etag(budgeted_value(app, value)?, version)),
        ReadOutcome::NotModified => Ok(precondition::not_modified(version)),
    }
}

/// Checks `If-Match` and `If-None-Match` against a record's `version`. Returns the version that the record must still
/// have when the write is applied, or `None` for an unconditional request.
fn expected_version(headers: &HeaderMap, version: u64) -> ApiResult<Option<u64>> {
    precondition::check_write(headers, version)?;
    Ok(precondition::is_conditional(headers).then_some(version))
}
