//! Handlers for the contents of a namespace: objects, properties, tags and resource type associations.

use axum::body::Body;
use glimpse_auth::Context;
use glimpse_http::error::ApiError;
use glimpse_protocol::list_query;
use glimpse_registry::{
    Error as RegistryError,
    Error::Rejected,
    View,
    metadef::{Definition, Kind, MetadefCommand, Namespace, NewDefinition},
    outcome::Rejection,
};
use http::{HeaderMap, Request, StatusCode};
use serde_json::{Value, json};

use super::{
    bodies, check_namespace_policy, conditional_response, expected_version, find_namespace,
    list::Listing, map_registry_error, metadef_limits, render,
};
use crate::{
    ApiResult,
    request::{forwarded::header_text, precondition::with_etag},
    responses::{self, budgeted_value, with_status},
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

const fn policy_rules_for_kind(kind: Kind) -> KindRules {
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
            rules: policy_rules_for_kind(kind),
        }
    }

    /// `GET .../{part}`
    pub(crate) async fn list_definitions(&self, query: &str) -> ApiResult {
        let kind = self.kind;
        let rules = &self.rules;
        let listing = match kind {
            Kind::Tag => Some(Listing::for_tags(query)?),
            // The query is validated but otherwise ignored: all objects are returned.
            Kind::Object if Listing::for_tags(query)?.limit == 0 => {
                return Err(list_query::BadQuery::Limit("positive").into());
            }
            Kind::Object | Kind::Property | Kind::ResourceType => None,
        };
        let (view, namespace) = self.find_allowed_namespace(rules.list).await?;
        let mut found = view.definitions(namespace.id, kind)?;
        if let Some(listing) = listing {
            let marker = listing.marker.as_deref();
            let marker = marker.map(|name| find_definition(&view, &namespace, kind, name));
            listing.select_page(&mut found, marker.transpose()?.as_ref());
        }
        // Lists of objects and of associations show only the items that the `get` rule allows. That rule is evaluated
        // against the namespace, so one check decides for all items.
        let hides = matches!(kind, Kind::Object | Kind::ResourceType);
        if hides && check_namespace_policy(self.app, rules.get, self.context, &namespace).is_err() {
            found.clear();
        }
        budgeted_value(self.app, &render_definition_list(&namespace, kind, &found))
    }

    /// `POST .../{part}` for every kind except tags.
    pub(crate) async fn add_definition(&self, request: Request<Body>) -> ApiResult {
        let definition = bodies::parse_definition(self.app, request, self.kind).await?;
        let (_, namespace) = self.find_allowed_namespace(self.rules.add).await?;
        self.create_definition(&namespace, "", definition).await
    }

    /// `POST .../tags/{tag}`
    pub(crate) async fn add_tag(&self, tag: &str) -> ApiResult {
        let (_, namespace) = find_namespace(self.app, self.context, self.namespace).await?;
        let definition = bodies::tag_definition(tag)?;
        check_namespace_policy(self.app, "add_metadef_tag", self.context, &namespace)?;
        self.create_definition(&namespace, tag, definition).await
    }

    /// `POST .../tags`: replaces all tags, or appends to them if `X-Openstack-Append` is true. As in Glance, an empty
    /// list changes nothing.
    pub(crate) async fn replace_or_append_tags(&self, request: Request<Body>) -> ApiResult {
        let append = header_text(request.headers(), "x-openstack-append").is_some_and(is_true);
        let definitions = bodies::parse_tags(self.app, request).await?;
        let (_, namespace) = self.find_allowed_namespace("add_metadef_tags").await?;
        let names = definitions.iter().map(|tag| tag.name.as_str());
        let rendered = json!({"tags": render::tags_json(names)});
        if !definitions.is_empty() {
            let command = MetadefCommand::AddDefinitions {
                id: namespace.id,
                replace: (!append).then_some(Kind::Tag),
                definitions,
                bounds: metadef_limits(self.app),
            };
            let added = self.app.registry.change_metadefs(command).await;
            added.map_err(|error| self.change_error(error, &namespace, ""))?;
        }
        let response = budgeted_value(self.app, &rendered)?;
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
            let association = find_definition(&view, &namespace, Kind::ResourceType, name)?;
            let prefix =
                render::association_prefix(&association).filter(|prefix| !prefix.is_empty());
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
        let found = find_definition(&view, &namespace, kind, wanted)?;
        let rendered = render_definition(&namespace, kind, &found);
        conditional_response(app, headers, found.version, &rendered)
    }

    /// `PUT .../{part}/{name}`
    pub(crate) async fn update(&self, item: &str, request: Request<Body>) -> ApiResult {
        let headers = request.headers().clone();
        let definition = bodies::parse_definition(self.app, request, self.kind).await?;
        let (view, namespace) = self.find_allowed_namespace(self.rules.modify).await?;
        let found = find_definition(&view, &namespace, self.kind, item)?;
        let command = MetadefCommand::UpdateDefinition {
            id: namespace.id,
            name: item.to_owned(),
            expected: expected_version(&headers, found.version)?,
            definition,
            bounds: metadef_limits(self.app),
        };
        self.commit_change(&namespace, item, command).await
    }

    /// `DELETE .../{part}/{name}`
    pub(crate) async fn remove(&self, item: &str, headers: &HeaderMap) -> ApiResult {
        let (view, namespace) = self.find_allowed_namespace(self.rules.remove).await?;
        let found = find_definition(&view, &namespace, self.kind, item)?;
        let command = MetadefCommand::RemoveDefinition {
            id: namespace.id,
            kind: self.kind,
            name: item.to_owned(),
            expected: expected_version(headers, found.version)?,
        };
        let removed = self.app.registry.change_metadefs(command).await;
        removed.map_err(|error| self.change_error(error, &namespace, item))?;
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
        cleared.map_err(|error| map_registry_error(error, self.namespace))?;
        Ok(responses::no_content())
    }

    /// Looks up the namespace and checks a policy rule against it.
    async fn find_allowed_namespace(&self, rule: &str) -> ApiResult<(View, Namespace)> {
        let (view, namespace) = find_namespace(self.app, self.context, self.namespace).await?;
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
            bounds: metadef_limits(self.app),
        };
        let response = self.commit_change(namespace, item, command).await?;
        Ok(with_status(response, StatusCode::CREATED))
    }

    /// Proposes a change to one definition and responds with the resulting definition.
    async fn commit_change(
        &self,
        namespace: &Namespace,
        item: &str,
        command: MetadefCommand,
    ) -> ApiResult {
        let changed = self.app.registry.change_definition(command).await;
        let changed = changed.map_err(|error| self.change_error(error, namespace, item))?;
        let rendered = if self.kind == Kind::Object {
            render::changed_object_json(namespace, &changed)
        } else {
            render_definition(namespace, self.kind, &changed)
        };
        let response = budgeted_value(self.app, &rendered)?;
        Ok(with_etag(response, changed.version))
    }

    fn change_error(&self, error: RegistryError, namespace: &Namespace, item: &str) -> ApiError {
        let namespace = &namespace.attributes.name;
        if let Rejected(Rejection::DefinitionNotFound) = error {
            return definition_not_found(self.kind, item);
        }
        if let Rejected(Rejection::DefinitionExists { name }) = error {
            return ApiError::conflict(format!(
                "A {} with name={name} already exists in namespace={namespace}.",
                self.rules.label
            ));
        }
        map_registry_error(error, namespace)
    }
}

fn find_definition(
    view: &View,
    namespace: &Namespace,
    kind: Kind,
    name: &str,
) -> ApiResult<Definition> {
    let found = view.definition(namespace.id, kind, name)?;
    found.ok_or_else(|| definition_not_found(kind, name))
}

/// Parses a boolean header value the way Glance does.
fn is_true(text: &str) -> bool {
    let mut words = ["1", "t", "true", "on", "y", "yes"].into_iter();
    words.any(|word| word.eq_ignore_ascii_case(text.trim()))
}

fn render_definition_list(namespace: &Namespace, kind: Kind, found: &[Definition]) -> Value {
    match kind {
        Kind::Object => {
            let show = |object: &Definition| render::object_json(namespace, object, "");
            let objects: Value = found.iter().map(show).collect();
            // Clients expect this link without a leading slash.
            json!({"objects": objects, "schema": "v2/schemas/metadefs/objects"})
        }
        Kind::Property => json!({"properties": render::properties_json(found, "")}),
        Kind::Tag => {
            let names = found.iter().map(|tag| tag.name.as_str());
            json!({"tags": render::tags_json(names)})
        }
        Kind::ResourceType => {
            let found: Value = found.iter().map(render::association_json).collect();
            json!({"resource_type_associations": found})
        }
    }
}

fn render_definition(namespace: &Namespace, kind: Kind, definition: &Definition) -> Value {
    match kind {
        Kind::Object => render::object_json(namespace, definition, ""),
        Kind::Property => render::property_json(definition),
        Kind::Tag => render::tag_json(definition),
        Kind::ResourceType => render::association_json(definition),
    }
}

fn definition_not_found(kind: Kind, name: &str) -> ApiError {
    let label = policy_rules_for_kind(kind).label;
    ApiError::not_found(format!("Could not find {label} {name}"))
}
