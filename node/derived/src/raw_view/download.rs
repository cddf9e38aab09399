//! The body of a download that turns a qcow2 image into its raw disk.

use std::{ops::Range, sync::Arc};

use axum::body::Body;
use futures_util::{StreamExt as _, stream};
use glimpse_auth::Context;
use glimpse_data::{
    download::reported::report_when_dropped, plane::DataPlane, stores::read_limiter::Reader,
};
use glimpse_http::slots::Slot;
use glimpse_model::image::Image;

use crate::raw_view::{RawError, disk::RawDisk};

/// Streams a range of an eligible image's disk, and holds the download permit until the end. Waits for the first bytes,
/// so that an immediate failure can still be reported with an HTTP status.
pub async fn raw_disk_body(
    plane: &Arc<DataPlane>,
    image: &Arc<Image>,
    context: &Context,
    range: Range<u64>,
    slot: Slot,
) -> Result<Body, RawError> {
    let client = Reader::for_project(context.project_id.as_deref());
    let requested = range.end - range.start;
    let mut pieces = RawDisk::open(plane, image, client).await?.read(range);
    let first = pieces.next().await.transpose()?;

    let id = image.id;
    let body = Body::from_stream(stream::iter(first.map(Ok)).chain(pieces).map(move |piece| {
        let _held = &slot;
        piece.inspect_err(|error| {
            tracing::warn!(image.id = %id, %error, "cannot read an image as a raw disk");
        })
    }));
    Ok(report_when_dropped(plane, image, context, requested, body))
}
