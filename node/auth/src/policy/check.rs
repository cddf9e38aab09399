//! Compiled policy rules and their evaluation. Except for remote checks, evaluation looks up no rule by name, and
//! allocates only to format numbers and IDs.

use std::{borrow::Cow, fmt};

use glimpse_model::image::Image;

use super::{Target, remote::RemoteChecker, rules::Rules};
use crate::{Context, encoding::url_encode};

/// A node in the expression tree of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Check {
    /// `@` or the empty rule, which always holds.
    Always,
    /// `!`, which never holds.
    Never,
    /// `not`: negates a check.
    Not(Box<Check>),
    /// `and`: all checks must hold.
    And(Vec<Check>),
    /// `or`: at least one check must hold.
    Or(Vec<Check>),
    /// `rule:`: a reference to another rule, by index.
    Rule(usize),
    /// `role:`: the caller must have this role.
    Role(Template),
    /// `http:` or `https:`: a remote check at this URL.
    Remote(Template),
    /// `kind:match`: the two sides must be equal.
    Equal(Subject, Template),
}

/// The left side of `kind:match`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Subject {
    /// A literal, such as `'community'`.
    Literal(Box<str>),
    /// An attribute of the caller, such as `project_id`.
    Caller(CallerAttribute),
}

/// An attribute of the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallerAttribute {
    UserId,
    UserDomainId,
    ProjectId,
    ProjectDomainId,
    Roles,
    ServiceRoles,
    IsAdmin,
    IsAdminProject,
    /// `system_scope` or `domain_id`. Only a token that is not scoped to a project has one, and such tokens are
    /// rejected before a rule is evaluated.
    Scope(&'static str),
    /// A user or project ID of the service token, such as `service_user_id`. Glimpse does not give rules these values.
    Service(&'static str),
}

impl CallerAttribute {
    /// The caller attributes that rules may use. An attribute's first name is the one that is printed.
    pub(super) const NAMES: [(&'static str, Self); 10] = [
        ("user_id", Self::UserId),
        ("user", Self::UserId),
        ("user_domain_id", Self::UserDomainId),
        ("project_domain_id", Self::ProjectDomainId),
        ("project_id", Self::ProjectId),
        ("tenant", Self::ProjectId),
        ("roles", Self::Roles),
        ("service_roles", Self::ServiceRoles),
        ("is_admin", Self::IsAdmin),
        ("is_admin_project", Self::IsAdminProject),
    ];

    const SCOPES: [&'static str; 2] = ["system_scope", "domain_id"];

    const SERVICE_IDS: [&'static str; 4] = [
        "service_user_id",
        "service_user_domain_id",
        "service_project_id",
        "service_project_domain_id",
    ];

    pub(super) fn parse(name: &str) -> Option<Self> {
        Self::all_with_names().find_map(|(known, attribute)| (known == name).then_some(attribute))
    }

    fn all_with_names() -> impl Iterator<Item = (&'static str, Self)> {
        let scopes = Self::SCOPES.map(|name| (name, Self::Scope(name)));
        let service_ids = Self::SERVICE_IDS.map(|name| (name, Self::Service(name)));
        Self::NAMES.into_iter().chain(scopes).chain(service_ids)
    }

    /// Returns true if this attribute of the caller equals the expanded template.
    fn matches_template(self, context: &Context, template: &Template, target: &Target<'_>) -> bool {
        let equals = |value: &str| template.expands_to(value, target, str::eq);
        // Unlike in oslo.policy, two nulls do not match: a caller without a project does not own the images without an
        // owner.
        let id_equals = |id: Option<&str>| id.map_or_else(|| template.is_none_literal(), equals);
        match self {
            Self::UserId => id_equals(context.user_id.as_deref()),
            Self::UserDomainId => id_equals(context.user_domain_id.as_deref()),
            Self::ProjectId => id_equals(context.project_id.as_deref()),
            Self::ProjectDomainId => id_equals(context.project_domain_id.as_deref()),
            Self::Roles => has_matching_role(&context.roles, template, target),
            Self::ServiceRoles => has_matching_role(&context.service_roles, template, target),
            Self::IsAdmin => equals(python_bool(context.is_admin)),
            Self::IsAdminProject => equals(python_bool(!context.outside_admin_project)),
            Self::Scope(_) => !context.foreign_scope && template.is_none_literal(),
            Self::Service(_) => context.service_roles.is_empty() && template.is_none_literal(),
        }
    }

    fn as_str(self) -> &'static str {
        let found = Self::all_with_names().find(|(_, attribute)| *attribute == self);
        found.map_or("", |(name, _)| name)
    }
}

/// An attribute of the object being accessed (the policy target), which a rule names as `%(name)s`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Attribute {
    ProjectId,
    /// The same value as `ProjectId`, but only images have it.
    Owner,
    Visibility,
    MemberId,
    Id,
    /// An image attribute that has no variant of its own, or a custom property, by name.
    Image(Box<str>),
}

impl Attribute {
    /// The image attributes that have no variant of their own. Any other name refers to a custom property.
    pub(super) const IMAGE_ATTRIBUTES: [&'static str; 13] = [
        "name",
        "status",
        "disk_format",
        "container_format",
        "min_disk",
        "min_ram",
        "size",
        "virtual_size",
        "checksum",
        "os_hash_algo",
        "os_hash_value",
        "protected",
        "os_hidden",
    ];

    pub(super) fn parse(name: &str) -> Self {
        match name {
            "project_id" => Self::ProjectId,
            "owner" => Self::Owner,
            "visibility" => Self::Visibility,
            "member_id" | "member" => Self::MemberId,
            "id" | "image_id" => Self::Id,
            other => Self::Image(other.into()),
        }
    }

    pub(super) fn as_str(&self) -> &str {
        match self {
            Self::ProjectId => "project_id",
            Self::Owner => "owner",
            Self::Visibility => "visibility",
            Self::MemberId => "member_id",
            Self::Id => "id",
            Self::Image(name) => name,
        }
    }

    /// Returns the attribute's value as text, or `None` if it is missing or null in the target.
    fn value_in_target<'a>(&self, target: &Target<'a>) -> Option<Cow<'a, str>> {
        match self {
            Self::ProjectId | Self::Owner => target.owner.map(Cow::Borrowed),
            Self::Visibility => target.visibility.map(Cow::Borrowed),
            Self::MemberId => target.member_id.map(Cow::Borrowed),
            Self::Id => target.id.map(|id| id.to_string().into()),
            Self::Image(name) => image_attribute_text(target.image?, name),
        }
    }

    /// Returns true if the target is an image that has this attribute with the value null.
    fn is_null(&self, target: &Target<'_>) -> bool {
        let exists = target.image.is_some_and(|image| match self {
            Self::Image(name) => {
                Self::IMAGE_ATTRIBUTES.contains(&&**name)
                    || image.attributes.properties.contains_key(&**name)
            }
            Self::ProjectId | Self::Owner => true,
            Self::Visibility | Self::MemberId | Self::Id => false,
        });
        exists && self.value_in_target(target).is_none()
    }
}

/// Returns the value of one of [`Attribute::IMAGE_ATTRIBUTES`] or of a custom property, as Python would print it.
pub(super) fn image_attribute_text<'a>(image: &'a Image, name: &str) -> Option<Cow<'a, str>> {
    let text = |text: &'a Option<String>| text.as_deref().map(Cow::Borrowed);
    let number = |number: u64| Some(Cow::from(number.to_string()));
    let boolean = |value: bool| Some(Cow::Borrowed(python_bool(value)));
    let attributes = &image.attributes;
    match name {
        "name" => text(&attributes.name),
        "status" => Some(image.status.as_str().into()),
        "disk_format" => text(&attributes.disk_format),
        "container_format" => text(&attributes.container_format),
        "min_disk" => number(attributes.min_disk.into()),
        "min_ram" => number(attributes.min_ram.into()),
        "size" => image.size.and_then(number),
        "virtual_size" => image.virtual_size.and_then(number),
        "checksum" => text(&image.checksum),
        "os_hash_algo" => text(&image.os_hash_algo),
        "os_hash_value" => text(&image.os_hash_value),
        "protected" => boolean(attributes.protected),
        "os_hidden" => boolean(attributes.os_hidden),
        property => text(attributes.properties.get(property)?),
    }
}

const fn python_bool(value: bool) -> &'static str {
    if value { "True" } else { "False" }
}

/// Text with `%(name)s` placeholders for attributes of the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Template(pub(super) Box<[Part]>);

/// A literal or a placeholder in a [`Template`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Part {
    Literal(Box<str>),
    Attribute(Attribute),
}

/// Returns false for the rules whose target has a `project_id` in Glance, but no `owner`.
fn policy_rule_exposes_owner(rule: &str) -> bool {
    rule != "get_images" && !rule.contains("metadef")
}

impl Template {
    fn refers_to_owner(&self) -> bool {
        self.0.contains(&Part::Attribute(Attribute::Owner))
    }

    /// Returns true for the literal `None`, which matches a null attribute of the caller.
    fn is_none_literal(&self) -> bool {
        matches!(&*self.0, [Part::Literal(text)] if &**text == "None")
    }

    /// Returns true if the template is a single `%(name)s` placeholder whose attribute is null in `target`.
    fn is_null(&self, target: &Target<'_>) -> bool {
        matches!(&*self.0, [Part::Attribute(attribute)] if attribute.is_null(target))
    }

    /// Expands the template as a URL, percent-encoding the values so that they cannot change its structure. Returns
    /// `None` if an attribute is missing or is a dot segment.
    fn expand_url(&self, target: &Target<'_>) -> Option<String> {
        let mut url = String::new();
        for part in &self.0 {
            match part {
                Part::Literal(text) => url.push_str(text),
                Part::Attribute(attribute) => match attribute.value_in_target(target)? {
                    // Reject `.` and `..`, which would act as relative path segments even if percent-encoded.
                    dots if dots == "." || dots == ".." => return None,
                    text => url.push_str(&url_encode(&text)),
                },
            }
        }
        Some(url)
    }

    /// Returns true if the expanded template equals `value`. Returns false if the target lacks any of the attributes.
    fn expands_to(&self, value: &str, target: &Target<'_>, same: fn(&str, &str) -> bool) -> bool {
        let mut rest = value;
        for part in &self.0 {
            let text = match part {
                Part::Literal(text) => Cow::Borrowed(&**text),
                Part::Attribute(attribute) => match attribute.value_in_target(target) {
                    Some(text) => text,
                    None => return false,
                },
            };
            match rest.split_at_checked(text.len()) {
                Some((head, tail)) if same(head, &text) => rest = tail,
                Some(_) | None => return false,
            }
        }
        rest.is_empty()
    }
}

/// Returns `Some(true)` if any check evaluates to `outcome`, and `Some(false)` if all evaluate to the opposite. Returns
/// `None` if the answer depends on a remote check that has no result.
fn any_check_evaluates_to(checks: &[Check], eval: &EvalContext<'_>, outcome: bool) -> Option<bool> {
    let mut found = Some(false);
    for check in checks {
        match check.evaluate(eval) {
            Some(holds) if holds == outcome => return Some(true),
            Some(_) => {}
            None => found = None,
        }
    }
    found
}

fn eq_ignore_case(a: &str, b: &str) -> bool {
    a.eq_ignore_ascii_case(b) || (!a.is_ascii() && a.to_lowercase() == b.to_lowercase())
}

/// The inputs for evaluating a check.
#[derive(Clone, Copy)]
pub(super) struct EvalContext<'a> {
    /// The rule set in which `rule:` references are resolved.
    pub(super) rules: &'a Rules,
    /// The name of the rule being enforced, which is sent to remote servers.
    pub(super) rule: &'a str,
    /// The caller.
    pub(super) context: &'a Context,
    /// The object being accessed.
    pub(super) target: &'a Target<'a>,
    /// The client for `http:` and `https:` checks. Without it, such checks evaluate to `None` (undecided).
    pub(super) remote: Option<&'a RemoteChecker>,
    /// `context` stands for many callers. A check of the caller is undecided unless it holds for a role or the project
    /// that `context` names.
    pub(super) is_partial_context: bool,
}

impl Check {
    /// Evaluates the check. Returns `None` if the result depends on a remote server that was not asked or did not
    /// respond. The recursion terminates because [`Rules`] have no cycles.
    pub(super) fn evaluate(&self, eval: &EvalContext<'_>) -> Option<bool> {
        let (context, target) = (eval.context, eval.target);
        Some(match self {
            Self::Always => true,
            Self::Never => false,
            Self::Not(check) => !check.evaluate(eval)?,
            Self::And(all) => !any_check_evaluates_to(all, eval, false)?,
            Self::Or(any) => return any_check_evaluates_to(any, eval, true),
            Self::Rule(index) => return eval.rules.rule(*index)?.check.evaluate(eval),
            Self::Role(name) => {
                let has_role = has_matching_role(&context.roles, name, target);
                if eval.is_partial_context && !has_role {
                    return None;
                }
                has_role
            }
            Self::Remote(url) => return eval.remote?.evaluate(&url.expand_url(target)?, eval),
            Self::Equal(_, matched)
                if matched.refers_to_owner() && !policy_rule_exposes_owner(eval.rule) =>
            {
                false
            }
            Self::Equal(Subject::Literal(text), matched) => {
                matched.expands_to(text, target, str::eq)
                    || (&**text == "None" && matched.is_null(target))
            }
            Self::Equal(Subject::Caller(attribute), matched) => {
                let matches = attribute.matches_template(context, matched, target);
                let is_named = matches!(
                    attribute,
                    CallerAttribute::ProjectId | CallerAttribute::Roles
                );
                if eval.is_partial_context && !(is_named && matches) {
                    return None;
                }
                matches
            }
        })
    }

    /// Returns the direct operands of `not`, `and` or `or`.
    pub(super) fn children(&self) -> &[Check] {
        match self {
            Self::Not(check) => std::slice::from_ref(check),
            Self::And(checks) | Self::Or(checks) => checks,
            Self::Always
            | Self::Never
            | Self::Rule(_)
            | Self::Role(_)
            | Self::Remote(_)
            | Self::Equal(..) => &[],
        }
    }

    /// Returns this check and all checks nested in it, parents first. Does not follow `rule:` references.
    pub(super) fn flatten(&self) -> Vec<&Check> {
        let nested = self.children().iter().flat_map(Self::flatten);
        std::iter::once(self).chain(nested).collect()
    }

    /// Returns the custom properties that this check's own placeholders name. Nested checks are not searched.
    pub(super) fn referenced_custom_properties(&self) -> Vec<&str> {
        let (Self::Role(template) | Self::Remote(template) | Self::Equal(_, template)) = self
        else {
            return Vec::new();
        };
        let mut names = Vec::new();
        for part in &template.0 {
            if let Part::Attribute(Attribute::Image(name)) = part
                && !Attribute::IMAGE_ATTRIBUTES.contains(&&**name)
            {
                names.push(&**name);
            }
        }
        names
    }

    /// Returns a one-line label: the operator, or the check in policy syntax.
    pub(super) fn label(&self, rules: &Rules) -> String {
        match self {
            Self::Always => "@".into(),
            Self::Never => "!".into(),
            Self::Not(_) => "not".into(),
            Self::And(_) => "and".into(),
            Self::Or(_) => "or".into(),
            Self::Rule(index) => match rules.rule(*index) {
                Some(rule) => format!("rule:{}", rule.name),
                None => "rule:?".into(),
            },
            Self::Role(name) => format!("role:{name}"),
            Self::Remote(url) => url.to_string(),
            Self::Equal(Subject::Literal(text), matched) => format!("'{text}':{matched}"),
            Self::Equal(Subject::Caller(attribute), matched) => {
                format!("{}:{matched}", attribute.as_str())
            }
        }
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| match part {
            Part::Literal(text) => f.write_str(&text.replace('%', "%%")),
            Part::Attribute(attribute) => write!(f, "%({})s", attribute.as_str()),
        })
    }
}

fn has_matching_role(roles: &[String], name: &Template, target: &Target<'_>) -> bool {
    roles
        .iter()
        .any(|role| name.expands_to(role, target, eq_ignore_case))
}
