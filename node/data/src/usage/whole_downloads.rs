//! Records when a consumer last downloaded a whole image instead of cloning it.
//!
//! The times are in the registry, so that all nodes know them. Every download under `/raw` counts, because Cinder may send
//! only the user's token. On the ordinary endpoint, those of services count if there is an RBD store to clone from.

use std::{sync::Arc, time::Duration};

use glimpse_auth::Context;
use glimpse_base::{ImageId, Timestamp, concurrency::spawn};
use glimpse_protocol::image_use;
use glimpse_registry::{Result, View, note::Note};
use http::{Method, StatusCode, request::Parts};

use crate::{
    plane::DataPlane,
    records::{
        kind::Kind,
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
        if let Err(error) = record(&plane, kind, image).await {
            tracing::debug!(image.id = %image, %error, "cannot record a whole download");
        }
    });
}

async fn record(plane: &DataPlane, kind: &Kind<Timestamp>, image: ImageId) -> Result<()> {
    let (registry, note) = (&plane.registry, kind.note(image));
    let now = registry.shared_clock();
    let recorded = note.get(&registry.read_local())?;
    if recorded.is_some_and(|time| now.since(time) < RECORD_INTERVAL) {
        return Ok(());
    }

    note.put(registry, &now).await
}

/// Returns the images that were downloaded whole under `/raw`, each with the time of its last download.
pub fn all_under_raw(view: &View) -> Result<Vec<(ImageId, Timestamp)>> {
    let found = Note::<Timestamp>::all_under(view, RAW_DOWNLOADS.prefix())?.into_iter();
    let parsed = found.filter_map(|(id, time)| Some((id.parse().ok()?, time)));
    Ok(parsed.collect())
}
