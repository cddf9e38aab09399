//! Checks qcow2 images on behalf of the hosts that boot them lazily. See [`glimpse_protocol::qcow2_check`].

use std::sync::Arc;

use glimpse_auth::Context;
use glimpse_base::{
    ImageId,
    concurrency::{jobs::Priority, spawn},
};
use glimpse_data::{records::stored_boots::has_any_boots, stores::read_limiter::Reader};
use glimpse_derived::raw_view::{
    eligibility,
    qcow2_check::{check_qcow2, recorded_check},
};
use glimpse_protocol::qcow2_check::{IN_BACKGROUND, WITH_DISK};

use super::{find_downloadable_image, no_manifest_error, relatives};
use crate::{ApiError, ApiResult, responses, state::ApiState};

/// `GET .../qcow2`: says whether a qcow2 image can be converted to a raw disk, and where that has data.
pub(crate) async fn show_qcow2_check(
    app: &Arc<ApiState>,
    context: &Context,
    id: &str,
    query: &str,
) -> ApiResult {
    let image = find_downloadable_image(app, context, id).await?;
    let image = image.filter(|image| image.manifest.is_some());
    let image = image.ok_or_else(no_manifest_error)?;
    relatives::prepare_inherited_boot_set(app, context, id);

    let priority = if has_pair(query, IN_BACKGROUND) {
        Priority::Background
    } else {
        Priority::Normal
    };

    // A request in the background prepares for one that needs the disk.
    let wants_disk = has_pair(query, WITH_DISK);
    if !wants_disk
        && priority == Priority::Normal
        && let Some(check) = recorded_check(&app.plane, &image)
    {
        return Ok(responses::json(serde_json::json!(check).to_string()));
    }

    let client = Reader::for_project(context.project_id.as_deref());
    let report = Box::pin(check_qcow2(&app.plane, &image, client, priority)).await;
    let report = report.map_err(|cause| {
        ApiError::unavailable("The image cannot be checked now.").with_cause(cause)
    })?;

    let body = if wants_disk {
        serde_json::json!(report)
    } else {
        serde_json::json!(report.check)
    };
    Ok(responses::json(body.to_string()))
}

fn has_pair(query: &str, wanted: &str) -> bool {
    query.split('&').any(|pair| pair == wanted)
}

/// Starts the check of a new image at the lowest priority, if hosts of this cloud boot lazily. No host lists a private
/// snapshot, so its first boot would otherwise be the first to ask.
pub(super) fn start_check_of_upload(app: &Arc<ApiState>, id: &str) {
    let view = app.registry.read_local();
    if let Ok(id) = id.parse::<ImageId>()
        && let Ok(Some(image)) = view.image(id)
        && eligibility::is_candidate(&image)
        && matches!(has_any_boots(&view), Ok(true))
    {
        let plane = Arc::clone(&app.plane);
        let client = Reader::for_project(image.attributes.owner.as_deref());
        // After a failure, the first host that asks starts the check again.
        spawn(async move { drop(check_qcow2(&plane, &image, client, Priority::Background).await) });
    }
}
