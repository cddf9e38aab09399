//! Authorization of metadata definition operations for the handlers. The policy target is the namespace.
//!
//! A namespace that the caller cannot see gives 404 for every operation. Other denials give 403.

use glimpse_model::metadef::Namespace;

use super::{
    Policy, Target,
    image::{self, Denied},
};
use crate::Context;

/// Returns true if the namespace is visible to the caller, regardless of the policy. Admins see all namespaces,
/// everyone sees public and ownerless ones, and a project also sees its own.
pub fn is_visible(context: &Context, namespace: &Namespace) -> bool {
    let attributes = &namespace.attributes;
    context.is_admin
        || attributes.public
        || attributes.owner.is_none()
        || attributes.owner == context.project_id
}

/// Returns true if a listing shows the namespace to the caller.
pub fn is_listed(policy: &Policy, context: &Context, namespace: &Namespace) -> bool {
    is_visible(context, namespace)
        && namespace_policy_allows(policy, "get_metadef_namespace", context, namespace)
}

/// Enforces a rule on a namespace or on an item in it.
pub fn check(
    policy: &Policy,
    rule: &str,
    context: &Context,
    namespace: &Namespace,
) -> Result<(), Denied> {
    image::require_project_scope(context)?;
    if !is_visible(context, namespace) {
        return Err(Denied::NotFound);
    }
    if namespace_policy_allows(policy, rule, context, namespace) {
        return Ok(());
    }
    if namespace_policy_allows(policy, "get_metadef_namespace", context, namespace) {
        Err(Denied::by_rule(rule))
    } else {
        Err(Denied::NotFound)
    }
}

/// Enforces a rule that is not about a specific namespace, with the caller's own project as the target. As in Glance, a
/// denied caller that may not read namespaces gets 404 instead of 403.
pub fn check_project(policy: &Policy, rule: &str, context: &Context) -> Result<(), Denied> {
    let result = image::check_project(policy, rule, context);
    let may_read = || image::check_project(policy, "get_metadef_namespace", context).is_ok();
    match result {
        Err(_) if !context.foreign_scope && !may_read() => Err(Denied::NotFound),
        result => result,
    }
}

fn namespace_policy_allows(
    policy: &Policy,
    rule: &str,
    context: &Context,
    namespace: &Namespace,
) -> bool {
    let attributes = &namespace.attributes;
    let target = Target {
        owner: attributes.owner.as_deref(),
        visibility: Some(attributes.visibility()),
        ..Target::default()
    };
    policy.allows(rule, context, &target)
}
