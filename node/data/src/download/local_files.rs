//! Serves large images in place, from the files of a store that shares its file system with the disk cache. A copy in
//! the cache would be no faster.
//!
//! The files stay open between downloads, so that their chunks stay verified. Whatever a file cannot provide is read
//! through the cache, which reports the damage and tries the other locations.
//!
//! The process must not read the mapped bytes, because that raises SIGBUS once the file is truncated. So only the API
//! listener gets them. It speaks only HTTP/1, compresses only JSON, and makes hyper queue even small buffers without
//! copying. Its socket passes the slices to the kernel or, for TLS, reads their file with pread.

pub(super) mod source;
pub(crate) mod table;

use std::sync::Arc;

use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::{Cause, ChunkName, Found, LocalFile};
use glimpse_store::layers::{Layer as _, Operation};
use tokio::time::timeout;

use self::table::MAX_MAPPED_BYTES;
use super::reader::ImageReader;
use crate::{manifests::LoadedManifest, plane::DataPlane, stores::locations::ReadLocation};

/// Returns whether the large images in this node's directories of a store are served in place.
pub(crate) fn is_served_in_place(plane: &DataPlane, store: &str) -> bool {
    let named = plane.stores.get(store);
    named.is_some_and(|named| named.health.is_served_in_place)
}

impl<D> ImageReader<D> {
    /// Returns the image's first location if its file should be served in place.
    fn in_place_location(&self, known: &LoadedManifest) -> Option<&ReadLocation> {
        let length = known.manifest.length();
        self.locations.near().filter(|location| {
            length > self.plane.config.cache.large_image_size
                && length <= MAX_MAPPED_BYTES
                && is_served_in_place(&self.plane, &location.name)
        })
    }

    /// Returns the image's file if it can be served in place, and opens it if necessary.
    pub(super) async fn open_local_file(&self, known: &LoadedManifest) -> Option<Arc<LocalFile>> {
        let location = self.in_place_location(known)?;
        let plane = &self.plane;
        let files = &plane.data.downloads.local_files;
        if let Some(file) = files.find(known.name, &location.url) {
            return Some(file);
        }
        if files.failed_opens.contains_key(&self.locations.image) {
            return None;
        }
        // The future is boxed, so that it does not enlarge the future of every download.
        let time_limit = plane.config.cache.fill_timeout;
        let opened = Box::pin(timeout(
            time_limit,
            open_store_file_in_place(plane, location, known),
        ));
        let file = opened.await.ok().flatten();
        if file.is_none() {
            files.failed_opens.insert(self.locations.image, ());
        }
        file
    }

    /// Verifies a chunk in the image's file. Returns it with the name of its supplier, as for a cache fill.
    pub(super) async fn verify_chunk_in_local_file(
        &self,
        file: &Arc<LocalFile>,
        name: ChunkName,
        index: u32,
    ) -> Option<(Found, Option<String>)> {
        let plane = &self.plane;
        let store = plane.stores.get(&self.locations.near()?.name)?;
        let source = self.chunk_source(name, index);
        let verified = plane
            .cache
            .verify_local_file_chunk(file, index, name, &source);
        let time_limit = plane.config.cache.fill_timeout;
        let found = timeout(time_limit, verified).await.ok()??;
        if found.cause != Cause::Absent {
            return Some((found, None));
        }
        store.meter.moved(Operation::Read, found.bytes.len());
        Some((found, Some(format!("store {}", store.name))))
    }

    /// Lets the cache API list the image as cached, as after a prefetch, if all of its file has been verified.
    pub(super) fn record_verified_file(&self, file: &LocalFile, known: &LoadedManifest) {
        let manifest = &known.manifest;
        let is_verified = |index| {
            file.chunk_passed_last_verification(index) || manifest.chunk(index).name().is_none()
        };
        if let Some(location) = self.locations.near()
            && (0..manifest.chunk_count()).all(is_verified)
            && !file.is_stale()
        {
            let cached = &self.plane.data.cached;
            cached.record_verified_local_copy(self.locations.image, &location.url);
        }
    }
}

async fn open_store_file_in_place(
    plane: &Arc<DataPlane>,
    location: &ReadLocation,
    known: &LoadedManifest,
) -> Option<Arc<LocalFile>> {
    let files = &plane.data.downloads.local_files;
    files.start_closing_stale_files();
    let store = plane.stores.get(&location.name)?.own();
    let path = store.file_path(&location.url).await?;
    let opening = Arc::clone(&files.opening).lock_owned().await;
    if let Some(file) = files.find(known.name, &location.url) {
        return Some(file);
    }
    let plane = Arc::clone(plane);
    let url = location.url.clone();
    let manifest = known.name;
    let length = known.manifest.length();
    let opened = spawn_blocking(move || {
        let _opening = opening;
        let file = plane
            .cache
            .open_local_image_file(&path, length)
            .inspect_err(|error| {
                tracing::info!(path = %path.display(), %error, "cannot serve a file in place; using the cache");
            });
        let files = &plane.data.downloads.local_files;
        files.insert(manifest, url, file.ok()?)
    });
    opened.await.ok()?
}
