//! The entry point for downloads. [`Services::open_download`] finds the manifest. The caller then evaluates the
//! request's conditions and range, and asks the [`Download`] for a body. Authorization is the caller's job.

use std::{net::IpAddr, ops::Range, sync::Arc};

use axum::body::Body;
use glimpse_auth::Context;
use glimpse_cache::{CHUNK_SIZE, ManifestName};
use glimpse_http::{
    range::RequestedRange,
    slots::{Slot, WaitError},
};
use glimpse_model::{image::Image, status::Status};
use glimpse_protocol::{chunk_use::ChunkUse, etag::etag};
use http::HeaderValue;

use super::{reader::ImageReader, reported::report_when_dropped, trusted::TrustedBody};
use crate::{
    manifests::{
        ManifestError, checks::find_length, early, pass_progress::ChunkDigests, rebuild,
        strongest_hash,
    },
    services::Services,
    stores::{
        locations::{Locations, ReadLocation},
        read_limiter::{ReadPriority, Reader},
    },
};

/// Range requests up to this many bytes are treated as latency-sensitive reads. Larger ones are treated as bulk copies.
pub const SMALL_PART: u64 = 8 << 20;

/// Why a download cannot start.
#[derive(Debug)]
pub enum DownloadError {
    /// The image's manifest is unavailable.
    Manifest(ManifestError),
    /// The first chunk cannot be read.
    Unreadable(glimpse_cache::Error),
}

/// Who downloads an image, and how.
#[derive(Clone, Copy)]
pub struct DownloadOptions<'a> {
    /// The caller, whose project the download counts against.
    pub context: &'a Context,
    /// The address of the client, if it is known.
    pub client: Option<IpAddr>,
    /// The names of the stores to try first.
    pub prefer: &'a [String],
    /// Whether the request is a GET without a range or conditions. If a client has added the image's location, only such
    /// a download can start without a manifest.
    pub is_plain_get: bool,
}

impl Services {
    /// Opens an image's data for download, with a permit from [`wait_for_download_slot`]. The caller must first repair
    /// its locations (`location_repair`). Returns `None` if the image has no data. Fails if the manifest is unavailable.
    pub async fn open_download<'a>(
        &'a self,
        image: &'a Arc<Image>,
        options: DownloadOptions<'a>,
        slot: Slot,
    ) -> Result<Option<Download<'a>>, DownloadError> {
        if !has_data(image) {
            return Ok(None);
        }

        let found = match rebuild::get_stored(&self.plane, image).await {
            Some(stored) => stored.map(|known| (ChunkDigests::Known(known), false)),
            // The future is boxed, so that it does not enlarge the future of every download.
            None => Box::pin(self.digests_without_manifest(image, options.is_plain_get)).await,
        };
        let (names, is_early) = found.map_err(|error| no_manifest(self, image, error))?;

        Ok(Some(Download {
            services: self,
            image,
            options,
            names,
            is_early,
            slot,
        }))
    }

    /// Returns the digests of an image whose manifest this node lacks, and whether it is served early. Its pass then
    /// starts only with the body, because the range decides what kind of pass is needed, and `HEAD` needs none.
    async fn digests_without_manifest(
        &self,
        image: &Arc<Image>,
        is_plain_get: bool,
    ) -> Result<(ChunkDigests, bool), ManifestError> {
        let plane = &self.plane;
        let may_serve_early = early::may_serve_early(image, plane);
        if may_serve_early {
            // A single chunk is verified about as quickly as it is read.
            let length = find_length(plane, image).await?;
            if length > u64::from(CHUNK_SIZE) {
                return Ok((ChunkDigests::not_started(length), true));
            }
        }

        let names = if is_plain_get || may_serve_early {
            rebuild::digests_for_full_download(plane, image).await?
        } else {
            ChunkDigests::Known(rebuild::wait_for_manifest(plane, image).await?)
        };
        Ok((names, false))
    }
}

/// Returns the error for a download whose manifest is unavailable, and logs and counts it.
fn no_manifest(services: &Services, image: &Image, error: ManifestError) -> DownloadError {
    let throttle = &services.data.log_throttle;
    if matches!(error, ManifestError::Unreachable) {
        services.transfer_metrics.refuse_download("unreadable");
        if throttle.should_log(image.id, "unreachable") {
            tracing::warn!(image.id = %image.id, "cannot reach the data of an image");
        }
    } else {
        services.transfer_metrics.refuse_download("manifest");
        if !matches!(error, ManifestError::Pending) && throttle.should_log(image.id, "no manifest")
        {
            tracing::error!(image.id = %image.id, %error, "cannot get the manifest of an image");
        }
    }
    DownloadError::Manifest(error)
}

/// An open download, whose length and `ETag` are known. It holds a download permit.
pub struct Download<'a> {
    services: &'a Services,
    image: &'a Arc<Image>,
    options: DownloadOptions<'a>,
    names: ChunkDigests,
    /// Whether the data is served before it is verified (`manifests::early`). `names` then has only the length.
    is_early: bool,
    slot: Slot,
}

impl<'a> Download<'a> {
    /// Returns the size of the image data in bytes.
    pub fn length(&self) -> u64 {
        self.names.length()
    }

    /// Returns the data's `ETag`, or `None` if the image has no manifest yet.
    pub fn etag(&self) -> Option<HeaderValue> {
        // The record has the manifest's digest even while this node lacks the manifest.
        let recorded = self.image.manifest.map(|manifest| manifest.name);
        let known = self.names.etag();
        known.or_else(|| recorded.map(|name| etag(ManifestName(name))))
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
            is_early: self.is_early,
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
    is_early: bool,
    may_use_local_file: bool,
    slot: Slot,
}

impl DownloadRange<'_> {
    /// Lets the body yield slices of a store's mapped file. It must then go unread to a listener that has the cache's
    /// mappings, because reading a slice of a truncated file raises SIGBUS.
    pub fn allow_local_file(&mut self) {
        self.may_use_local_file = true;
    }

    /// Returns whether the bytes must wait for [`Self::wait_for_verification`].
    pub fn needs_verification(&self) -> bool {
        self.is_unverified_part() && self.locations.trusted().is_none()
    }

    /// Returns whether the bytes are only a part of data that can be verified, but has not been yet.
    fn is_unverified_part(&self) -> bool {
        self.is_early
            && self.bytes != (0..self.names.length())
            && (self.image.manifest.is_some() || strongest_hash(self.image).is_some())
    }

    /// Waits until all data of the image is verified. Only the end of the pass shows whether a part is right, so waiting
    /// for the pass to reach it would prove nothing.
    pub async fn wait_for_verification(&mut self) -> Result<(), DownloadError> {
        let services = self.services;
        let known = rebuild::wait_for_manifest(&services.plane, self.image).await;
        self.use_digests(known.map(ChunkDigests::Known))
    }

    /// Starts a slow verification of the image, without waiting for it.
    pub fn verify_in_background(&self) {
        rebuild::verify_in_background(&self.services.plane, self.image, self.names.length());
    }

    /// Returns the response body, which records its cache hits and misses in `chunks`. Waits for the first bytes, so
    /// that an immediate failure can still be reported with an HTTP status.
    pub async fn body(mut self, chunks: Arc<ChunkUse>) -> Result<Body, DownloadError> {
        let (services, image, caller) = (self.services, self.image, self.context);
        let requested = self.bytes.end - self.bytes.start;
        let mut direct = match self.locations.trusted() {
            Some(location) => self.stream_from_store(location, &chunks).await,
            None => None,
        };
        if direct.is_none() && self.is_early {
            // The future is boxed, so that it does not enlarge the future of every download.
            direct = Box::pin(self.start_early(&chunks)).await?;
        }
        if let Some(body) = direct {
            let body = body.holding(self.slot);
            return Ok(report_when_dropped(
                services, image, caller, requested, body,
            ));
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
            .map_err(|error| unreadable(services, error))?;
        Ok(report_when_dropped(
            services, image, caller, requested, body,
        ))
    }

    /// Starts the pass that verifies an image that is served early. Returns a body if the bytes come straight from a
    /// store. Otherwise they must be read with `names`, which then come from the pass.
    async fn start_early(
        &mut self,
        chunks: &Arc<ChunkUse>,
    ) -> Result<Option<TrustedBody>, DownloadError> {
        // This is reached if a trusted store has failed.
        if self.is_unverified_part() {
            self.wait_for_verification().await?;
            return Ok(None);
        }

        if self.bytes != (0..self.names.length()) {
            for location in &self.locations.list {
                if let Some(body) = self.stream_from_store(location, chunks).await {
                    self.verify_in_background();
                    return Ok(Some(body));
                }
            }
        }

        let services = self.services;
        let names = rebuild::digests_for_full_download(&services.plane, self.image).await;
        self.use_digests(names)?;
        Ok(None)
    }

    /// Replaces `names`, which has had only the length, with the digests from the pass.
    fn use_digests(
        &mut self,
        names: Result<ChunkDigests, ManifestError>,
    ) -> Result<(), DownloadError> {
        let names = match names {
            // Without a size in the record, the length is that of the object, which may have changed.
            Ok(names) if names.length() != self.names.length() => Err(ManifestError::Mismatch),
            names => names,
        };
        self.names = names.map_err(|error| no_manifest(self.services, self.image, error))?;
        self.is_early = false;
        Ok(())
    }

    /// Starts streaming the bytes directly from a store, without verifying or caching them. Returns `None` if the read
    /// fails, so that the caller can try other locations.
    async fn stream_from_store(
        &self,
        location: &ReadLocation,
        chunks: &Arc<ChunkUse>,
    ) -> Option<TrustedBody> {
        let (services, image) = (self.services, self.image.id);
        let plane = Arc::clone(&services.plane);
        let bytes = self.bytes.clone();
        let body = TrustedBody::open(plane, image, location, bytes, Arc::clone(chunks)).await;
        let opened = body.inspect_err(|error| {
            if services.data.log_throttle.should_log(image, "reading failed") {
                tracing::warn!(image.id = %image, store = location.name, %error, "cannot read an image directly from a store");
            }
        });
        opened.ok()
    }
}

/// Returns true if the image has data to serve. A queued image has none even if it has a location, because that
/// location's data was rejected.
pub fn has_data(image: &Image) -> bool {
    !image.locations.is_empty() && image.status != Status::Queued
}

/// Waits for a download permit. Fails if the queue is full or the node is stopping.
pub async fn wait_for_download_slot(
    services: &Services,
    context: &Context,
) -> Result<Slot, WaitError> {
    let slot = services.download_slots.wait(context.project_id.as_deref());
    slot.await.inspect_err(|_| {
        services.transfer_metrics.refuse_download("slots");
    })
}

/// Returns the error for a download whose first chunk cannot be read, and counts it in the metrics.
pub fn unreadable(services: &Services, error: glimpse_cache::Error) -> DownloadError {
    let no_room = error == glimpse_cache::Error::NoRoom;
    services
        .transfer_metrics
        .refuse_download(if no_room { "cache" } else { "unreadable" });
    DownloadError::Unreadable(error)
}
