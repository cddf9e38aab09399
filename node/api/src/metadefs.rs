//! Handlers for `/v2/metadefs`, the metadata definitions API.
//!
//! Changes to all kinds of definition follow the same steps: validate the body, look up the namespace, check the policy
//! against the namespace, and propose one registry command. The `definitions` module has a table of the names and
//! policy rules that differ by kind.

mod bodies;
pub(crate) mod definitions;
mod list;
pub(crate) mod namespaces;
mod render;

use glimpse_auth::{
    Context,
    policy::{
        image::Denied,
        metadef::{self, check_project},
    },
};
use glimpse_config::Limits;
use glimpse_model::metadef::{MetadefBounds, MetadefCommand, Namespace, NamespaceId};
use glimpse_registry::{
    Error::{self as RegistryError, Rejected},
    View,
    outcome::Rejection,
};
use http::HeaderMap;
use serde_json::Value;

use crate::{
    ApiError, ApiResult,
    request::precondition::{self, with_etag},
    responses::budgeted_json_value,
    state::ApiState,
};

/// `GET /v2/metadefs/resource_types`
pub(crate) async fn list_resource_types(app: &ApiState, context: &Context) -> ApiResult {
    check_project(&app.policy, "list_metadef_resource_types", context)?;
    let types = app.registry.read().await?.resource_types()?;
    let types: Value = types.iter().map(render::resource_type_json).collect();
    budgeted_json_value(app, &serde_json::json!({"resource_types": types}))
}

/// Validates the contents of a namespace file as the API would, and returns the command that creates the namespace.
pub fn create_namespace_command(file: &Value, limits: &Limits) -> Result<MetadefCommand, String> {
    let (attributes, definitions) =
        bodies::parse_namespace_file(file).map_err(|error| error.0.message)?;
    Ok(MetadefCommand::CreateNamespace {
        id: NamespaceId(rand::random()),
        attributes,
        definitions,
        bounds: metadef_bounds(limits),
    })
}

/// Looks up a namespace that is visible to the caller, and returns it with the registry view it was read from.
async fn find_visible_metadef_namespace(
    app: &ApiState,
    context: &Context,
    name: &str,
) -> ApiResult<(View, Namespace)> {
    let view = app.registry.read().await?;
    match view.namespace(name)? {
        Some(namespace) if metadef::is_visible(context, &namespace) => Ok((view, namespace)),
        _ => Err(namespace_not_found(name)),
    }
}

/// Checks a policy rule against a namespace.
fn check_namespace_policy(
    app: &ApiState,
    rule: &str,
    context: &Context,
    namespace: &Namespace,
) -> ApiResult<()> {
    metadef::check(&app.policy, rule, context, namespace).map_err(|denied| match denied {
        Denied::NotFound => namespace_not_found(&namespace.attributes.name),
        Denied::Forbidden(_) => denied.into(),
    })
}

fn namespace_not_found(name: &str) -> ApiError {
    ApiError::not_found(format!(
        "Metadata definition namespace={name} was not found."
    ))
}

/// Converts the registry's error for a change to a namespace or its contents.
fn metadef_change_api_error(error: RegistryError, namespace: &str) -> ApiError {
    match error {
        Rejected(Rejection::NamespaceNotFound) => namespace_not_found(namespace),
        Rejected(Rejection::NamespaceProtected) => ApiError::forbidden(format!(
            "Metadata definition namespace {namespace} is protected: nothing in it can be deleted."
        )),
        Rejected(_) | RegistryError::Unavailable(_) | RegistryError::Fault(_) => error.into(),
    }
}

fn metadef_bounds(limits: &Limits) -> MetadefBounds {
    MetadefBounds {
        namespaces: limits.metadef_namespaces,
        resource_types: limits.metadef_resource_types,
        definitions: limits.metadef_definitions,
        bytes: limits.metadef_namespace_size,
    }
}

/// Builds a 200 response for a versioned record, or a 304 if the client's copy is current.
fn json_or_not_modified_response(
    app: &ApiState,
    headers: &HeaderMap,
    version: u64,
    value: &Value,
) -> ApiResult {
    let render = || Ok(with_etag(budgeted_json_value(app, value)?, version));
    precondition::respond_if_modified(headers, version, render)
}

/// Checks `If-Match` and `If-None-Match` against a record's `version`. Returns the version that the record must still
/// have when the write is applied, or `None` for an unconditional request.
fn check_preconditions_for_expected_version(
    headers: &HeaderMap,
    version: u64,
) -> ApiResult<Option<u64>> {
    precondition::check_write_preconditions(headers, version)?;
    Ok(precondition::has_etag_precondition(headers).then_some(version))
}
