//! Authorization for image requests. The registry first decides whether the image is visible to the caller, and then
//! the policy decides whether the action is allowed. A caller who may not see the image gets 404 rather than 403.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use glimpse_auth::{
    Context,
    policy::{
        Policy, Rule,
        image::{self, Denied},
    },
};
use glimpse_base::ImageId;
use glimpse_config::AuthMode;
use glimpse_data::stores::location_repair;
use glimpse_model::{
    image::{Image, Visibility},
    query::Scope,
    status::Status,
};
use glimpse_protocol::access::{self, Access};
use glimpse_registry::{View, cluster::unconfirmed_losses, restoring};
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::{
    ApiError, ApiResult,
    resource::{Authentication, Flag, Resource},
    state::ApiState,
};

/// How often a node that serves users checks whether the cluster has found that it lost writes.
const CONFIRMATION_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Fails with 503 unless the caller is an admin, while a restore from a backup or a loss of writes awaits its
/// confirmation. Nothing in the registry then says which of its images were made private, unshared or deleted.
pub(crate) fn reject_user_before_confirmation(
    app: &ApiState,
    resource: Option<&Resource<'_>>,
    context: &Context,
) -> ApiResult<()> {
    let now = Instant::now();
    if context.is_admin || now < *app.serves_users_until.read() {
        return Ok(());
    }
    // A hold's token or a ticket does not depend on the image's visibility, and running guests need them. The handler
    // that grants holds makes this check itself, unless a host takes a hold again that the registry has lost.
    if resource.is_some_and(|resource| {
        matches!(resource.route.authentication, Authentication::ByHandler)
            || resource.has_flag(Flag::HoldApi)
    }) {
        return Ok(());
    }

    // A node that has just joined learns of the restore only with its first state.
    let has_state = app.registry.applied_index() > 0;
    if restoring::serves_only_admins(&app.registry)? {
        return Err(ApiError::unavailable(
            "The service was restored from a backup, and serves only administrators until one of them runs \
             `glimpse restore --confirm`.",
        ));
    }
    if !unconfirmed_losses(&app.registry.read_local())?.is_empty() {
        return Err(ApiError::unavailable(
            "The service has lost recent changes, and serves only administrators until one of them runs \
             `glimpse restore --confirm`.",
        ));
    }
    if has_state {
        *app.serves_users_until.write() = now + CONFIRMATION_CHECK_INTERVAL;
    }
    Ok(())
}

/// Returns the scope that restricts a registry query to the images that the caller may see.
pub(crate) fn visibility_scope(context: &Context) -> Scope {
    match context.project_id.clone() {
        project if context.is_admin || context.is_image_host => Scope::Admin { project },
        Some(project) => Scope::Project(project),
        None => Scope::Anonymous,
    }
}

/// Returns the scope of the images that may help to deliver `image`: those that its owner can see. A host's login sees
/// every image, so a tenant could otherwise learn about a foreign one from which reads of its own guest are fast.
pub(crate) fn owner_scope(image: &Image) -> Scope {
    let owner = image.attributes.owner.clone();
    owner.map_or(Scope::Anonymous, Scope::Project)
}

/// Returns the header that tells an edge what its login may do, if the request asks for it.
pub(crate) fn access_header(
    app: &ApiState,
    context: &Context,
    headers: &HeaderMap,
) -> Option<(HeaderName, HeaderValue)> {
    headers.get(access::HEADER)?;
    let access = Access {
        is_image_host: context.is_image_host,
        // Without authentication everyone is an admin, which says nothing about a login.
        is_admin: context.is_admin && app.config.auth.mode != AuthMode::None,
    };
    Some((access::HEADER, access.to_header_value()))
}

/// Returns true if the policy may deny the image's data to a user who could boot it. Without authentication, all users
/// are the same.
pub(crate) fn is_download_restricted(app: &ApiState, image: &Image) -> bool {
    app.config.auth.mode != AuthMode::None && !image::may_all_members_download(&app.policy, image)
}

/// Looks up the image named in the path. Fails with 404 unless it is visible to the caller.
pub(crate) fn find_visible_image(
    view: &View,
    context: &Context,
    id: &str,
) -> ApiResult<Arc<Image>> {
    let found = match id.parse::<ImageId>() {
        Ok(id) => view.image(id)?,
        Err(_) => None,
    };
    match found {
        Some(image) if view.visible(&image, &visibility_scope(context))? => Ok(image),
        _ => Err(ApiError::no_image(id)),
    }
}

/// Returns the up-to-date record of the image in the path. Fails with 404 unless it is visible to the caller.
pub(crate) async fn find_current_visible_image(
    app: &ApiState,
    context: &Context,
    id: &str,
) -> ApiResult<Arc<Image>> {
    let now = app.registry.confirm().await?;
    let image = match find_visible_image_locally(app, context, id) {
        Some(image) => image,
        None => find_visible_image(&app.registry.read_at(now)?, context, id)?,
    };
    Ok(location_repair::repair_and_save(app, image).await)
}

/// Returns the up-to-date record of the image in the path if it is visible to the caller and the policy allows `rule`.
pub(crate) async fn find_allowed_image(
    app: &ApiState,
    context: &Context,
    id: &str,
    rule: &str,
) -> ApiResult<Arc<Image>> {
    let image = find_current_visible_image(app, context, id).await?;
    enforce_image_policy(app, rule, context, &image)?;
    Ok(image)
}

/// Returns the up-to-date record of the image in the path, if the caller may list its locations.
///
/// Cinder asks with its own login, whose project does not see the images of users, and takes a 404 to mean that the
/// image does not exist. The role `service` therefore finds every image here, provided that the policy allows it.
pub(crate) async fn find_image_to_list_locations(
    app: &ApiState,
    context: &Context,
    id: &str,
) -> ApiResult<Arc<Image>> {
    const RULE: &str = "fetch_image_location";
    if context.has_service_role()
        && !context.is_admin
        && let Ok(image_id) = id.parse::<ImageId>()
    {
        let found = app.registry.read().await?.image(image_id)?;
        if let Some(image) = found
            && !image.is_deleted()
            && image::allows(&app.policy, RULE, context, &image, false)
        {
            reject_while_restoring(app, &image)?;
            return Ok(location_repair::repair_and_save(app, image).await);
        }
    }
    find_allowed_image(app, context, id, RULE).await
}

/// Returns this node's possibly stale record of an image, if the caller can see the image without being a member.
/// Unlike taking a registry view, this costs writers nothing. `None` does not prove that the image is hidden: the
/// caller may be a member, and members are not in the record.
pub(crate) fn find_visible_image_locally(
    app: &ApiState,
    context: &Context,
    id: &str,
) -> Option<Arc<Image>> {
    let image = app.registry.image_local(id.parse().ok()?).ok()??;
    (!image.is_deleted() && image.is_open_to(&visibility_scope(context))).then_some(image)
}

/// Whether the policy allows `rule` on an image that [`find_visible_image`] or a listing returned.
pub(crate) fn image_policy_allows(
    policy: &Policy,
    rule: &str,
    context: &Context,
    image: &Image,
) -> bool {
    image::allows(
        policy,
        rule,
        context,
        image,
        is_shared_image_member(context, image),
    )
}

/// Checks that the policy allows `rule` on an image that the caller can see.
pub(crate) fn enforce_image_policy(
    app: &ApiState,
    rule: &str,
    context: &Context,
    image: &Image,
) -> ApiResult<()> {
    let is_member = is_shared_image_member(context, image);
    image::check(&app.policy, rule, context, image, is_member)?;
    if matches!(rule, "get_image" | "delete_image") {
        return Ok(());
    }
    reject_while_restoring(app, image)
}

/// Fails with 409 if the image is waiting for its data from a backup, so that no client can give it other data.
fn reject_while_restoring(app: &ApiState, image: &Image) -> ApiResult<()> {
    if matches!(image.status, Status::Queued | Status::Saving)
        && app.registry.has_note(&restoring::image_key(image.id))?
    {
        return Err(ApiError::conflict(
            "The image is being restored from a backup.",
        ));
    }
    Ok(())
}

/// Returns whether the caller may see the `direct_url` and `locations` fields of an image that is visible to it.
///
/// Glance shows both to every project that sees the image, and Nova needs them to clone another project's image on
/// Ceph. The rule `get_image_location` is therefore evaluated only if a policy file overrides it, or if the caller has
/// no project. An anonymous caller's project ID is empty, which counts as no project. A host never needs a location.
pub(crate) fn may_see_locations(policy: &Policy, context: &Context, image: &Image) -> bool {
    const RULE: &str = "get_image_location";
    if context.is_image_host && !context.is_admin {
        return false;
    }

    let rules = policy.rules();
    let is_default = rules.named(RULE).is_some_and(Rule::is_default);
    let has_project = context.project_id.as_ref().is_some_and(|id| !id.is_empty());
    (is_default && has_project) || image_policy_allows(policy, RULE, context, image)
}

/// Checks a policy rule that applies to one member of an image.
pub(crate) fn check_member_policy(
    policy: &Policy,
    rule: &str,
    context: &Context,
    image: &Image,
    member: &str,
) -> Result<(), Denied> {
    let is_member = is_shared_image_member(context, image);
    image::check_member(policy, rule, context, image, is_member, member)
}

/// Checks whether the caller may change the image's visibility to `wanted`.
pub(crate) fn authorize_visibility_change(
    policy: &Policy,
    context: &Context,
    image: &Image,
    wanted: Visibility,
) -> Result<(), Denied> {
    let is_member = is_shared_image_member(context, image);
    image::check_visibility(policy, context, image, is_member, wanted)
}

/// Returns whether the caller is a member of an image that the registry has already found visible. A project that sees
/// a shared image without owning it must be a member. This does not follow for admins and hosts, who see every
/// image.
pub(crate) fn is_shared_image_member(context: &Context, image: &Image) -> bool {
    !context.is_admin
        && !context.is_image_host
        && image.attributes.visibility == Visibility::Shared
        && context.project_id.is_some()
        && context.project_id != image.attributes.owner
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use glimpse_base::Timestamp;
    use glimpse_model::status::Status;
    use glimpse_protocol::attribute;

    use super::*;

    fn shared_image_owned_by(owner: &str) -> Image {
        Image {
            id: ImageId([7; 16]),
            row: 0,
            version: 1,
            status: Status::Active,
            attributes: glimpse_model::image::Attributes {
                owner: Some(owner.to_owned()),
                tags: BTreeSet::new(),
                properties: BTreeMap::new(),
                ..attribute::defaults()
            },
            size: None,
            virtual_size: None,
            checksum: None,
            os_hash_algo: None,
            os_hash_value: None,
            created_at: Timestamp(0),
            updated_at: Timestamp(0),
            locations: Vec::new(),
            manifest: None,
            upload: None,
            import: None,
        }
    }

    #[test]
    fn admin_does_not_count_as_shared_image_member() {
        let mut context = Context {
            project_id: Some("other".to_owned()),
            ..Context::default()
        };
        let image = shared_image_owned_by("owner");
        assert!(is_shared_image_member(&context, &image));
        context.is_admin = true;
        assert!(!is_shared_image_member(&context, &image));
    }
}
