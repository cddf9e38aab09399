//! Records when a consumer last downloaded a whole image instead of cloning it.
//!
//! The times are in the registry, so that all nodes know them. Every download under `/raw` counts, because Cinder may send
//! only the user's token. On the ordinary endpoint, those of services count if there is an RBD store to clone from.

use std::{sync::Arc, time::Duration};

use glimpse_auth::Context;
use glimpse_base::{ImageId, concurrency::spawn};
use glimpse_protocol::image_use;
use http::{Method, StatusCode, request::Parts};

use crate::{
    plane::DataPlane,
    records::{
        kind::renew_time,
        table::{RAW_DOWNLOADS, SERVICE_DOWNLOADS},
    },
};

/// An image's record is renewed at most this often.
const RECORD_INTERVAL: Duration = Duration::from_secs(600);

/// Records a request for an image's data that got this status, if it is a consumer's whole download. The download does
/// not wait for that.
pub fn record_if_whole(
    plane: &Arc<DataPlane>,
    context: &Context,
    image: ImageId,
    request: &Parts,
    status: StatusCode,
) {
    let kind = if context.sees_raw_view {
        &RAW_DOWNLOADS
    } else if context.is_service() && plane.stores.rbd().next().is_some() {
        &SERVICE_DOWNLOADS
    } else {
        return;
    };
    if status != StatusCode::OK
        || request.method != Method::GET
        || !image_use::counts_as_image_use(&request.method, &request.headers)
    {
        return;
    }

    let plane = Arc::clone(plane);
    spawn(async move {
        if let Err(error) = renew_time(&plane.registry, kind.note(image), RECORD_INTERVAL).await {
            tracing::debug!(image.id = %image, %error, "cannot record a whole download");
        }
    });
}
