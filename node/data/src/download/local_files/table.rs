//! The store files that are open for serving in place, and the limits on them.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_base::{ImageId, concurrency::spawn_blocking};
use glimpse_cache::{LocalFile, ManifestName};
use moka::sync::Cache;
use parking_lot::{Once, RwLock};
use tokio::time::sleep;

/// Maximum number of open files. The listener reserves as many file descriptors.
const MAX_FILES: usize = 64;

/// Maximum total size of the open files. Without huge pages, their page tables take up to 2 MiB per GiB.
pub(super) const MAX_MAPPED_BYTES: u64 = 256 << 30;

/// How often deleted and changed files are closed. A deleted file keeps its disk space until then.
const CLOSE_INTERVAL: Duration = Duration::from_millis(500);

/// How long an image is read through the cache after its file could not be opened.
const OPEN_BACKOFF: Duration = Duration::from_secs(10);

/// Maximum number of images in that backoff.
const MAX_FAILED_OPENS: u64 = 1024;

/// The store files that are open for serving in place.
pub(crate) struct LocalFiles {
    /// A file leaves this list only when no download uses it, and on a thread that may block while it is closed.
    open: Arc<RwLock<Vec<OpenFile>>>,
    /// The number of files that have been added. It serves as the clock of their uses, which matter only at an addition.
    additions: AtomicU64,
    /// Held while a file is opened, so that concurrent downloads share it.
    pub(super) opening: Arc<tokio::sync::Mutex<()>>,
    /// The images whose file recently failed to open. Otherwise each of their cache hits would queue for `opening`.
    pub(super) failed_opens: Cache<ImageId, ()>,
    start_closing: Once,
}

struct OpenFile {
    manifest: ManifestName,
    url: String,
    file: Arc<LocalFile>,
    /// The value of `LocalFiles::additions` at the last use.
    used_at: AtomicU64,
}

impl OpenFile {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.file) == 1
    }
}

impl LocalFiles {
    pub(crate) fn new() -> Self {
        let failed_opens = Cache::builder().max_capacity(MAX_FAILED_OPENS);
        Self {
            open: Arc::default(),
            additions: AtomicU64::new(0),
            opening: Arc::default(),
            failed_opens: failed_opens.time_to_live(OPEN_BACKOFF).build(),
            start_closing: Once::new(),
        }
    }

    /// Starts the task that closes deleted and changed files, unless it is running.
    pub(super) fn start_closing_stale_files(&self) {
        self.start_closing.call_once(|| {
            glimpse_base::concurrency::spawn(close_stale_files(Arc::downgrade(&self.open)));
        });
    }

    pub(super) fn find(&self, manifest: ManifestName, url: &str) -> Option<Arc<LocalFile>> {
        let open = self.open.read();
        let newest = open
            .iter()
            .rfind(|entry| entry.manifest == manifest && entry.url == url)?;
        let now = self.additions.load(Ordering::Relaxed);
        newest.used_at.store(now, Ordering::Relaxed);
        let file = Arc::clone(&newest.file);
        drop(open);
        file.was_recently_unchanged().then_some(file)
    }

    /// Adds a file, and closes the least recently used ones to make room. Returns `None` if those are in use. Blocks.
    pub(super) fn insert(
        &self,
        manifest: ManifestName,
        url: String,
        file: LocalFile,
    ) -> Option<Arc<LocalFile>> {
        loop {
            let mut open = self.open.write();
            let mapped: u64 = open.iter().map(|entry| entry.file.length()).sum();
            if open.len() < MAX_FILES && mapped + file.length() <= MAX_MAPPED_BYTES {
                let file = Arc::new(file);
                open.push(OpenFile {
                    manifest,
                    url,
                    file: Arc::clone(&file),
                    used_at: self.additions.fetch_add(1, Ordering::Relaxed).into(),
                });
                return Some(file);
            }
            let idle = open.iter().enumerate().filter(|(_, entry)| entry.is_idle());
            let (oldest, _) =
                idle.min_by_key(|(_, entry)| entry.used_at.load(Ordering::Relaxed))?;
            // Close the file after the lock is released.
            let _evicted = open.remove(oldest);
            drop(open);
        }
    }
}

/// Closes deleted and changed files until the list is dropped. Polling also notices deletions by other processes.
async fn close_stale_files(list: Weak<RwLock<Vec<OpenFile>>>) {
    while let Some(open) = list.upgrade() {
        let stale: Vec<OpenFile> = open
            .write()
            .extract_if(.., |entry| entry.is_idle() && entry.file.is_stale())
            .collect();
        if !stale.is_empty() {
            // Ignore the result: the panic hook has already reported a panic in the task.
            drop(spawn_blocking(move || drop(stale)).await);
        }
        sleep(CLOSE_INTERVAL).await;
    }
}
