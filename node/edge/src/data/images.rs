//! The table of images that an edge knows. This module adds images to it, saves them to disk, and discards the data of
//! an image that fails verification.

use std::{
    collections::{HashMap, HashSet},
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use glimpse_base::{
    ImageId,
    concurrency::{single_flight::SingleFlight, spawn_blocking},
};
use glimpse_cache::{ChunkRef, Manifest, ManifestName, chunk_offset};
use glimpse_client::header_text;
use glimpse_config::Config;
use http::{HeaderMap, HeaderValue, Method};
use parking_lot::{Mutex, RwLock};
use tokio::{sync::Semaphore, time::Instant};

use super::{
    EdgePlane,
    image::{DataAttributes, DataTag, FetchMethod, Image, VerifiedBy},
};
use crate::{caller::Caller, error::EdgeError, headers::VERIFIED, state_file};

/// Maximum number of times that the backoff after a hash mismatch is doubled.
const MAX_BACKOFF_DOUBLINGS: u32 = 7;

/// What the upstream's response headers for a download say about an image.
pub(crate) struct DownloadHeaders {
    /// The image's size in bytes, if the response gives it.
    pub(crate) length: Option<u64>,
    pub(crate) has_ranges: bool,
    /// True if ranges wait until the upstream has verified the image.
    pub(crate) delays_ranges: bool,
    pub(crate) headers: HeaderMap,
}

/// The images that an edge knows, and the limits on concurrent fetches that they share.
pub struct ImageTable {
    all: RwLock<HashMap<ImageId, Arc<Image>>>,
    capacity: usize,
    folder: PathBuf,
    /// True if `folder` may still contain the state files of images that are no longer in the table.
    has_leftovers: AtomicBool,
    /// Held during a save, so that a second one does not return before the first has written its files.
    saving: Mutex<()>,
    manifests: SingleFlight<Result<Manifest, EdgeError>>,
    /// Merges concurrent requests for a continuation token with the same image and credentials.
    pub(super) continuations: SingleFlight<Result<Option<HeaderValue>, EdgeError>>,
    /// Merges concurrent fetches of a chunk whose digest is not known yet. The cache itself does that for known
    /// digests.
    pub(super) fills: SingleFlight<Result<Bytes, EdgeError>>,
    /// Permits for full downloads of images that the upstream does not serve in ranges.
    pub(super) sweeps: Semaphore,
    /// Permits for uploads that are cached as they pass through the edge.
    pub(super) tees: Arc<Semaphore>,
}

impl ImageTable {
    /// Loads the images that are saved in `folder`. Blocks on disk I/O.
    pub(crate) fn open(config: &Config, folder: PathBuf) -> Self {
        let saved = state_file::list_file_names(&folder).filter_map(|name| {
            Image::from_saved_state(state_file::read_checksummed_json(&folder, &name)?)
        });
        Self {
            all: RwLock::new(saved.map(|image| (image.id, Arc::new(image))).collect()),
            capacity: config.edge.max_images,
            folder,
            has_leftovers: true.into(),
            saving: Mutex::default(),
            manifests: SingleFlight::new(config.limits.concurrent_downloads),
            continuations: SingleFlight::new(config.limits.concurrent_downloads),
            fills: SingleFlight::new(
                config.limits.concurrent_downloads * config.edge.link.max_parallel,
            ),
            sweeps: Semaphore::new(config.edge.link.max_parallel),
            tees: Arc::new(Semaphore::new(config.limits.concurrent_uploads)),
        }
    }

    /// Saves the images that have changed, and deletes the files of images that are no longer in the table. Blocks on
    /// disk I/O.
    pub(crate) fn save(&self) -> std::io::Result<()> {
        let _saving = self.saving.lock();
        let is_known = |name: &str| {
            name.parse()
                .is_ok_and(|id| self.all.read().contains_key(&id))
        };
        if self.has_leftovers.swap(false, Ordering::Relaxed) {
            for gone in state_file::list_file_names(&self.folder).filter(|name| !is_known(name)) {
                drop(std::fs::remove_file(self.folder.join(gone)));
            }
        }
        for image in self.all() {
            if let Some(saved) = image.take_unsaved_state() {
                state_file::write_checksummed_json(&self.folder, &image.id.to_string(), &saved)
                    .inspect_err(|_| image.mark_dirty())?;
            }
        }
        Ok(())
    }

    pub(crate) fn get(&self, id: ImageId, tag: &DataTag) -> Option<Arc<Image>> {
        let all = self.all.read();
        all.get(&id).filter(|image| image.tag == *tag).cloned()
    }

    /// Returns the image with this id, whatever its data.
    pub fn get_by_id(&self, id: ImageId) -> Option<Arc<Image>> {
        self.all.read().get(&id).cloned()
    }

    /// Returns how the image with this id was last fetched from the upstream.
    pub(crate) fn fetch_method(&self, id: ImageId) -> Option<FetchMethod> {
        self.get_by_id(id).map(|image| image.fetch_method())
    }

    /// Returns all images, most recently used first.
    pub fn all(&self) -> Vec<Arc<Image>> {
        let mut all: Vec<_> = self.all.read().values().cloned().collect();
        all.sort_by_cached_key(|image| (std::cmp::Reverse(image.last_used()), image.id));
        all
    }

    /// Adds an image to the table, or returns the existing entry if another task added it first. If the table is full,
    /// evicts the least recently used image, of the project that has more than half of them if there is one.
    fn insert_evicting_oldest(&self, new: Image) -> Arc<Image> {
        let mut all = self.all.write();
        if let Some(known) = all.get(&new.id).filter(|known| known.tag == new.tag) {
            return Arc::clone(known);
        }
        if all.len() >= self.capacity
            && let Some(id) = image_to_evict(&all)
        {
            all.remove(&id);
            self.has_leftovers.store(true, Ordering::Relaxed);
        }
        let new = Arc::new(new);
        all.insert(new.id, Arc::clone(&new));
        new
    }
}

fn image_to_evict(images: &HashMap<ImageId, Arc<Image>>) -> Option<ImageId> {
    let mut counts = HashMap::<_, usize>::new();
    for project in images.values().filter_map(|image| image.project.get()) {
        *counts.entry(project).or_default() += 1;
    }
    let is_within_share = |image: &Image| {
        let count = image.project.get().and_then(|project| counts.get(project));
        count.is_none_or(|count| *count <= images.len() / 2)
    };
    let evicted = images
        .values()
        .min_by_key(|image| (is_within_share(image), image.last_used()));
    evicted.map(|image| image.id)
}

/// Returns the edge's `Image` for the JSON image record `record`, adding it to the image table if necessary. `download`
/// holds the headers of a download that the upstream has just started for this client.
pub(crate) async fn get_or_add_image(
    plane: &Arc<EdgePlane>,
    caller: &Arc<Caller>,
    id: ImageId,
    record: &[u8],
    download: &DownloadHeaders,
) -> Result<Arc<Image>, EdgeError> {
    let mut attributes: DataAttributes = serde_json::from_slice(record)
        .or(Err(EdgeError::Uncacheable("its record cannot be parsed")))?;
    let etag = header_text(&download.headers, "etag");
    attributes.etag = if attributes.strongest_checksum().is_none() {
        etag.map(str::to_owned)
    } else {
        None
    };

    let max_bytes = chunk_offset(u32::MAX).min(plane.config.limits.max_image_size());
    let size = attributes
        .size
        .filter(|size| (1..=max_bytes).contains(size));
    let size = size.ok_or(EdgeError::Uncacheable(
        "its size is unknown, 0, or above limits.image_size_cap",
    ))?;
    if download.length.is_some_and(|length| length != size) {
        return Err(EdgeError::InvalidResponse(
            "the data length differs from the size in the image record",
        ));
    }

    if let Some(known) = plane.images.get(id, &attributes.identity_hash(id)) {
        known.update_lineage(record);
        return Ok(known);
    }

    let method = if download.has_ranges {
        FetchMethod::Ranges
    } else {
        FetchMethod::Whole
    };
    let image = Image::new(id, attributes, method);
    image.update_lineage(record);

    if adopt_upstream_manifest(plane, caller, &image, download).await? {
        image.set_fetch_method(FetchMethod::Chunks);
    } else if image.attributes.strongest_checksum().is_none() {
        return Err(EdgeError::Uncacheable(
            "it has neither a manifest nor a hash",
        ));
    } else if image.fetch_method() == FetchMethod::Whole {
        super::sweep::check_fits_in_cache(plane, &image)?;
    }

    Ok(plane.images.insert_evicting_oldest(image))
}

/// Marks the image as verified with the manifest that `download` names. Returns false if the upstream has none. If it
/// contradicts the chunks that were fetched earlier, these are discarded, and a new `Image` takes the place of `image`.
pub(crate) async fn adopt_upstream_manifest(
    plane: &Arc<EdgePlane>,
    caller: &Arc<Caller>,
    image: &Image,
    download: &DownloadHeaders,
) -> Result<bool, EdgeError> {
    let Some(name) = header_text(&download.headers, "etag").and_then(parse_manifest_name) else {
        return Ok(false);
    };
    let Some(manifest) = fetch_manifest(plane, caller, image, name).await? else {
        return Ok(false);
    };

    let weak = VerifiedBy::header_value(Some(VerifiedBy::Checksum));
    let verified_by = if download.headers.get(VERIFIED) == Some(&weak) {
        VerifiedBy::Checksum
    } else {
        VerifiedBy::Chunks
    };
    if !image.mark_verified(manifest.clone(), verified_by) {
        plane.discard_corrupt_image(image);
        if let Some(replacement) = plane.images.get(image.id, &image.tag) {
            replacement.mark_verified(manifest, verified_by);
        }
    }
    Ok(true)
}

/// Parses an `ETag` as a manifest digest, which is what a Glimpse upstream sends for image data.
fn parse_manifest_name(etag: &str) -> Option<ManifestName> {
    let name = hex::decode(etag.strip_prefix('"')?.strip_suffix('"')?).ok()?;
    name.try_into().ok().map(ManifestName)
}

/// Fetches an image's manifest, sharing one request among concurrent callers. Returns `None` if the upstream does not
/// provide one.
async fn fetch_manifest(
    plane: &Arc<EdgePlane>,
    caller: &Arc<Caller>,
    image: &Image,
    name: ManifestName,
) -> Result<Option<Manifest>, EdgeError> {
    let path = format!("/v2/images/{}/glimpse/v1/manifest", image.id);
    let size = image.size();
    let fetch = || {
        let plane = Arc::clone(plane);
        let caller = Arc::clone(caller);
        async move {
            let request = || caller.build_authenticated_request(Method::GET, &path);
            let max_bytes = Manifest::max_body_bytes(size);
            let body = plane.upstream.get(request, max_bytes).await?;
            let decoded = spawn_blocking(move || Manifest::decode(name, body.into())).await;
            match decoded.or(Err(EdgeError::Busy))? {
                Ok(manifest) if manifest.length() == size => Ok(manifest),
                Ok(_) | Err(_) => Err(EdgeError::InvalidResponse(
                    "the manifest does not match the image",
                )),
            }
        }
    };
    let flight = plane.images.manifests.run(image.tag, || None, fetch);
    match flight.await.or(Err(EdgeError::Busy))? {
        Ok(manifest) => Ok(Some(manifest)),
        Err(EdgeError::UpstreamStatus(status)) if !status.is_server_error() => Ok(None),
        Err(failure) => Err(failure),
    }
}

impl EdgePlane {
    /// Discards everything that was fetched for an unverified image, aborts its transfers, and starts a backoff before
    /// it is fetched again.
    pub(super) fn discard_corrupt_image(&self, image: &Image) -> EdgeError {
        let pause =
            self.config.edge.mismatch_backoff * (1 << image.mismatches.min(MAX_BACKOFF_DOUBLINGS));
        let Some(fetched) = image.mark_corrupt() else {
            return EdgeError::Mismatch(pause);
        };
        self.metrics.edge_mismatches.inc();
        self.authorizations.force_image_record_refetch(image.id);
        tracing::error!(
            image.id = %image.id,
            pause_s = pause.as_secs(),
            "the upstream's data does not match the image's hash; discarded the cached data; \
             check the image at the upstream"
        );
        let mut replacement = Image::new(image.id, image.attributes.clone(), image.fetch_method());
        replacement.mismatches = image.mismatches + 1;
        replacement.backoff_until = Some(Instant::now() + pause);
        if let Some(known) = self.images.all.write().get_mut(&image.id)
            && known.tag == image.tag
        {
            *known = Arc::new(replacement);
        }
        let cache = Arc::clone(&self.cache);
        let others = self.images.all();
        spawn_blocking(move || {
            // Keep the chunks that other images also use. Otherwise anyone who can create a corrupt image could evict
            // other images' chunks.
            let mut fetched: HashSet<_> = fetched.into_iter().filter_map(ChunkRef::name).collect();
            for other in others {
                for name in (0..other.chunk_count()).filter_map(|index| other.chunk_digest(index)) {
                    fetched.remove(&name);
                }
            }
            cache.forget(fetched);
        });
        EdgeError::Mismatch(pause)
    }
}
