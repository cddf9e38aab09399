//! The staging area for data awaiting import: a separate file store with a size limit.
//!
//! A staged file is named after its image's ID. For the output of an import plugin, a dash and a number are appended.
//!
//! Space is reserved before it is written: all at once for a declared size, and otherwise in steps. Runs of zeros
//! become holes, which do not count once the file is complete. Files must be deleted through the store, which releases
//! their space.
//!
//! Only the file name in a location matters, so staged data is still found after the directory has moved.

mod glance;
pub(super) mod space;

use std::{
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream::BoxStream};
use glimpse_base::{
    ImageId,
    sparse::{hole_bytes, nonzero_ranges},
};
use glimpse_model::import::STAGING;
use glimpse_registry::View;
use glimpse_store::{
    Capabilities, Listed, Result, Stat, Store, StoreError, Stored, Write,
    file::{self, FileStore, Owner},
};

use self::space::image_id_from_key;
pub use self::space::{StagingSpace, WORK_DIR_PREFIX, file_name};
use super::parts::ResumableUploads;
use crate::stores::{health::Health, named::NamedStore, quarantine::Quarantined};

/// This node's staging area.
#[derive(Clone)]
pub struct Staging {
    /// The staging store, under its reserved name.
    pub named: NamedStore,
    /// Tracks how much of the staging size limit each file has reserved.
    pub space: Arc<StagingSpace>,
    /// The data and state of resumable uploads.
    pub parts: Arc<ResumableUploads>,
    /// The directory, for external programs that work on files.
    pub root: PathBuf,
}

impl Staging {
    /// Opens or creates the staging directory `dir` for a node of `cluster`. Blocks.
    ///
    /// `size` is the size limit, if the operator has set one, `keep_free` the space to leave free on the file system,
    /// and `step` the reservation increment for data of unknown size, all in bytes.
    ///
    /// Deleting a file also deletes its link in Glance's staging directory, `glance_dir`.
    ///
    /// # Errors
    /// Returns a message for the operator if the directory belongs to another store or cluster, or cannot be created or
    /// read.
    pub fn open(
        dir: &Path,
        glance_dir: Option<PathBuf>,
        cluster: &str,
        size: Option<u64>,
        keep_free: u64,
        step: u64,
    ) -> Result<Self, String> {
        let owner = Owner {
            cluster: cluster.to_owned(),
            store: STAGING.to_owned(),
        };
        owner.claim(dir, false).map_err(|cause| cause.to_string())?;

        let mut config = file::Config::new(dir);
        config.owner = Some(owner);
        config.keep_free = keep_free;
        config.thin_provisioning = true;
        let files = FileStore::open(config).map_err(|cause| cause.to_string())?;

        let space = Arc::new(StagingSpace::new(dir, size));
        let read = std::fs::read_dir(dir).map_err(|cause| cause.to_string())?;
        for entry in read.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let length = entry
                .metadata()
                .map_or(0, |found| found.len() - hole_bytes(&found));
            // The directory's marker file, unfinished files and quarantined files do not count against the size limit.
            if image_id_from_key(&name).is_some() && Quarantined::from_key(&name).is_none() {
                space.count(&name, length);
            }
        }

        let parts = ResumableUploads::open(dir, Arc::clone(&space), keep_free)
            .map_err(|cause| cause.to_string())?;
        let health = Arc::new(Health::of_staging(files.health()));
        let store = SizeLimitedStore {
            files,
            root: dir.to_owned(),
            glance_dir,
            space: Arc::clone(&space),
            step,
        };
        Ok(Self {
            parts: Arc::new(parts),
            named: NamedStore {
                health,
                // Images are never downloaded from staging, so the read limit is unused.
                ..NamedStore::new(STAGING, Arc::new(store), 1)
            },
            space,
            root: dir.to_owned(),
        })
    }

    /// Deletes staged files that are no longer needed, and returns how many. A file is unneeded if its image was
    /// deleted or has other data staged, and no upload or task is working on that image.
    ///
    /// `view` is called for each file, so that the registry snapshot is never older than the file. Outcomes of
    /// resumable uploads are kept for `max_age`. A complete file is deleted only if two sweeps in a row find it
    /// unneeded; `suspects` carries the candidates from one sweep to the next.
    pub async fn sweep(
        &self,
        view: impl Fn() -> View,
        max_age: Duration,
        suspects: &mut Vec<Listed>,
    ) -> Result<u64, glimpse_registry::Error> {
        let removed = self.remove_stale_work_dirs().await
            + self.parts.remove_unused_files(&view, max_age).await?;
        Ok(removed + remove_unneeded(self.named.store.as_ref(), view, suspects).await?)
    }

    /// Deletes the working directories of image conversions that an earlier process left behind. A directory that has
    /// staging space reserved belongs to this process and is kept.
    async fn remove_stale_work_dirs(&self) -> u64 {
        let mut removed = 0;
        let Ok(mut entries) = tokio::fs::read_dir(&self.root).await else {
            return 0;
        };
        while let Ok(Some(entry)) = entries.next_entry().await {
            let (name, path) = (entry.file_name(), entry.path());
            let is_work_dir = name.to_string_lossy().starts_with(WORK_DIR_PREFIX);
            if is_work_dir && !self.space.holds(&path.display().to_string()) {
                removed += u64::from(tokio::fs::remove_dir_all(path).await.is_ok());
            }
        }
        removed
    }
}

/// Returns the complete staged files that no image currently needs.
pub async fn unneeded_files(
    store: &dyn Store,
    view: impl Fn() -> View,
) -> Result<Vec<Listed>, glimpse_registry::Error> {
    let mut unwanted = Vec::new();
    let Ok(mut listed) = store.list().await else {
        return Ok(unwanted);
    };
    while let Some(Ok(found)) = listed.next().await {
        if let Some(id) = image_id_from_key(&found.key)
            && Quarantined::from_key(&found.key).is_none()
            && !is_staged_file_needed(&view(), id, &found.url)?
        {
            unwanted.push(found);
        }
    }
    Ok(unwanted)
}

/// Deletes the staged files that were unneeded in the previous call (`suspects`) and still are. Puts newly unneeded
/// files in `suspects`. This is one step of [`Staging::sweep`].
pub async fn remove_unneeded(
    store: &dyn Store,
    view: impl Fn() -> View,
    suspects: &mut Vec<Listed>,
) -> Result<u64, glimpse_registry::Error> {
    let before = std::mem::take(suspects);
    let mut removed = 0;
    for found in unneeded_files(store, &view).await? {
        if !before.contains(&found) {
            suspects.push(found);
        } else if let Some(id) = image_id_from_key(&found.key)
            && !is_staged_file_needed(&view(), id, &found.url)?
        {
            match store.delete(&found.url).await {
                Ok(()) => removed += 1,
                Err(StoreError::NotFound) => {}
                Err(error) => tracing::warn!(image.id = %id, %error, "cannot remove a staged file"),
            }
        }
    }
    Ok(removed)
}

/// Returns whether an image, upload or task still needs the file.
fn is_staged_file_needed(
    view: &View,
    id: ImageId,
    url: &str,
) -> Result<bool, glimpse_registry::Error> {
    let Some(image) = view.image(id)? else {
        return Ok(view.open_tasks()?.iter().any(|task| task.image == id));
    };
    let import = image.import.as_deref().cloned().unwrap_or_default();
    let staged = import
        .staged
        .is_some_and(|staged| file_name(&staged.location.url) == file_name(url));
    Ok(staged || import.task.is_some() || image.upload.is_some() || image.is_staged_by_glance())
}

/// A file store that enforces the staging size limit.
struct SizeLimitedStore {
    files: FileStore,
    root: PathBuf,
    glance_dir: Option<PathBuf>,
    space: Arc<StagingSpace>,
    step: u64,
}

#[async_trait]
impl Store for SizeLimitedStore {
    fn kind(&self) -> &'static str {
        self.files.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.files.capabilities()
    }

    fn problem(&self) -> Option<String> {
        self.files.problem()
    }

    fn urls(&self, key: &str) -> Result<Vec<String>> {
        self.files.urls(key)
    }

    async fn put(&self, key: &str, size: Option<u64>) -> Result<Box<dyn Write>> {
        // Fail before touching the space reservation, which belongs to the existing file until that is deleted.
        let url = self.files.url(key)?;
        if self.files.stat(&url).await.is_ok() {
            return Err(StoreError::Exists);
        }
        self.space.reserve(key, size.unwrap_or(0)).await?;
        let held = SpaceReservation {
            space: Arc::clone(&self.space),
            key: key.to_owned(),
            bytes: size.unwrap_or(0),
            kept: false,
        };
        Ok(Box::new(StagingWriter {
            inner: self.files.put(key, size).await?,
            reservation: held,
            written: 0,
            step: self.step,
        }))
    }

    async fn get(&self, url: &str, range: Range<u64>) -> Result<BoxStream<'static, Result<Bytes>>> {
        let url = self.files.url(file_name(url))?;
        self.files.get(&url, range).await
    }

    async fn stat(&self, url: &str) -> Result<Stat> {
        self.files.stat(&self.files.url(file_name(url))?).await
    }

    async fn link(&self, url: &str, key: &str) -> Result<()> {
        self.files.link(url, key).await
    }

    async fn delete(&self, url: &str) -> Result<()> {
        let key = file_name(url);
        let url = self.files.url(key)?;
        if let Some(dir) = &self.glance_dir
            && glance::is_same_file(&self.root.join(key), &dir.join(key)).await
        {
            glance::remove_file(&dir.join(key)).await;
        }
        let deleted = self.files.delete(&url).await;
        if let Ok(()) | Err(StoreError::NotFound) = &deleted {
            self.space.release(key);
        }
        deleted
    }

    async fn list(&self) -> Result<BoxStream<'static, Result<Listed>>> {
        self.files.list().await
    }

    async fn remove_unfinished(&self) -> Result<u64> {
        self.files.remove_unfinished().await
    }
}

/// The space reserved for a file being written. It is released if the write does not finish.
struct SpaceReservation {
    space: Arc<StagingSpace>,
    key: String,
    bytes: u64,
    kept: bool,
}

impl SpaceReservation {
    async fn grow_to(&mut self, bytes: u64, step: u64) -> Result<()> {
        if bytes > self.bytes {
            self.bytes = self.space.reserve_ahead(&self.key, bytes, step).await?;
        }
        Ok(())
    }
}

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        if !self.kept {
            self.space.release(&self.key);
        }
    }
}

struct StagingWriter {
    inner: Box<dyn Write>,
    reservation: SpaceReservation,
    /// The bytes written so far, without holes.
    written: u64,
    step: u64,
}

#[async_trait]
impl Write for StagingWriter {
    async fn write(&mut self, data: Bytes) -> Result<()> {
        for range in nonzero_ranges(&data) {
            self.written = self.written.saturating_add(range.len() as u64);
        }
        self.reservation.grow_to(self.written, self.step).await?;
        self.inner.write(data).await
    }

    async fn finish(self: Box<Self>) -> Result<Stored> {
        let mut held = self.reservation;
        let stored = self.inner.finish().await;
        // Keep the space reserved even after an error, since the file may exist. Deleting the file releases it.
        held.kept = !matches!(stored, Err(StoreError::Exists));
        if stored.is_ok() {
            held.space.count(&held.key, self.written);
        }
        stored
    }

    async fn abort(self: Box<Self>) -> Result<()> {
        self.inner.abort().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "11111111-2222-3333-4444-555555555555";

    async fn put(store: &dyn Store, key: &str, bytes: usize) -> Result<Stored> {
        let mut writer = store.put(key, None).await?;
        writer.write(Bytes::from(vec![7; bytes])).await?;
        writer.finish().await
    }

    #[tokio::test]
    async fn staging_limit_holds_across_restart() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("staging");
        let open = || Staging::open(&root, None, "c", Some(1000), 0, 100).unwrap();
        let staging = open();
        let store = staging.named.store.as_ref();
        let first = put(store, KEY, 600).await.unwrap();
        assert_eq!(staging.space.reserved_bytes(), 600);
        assert!(matches!(
            put(store, "b", 401).await,
            Err(StoreError::StagingFull)
        ));
        assert_eq!(staging.space.reserved_bytes(), 600);
        // A declared size is rejected before any data arrives.
        assert!(matches!(
            store.put("c", Some(500)).await,
            Err(StoreError::StagingFull)
        ));
        let held = store.put("d", Some(300)).await.unwrap();
        assert_eq!(staging.space.reserved_bytes(), 900);
        drop(held);
        let staging = open();
        let store = staging.named.store.as_ref();
        assert_eq!(staging.space.reserved_bytes(), 600);
        assert!(matches!(put(store, KEY, 1).await, Err(StoreError::Exists)));
        store.delete(&first.url).await.unwrap();
        put(store, KEY, 1000).await.unwrap();
    }

    #[tokio::test]
    async fn holes_do_not_count_against_staging_limit() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Staging::open(dir.path(), None, "c", Some(3 << 20), 0, 100).unwrap();
        let staging = open();
        let mut writer = staging.named.store.put(KEY, None).await.unwrap();
        for byte in [0_u8, 0, 7, 0, 0] {
            writer
                .write(Bytes::from(vec![byte; 1 << 20]))
                .await
                .unwrap();
        }
        assert_eq!(writer.finish().await.unwrap().size, 5 << 20);
        assert_eq!(staging.space.reserved_bytes(), 1 << 20);
        assert!(open().space.reserved_bytes() < 2 << 20);
    }

    #[test]
    fn read_error_does_not_discard_a_resumable_upload() {
        let dir = tempfile::tempdir().unwrap();
        Staging::open(dir.path(), None, "one", Some(1000), 0, 100).unwrap();
        let state = format!(".parts/{}.json", ImageId([1; 16]));
        // Reading the start of this file fails with EIO.
        std::os::unix::fs::symlink("/proc/self/mem", dir.path().join(state)).unwrap();
        let parts = Staging::open(dir.path(), None, "one", Some(1000), 0, 100)
            .unwrap()
            .parts;
        let upload = glimpse_model::image::UploadId(1);
        assert_eq!(parts.holds(ImageId([1; 16]), upload), Some(false));
        assert_eq!(parts.holds(ImageId([2; 16]), upload), None);
    }

    #[test]
    fn staging_directory_of_other_cluster_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        Staging::open(dir.path(), None, "one", Some(1000), 0, 100).unwrap();
        assert!(Staging::open(dir.path(), None, "two", Some(1000), 0, 100).is_err());
    }
}
