//! The `file` driver, which stores each object as a file named after its key.
//!
//! An object is written under a temporary name in the same directory, synced, and only then renamed, so a final name
//! always refers to complete data. A crash leaves an unlocked temporary file, which [`Store::remove_unfinished`]
//! removes. A marker file identifies the directory's owner. A store can also span several directories (`spread`).

mod config;
pub mod disk;
mod free_space;
mod health;
mod in_use;
mod link;
mod location;
mod owner;
mod probe;
mod spread;
#[cfg(test)]
mod tests;
mod write;

use std::{
    io,
    ops::Range,
    path::{PathBuf, absolute},
    sync::Arc,
    time::{Instant, SystemTime},
};

use async_trait::async_trait;
pub use config::Config;
use futures_util::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use glimpse_base::{concurrency::log_throttle::LogThrottle, durable};
use parking_lot::Mutex;

use self::{
    disk::{Disk, Entries, File, Lock, RealDisk},
    free_space::{FreeSpace, LOG_INTERVAL},
    location::Locations,
    probe::PROBE_PREFIX,
    write::FileWrite,
};
use crate::{
    Capabilities, Listed, Pieces, Result, Stat, Store, StoreError, Write,
    blocking_limiter::BlockingLimiter,
    errors::is_disk_media_error,
    key::{is_valid_object_key, validate_key},
};
pub use free_space::{reclaim_space, set_space_reclaimer};
pub use health::{DirectoryFault, DirectoryHealth};
pub use in_use::is_in_use;
pub use owner::{MARKER, NotOurs, Owner};
pub use probe::Probe;
pub use spread::SpreadStore;

/// Maximum size in bytes of each piece of a download stream.
const PIECE_BYTES: usize = 1 << 20;
/// Reads of ranges with at least this many bytes bypass the page cache.
const MIN_DIRECT_READ_BYTES: u64 = 128 << 10;
/// Number of directory entries that a listing reads per blocking call.
const LIST_BATCH: usize = 1000;
/// File name prefix of unfinished uploads. No valid key starts with it.
const TEMP_PREFIX: &str = ".upload-";

/// A store of files in a directory.
pub struct FileStore {
    disk: Arc<dyn Disk>,
    health: Arc<DirectoryHealth>,
    locations: Arc<Locations>,
    config: Config,
    free_space: Arc<FreeSpace>,
    closed_log: Arc<Mutex<LogThrottle>>,
    /// The directory's absolute path, first as configured and then with all symbolic links resolved.
    roots: [PathBuf; 2],
}

impl FileStore {
    /// Opens the store. A directory that has an owner need not exist yet, and the store is unavailable until it does.
    /// Blocks, so call it at startup.
    pub fn open(config: Config) -> Result<Self> {
        let store_error = |error: io::Error| StoreError::from_io(&error);
        if config.owner.is_none() {
            durable::create_directory(&config.path, 0o777).map_err(store_error)?;
        }
        let disk = RealDisk::open(&config.path).map_err(store_error)?;
        let store = Self::on_real_disk(config, disk.root)?;
        // Log a full disk now rather than at the first upload. Ignore other errors: `problem` reports a missing disk.
        let checked = store.free_space.require_space_for(0);
        drop(store.free_space.warn_if_full(checked));
        Ok(store)
    }

    /// Opens the store without touching its directory, which hangs. The store is unavailable until
    /// [`DirectoryHealth::watch`] finds that the directory responds.
    pub fn open_hung(config: Config) -> Result<Self> {
        let root = absolute(&config.path).map_err(|error| StoreError::from_io(&error))?;
        let store = Self::on_real_disk(config, root)?;
        store.health.set_hung();
        Ok(store)
    }

    fn on_real_disk(config: Config, root: PathBuf) -> Result<Self> {
        let path = absolute(&config.path).map_err(|error| StoreError::from_io(&error))?;
        // Another user could open a new file before its mode is set. The owner needs write access until then.
        let file_mode = config.file_mode.map_or(0o666, |mode| mode | 0o600);
        let roots = [path, root.clone()];
        Ok(Self::build(
            config,
            roots,
            Arc::new(RealDisk { root, file_mode }),
        ))
    }

    /// Returns the health of the directory.
    pub fn health(&self) -> Arc<DirectoryHealth> {
        Arc::clone(&self.health)
    }

    /// Creates a store on a custom disk implementation. `config.path` is then used only in URLs.
    pub fn with_disk(config: Config, disk: Arc<dyn Disk>) -> Self {
        let path = config.path.clone();
        Self::build(config, [path.clone(), path], disk)
    }

    fn build(config: Config, roots: [PathBuf; 2], disk: Arc<dyn Disk>) -> Self {
        let [path, real] = &roots;
        let others = std::iter::once(real).chain(&config.earlier_roots).cloned();
        let locations = Locations::from_roots(path, others);
        Self {
            health: Arc::new(DirectoryHealth::new(&config, real)),
            roots,
            free_space: Arc::new(FreeSpace::new(&config, Arc::clone(&disk))),
            closed_log: Arc::new(Mutex::new(LogThrottle::new(LOG_INTERVAL))),
            disk,
            locations: Arc::new(locations),
            config,
        }
    }

    /// Returns the directory's absolute path, both as configured and with symbolic links resolved. If the directory
    /// moves, [`Config::earlier_roots`] must list both paths for existing location URLs to keep working.
    pub fn roots(&self) -> &[PathBuf] {
        &self.roots
    }

    /// Returns the location URL for `key`, or `BadLocation` if the key is invalid.
    pub fn url(&self, key: &str) -> Result<String> {
        Ok(self.locations.url_for_key(validate_key(key)?))
    }

    /// Checks the directory's owner, and then runs blocking `work` on it.
    async fn run_after_owner_check<T: Send + 'static>(
        &self,
        limiter: &BlockingLimiter,
        work: impl FnOnce(&dyn Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        self.check_directory_owner().await?;
        let disk = Arc::clone(&self.disk);
        limiter.run(move || work(&*disk)).await
    }

    /// Fails if the directory is missing or has another owner, so that an empty mount point is never mistaken for the
    /// store. Returns the time up to which files predate the store's claim on the directory (`None` without an owner).
    async fn check_directory_owner(&self) -> Result<Option<SystemTime>> {
        // Uploads and workers that waited here would be missing for the other stores.
        if self.health.is_hung() {
            return Err(StoreError::unavailable(
                "its disk or share is not responding",
            ));
        }
        let Some(owner) = self.config.owner.clone() else {
            return Ok(None);
        };
        let [_, real] = self.roots.clone();
        let checked = self
            .health
            .reads
            .run(move || Ok(owner.check(&real)))
            .await?;
        checked.map(Some).map_err(|problem| {
            if self.closed_log.lock().record(Instant::now()).is_some() {
                tracing::error!(%problem, "a store is closed");
            }
            StoreError::unavailable("its directory is missing or does not belong to it")
        })
    }
}

#[async_trait]
impl Store for FileStore {
    fn kind(&self) -> &'static str {
        "file"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            writable: true,
            random_access: true,
            thin: self.config.thin_provisioning,
            ..Capabilities::default()
        }
    }

    fn problem(&self) -> Option<String> {
        let [_, real] = &self.roots;
        if self.health.is_hung() {
            return Some(format!("{} is not responding", real.display()));
        }
        let owner = self.config.owner.as_ref()?;
        owner.check(real).err().map(|problem| problem.to_string())
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        Ok(vec![self.url(key)?])
    }

    fn object_name(&self, url: &str) -> Option<String> {
        self.locations.key_from_url(url).ok()
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        let url = self.url(key)?;
        self.check_directory_owner().await?;
        Ok(Box::new(FileWrite::begin(self, key, url, size).await?))
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<Pieces> {
        // Bypass the page cache for long reads. The chunk cache already keeps their data, so the page cache would only
        // be polluted, and the read would cost twice as much.
        let direct = range.end.saturating_sub(range.start) >= MIN_DIRECT_READ_BYTES;
        let key = self.locations.key_from_url(url)?;
        let disk = Arc::clone(&self.disk);
        let open = move || disk.open(&key, direct).map(|file| OpenFile(Some(file)));
        let file = self.health.reads.run(open).await?;

        let health = self.health();
        let pieces = stream::try_unfold((file, range), move |(mut file, rest)| {
            let health = Arc::clone(&health);
            async move {
                let left = rest.end.saturating_sub(rest.start);
                if left == 0 {
                    return Ok(None);
                }
                let len = left.min(PIECE_BYTES as u64) as usize;
                let start = rest.start;
                let limiter = health.reads.clone();
                let read = move || {
                    let open = file.0.take().ok_or(io::ErrorKind::UnexpectedEof)?;
                    let piece = health.measure(len, || open.read_at(start, len));
                    // The last read closes the file, which saves another blocking call.
                    file.0 = (left > len as u64).then_some(open);
                    match piece {
                        Err(error) if is_disk_media_error(&error) => Ok(Err(error)),
                        piece => piece.map(|piece| Ok((piece, file))),
                    }
                };
                let (piece, file) = limiter
                    .run(read)
                    .await?
                    .map_err(|error| StoreError::failed_disk_read(start, &error))?;
                if piece.len() < len {
                    let end = start.saturating_add(piece.len() as u64);
                    return Err(StoreError::too_short(end, rest.end));
                }
                let next = start.saturating_add(len as u64)..rest.end;
                Ok(Some((piece, (file, next))))
            }
        });
        Ok(pieces.boxed())
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        let since = self.check_directory_owner().await?;
        let key = self.locations.key_from_url(url)?;
        let disk = Arc::clone(&self.disk);
        let stat = self
            .health
            .reads
            .run(move || disk.open(&key, false)?.stat())
            .await?;
        let foreign = match since {
            None => false,
            Some(since) => {
                let key = self.locations.key_from_url(url)?;
                let [_, real] = self.roots.clone();
                let check_foreign = move || Owner::file_predates_claim(&real, &key, since);
                self.health.reads.run(check_foreign).await?
            }
        };
        Ok(Stat { foreign, ..stat })
    }

    async fn file_path(&self, url: &str) -> Option<PathBuf> {
        let [_, real] = &self.roots;
        Some(real.join(self.locations.key_from_url(url).ok()?))
    }

    async fn link(&self, url: &str, key: &str) -> Result<()> {
        let from = self.locations.key_from_url(url)?;
        let to = validate_key(key)?.to_owned();
        let link = move |disk: &dyn Disk| match disk.link(&from, &to) {
            Ok(()) => disk.sync().map(Ok),
            // File systems without hard links fail with many different errors, so treat any other error as unsupported.
            Err(_) => Ok(Err(StoreError::Unsupported("the file cannot be linked"))),
        };
        self.run_after_owner_check(&self.health.writes, link)
            .await?
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let key = self.locations.key_from_url(url)?;
        let remove = move |disk: &dyn Disk| disk.remove(&key).and_then(|()| disk.sync());
        self.run_after_owner_check(&self.health.writes, remove)
            .await
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        let entries = self
            .run_after_owner_check(&self.health.reads, |disk| disk.list())
            .await?;
        let limiter = self.health.reads.clone();
        let locations = Arc::clone(&self.locations);
        let batches = stream::try_unfold(Some(entries), move |entries| {
            let limiter = limiter.clone();
            let locations = Arc::clone(&locations);
            async move {
                let Some(entries) = entries else {
                    return Ok(None);
                };
                let (batch, rest) = limiter
                    .run(move || read_directory_listing_batch(entries, &locations))
                    .await?;
                Ok::<_, StoreError>(Some((stream::iter(batch.into_iter().map(Ok)), rest)))
            }
        });
        Ok(batches.try_flatten().boxed())
    }

    async fn remove_unfinished(&self) -> Result<u64> {
        self.run_after_owner_check(&self.health.writes, remove_abandoned_uploads)
            .await
    }
}

/// A file that is never closed on an async thread, because closing waits for the server of a share.
struct OpenFile(Option<Arc<dyn File>>);

impl Drop for OpenFile {
    fn drop(&mut self) {
        if let Some(file) = self.0.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            drop(runtime.spawn_blocking(move || drop(file)));
        }
    }
}

/// Reads up to `LIST_BATCH` directory entries, and also returns the iterator if it may have more. Skips files that are
/// neither objects nor unfinished uploads, so that callers never act on them.
fn read_directory_listing_batch(
    mut entries: Entries,
    locations: &Locations,
) -> io::Result<(Vec<Listed>, Option<Entries>)> {
    let mut batch = Vec::new();
    for _ in 0..LIST_BATCH {
        let Some(entry) = entries.next() else {
            return Ok((batch, None));
        };
        let entry = entry?;
        let key = match entry.name.as_str() {
            name if name.starts_with(PROBE_PREFIX) => continue,
            name if is_valid_object_key(name) => name,
            name if name.starts_with(TEMP_PREFIX) => "",
            _ => continue,
        };
        batch.push(Listed {
            key: key.to_owned(),
            url: locations.url_for_key(&entry.name),
            size: entry.size,
        });
    }
    Ok((batch, Some(entries)))
}

/// Removes the temporary files that no live writer, on this node or another, has locked. On a file system without
/// locks, abandoned files cannot be told from active uploads, so all are kept.
fn remove_abandoned_uploads(disk: &dyn Disk) -> io::Result<u64> {
    let mut removed = 0;
    for entry in disk.list()? {
        let name = entry?.name;
        if !name.starts_with(TEMP_PREFIX) && !name.starts_with(PROBE_PREFIX) {
            continue;
        }
        match remove_if_unlocked(disk, &name) {
            Ok(is_removed) => removed += u64::from(is_removed),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            // One failure must not block the removal of other files, or the orphan scan that follows.
            Err(error) => {
                tracing::warn!(file = name, %error, "cannot remove an unfinished upload")
            }
        }
    }
    if removed > 0 {
        disk.sync()?;
    }
    Ok(removed)
}

fn remove_if_unlocked(disk: &dyn Disk, name: &str) -> io::Result<bool> {
    // Hold the lock until the file is removed, so that an upload that has just created it fails to lock it and retries.
    let file = disk.open(name, false)?;
    if file.try_lock()? != Lock::Taken {
        return Ok(false);
    }
    disk.remove(name).map(|()| true)
}
