//! Authorization of image operations for the handlers. This module builds the policy target, and decides whether a
//! denial is a 404 (the caller cannot see the image) or a 403 (it can).
//!
//! A check on an image proceeds in this order:
//! 1. A token that is scoped to the system or a domain gets 403.
//! 2. An image that is hidden from the caller by its visibility and owner gives 404.
//! 3. The rule is evaluated. If it denies, the result is 403 if `get_image` allows access, and 404 otherwise.
//! 4. As in Glance, only the owner or an admin changes an image, whatever the rule says. Others get 403.
//!
//! Throughout, `is_member` means that the caller's project is a member of the image, whatever the member's status.

use glimpse_model::image::{Image, Visibility};

use super::{Policy, Target};
use crate::Context;

/// The rule that decides whether a caller can see an image at all.
const VISIBILITY_RULE: &str = "get_image";

/// The rules that hold for the role `image-host` whatever the policy says, so that no policy file has to name it.
const IMAGE_HOST_RULES: [&str; 3] = ["get_images", "get_image", "download_image"];

/// The rules of the operations that change an image.
const CHANGE_RULES: [&str; 8] = [
    "modify_image",
    "delete_image",
    "upload_image",
    "set_image_location",
    "delete_image_location",
    "add_image_location",
    "deactivate",
    "reactivate",
];

/// The rules that Glance evaluates without a target if the request is not about an image.
const RULES_WITHOUT_TARGET: [&str; 9] = [
    "tasks_api_access",
    "import_info_detail",
    "stores_info_detail",
    "manage_image_cache",
    "cache_list",
    "cache_clean",
    "cache_prune",
    "cache_delete",
    "list_cached_nodes",
];

/// Why access is denied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The image or member record is hidden from this caller (404).
    #[error("not found")]
    NotFound,
    /// The operation is not allowed (403). The reason is for the log.
    #[error("not allowed: {0}")]
    Forbidden(String),
}

impl Denied {
    /// Creates the denial for a rule that does not hold.
    pub(super) fn by_rule(rule: &str) -> Self {
        Self::Forbidden(format!("denied by policy rule {rule:?}"))
    }
}

/// Returns true if the image is visible to the caller, regardless of the policy. Admins and hosts see all images.
/// Everyone sees public, community and ownerless images. A project also sees its own images and those shared with it.
pub fn is_visible(context: &Context, image: &Image, is_member: bool) -> bool {
    let attributes = &image.attributes;
    context.is_admin
        || context.is_image_host
        || match attributes.visibility {
            Visibility::Public | Visibility::Community => true,
            Visibility::Shared if is_member => true,
            Visibility::Shared | Visibility::Private => match &attributes.owner {
                None => true,
                owner => *owner == context.project_id,
            },
        }
}

/// Returns true if a listing shows the image to the caller: it is visible and `get_image` allows access. Does not
/// allocate.
pub fn is_listed(policy: &Policy, context: &Context, image: &Image, is_member: bool) -> bool {
    is_visible(context, image, is_member)
        && allows(policy, VISIBILITY_RULE, context, image, is_member)
}

/// Evaluates a rule on an image that is already known to be visible to the caller.
pub fn allows(
    policy: &Policy,
    rule: &str,
    context: &Context,
    image: &Image,
    is_member: bool,
) -> bool {
    let target = image_policy_target(context, image, is_member);
    is_granted_to_host(rule, context) || policy.allows(rule, context, &target)
}

/// Returns true if `download_image` is certain to allow everyone who could boot the image: the members of its owner's
/// project and, unless it is private, those of any other project that sees it.
pub fn may_all_members_download(policy: &Policy, image: &Image) -> bool {
    // No project has this ID, so it stands for all of them.
    const OTHER_PROJECT: &str = "any other project";

    let owner = image.attributes.owner.as_deref();
    let has_others = owner.is_none() || image.attributes.visibility != Visibility::Private;
    let mut projects = owner.into_iter().chain(has_others.then_some(OTHER_PROJECT));
    let rules = policy.rules();
    projects.all(|project| {
        let member = Context {
            project_id: Some(project.to_owned()),
            roles: vec!["member".to_owned(), "reader".to_owned()],
            ..Context::default()
        };
        let target = image_policy_target(&member, image, true);
        rules.allows_all_like("download_image", &member, &target)
    })
}

fn is_granted_to_host(rule: &str, context: &Context) -> bool {
    context.is_image_host && IMAGE_HOST_RULES.contains(&rule)
}

/// Enforces a rule on an image, such as `get_image`, `modify_image`, `download_image` or `add_member`. Rules about a
/// single member record use [`check_member`] instead. The handler must check that only shared images get members.
pub fn check(
    policy: &Policy,
    rule: &str,
    context: &Context,
    image: &Image,
    is_member: bool,
) -> Result<(), Denied> {
    require_project_scope(context)?;
    if is_visible(context, image, is_member) && allows(policy, rule, context, image, is_member) {
        return require_owner_for_image_change(rule, context, image);
    }
    // Reveal nothing about an image that the caller cannot see.
    if rule != VISIBILITY_RULE && is_listed(policy, context, image, is_member) {
        Err(Denied::by_rule(rule))
    } else {
        Err(Denied::NotFound)
    }
}

/// Fails with 403 if `rule` is about changing the image and the caller is neither its owner nor an admin. A service may
/// also add a location, which it does for the owner.
fn require_owner_for_image_change(
    rule: &str,
    context: &Context,
    image: &Image,
) -> Result<(), Denied> {
    let owner = &image.attributes.owner;
    let is_owner = owner.is_some() && *owner == context.project_id;
    let is_service =
        rule == "add_image_location" && context.roles.iter().any(|role| role == "service");
    if context.is_admin || is_owner || is_service || !CHANGE_RULES.contains(&rule) {
        return Ok(());
    }
    let reason = "only the owner or an admin may change an image";
    Err(Denied::Forbidden(reason.to_owned()))
}

/// Enforces `publicize_image` or `communitize_image` when the visibility of an existing image is set. The other
/// visibilities have no rule of their own. `modify_image` must be checked separately.
pub fn check_visibility(
    policy: &Policy,
    context: &Context,
    image: &Image,
    is_member: bool,
    wanted: Visibility,
) -> Result<(), Denied> {
    let rule = policy_rule_for_visibility(wanted).unwrap_or(VISIBILITY_RULE);
    check(policy, rule, context, image, is_member)
}

/// Enforces `add_image` and the rule for the requested visibility before an image is created. `owner` is the new
/// image's owner: the caller's project unless the request names another, or `None` if it asks for `null`.
pub fn check_create(
    policy: &Policy,
    context: &Context,
    owner: Option<&str>,
    visibility: Visibility,
) -> Result<(), Denied> {
    let target = Target {
        owner,
        visibility: Some(visibility.as_str()),
        ..Target::default()
    };
    enforce_policy_rule(policy, "add_image", context, &target)?;
    let is_own = owner.is_none() || owner == context.project_id.as_deref();
    match policy_rule_for_visibility(visibility) {
        Some(rule) => enforce_policy_rule(policy, rule, context, &target),
        None if is_own || context.is_admin => Ok(()),
        // As in Glance, whatever the rules say, nobody creates an image that they could not see.
        None => Err(Denied::Forbidden(
            "the image would belong to another project".to_owned(),
        )),
    }
}

/// Enforces a rule that is not about a specific image, such as `get_images`, `stores_info_detail`, `tasks_api_access`
/// or a cache rule. The target is the caller's own project, or empty where Glance passes none.
pub fn check_project(policy: &Policy, rule: &str, context: &Context) -> Result<(), Denied> {
    let has_target = !RULES_WITHOUT_TARGET.contains(&rule);
    let target = Target {
        owner: if has_target {
            context.project_id.as_deref()
        } else {
            None
        },
        ..Target::default()
    };
    enforce_policy_rule(policy, rule, context, &target)
}

/// Enforces `get_member`, `modify_member` or `delete_member` on the member record of `member_id`. The result is 404
/// if `get_member` denies access, and for the records of other members, so that a member cannot learn who else is one.
pub fn check_member(
    policy: &Policy,
    rule: &str,
    context: &Context,
    image: &Image,
    is_member: bool,
    member_id: &str,
) -> Result<(), Denied> {
    check(policy, VISIBILITY_RULE, context, image, is_member)?;
    let target = image_policy_target(context, image, is_member);
    let project = context.project_id.as_deref();
    let is_involved = project == Some(member_id) || (project.is_some() && project == target.owner);
    if !((context.is_admin || is_involved) && policy.allows("get_member", context, &target)) {
        return Err(Denied::NotFound);
    }
    enforce_policy_rule(policy, rule, context, &target)
}

/// Fails with 403 unless the rule holds.
fn enforce_policy_rule(
    policy: &Policy,
    rule: &str,
    context: &Context,
    target: &Target<'_>,
) -> Result<(), Denied> {
    if is_granted_to_host(rule, context) || policy.allows(rule, context, target) {
        Ok(())
    } else {
        Err(Denied::by_rule(rule))
    }
}

/// Fails with 403 if the token is scoped to the system or a domain.
pub(super) fn require_project_scope(context: &Context) -> Result<(), Denied> {
    if context.foreign_scope {
        Err(Denied::Forbidden(
            "the token is not scoped to a project".to_owned(),
        ))
    } else {
        Ok(())
    }
}

const fn policy_rule_for_visibility(visibility: Visibility) -> Option<&'static str> {
    match visibility {
        Visibility::Public => Some("publicize_image"),
        Visibility::Community => Some("communitize_image"),
        Visibility::Shared | Visibility::Private => None,
    }
}

/// Builds the policy target for an image. `%(member_id)s` is the caller's project if another project shares the
/// image with it. An ownerless image has no `%(project_id)s`, so ownership checks never hold for it.
fn image_policy_target<'a>(context: &'a Context, image: &'a Image, is_member: bool) -> Target<'a> {
    let attributes = &image.attributes;
    let member = (is_member || context.is_admin)
        && attributes.visibility == Visibility::Shared
        && context.project_id != attributes.owner;
    Target {
        owner: attributes.owner.as_deref(),
        visibility: Some(attributes.visibility.as_str()),
        member_id: if member {
            context.project_id.as_deref()
        } else {
            None
        },
        id: Some(image.id),
        image: Some(image),
    }
}
