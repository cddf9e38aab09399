//! Serves large images in place, from the files of a store that shares its file system with the disk cache. A copy in
//! the cache would be no faster.
//!
//! The files stay open between downloads, so that their chunks stay verified. Whatever a file cannot provide is read
//! through the cache, which reports the damage and tries the other locations.
//!
//! The process must not read the mapped bytes, because that raises SIGBUS once the file is truncated. So only the API
//! listener gets them. It speaks only HTTP/1, compresses only JSON, and makes hyper queue even small buffers without
//! copying. Its socket passes the slices to the kernel or, for TLS, reads their file with pread.

use std::{
    collections::HashSet,
    sync::{Arc, OnceLock, Weak},
    time::{Duration, Instant},
};

use glimpse_cache::{Cause, ChunkName, Found, Keep, LocalFile, ManifestName};
use glimpse_config::StoreConfig;
use glimpse_registry::image::ImageId;
use glimpse_store::layers::{Layer as _, Operation};
use moka::sync::Cache;
use parking_lot::{Mutex, Once};
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{locations::ReadLocation, reader::ImageReader};
use crate::{manifests::LoadedManifest, plane::DataPlane, stores::same_file_system};

/// Maximum number of open files. The listener reserves as many file descriptors.
const MAX_FILES: usize = 64;

/// Maximum total size of the open files. Without huge pages, their page tables take up to 2 MiB per GiB.
const MAX_MAPPED_BYTES: u64 = 256 << 30;

/// How often deleted and changed files are closed. A deleted file keeps its disk space until then.
const CLOSE_INTERVAL: Duration = Duration::from_millis(500);

/// How long an image is read through the cache after its file could not be opened.
const OPEN_BACKOFF: Duration = Duration::from_secs(10);

/// Maximum number of images in that backoff.
const MAX_FAILED_OPENS: u64 = 1024;

/// The store files that are open for serving in place.
pub(crate) struct LocalFiles {
    /// The names of the stores whose files are served in place.
    stores: OnceLock<HashSet<String>>,
    /// A file leaves this list only when no download uses it, and on a thread that may block while it is closed.
    open: Arc<Mutex<Vec<OpenFile>>>,
    /// Held while a file is opened, so that concurrent downloads share it.
    opening: Arc<tokio::sync::Mutex<()>>,
    /// The images whose file recently failed to open. Otherwise each of their cache hits would queue for `opening`.
    failed_opens: Cache<ImageId, ()>,
    start_closing: Once,
}

struct OpenFile {
    manifest: ManifestName,
    url: String,
    file: Arc<LocalFile>,
    used_at: Instant,
}

impl OpenFile {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.file) == 1
    }
}

/// Returns whether the large images in this node's directories of a store are served in place.
pub(crate) fn is_served_in_place(plane: &DataPlane, store: &str) -> bool {
    let stores = plane.data.local_files.stores.get_or_init(|| {
        let cache = plane.config.node.data_dir.join("cache");
        let is_beside_cache = |store: &&StoreConfig| {
            let named = plane.stores.get(&store.name);
            named.is_some_and(|named| named.keep == Keep::Again && !named.trusted)
                && store
                    .weighted_directories()
                    .all(|(path, _)| same_file_system(path, &cache))
        };
        let stores = plane.config.stores.iter().filter(is_beside_cache);
        stores.map(|store| store.name.clone()).collect()
    });
    stores.contains(store)
}

impl LocalFiles {
    pub(crate) fn new() -> Self {
        let failed_opens = Cache::builder().max_capacity(MAX_FAILED_OPENS);
        Self {
            stores: OnceLock::new(),
            open: Arc::default(),
            opening: Arc::default(),
            failed_opens: failed_opens.time_to_live(OPEN_BACKOFF).build(),
            start_closing: Once::new(),
        }
    }

    fn find(&self, manifest: ManifestName, url: &str) -> Option<Arc<LocalFile>> {
        let mut open = self.open.lock();
        let newest = open
            .iter_mut()
            .rfind(|entry| entry.manifest == manifest && entry.url == url)?;
        newest.used_at = Instant::now();
        let file = Arc::clone(&newest.file);
        drop(open);
        (!file.is_stale()).then_some(file)
    }

    /// Adds a file, and closes the least recently used ones to make room. Returns `None` if those are in use. Blocks.
    fn insert(
        &self,
        manifest: ManifestName,
        url: String,
        file: LocalFile,
    ) -> Option<Arc<LocalFile>> {
        loop {
            let mut open = self.open.lock();
            let mapped: u64 = open.iter().map(|entry| entry.file.length()).sum();
            if open.len() < MAX_FILES && mapped + file.length() <= MAX_MAPPED_BYTES {
                let file = Arc::new(file);
                open.push(OpenFile {
                    manifest,
                    url,
                    file: Arc::clone(&file),
                    used_at: Instant::now(),
                });
                return Some(file);
            }
            let idle = open.iter().enumerate().filter(|(_, entry)| entry.is_idle());
            let (oldest, _) = idle.min_by_key(|(_, entry)| entry.used_at)?;
            // Close the file after the lock is released.
            let _evicted = open.remove(oldest);
            drop(open);
        }
    }
}

/// Closes deleted and changed files until the list is dropped. Polling also notices deletions by other processes.
async fn close_stale_files(list: Weak<Mutex<Vec<OpenFile>>>) {
    while let Some(open) = list.upgrade() {
        let stale: Vec<OpenFile> = open
            .lock()
            .extract_if(.., |entry| entry.is_idle() && entry.file.is_stale())
            .collect();
        if !stale.is_empty() {
            // Ignore the result: the panic hook has already reported a panic in the task.
            drop(spawn_blocking(move || drop(stale)).await);
        }
        sleep(CLOSE_INTERVAL).await;
    }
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

    /// Returns the image's file if it is already open for serving in place.
    pub(super) fn find_local_file(&self, known: &LoadedManifest) -> Option<Arc<LocalFile>> {
        let location = self.in_place_location(known)?;
        self.plane.data.local_files.find(known.name, &location.url)
    }

    /// Returns the image's file if it can be served in place, and opens it if necessary.
    pub(super) async fn open_local_file(&self, known: &LoadedManifest) -> Option<Arc<LocalFile>> {
        let location = self.in_place_location(known)?;
        let plane = &self.plane;
        let files = &plane.data.local_files;
        if let Some(file) = files.find(known.name, &location.url) {
            return Some(file);
        }
        if files.failed_opens.contains_key(&self.locations.image) {
            return None;
        }
        // The future is boxed, so that it does not enlarge the future of every download.
        let time_limit = plane.config.cache.fill_timeout;
        let opened = Box::pin(timeout(time_limit, open_file(plane, location, known)));
        let file = opened.await.ok().flatten();
        if file.is_none() {
            files.failed_opens.insert(self.locations.image, ());
        }
        file
    }

    /// Verifies a chunk in the image's file. Returns it with the name of its supplier, as for a cache fill.
    pub(super) async fn verify_in_place(
        &self,
        file: &Arc<LocalFile>,
        name: ChunkName,
        index: u32,
    ) -> Option<(Found, Option<String>)> {
        let plane = &self.plane;
        let store = plane.stores.get(&self.locations.near()?.name)?;
        let source = self.chunk_source(name, index);
        let verified = plane.cache.verify_in_place(file, index, name, &source);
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
        let is_verified = |index| file.was_intact(index) || manifest.chunk(index).name().is_none();
        if let Some(location) = self.locations.near()
            && (0..manifest.chunk_count()).all(is_verified)
            && !file.is_stale()
        {
            let cached = &self.plane.data.cached;
            cached.note_verified(self.locations.image, &location.url);
        }
    }
}

async fn open_file(
    plane: &Arc<DataPlane>,
    location: &ReadLocation,
    known: &LoadedManifest,
) -> Option<Arc<LocalFile>> {
    let files = &plane.data.local_files;
    files.start_closing.call_once(|| {
        tokio::spawn(close_stale_files(Arc::downgrade(&files.open)));
    });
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
            .open_in_place(&path, length)
            .inspect_err(|error| {
                tracing::debug!(path = %path.display(), %error, "cannot serve a file in place");
            });
        plane.data.local_files.insert(manifest, url, file.ok()?)
    });
    opened.await.ok()?
}
