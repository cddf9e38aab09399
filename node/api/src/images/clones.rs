//! What the API does for clones in Ceph: it shows the locations to the services that clone, and says which clones
//! prevent a deletion.

use glimpse_auth::Context;
use glimpse_base::ImageId;
use glimpse_model::image::{Image, Location};

use crate::{ApiError, ApiResult, state::ApiState};

/// The most clones that an error message names.
const MAX_NAMED_CLONES: usize = 10;

/// Returns whether a record shows this location to the caller even if the configuration shows none.
///
/// Nova finds the locations that it clones only in the record, which it reads with the user's token and its own service
/// token. No user has such a token. Other locations stay hidden, because Nova and Cinder would not use them.
///
/// Nova verifies no signature for a clone. The ordinary endpoint therefore adds nothing to what Glance shows, and the raw
/// view leaves out every signed image: its owner can change the signature after the node has verified the upload.
pub(super) fn is_shown_for_cloning(context: &Context, image: &Image, location: &Location) -> bool {
    context.sees_raw_view
        && context.is_service()
        && location.url.starts_with("rbd://")
        && !is_damaged_clone_source(location)
        && !image.attributes.properties.contains_key("img_signature")
}

/// Returns whether the location is an RBD image in which an audit has found a defect. Nova and Cinder would clone it
/// without any check. If they do not see it, they download the image, which gives them verified data or fails.
pub(super) fn is_damaged_clone_source(location: &Location) -> bool {
    location.url.starts_with("rbd://") && location.defect().is_some()
}

/// Fails with 409 if clones prevent the deletion of any of these locations. Only an admin is told their names, because
/// they may belong to other projects. A store that cannot be queried does not block the deletion; it will reject the
/// reaper's attempts for as long as clones exist.
pub(super) async fn refuse_cloned_locations(
    app: &ApiState,
    context: &Context,
    image: ImageId,
    locations: &[Location],
) -> ApiResult<()> {
    for location in locations {
        if let Some(named) = app.stores.for_location(image, location)
            && named.store.capabilities().clones
            && named.health.check().is_ok()
            && let Ok(true) = named.store.clones_prevent_deletion(&location.url).await
        {
            let mut names = Vec::new();
            if context.is_admin {
                let listed = named.store.clone_names(&location.url).await;
                names = listed.unwrap_or_default();
            }
            return Err(ApiError::conflict(describe_clones(names)));
        }
    }
    Ok(())
}

fn describe_clones(mut names: Vec<String>) -> String {
    const CAUSE: &str =
        "The image's data is in use: volumes or server disks in Ceph are clones of it";
    if names.is_empty() {
        return format!(
            "{CAUSE}. Delete the volumes and servers that were created from the image, or ask an administrator."
        );
    }

    names.sort();
    let omitted = names.len().saturating_sub(MAX_NAMED_CLONES);
    names.truncate(MAX_NAMED_CLONES);
    if omitted > 0 {
        names.push(format!("and {omitted} more"));
    }
    format!(
        "{CAUSE} ({}). Delete them, or detach them from the image with `rbd flatten`.",
        names.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_at_most_ten_clones() {
        let message = describe_clones((10..22).map(|n| format!("vms/{n}")).collect());
        assert!(message.contains("(vms/10, vms/11, "), "{message}");
        assert!(message.contains("vms/19, and 2 more)"), "{message}");
    }
}
