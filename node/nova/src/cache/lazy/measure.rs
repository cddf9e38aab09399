//! Finds out, before Nova finds an image, how large its backing file is and how much disk space it needs.
//!
//! For a qcow2 image that is shown as a raw disk, this checks the header and the first raw chunk, and waits for the check
//! of all tables. Nova then downloads an unsuitable image itself and no boot fails. The first open usually finds the
//! fetched chunks in the cache.

use std::{convert::Infallible, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_config::Unverified;
use glimpse_edge::{
    caller::Caller,
    data::{FetchMethod, Image, Reader},
    upstream::Priority,
};
use glimpse_http::qcow2::{self, Source, Tables};
use glimpse_protocol::chunk_runs::ChunkRuns;
use tokio::time::Instant;

use super::{
    OfferError,
    qcow2_check::{MAX_WAIT, check_disk, wait_for_upstream},
    translation,
};
use crate::cache::{Nova, catalog::Offer, format::check_first_chunk_format};

/// The sizes of a lazy image in bytes.
#[derive(Clone)]
pub(super) struct Measurement {
    /// The length of the backing file.
    pub(super) size: u64,
    /// The disk space that the first open takes.
    pub(super) needed: u64,
    /// The raw chunks that may have data, if a qcow2 image is shown as a raw disk.
    pub(super) data_chunks: Option<ChunkRuns>,
}

/// Measures an image, and checks that its first open would succeed now. Also returns the state of its data.
pub(super) async fn check_image(
    nova: &Nova,
    offer: &Offer,
    priority: Priority,
) -> Result<(Measurement, Arc<Image>), OfferError> {
    let plane = &nova.plane;
    let id = offer.name.id;
    // A cached authorization does not show that the upstream still serves the image.
    let known = plane.images.get_by_id(id);
    if !known.is_some_and(|image| nova.is_fully_cached(&image)) {
        let authorize = |caller: Arc<Caller>| async move {
            nova.authorizer.authorize_upstream(&caller, id).await
        };
        Box::pin(nova.with_login(authorize)).await?;
    }

    let reader = nova.open_reader(offer.name, priority).await?;
    if priority == Priority::Boot {
        let reader = reader.clone();
        let fetch = async move { reader.fetch_boot_set().await };
        nova.lookup_cache.request_boot_set(offer.name, fetch);
    }
    let measurement = measure_image_sizes(nova, offer, priority).await?;
    reader.wait_until_servable().await?;
    if !offer.needs_conversion() {
        let start = Box::pin(reader.read_chunk_with_retries(0, Duration::ZERO)).await?;
        match check_first_chunk_format(&plane.config.image_format, offer.format, &start) {
            Ok(()) => {}
            Err(cause) if offer.is_public => return Err(OfferError::Refused(cause.0)),
            // A tenant's mistake must not fail the host's `glimpse doctor`.
            Err(cause) => return Err(OfferError::Unsuitable(cause.0)),
        }
    }
    Ok((measurement, reader.image))
}

/// Authorizes the edge's login for an image, and measures the image.
pub(super) async fn measure_image_sizes(
    nova: &Nova,
    offer: &Offer,
    priority: Priority,
) -> Result<Measurement, OfferError> {
    let reader = nova.open_reader(offer.name, priority).await?;
    if reader.image.verification_and_etag().is_none() {
        if !nova.config.allow_guest_data_loss {
            let reason = "the upstream has no manifest for it, so its chunks cannot be verified";
            return Err(OfferError::Unsuitable(reason.to_owned()));
        }
        if nova.plane.config.edge.unverified == Unverified::Hold {
            let reason =
                "with edge.unverified = \"hold\", an image without a manifest cannot be lazy";
            return Err(OfferError::Unsuitable(reason.to_owned()));
        }
    }
    if offer.needs_conversion() {
        return measure_raw_disk(nova, &reader).await;
    }
    Ok(Measurement {
        size: offer.size,
        needed: reader.image.nonzero_chunk_bytes(),
        data_chunks: None,
    })
}

async fn measure_raw_disk(nova: &Nova, reader: &Reader) -> Result<Measurement, OfferError> {
    let image = &reader.image;
    let rules = &reader.plane.config.image_format;
    let source = WholeChunks(reader);
    // The tag is random because the data may be unverified. A further lookup finds the same chunks in the cache.
    let open = Tables::open_as_raw(rand::random(), image.size(), rules, &source).boxed();

    // The node is asked at the same time, but an unsuitable header need not wait for its answer.
    let deadline = Instant::now() + MAX_WAIT;
    let report = wait_for_upstream(nova, image.id, deadline).boxed().shared();
    let ask_early = async {
        drop(report.clone().await);
        std::future::pending::<Infallible>().await
    };
    let tables = tokio::select! {
        opened = open => opened?,
        never = ask_early => match never {},
    };

    let disk = check_disk(nova, reader, &tables, report.await, deadline)
        .boxed()
        .await?;
    Ok(Measurement {
        size: disk.size,
        needed: translation::total_disk_bytes(image, &disk),
        data_chunks: Some(disk.data_chunks),
    })
}

/// Fetches whole chunks, which stay in the cache for the first open.
struct WholeChunks<'a>(&'a Reader);

impl Source for WholeChunks<'_> {
    type Error = OfferError;

    fn read(&self, ranges: Vec<Range<u64>>) -> BoxFuture<'_, Result<Vec<Bytes>, OfferError>> {
        let read = async move {
            let fetch = |index: u32| fetch_source_chunk(self.0, index);
            qcow2::read_ranges(&ranges, &fetch).await
        };
        read.boxed()
    }
}

async fn fetch_source_chunk(reader: &Reader, index: u32) -> Result<Bytes, OfferError> {
    // Nova would otherwise wait for the whole download, only to learn that the entry exists.
    if reader.image.fetch_method() == FetchMethod::Whole {
        let reason = "a qcow2 image cannot be lazy if the upstream does not support ranges";
        return Err(OfferError::Unsuitable(reason.to_owned()));
    }
    let fetched = Box::pin(reader.read_chunk_with_retries(index, Duration::ZERO)).await;
    fetched.map_err(OfferError::from)
}
