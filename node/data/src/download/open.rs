//! The entry point for downloads. [`Services::open_download`] takes a permit and finds the manifest. The caller then
//! evaluates the request's conditions and range, and asks the [`Download`] for a body. Authorization is the caller's
//! job.

use std::{net::IpAddr, ops::Range, sync::Arc};

use axum::{BoxError, body::Body};
use bytes::Bytes;
use glimpse_auth::Context;
use glimpse_http::{
    error::ApiError,
    range::RequestedRange,
    slots::{Slot, SlotsExhausted},
};
use glimpse_protocol::chunk_use::ChunkUse;
use glimpse_registry::{events::IMAGE_SEND, image::Image, status::Status};
use http::HeaderValue;

use super::{
    locations::Locations,
    reader::ImageReader,
    reported::{DownloadEvent, ReportedBody},
    trusted::TrustedBody,
};
use crate::{
    manifests::{ManifestError, pass_progress::ChunkDigests},
    services::Services,
    stores::read_limiter::{ReadPriority, Reader},
};

/// Range requests up to this many bytes are treated as latency-sensitive reads. Larger ones are treated as bulk copies.
pub const SMALL_PART: u64 = 8 << 20;

/// Who downloads an image, and how.
#[derive(Clone, Copy)]
pub struct DownloadOptions<'a> {
    /// The caller, whose project the download counts against.
    pub context: &'a Context,
    /// The address of the client, if it is known.
    pub client: Option<IpAddr>,
    /// The names of the stores to try first.
    pub prefer: &'a [String],
    /// Whether the request is a GET without a range or conditions. Only such a download can start without a manifest.
    pub is_plain_get: bool,
}

impl Services {
    /// Opens an image's data for download. The caller must first repair its locations (`location_repair`). Returns
    /// `None` if the image has no data. Fails if no download permit is free or the manifest is unavailable.
    pub async fn open_download<'a>(
        &'a self,
        image: &'a Arc<Image>,
        options: DownloadOptions<'a>,
    ) -> Result<Option<Download<'a>>, ApiError> {
        if !has_data(image) {
            return Ok(None);
        }
        let slot = download_slot(self, options.context)?;
        self.open_download_with_slot(image, options, slot).await
    }

    /// Like [`Self::open_download`], for a caller that has a permit from [`wait_for_download_slot`].
    #[doc(hidden)]
    pub async fn open_download_with_slot<'a>(
        &'a self,
        image: &'a Arc<Image>,
        options: DownloadOptions<'a>,
        slot: Slot,
    ) -> Result<Option<Download<'a>>, ApiError> {
        if !has_data(image) {
            return Ok(None);
        }

        // Range requests and responses that depend on the `ETag` must wait for a manifest.
        let manifests = &self.data.manifests;
        let plane = &self.plane;
        let names = if options.is_plain_get {
            manifests.digests_for_full_download(image, plane).await
        } else {
            let known = manifests.get_or_build(image, plane).await;
            known.map(ChunkDigests::Known)
        };
        let names = names.inspect_err(|error| {
            if matches!(error, ManifestError::Away) {
                self.metrics.refuse_download("unreadable");
                if self.data.said.should_log(image.id, "unreachable") {
                    tracing::warn!(image.id = %image.id, "cannot reach the data of an image");
                }
                return;
            }
            self.metrics.refuse_download("manifest");
            if self.data.said.should_log(image.id, "no manifest") {
                tracing::error!(image.id = %image.id, %error, "cannot get the manifest of an image");
            }
        })?;

        Ok(Some(Download {
            services: self,
            image,
            options,
            names,
            slot,
        }))
    }
}

/// An open download, whose length and `ETag` are known. It holds a download permit.
pub struct Download<'a> {
    services: &'a Services,
    image: &'a Arc<Image>,
    options: DownloadOptions<'a>,
    names: ChunkDigests,
    slot: Slot,
}

impl<'a> Download<'a> {
    /// Returns the size of the image data in bytes.
    pub fn length(&self) -> u64 {
        self.names.length()
    }

    /// Returns the data's `ETag`, or `None` if the image has no manifest yet.
    pub fn etag(&self) -> Option<HeaderValue> {
        self.names.etag()
    }

    /// Selects the bytes to send and orders the locations to read them from. Nothing is read yet.
    pub fn select(self, wanted: &RequestedRange) -> DownloadRange<'a> {
        let bytes = wanted.bytes(self.length());
        let is_part = matches!(wanted, RequestedRange::Part(_));
        let reader = Reader {
            class: if is_part && bytes.end - bytes.start <= SMALL_PART {
                ReadPriority::Part
            } else {
                ReadPriority::Whole
            },
            project: self.options.context.project_id.as_deref().map(Arc::from),
            client: self.options.client,
        };
        let locations = Locations::of(self.image, &self.services.stores, self.options.prefer);
        DownloadRange {
            services: self.services,
            image: self.image,
            context: self.options.context,
            names: self.names,
            locations: Arc::new(locations.wanted_by(reader)),
            bytes,
            is_part,
            may_use_local_file: false,
            slot: self.slot,
        }
    }
}

/// The bytes of a [`Download`] that the client asked for.
pub struct DownloadRange<'a> {
    services: &'a Services,
    image: &'a Arc<Image>,
    context: &'a Context,
    /// The digests of the image's chunks.
    pub names: ChunkDigests,
    /// The locations to read from, in order.
    pub locations: Arc<Locations>,
    /// The byte range within the image.
    pub bytes: Range<u64>,
    /// Whether the client sent a range request.
    is_part: bool,
    may_use_local_file: bool,
    slot: Slot,
}

impl DownloadRange<'_> {
    /// Lets the body yield slices of a store's mapped file. It must then go unread to a listener that has the cache's
    /// mappings, because reading a slice of a truncated file raises SIGBUS.
    #[doc(hidden)]
    pub fn allow_local_file(&mut self) {
        self.may_use_local_file = true;
    }

    /// Returns the response body, which records its cache hits and misses in `chunks`. Waits for the first bytes, so
    /// that an immediate failure can still be reported with an HTTP status.
    pub async fn body(self, chunks: Arc<ChunkUse>) -> Result<Body, ApiError> {
        let services = self.services;
        let event = services
            .registry
            .records_event(IMAGE_SEND)
            .then(|| DownloadEvent {
                plane: Arc::clone(&services.plane),
                image: Arc::clone(self.image),
                project: self.context.project_id.clone(),
                user: self.context.user_id.clone(),
                requested: self.bytes.end - self.bytes.start,
                sent: 0,
            });
        if let Some(body) =
            stream_from_trusted_store(services, &self.locations, &self.bytes, &chunks).await
        {
            return Ok(box_download_body(body.holding(self.slot), event));
        }
        let reader = ImageReader {
            plane: Arc::clone(&services.plane),
            digests: self.names,
            locations: self.locations,
        };
        let file = match &reader.digests {
            ChunkDigests::Known(known) if self.may_use_local_file => {
                reader.open_local_file(known).await
            }
            ChunkDigests::Known(_) | ChunkDigests::Coming(_) => None,
        };
        let body = reader
            .start_download_body(self.bytes, self.is_part, file, chunks, self.slot)
            .await
            .map_err(|error| unreadable(services, &error))?;
        Ok(box_download_body(body, event))
    }
}

/// Boxes a download's body. With an `event`, the body reports it when it ends.
fn box_download_body<B>(body: B, event: Option<DownloadEvent>) -> Body
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<BoxError>,
{
    match event {
        Some(event) => Body::new(ReportedBody { body, event }),
        None => Body::new(body),
    }
}

/// Returns true if the image has data to serve. A queued image has none even if it has a location, because that
/// location's data was rejected.
#[doc(hidden)]
pub fn has_data(image: &Image) -> bool {
    !image.locations.is_empty() && image.status != Status::Queued
}

/// Waits for a download permit. Fails with 503 if the queue is full or the node is stopping.
#[doc(hidden)]
pub async fn wait_for_download_slot(
    services: &Services,
    context: &Context,
) -> Result<Slot, ApiError> {
    let slot = services.download_slots.wait(context.project_id.as_deref());
    slot.await.map_err(|error| {
        services.metrics.refuse_download("slots");
        ApiError::from(error)
    })
}

/// Takes a download permit without waiting, or fails with 503 if the node or the project is at its limit.
pub fn download_slot(services: &Services, context: &Context) -> Result<Slot, ApiError> {
    let slot = services.download_slots.take(context.project_id.as_deref());
    slot.map_err(|exhausted| {
        services.metrics.refuse_download("slots");
        ApiError::busy(match exhausted {
            SlotsExhausted::Node => "downloads",
            SlotsExhausted::Project => "downloads of the project",
        })
    })
}

/// Returns the 503 error for a download whose first chunk cannot be read, and counts it in the metrics.
pub fn unreadable(services: &Services, error: &glimpse_cache::Error) -> ApiError {
    let no_room = *error == glimpse_cache::Error::NoRoom;
    services
        .metrics
        .refuse_download(if no_room { "cache" } else { "unreadable" });
    ApiError::unavailable(format!("the image data cannot be read now: {error}"))
}

/// Starts streaming a range directly from a trusted store. Returns `None` if the first location is not trusted or the
/// read fails, so that the caller can try other locations.
async fn stream_from_trusted_store(
    services: &Services,
    locations: &Locations,
    part: &Range<u64>,
    chunks: &Arc<ChunkUse>,
) -> Option<TrustedBody> {
    let (location, image) = (locations.trusted()?, locations.image());
    let plane = Arc::clone(&services.plane);
    let body = TrustedBody::open(plane, image, location, part.clone(), Arc::clone(chunks)).await;
    let opened = body.inspect_err(|error| {
        if services.data.said.should_log(image, "reading failed") {
            tracing::warn!(image.id = %image, store = location.name, %error, "cannot read an image from a trusted store");
        }
    });
    opened.ok()
}
