//! Computes an image's manifest in one pass over its data. If a client will read the data, the chunks are cached along
//! the way, so that it does not cause a second read.
//!
//! New data is inspected (`inspection`). `checks` compares the result with the record, and `external` records it.

use std::{
    io, mem,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use futures_util::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesOrdered},
};
use glimpse_base::concurrency::jobs::Turn;
use glimpse_cache::{CHUNK_SIZE, ChunkBuffer, ChunkRef, Keep, Manifest, ManifestName};
use glimpse_format::FormatError;
use glimpse_http::outbound::redact_url;
use glimpse_model::{image::Image, status::Status};
use glimpse_protocol::hashes::{Algorithm, Digests, ImageHashers};
use glimpse_store::{Stat, StoreError};
use tokio::time::{Instant, sleep};

use super::{
    LoadedManifest, ManifestError,
    checks::{is_new_data, matches_record, strongest_hash},
    digest_stream, external, from_peers,
    inspection::LocationInspector,
    paced::PassFailure,
    pass_progress::{Demand, PassProgress},
    shared, wrong_data,
};
use crate::{
    inspection,
    plane::DataPlane,
    records::holds,
    stores::{
        locations::{Locations, ReadLocation},
        ranges,
    },
};

/// Interval between progress messages in the log while an image is read to compute its manifest.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Number of chunks that are hashed and written to the cache concurrently.
const MAX_CONCURRENT_WRITES: usize = 4;

/// Number of pieces that may wait for a single hash. That hash is the slowest step, so it must not wait for a slow read.
const HASH_QUEUE_PIECES: usize = 16;

/// The pause after each chunk of a pass for which nobody waits. It limits the pass to 100 MiB/s.
const BACKGROUND_PAUSE: Duration = Duration::from_millis(10);

/// One read of an image's whole data to compute its manifest.
pub(crate) struct ManifestPass {
    pub(crate) plane: Arc<DataPlane>,
    pub(crate) image: Arc<Image>,
    /// Publishes progress to the clients that stream the data during the pass.
    pub(crate) progress: Arc<PassProgress>,
    /// Counts the bytes read, if this is a pass of the updater (`paced`).
    pub(crate) paced_bytes: Option<Arc<AtomicU64>>,
}

impl ManifestPass {
    /// Obtains the manifest from a peer, or else waits for a permit and computes it.
    pub(crate) async fn fetch_or_compute(
        &self,
        turn: &Turn,
    ) -> Result<Arc<LoadedManifest>, ManifestError> {
        let (plane, image, progress) = (&self.plane, &self.image, &self.progress);
        let (manifests, reference) = (&plane.data.manifests, image.manifest);
        let locations = Locations::of(image, &plane.stores, &[]);
        // The owner caches what it reads, which is of use only if a client will read the data.
        if reference.is_none()
            && progress.demand() >= Demand::Data
            && !locations.is_first_local()
            && let Some(known) =
                digest_stream::fetch_manifest_from_owner(plane, image, progress).await
        {
            save_manifest(plane, image, &known.manifest).await;
            return Ok(known);
        }
        if let Some(reference) = reference
            && let Some(manifest) =
                from_peers::fetch_manifest_from_peers(plane, image, reference).await
        {
            return Ok(manifests.insert(ManifestName(reference.name), manifest));
        }

        // While this task waits for the permit, the manifest may be computed for an image with identical data.
        turn.acquire().await;
        if let Some(known) = reference.and_then(|reference| manifests.get_from_memory(&reference)) {
            return known;
        }
        self.compute(&locations)
            .await
            .map_err(|failure| failure.error)
    }

    /// Reads each location in turn, until one has the image's data.
    pub(super) async fn compute(
        &self,
        locations: &Locations,
    ) -> Result<Arc<LoadedManifest>, PassFailure> {
        let (plane, image, length) = (&self.plane, &self.image, self.progress.length());
        let algorithm = choose_hash_algorithm(image, plane.config.api.hashing_algorithm);
        // Stays true only if every location could be read and its data was rejected, as mismatching or unsafe.
        let mut differs = !locations.is_empty();
        let mut unavailable = false;
        // Unlike `differs`, this also stays true if an object has the wrong size.
        let mut is_final = differs;
        let mut cause = "no configured store has the data".to_owned();
        for location in locations.iter() {
            let url = location.url.as_str();
            let stat = location.store.stat(url).await;
            let mut is_unreachable = matches!(stat, Err(StoreError::Unavailable(_)));
            let has_wrong_size = stat
                .as_ref()
                .is_ok_and(|stat| !self.is_size_acceptable(location, stat.size));
            let read = match stat {
                Ok(stat) if !has_wrong_size => {
                    self.log_start();
                    self.hash_data_at_location(locations, location, &stat, algorithm)
                        .await
                }
                Ok(Stat { size, .. }) => {
                    wrong_data::record(plane, image).await;
                    Err(anyhow!("the data has {size} bytes instead of {length}"))
                }
                Err(error) => Err(error.into()),
            };
            // The peer that has the file may have failed during the read.
            if read.is_err() && !is_unreachable && !location.store.capabilities().is_remote() {
                let stat = location.store.stat(url).await;
                is_unreachable = matches!(stat, Err(StoreError::Unavailable(_)));
            }

            let is_new = self.needs_new_data_checks(location);
            cause = match read.map_err(|error| error.to_string()) {
                Ok(Ok(digests)) if matches_record(image, is_new, length, &digests, algorithm) => {
                    // Save the manifest to disk before adding it to the image record. A peer that sees it in the record
                    // asks this node for it, and would read all the data again if it were missing.
                    save_manifest(plane, image, &digests.manifest).await;
                    if image.manifest.is_none() || self.is_paced() {
                        self.record_manifest(url, &digests, algorithm).await?;
                    }
                    let (name, _) = digests.manifest.encode();
                    return Ok(plane.data.manifests.insert(name, digests.manifest));
                }
                Ok(Ok(_)) => {
                    wrong_data::record(plane, image).await;
                    "the data is inconsistent with the image record".to_owned()
                }
                Ok(Err(refused)) if image.status == Status::Importing => {
                    return Err(ManifestError::Refused(refused).into());
                }
                Ok(Err(_)) => "the data is unsafe".to_owned(),
                // Nothing is known to be wrong with the data.
                Err(failure) if is_unreachable => {
                    (differs, is_final, unavailable) = (false, false, true);
                    let throttle = &plane.data.log_throttle;
                    if throttle.should_log(image.id, "unreachable location") {
                        tracing::warn!(
                            image.id = %image.id,
                            store = location.name,
                            location = redact_url(url),
                            failure,
                            "cannot reach a location of an image"
                        );
                    }
                    cause = failure;
                    continue;
                }
                Err(failure) => {
                    differs = false;
                    is_final &= has_wrong_size;
                    failure
                }
            };
            tracing::error!(
                image.id = %image.id,
                store = location.name,
                location = redact_url(url),
                failure = cause,
                "cannot compute the manifest from this location"
            );
            if image.manifest.is_some() {
                location.report_as_suspect(image.id, plane);
            }
        }

        let error = match (differs, unavailable) {
            (true, _) => ManifestError::Differs,
            (false, true) => ManifestError::Unreachable,
            (false, false) => ManifestError::Lost,
        };
        Err(PassFailure {
            error,
            cause,
            is_final,
        })
    }

    fn is_paced(&self) -> bool {
        self.paced_bytes.is_some()
    }

    /// Returns whether the data at `location` needs the checks for new data, which data with a manifest has passed.
    fn needs_new_data_checks(&self, location: &ReadLocation) -> bool {
        self.image.manifest.is_none() && is_new_data(&self.plane, &self.image, &location.url)
    }

    /// Returns whether an object of `size` bytes can hold the image. Glance's clients get only as many bytes as the
    /// record states, so an object that Glance has accepted may be longer.
    fn is_size_acceptable(&self, location: &ReadLocation, size: u64) -> bool {
        let length = self.progress.length();
        size == length || size > length && length > 0 && !self.needs_new_data_checks(location)
    }

    /// Starts computing the whole-image hashes that must be compared with the record or added to it, if there are any.
    fn start_hashes(
        &self,
        location: &ReadLocation,
        algorithm: Algorithm,
    ) -> io::Result<Option<ImageHashers>> {
        let image = &self.image;
        if self.is_paced() {
            return ImageHashers::start(algorithm).map(Some);
        }
        // The digest of the manifest verifies every byte.
        if self.image.manifest.is_some() {
            return Ok(None);
        }
        let has_hashes = image.checksum.is_some() || image.os_hash_value.is_some();
        let has_task = image
            .import
            .as_ref()
            .is_some_and(|import| import.task.is_some());
        if has_task || has_hashes && self.needs_new_data_checks(location) {
            return ImageHashers::start(algorithm).map(Some);
        }
        strongest_hash(image)
            .map(|(strongest, _)| ImageHashers::start_without_md5(strongest, HASH_QUEUE_PIECES))
            .transpose()
    }

    /// Adds the manifest to the image's record. If that fails, a download that has followed the pass still ends well,
    /// because its data is right.
    async fn record_manifest(
        &self,
        url: &str,
        digests: &Digests,
        algorithm: Algorithm,
    ) -> Result<(), ManifestError> {
        let (plane, image) = (&self.plane, &self.image);
        // Clients see the hashes, so these wait for `min_age` even if the image was read sooner in order to verify it.
        let adds_hashes = self.is_paced()
            && plane.config.locations.do_secure_hash
            && image.updated_at.plus(plane.config.workers.updater.min_age)
                <= plane.registry.clock();
        let recorded = external::add_manifest_to_image_record(
            plane,
            image,
            url,
            digests,
            algorithm,
            adds_hashes,
        )
        .await;
        if let Err(error) = &recorded
            && !matches!(error, ManifestError::Differs)
            && self.progress.demand() == Demand::Download
        {
            tracing::warn!(image.id = %image.id, %error, "cannot add the manifest to the image's record");
            return Ok(());
        }
        recorded
    }

    fn log_start(&self) {
        let id = self.image.id;
        let bytes = self.progress.length();
        match self.image.manifest {
            _ if self.is_paced() => {}
            // The database lacks the manifests of small images and of earlier releases, so nothing is wrong.
            Some(_) if self.plane.is_unconnected() => {
                tracing::info!(
                    image.id = %id,
                    bytes,
                    "this node has no manifest of the image yet; computing it from the data"
                );
            }
            Some(_) => tracing::warn!(
                image.id = %id,
                bytes,
                "the manifest is not available on this node or from a peer; computing it from the data"
            ),
            None => tracing::info!(
                image.id = %id,
                bytes,
                "the image has no manifest yet; computing it from the data"
            ),
        }
    }

    /// Reads and hashes an object whose size the caller has checked. The inner error is the inspector's.
    async fn hash_data_at_location(
        &self,
        locations: &Locations,
        location: &ReadLocation,
        stat: &Stat,
        algorithm: Algorithm,
    ) -> anyhow::Result<Result<Digests, FormatError>> {
        let length = self.progress.length();
        // Parallel ranges would keep their read permits between the slices of a paced pass.
        if let Some(data) = &stat.parts
            && !self.is_paced()
        {
            let parts = ranges::read_object_in_parallel_ranges(locations, location, length, data);
            let failure = match self.hash_stream(location, parts, algorithm).await {
                Err(failure) if self.is_manifest_needed() => failure.to_string(),
                read => return read,
            };
            // Fall back to a single request: the object may have changed, or the server may limit concurrent requests.
            tracing::info!(
                image.id = %self.image.id,
                store = location.name,
                location = redact_url(&location.url),
                failure,
                "reading ranges in parallel failed; reading the data again as one stream"
            );
        }
        let whole = match length {
            0 => stream::empty().boxed(),
            _ => location.store.get(&location.url, 0..length).await?,
        };
        self.hash_stream(location, whole, algorithm).await
    }

    /// Consumes a whole object, and publishes each chunk's digest to concurrent readers. The inner error is the
    /// inspector's.
    async fn hash_stream(
        &self,
        location: &ReadLocation,
        mut stream: BoxStream<'_, Result<Bytes, StoreError>>,
        algorithm: Algorithm,
    ) -> anyhow::Result<Result<Digests, FormatError>> {
        let image = &self.image;
        let mut inspector = self
            .needs_new_data_checks(location)
            .then(|| LocationInspector::for_full_read(image, &self.plane.config));

        let hashes = self.start_hashes(location, algorithm)?;

        let mut manifest = Manifest::default();
        let mut writes = FuturesOrdered::new();
        let mut buffer = ChunkBuffer::default();
        let mut ended = false;
        let mut last_log = Instant::now();

        loop {
            tokio::select! {
                Some(chunk) = writes.next() => {
                    let (chunk, len) = chunk?;
                    self.progress.publish_chunk(manifest.chunk_count(), chunk, len);
                    manifest.append(chunk, len).context("the image has too many chunks")?;
                }
                piece = stream.next(), if !ended && writes.len() < MAX_CONCURRENT_WRITES => {
                    let Some(piece) = piece else {
                        ended = true;
                        if !buffer.is_empty() {
                            writes.push_back(self.hash_chunk(mem::take(&mut buffer), location.keep));
                        }
                        continue;
                    };

                    let mut piece = piece?;
                    if let Some(Err(refused)) = inspector.as_mut().map(|inspector| inspector.update(&piece)) {
                        return Ok(Err(refused));
                    }
                    if let Some(hashes) = &hashes {
                        hashes.update(&piece).await?;
                    }
                    if let Some(bytes) = &self.paced_bytes {
                        // This is the only point at which `paced` can see that its slice is complete.
                        bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
                        tokio::task::yield_now().await;
                    }
                    while buffer.fill_from(&mut piece, CHUNK_SIZE) {
                        writes.push_back(self.hash_chunk(mem::take(&mut buffer), location.keep));
                        if self.progress.demand() == Demand::Background && !self.is_paced() {
                            sleep(BACKGROUND_PAUSE).await;
                        }
                    }
                    if last_log.elapsed() >= PROGRESS_LOG_INTERVAL {
                        self.log_progress_or_abort(manifest.length())?;
                        last_log = Instant::now();
                    }
                }
                else => break,
            }
        }

        match inspector.map(LocationInspector::finish) {
            Some(Ok(inspection)) => inspection::warn_if_mislabeled(image, &inspection),
            Some(Err(refused)) => return Ok(Err(refused)),
            None => {}
        }
        let (md5, hash) = match hashes {
            Some(hashes) => hashes.finish().await?,
            None => Default::default(),
        };
        Ok(Ok(Digests {
            md5: hex::encode(md5),
            hash: hex::encode(hash),
            signed: Vec::new(),
            manifest,
        }))
    }

    /// Starts hashing a chunk immediately, and caches it if a client will read it. The future yields its digest and
    /// length.
    fn hash_chunk(
        &self,
        chunk: ChunkBuffer,
        keep: Keep,
    ) -> BoxFuture<'static, anyhow::Result<(ChunkRef, u32)>> {
        let len = chunk.len() as u32;
        let pieces = chunk.into_pieces();
        if self.progress.demand() >= Demand::Data {
            let write = self.plane.cache.keep(pieces, keep);
            return async move { anyhow::Ok((write.await?, len)) }.boxed();
        }
        let hashing =
            glimpse_base::concurrency::spawn_blocking(move || ChunkRef::from_pieces(&pieces));
        async move { anyhow::Ok((hashing.await?, len)) }.boxed()
    }

    /// Logs progress. Fails if the image no longer needs a manifest.
    fn log_progress_or_abort(&self, done: u64) -> anyhow::Result<()> {
        let id = self.image.id;
        let length = self.progress.length();
        if !self.is_paced() {
            tracing::info!(image.id = %id, done, of = length, "computing the manifest");
        }
        ensure!(
            self.is_manifest_needed(),
            "the image was deleted or no longer needs the manifest"
        );
        Ok(())
    }

    fn is_manifest_needed(&self) -> bool {
        let registry = &self.plane.registry;
        let view = registry.read_local();
        match view.image(self.image.id) {
            Ok(Some(current)) => current.status != Status::Queued,
            Ok(None) => {
                let now = registry.expiry_clock(self.plane.config.api.hold_ttl);
                holds::keeps_deleted_data(&view, self.image.id, now).unwrap_or(true)
            }
            Err(_) => true,
        }
    }
}

/// Returns the hash algorithm named in the record if it is supported, and otherwise `configured`.
fn choose_hash_algorithm(image: &Image, configured: Algorithm) -> Algorithm {
    let named = image.os_hash_algo.as_deref();
    named.and_then(Algorithm::parse).unwrap_or(configured)
}

/// Saves a manifest so that it survives a restart, and so that other nodes can get it. A failure is only logged, and the
/// manifest is then served from memory.
async fn save_manifest(plane: &DataPlane, image: &Image, manifest: &Manifest) {
    shared::publish(plane, manifest).await;

    let files = Arc::clone(&plane.manifests);
    let manifest = manifest.clone();
    let saved = glimpse_base::concurrency::spawn_blocking(move || files.put(&manifest)).await;
    let failure = match saved {
        Ok(Ok(_)) => {
            tracing::info!(image.id = %image.id, "saved the manifest");
            return;
        }
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::error!(image.id = %image.id, failure, "cannot save the manifest");
}

#[cfg(test)]
mod tests {
    use glimpse_base::{ImageId, Timestamp};
    use glimpse_cache::{CHUNK_SIZE, ManifestBuilder};
    use glimpse_model::image::{ManifestRef, Version, Visibility};

    use super::*;
    use crate::testing::attributes;

    fn digests() -> Digests {
        let mut builder = ManifestBuilder::new();
        builder.update(b"data");
        Digests {
            md5: "8d777f385d3dfec8815d20f7496026dc".to_owned(),
            hash: "hash".to_owned(),
            signed: Vec::new(),
            manifest: builder.finish(),
        }
    }

    fn record() -> (Image, ManifestRef) {
        let Digests {
            md5,
            hash,
            manifest,
            ..
        } = digests();
        let reference = ManifestRef {
            name: manifest.encode().0.0,
            length: 4,
            chunk_size: CHUNK_SIZE,
        };
        let image = Image {
            id: ImageId([1; 16]),
            row: 0,
            version: Version::default(),
            status: Status::Active,
            attributes: attributes("owner", Visibility::Shared),
            size: Some(4),
            virtual_size: None,
            checksum: Some(md5),
            os_hash_algo: Some("sha512".to_owned()),
            os_hash_value: Some(hash),
            created_at: Timestamp::default(),
            updated_at: Timestamp::default(),
            locations: Vec::new(),
            manifest: Some(reference),
            upload: None,
            import: None,
        };
        (image, reference)
    }

    #[test]
    fn digests_must_match_image_record() {
        let (mut image, mut reference) = record();
        assert_eq!(
            choose_hash_algorithm(&image, Algorithm::Md5),
            Algorithm::Sha512
        );
        let agrees = |image: &Image, length: u64| {
            let algorithm = choose_hash_algorithm(image, Algorithm::Md5);
            matches_record(image, true, length, &digests(), algorithm)
        };
        assert!(agrees(&image, 4));
        assert!(!agrees(&image, 5));
        reference.name[31] ^= 1;
        image.manifest = Some(reference);
        assert!(!agrees(&image, 4));

        let other = |change: &dyn Fn(&mut Image)| {
            let (mut image, _) = record();
            image.manifest = None;
            change(&mut image);
            agrees(&image, 4)
        };
        assert!(!other(&|image| image.checksum = Some("0".repeat(32))));
        assert!(!other(
            &|image| image.os_hash_value = Some("other".to_owned())
        ));
        // A hash with an unknown algorithm is ignored; the other checks are sufficient.
        assert!(other(&|image| {
            image.os_hash_algo = Some("blake9".to_owned());
            image.os_hash_value = Some("other".to_owned());
        }));
        assert!(other(&|image| {
            image.checksum = None;
            image.os_hash_algo = None;
            image.os_hash_value = None;
        }));
    }
}
