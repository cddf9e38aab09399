//! Handlers for the contents of a namespace: objects, properties, tags and resource type associations.

use axum::body::Body;
use glimpse_auth::Context;
use glimpse_model::metadef::{Definition, Kind, MetadefCommand, Namespace, NewDefinition};
use glimpse_protocol::list_query;
use glimpse_registry::{
    Error::{self as RegistryError, Rejected},
    View,
    outcome::Rejection,
};
use http::{HeaderMap, Request, StatusCode};
use serde_json::{Value, json};

use super::{
    bodies, check_namespace_policy, check_preconditions_for_expected_version,
    find_visible_metadef_namespace, json_or_not_modified_response, list::Listing, metadef_bounds,
    metadef_change_api_error, render,
};
use crate::{
    ApiError, ApiResult,
    request::{forwarded::header_text, precondition::with_etag},
    responses::{self, budgeted_json_value, with_status},
    state::ApiState,
};

/// For one kind of definition: what error messages call it, and the policy rule for each operation on it.
struct KindRules {
    label: &'static str,
    list: &'static str,
    get: &'static str,
    add: &'static str,
    modify: &'static str,
    remove: &'static str,
}

const fn metadef_policy_rule_names(kind: Kind) -> KindRules {
    match kind {
        Kind::Object => KindRules {
            label: "metadata object",
            list: "get_metadef_objects",
            get: "get_metadef_object",
            add: "add_metadef_object",
            modify: "modify_metadef_object",
            remove: "delete_metadef_object",
        },
        Kind::Property => KindRules {
            label: "property",
            list: "get_metadef_properties",
            get: "get_metadef_property",
            add: "add_metadef_property",
            modify: "modify_metadef_property",
            remove: "remove_metadef_property",
        },
        Kind::Tag => KindRules {
            label: "metadata tag",
            list: "get_metadef_tags",
            get: "get_metadef_tag",
            add: "add_metadef_tag",
            modify: "modify_metadef_tag",
            remove: "delete_metadef_tag",
        },
        Kind::ResourceType => KindRules {
            label: "resource type",
            list: "list_metadef_resource_types",
            get: "get_metadef_resource_type",
            add: "add_metadef_resource_type_association",
            // The rule name is empty because no route modifies or shows a single association.
            modify: "",
            remove: "remove_metadef_resource_type_association",
        },
    }
}

/// Handles a request on one kind of definition (objects, properties, tags or associations) in one namespace.
pub(crate) struct Definitions<'a> {
    app: &'a ApiState,
    context: &'a Context,
    namespace: &'a str,
    kind: Kind,
    rules: KindRules,
}

impl<'a> Definitions<'a> {
    pub(crate) fn new(
        app: &'a ApiState,
        context: &'a Context,
        namespace: &'a str,
        kind: Kind,
    ) -> Self {
        Self {
            app,
            context,
            namespace,
            kind,
            rules: metadef_policy_rule_names(kind),
        }
    }

    /// `GET .../{part}`
    pub(crate) async fn list_definitions(&self, query: &str) -> ApiResult {
        let kind = self.kind;
        let rules = &self.rules;
        let listing = match kind {
            Kind::Tag => Some(Listing::parse_tag_query(query)?),
            // The query is validated but otherwise ignored: all objects are returned.
            Kind::Object if Listing::parse_tag_query(query)?.limit == 0 => {
                return Err(list_query::BadQuery::Limit("positive").into());
            }
            Kind::Object | Kind::Property | Kind::ResourceType => None,
        };
        let (view, namespace) = self.find_allowed_namespace(rules.list).await?;
        let mut found = view.definitions(namespace.id, kind)?;
        if let Some(listing) = listing {
            let marker = listing.marker.as_deref();
            let marker = marker.map(|name| find_metadef_definition(&view, &namespace, kind, name));
            listing.sort_and_paginate(&mut found, marker.transpose()?.as_ref());
        }
        // Lists of objects and of associations show only the items that the `get` rule allows. That rule is evaluated
        // against the namespace, so one check decides for all items.
        let hides = matches!(kind, Kind::Object | Kind::ResourceType);
        if hides && check_namespace_policy(self.app, rules.get, self.context, &namespace).is_err() {
            found.clear();
        }
        budgeted_json_value(
            self.app,
            &render_metadef_definition_list(&namespace, kind, &found),
        )
    }

    /// `POST .../{part}` for every kind except tags.
    pub(crate) async fn add_definition(&self, request: Request<Body>) -> ApiResult {
        let definition = bodies::read_metadef_definition_body(self.app, request, self.kind).await?;
        let (_, namespace) = self.find_allowed_namespace(self.rules.add).await?;
        self.create_definition(&namespace, "", definition).await
    }

    /// `POST .../tags/{tag}`
    pub(crate) async fn add_tag(&self, tag: &str) -> ApiResult {
        let (_, namespace) =
            find_visible_metadef_namespace(self.app, self.context, self.namespace).await?;
        let definition = bodies::build_metadef_tag(tag)?;
        check_namespace_policy(self.app, "add_metadef_tag", self.context, &namespace)?;
        self.create_definition(&namespace, tag, definition).await
    }

    /// `POST .../tags`: replaces all tags, or appends to them if `X-Openstack-Append` is true. As in Glance, an empty
    /// list changes nothing.
    pub(crate) async fn replace_or_append_tags(&self, request: Request<Body>) -> ApiResult {
        let append = header_text(request.headers(), "x-openstack-append")
            .is_some_and(is_truthy_header_value);
        let definitions = bodies::read_metadef_tags_body(self.app, request).await?;
        let (_, namespace) = self.find_allowed_namespace("add_metadef_tags").await?;
        let names = definitions.iter().map(|tag| tag.name.as_str());
        let rendered = json!({"tags": render::tag_names_json(names)});
        if !definitions.is_empty() {
            let command = MetadefCommand::AddDefinitions {
                id: namespace.id,
                replace: (!append).then_some(Kind::Tag),
                definitions,
                bounds: metadef_bounds(&self.app.config.limits),
            };
            let added = self.app.registry.change_metadefs(command).await;
            added.map_err(|error| self.map_change_error_to_http(error, &namespace, ""))?;
        }
        let response = budgeted_json_value(self.app, &rendered)?;
        Ok(with_status(response, StatusCode::CREATED))
    }

    /// `GET .../{part}/{name}`. With `?resource_type=`, a property's name must include that resource type's prefix.
    pub(crate) async fn show(&self, item: &str, query: &str, headers: &HeaderMap) -> ApiResult {
        let app = self.app;
        let kind = self.kind;
        let query = list_query::decode(query)?;
        let resource_type = query.iter().rev().find(|(name, value)| {
            kind == Kind::Property && name == "resource_type" && !value.is_empty()
        });
        let (view, namespace) = self.find_allowed_namespace(self.rules.get).await?;
        let mut wanted = item;
        if let Some((_, name)) = resource_type {
            check_namespace_policy(app, "get_metadef_resource_type", self.context, &namespace)?;
            let association = find_metadef_definition(&view, &namespace, Kind::ResourceType, name)?;
            let prefix = render::resource_type_property_prefix(&association)
                .filter(|prefix| !prefix.is_empty());
            let prefix = prefix.as_deref();
            let unprefixed = prefix.and_then(|prefix| item.strip_prefix(prefix));
            wanted = unprefixed.ok_or_else(|| {
                ApiError::not_found(format!(
                    "Property {item} does not start with the expected resource type association \
                     prefix of '{}'.",
                    prefix.unwrap_or("None")
                ))
            })?;
        }
        let found = find_metadef_definition(&view, &namespace, kind, wanted)?;
        let rendered = render_metadef_definition(&namespace, kind, &found);
        json_or_not_modified_response(app, headers, found.version, &rendered)
    }

    /// `PUT .../{part}/{name}`
    pub(crate) async fn update(&self, item: &str, request: Request<Body>) -> ApiResult {
        let headers = request.headers().clone();
        let definition = bodies::read_metadef_definition_body(self.app, request, self.kind).await?;
        let (view, namespace) = self.find_allowed_namespace(self.rules.modify).await?;
        let found = find_metadef_definition(&view, &namespace, self.kind, item)?;
        let command = MetadefCommand::UpdateDefinition {
            id: namespace.id,
            name: item.to_owned(),
            expected: check_preconditions_for_expected_version(&headers, found.version)?,
            definition,
            bounds: metadef_bounds(&self.app.config.limits),
        };
        self.commit_and_render_definition(&namespace, item, command)
            .await
    }

    /// `DELETE .../{part}/{name}`
    pub(crate) async fn remove(&self, item: &str, headers: &HeaderMap) -> ApiResult {
        let (view, namespace) = self.find_allowed_namespace(self.rules.remove).await?;
        let found = find_metadef_definition(&view, &namespace, self.kind, item)?;
        let command = MetadefCommand::RemoveDefinition {
            id: namespace.id,
            kind: self.kind,
            name: item.to_owned(),
            expected: check_preconditions_for_expected_version(headers, found.version)?,
        };
        let removed = self.app.registry.change_metadefs(command).await;
        removed.map_err(|error| self.map_change_error_to_http(error, &namespace, item))?;
        Ok(responses::no_content())
    }

    /// `DELETE .../{part}`
    pub(crate) async fn clear_definitions(&self) -> ApiResult {
        let (_, namespace) = self
            .find_allowed_namespace("delete_metadef_namespace")
            .await?;
        let id = namespace.id;
        let kind = self.kind;
        if kind == Kind::Tag {
            check_namespace_policy(self.app, "delete_metadef_tags", self.context, &namespace)?;
        }
        let command = MetadefCommand::ClearDefinitions { id, kind };
        let cleared = self.app.registry.change_metadefs(command).await;
        cleared.map_err(|error| metadef_change_api_error(error, self.namespace))?;
        Ok(responses::no_content())
    }

    /// Looks up the namespace and checks a policy rule against it.
    async fn find_allowed_namespace(&self, rule: &str) -> ApiResult<(View, Namespace)> {
        let (view, namespace) =
            find_visible_metadef_namespace(self.app, self.context, self.namespace).await?;
        check_namespace_policy(self.app, rule, self.context, &namespace)?;
        Ok((view, namespace))
    }

    async fn create_definition(
        &self,
        namespace: &Namespace,
        item: &str,
        new: NewDefinition,
    ) -> ApiResult {
        let command = MetadefCommand::AddDefinition {
            id: namespace.id,
            definition: new,
            bounds: metadef_bounds(&self.app.config.limits),
        };
        let response = self
            .commit_and_render_definition(namespace, item, command)
            .await?;
        Ok(with_status(response, StatusCode::CREATED))
    }

    /// Proposes a change to one definition and responds with the resulting definition.
    async fn commit_and_render_definition(
        &self,
        namespace: &Namespace,
        item: &str,
        command: MetadefCommand,
    ) -> ApiResult {
        let changed = self.app.registry.change_definition(command).await;
        let changed =
            changed.map_err(|error| self.map_change_error_to_http(error, namespace, item))?;
        let rendered = if self.kind == Kind::Object {
            render::saved_metadef_object_json(namespace, &changed)
        } else {
            render_metadef_definition(namespace, self.kind, &changed)
        };
        let response = budgeted_json_value(self.app, &rendered)?;
        Ok(with_etag(response, changed.version))
    }

    fn map_change_error_to_http(
        &self,
        error: RegistryError,
        namespace: &Namespace,
        item: &str,
    ) -> ApiError {
        let namespace = &namespace.attributes.name;
        if let Rejected(Rejection::DefinitionNotFound) = error {
            return metadef_not_found_error(self.kind, item);
        }
        if let Rejected(Rejection::DefinitionExists { name }) = error {
            return ApiError::conflict(format!(
                "A {} with name={name} already exists in namespace={namespace}.",
                self.rules.label
            ));
        }
        metadef_change_api_error(error, namespace)
    }
}

fn find_metadef_definition(
    view: &View,
    namespace: &Namespace,
    kind: Kind,
    name: &str,
) -> ApiResult<Definition> {
    let found = view.definition(namespace.id, kind, name)?;
    found.ok_or_else(|| metadef_not_found_error(kind, name))
}

/// Parses a boolean header value the way Glance does.
fn is_truthy_header_value(text: &str) -> bool {
    let mut words = ["1", "t", "true", "on", "y", "yes"].into_iter();
    words.any(|word| word.eq_ignore_ascii_case(text.trim()))
}

fn render_metadef_definition_list(
    namespace: &Namespace,
    kind: Kind,
    found: &[Definition],
) -> Value {
    match kind {
        Kind::Object => {
            let show = |object: &Definition| render::metadef_object_json(namespace, object, "");
            let objects: Value = found.iter().map(show).collect();
            // Clients expect this link without a leading slash.
            json!({"objects": objects, "schema": "v2/schemas/metadefs/objects"})
        }
        Kind::Property => json!({"properties": render::metadef_properties_json(found, "")}),
        Kind::Tag => {
            let names = found.iter().map(|tag| tag.name.as_str());
            json!({"tags": render::tag_names_json(names)})
        }
        Kind::ResourceType => {
            let found: Value = found
                .iter()
                .map(render::resource_type_association_json)
                .collect();
            json!({"resource_type_associations": found})
        }
    }
}

fn render_metadef_definition(namespace: &Namespace, kind: Kind, definition: &Definition) -> Value {
    match kind {
        Kind::Object => render::metadef_object_json(namespace, definition, ""),
        Kind::Property => render::metadef_property_json(definition),
        Kind::Tag => render::metadef_tag_json(definition),
        Kind::ResourceType => render::resource_type_association_json(definition),
    }
}

fn metadef_not_found_error(kind: Kind, name: &str) -> ApiError {
    let label = metadef_policy_rule_names(kind).label;
    ApiError::not_found(format!("Could not find {label} {name}"))
}
