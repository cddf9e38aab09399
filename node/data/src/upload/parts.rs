//! On-disk storage for resumable uploads (`upload/resumable`). Each upload has a data file, which counts toward the
//! staging limit, and a state file that lets it continue after a restart.
//!
//! Only durable bytes count: the offset is recorded after the bytes before it have been synced. Anything that a crash
//! left beyond the offset is truncated when the next part arrives. Runs of zeros are holes in the data file. The
//! checksum in the state covers them too, so a hole that replaces lost data is detected.
//!
//! A complete data file may also be the image's object in a store, by a hard link. It must therefore never change: the
//! state records its length first, and a new upload gets a new file.

use std::{
    collections::{HashMap, HashSet},
    fs,
    io::{self, SeekFrom},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::{anyhow, bail};
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream::BoxStream};
use glimpse_base::{
    ImageId,
    data_dir::{DataDirError, replace},
    disk_space::DiskSpace,
    durable, sparse,
};
use glimpse_model::image::{Image, UploadId};
use glimpse_registry::View;
use glimpse_store::{
    Store, StoreError,
    file::{self, FileStore},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    fs::File,
    io::{AsyncSeekExt, AsyncWriteExt, BufWriter},
    sync::{MutexGuard, watch},
};

use super::staging::space::StagingSpace;

/// The subdirectory of the staging directory that holds resumable uploads.
const FOLDER: &str = ".parts";
/// File name suffix of an upload's state file.
const STATE_SUFFIX: &str = ".json";
/// The prefix of a state file that has a checksum.
const CHECKSUM_PREFIX: &str = r#"{"checksum":"#;
/// Size of the write buffer in bytes.
const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// How many bytes of disk space the cache gives up ahead of the data that has arrived.
const RECLAIM_AHEAD_BYTES: u64 = 4 << 20;

/// The persistent state of a resumable upload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ResumableState {
    /// The ID of this upload attempt.
    pub upload: UploadId,
    /// The image's owner when the upload began.
    pub owner: Option<String>,
    /// The destination store.
    pub store: String,
    /// Total size in bytes, once the client has declared it.
    pub length: Option<u64>,
    /// Number of bytes received so far.
    pub offset: u64,
    /// The CRC-32 of the bytes received so far. `None` if release 8c8fe7e wrote the state.
    #[serde(default)]
    pub crc32: Option<u32>,
    /// Whether any part was a delta, which refers to chunks of other images. The start of such a chunk is stored before
    /// its digest is checked, so the client must supply whole-image hashes to verify the data.
    #[serde(default)]
    pub needs_hashes: bool,
    /// The outcome, once the upload has ended.
    pub ended: Option<FinalResponse>,
}

impl ResumableState {
    /// Updates the offset and checksum after `data` was appended to the file.
    pub fn advance(&mut self, data: &[u8]) {
        self.offset = self.offset.saturating_add(data.len() as u64);
        self.crc32 = self.crc32.map(|before| {
            let mut hasher = crc32fast::Hasher::new_with_initial(before);
            hasher.update(data);
            hasher.finalize()
        });
    }
}

/// The final response of an upload, kept in case the client asks again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The error message, or empty on success.
    pub message: String,
}

impl FinalResponse {
    /// Returns the outcome of an upload that made its image active.
    pub fn done() -> Self {
        Self {
            status: 204,
            message: String::new(),
        }
    }
}

/// A resumable upload that is in progress, or whose outcome is not yet in the registry.
pub struct ResumableUpload {
    /// The image being uploaded.
    pub image: ImageId,
    /// The ID of this upload attempt.
    pub upload: UploadId,
    /// The image's owner when the upload began.
    pub owner: Option<String>,
    /// The upload's state. Holding the lock gives exclusive access to the upload.
    pub state: tokio::sync::Mutex<ResumableState>,
    /// The total size in bytes while the completed data is being copied to its store, and `None` otherwise.
    pub moving: watch::Sender<Option<u64>>,
    /// Number of callers waiting to take the state lock from a request that is still receiving data.
    pub wanted: watch::Sender<usize>,
    has_ended: AtomicBool,
}

impl ResumableUpload {
    fn new(image: ImageId, state: ResumableState) -> Arc<Self> {
        Arc::new(Self {
            image,
            upload: state.upload,
            owner: state.owner.clone(),
            state: tokio::sync::Mutex::new(state),
            moving: watch::Sender::new(None),
            wanted: watch::Sender::new(0),
            has_ended: AtomicBool::new(false),
        })
    }

    /// Locks the state, interrupting any request that is receiving data instead of waiting for its client.
    pub async fn take(&self) -> MutexGuard<'_, ResumableState> {
        self.wanted.send_modify(|wanted| *wanted += 1);
        // The guard decrements the count even if this future is cancelled.
        let _wanted = LockWaiter(&self.wanted);
        self.state.lock().await
    }

    /// Returns whether the upload has ended and cannot be resumed.
    pub fn is_over(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }
}

struct LockWaiter<'p>(&'p watch::Sender<usize>);

impl Drop for LockWaiter<'_> {
    fn drop(&mut self) {
        self.0
            .send_modify(|wanted| *wanted = wanted.saturating_sub(1));
    }
}

/// The resumable uploads on this node.
pub struct ResumableUploads {
    dir: PathBuf,
    files: FileStore,
    space: Arc<StagingSpace>,
    keep_free: u64,
    open: Mutex<HashMap<ImageId, Arc<ResumableUpload>>>,
    /// The images whose upload the disk failed to read at startup. Their files stay until the upload's lease ends.
    unreadable: HashSet<ImageId>,
}

impl ResumableUploads {
    /// Opens or creates the directory under `staging` and loads the unfinished uploads. Blocks.
    ///
    /// # Errors
    /// Returns a message for the operator if the directory cannot be created or read.
    pub(crate) fn open(
        staging: &Path,
        space: Arc<StagingSpace>,
        keep_free: u64,
    ) -> anyhow::Result<Self> {
        let dir = staging.join(FOLDER);
        let with_path = |cause: io::Error| anyhow!("{}: {cause}", dir.display());
        durable::create_directory(&dir, 0o700).map_err(with_path)?;
        let files = FileStore::open(file::Config::new(&dir))?;

        let mut open = HashMap::new();
        let mut unreadable = HashSet::new();
        for entry in fs::read_dir(&dir).map_err(with_path)? {
            let entry = entry.map_err(with_path)?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Ok(image) = name.parse::<ImageId>()
                && !dir.join(upload_state_file_name(image)).exists()
            {
                let file = dir.join(upload_state_file_name(image));
                tracing::warn!(image.id = %image, file = %file.display(), "the state of a resumable upload is missing: the client must start again");
            }

            let Some(Ok(image)) = name.strip_suffix(STATE_SUFFIX).map(str::parse) else {
                continue;
            };
            match load_open_upload(&dir, image) {
                Ok(Some(state)) => {
                    let bytes = state.length.unwrap_or(state.offset);
                    let holes = hole_bytes(&dir, image).min(state.offset);
                    space.count(&staging_reservation_key(image), bytes.saturating_sub(holes));
                    open.insert(image, ResumableUpload::new(image, state));
                }
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(image.id = %image, file = %entry.path().display(), %error, "cannot read a resumable upload; it is kept until it expires, and a restart reads it again");
                    unreadable.insert(image);
                }
            }
        }

        Ok(Self {
            dir,
            files,
            space,
            keep_free,
            open: Mutex::new(open),
            unreadable,
        })
    }

    /// Returns the number of open uploads.
    pub fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// Returns the number of open uploads to images of `owner`.
    pub fn count_of(&self, owner: Option<&str>) -> usize {
        let open = self.open.lock();
        let owned = open.values().filter(|part| part.owner.as_deref() == owner);
        owned.count()
    }

    /// Returns the image's open upload, if any.
    pub fn get(&self, image: ImageId) -> Option<Arc<ResumableUpload>> {
        self.open.lock().get(&image).cloned()
    }

    /// Returns `None` if `upload` is not the image's open upload, and otherwise `Some(true)` if it has ended. An upload
    /// that could not be read counts as open.
    pub fn holds(&self, image: ImageId, upload: UploadId) -> Option<bool> {
        let Some(part) = self.get(image) else {
            return self.unreadable.contains(&image).then_some(false);
        };
        (part.upload == upload).then(|| part.is_over())
    }

    /// Returns the final state of the image's last resumable upload, if it has ended and is still on disk.
    pub async fn ended(&self, image: ImageId) -> Option<ResumableState> {
        let dir = self.dir.clone();
        let read = glimpse_base::concurrency::spawn_blocking(move || {
            read_resumable_upload_state(&dir, image)
        })
        .await;
        read.ok()?.ok()?.filter(|state| state.ended.is_some())
    }

    /// Starts an empty upload. The upload must already have claimed the image in the registry.
    pub async fn begin(
        &self,
        image: ImageId,
        state: ResumableState,
    ) -> Result<Arc<ResumableUpload>, StoreError> {
        let begun = async {
            self.reserve(image, state.length.unwrap_or(0), 0).await?;
            if tokio::fs::symlink_metadata(self.data_path(image))
                .await
                .is_ok()
            {
                self.remove_files(vec![image.to_string()]).await?;
            }
            self.writer(image, 0).await?;
            self.save_state(image, &state).await
        };
        begun
            .await
            .inspect_err(|_| self.space.release(&staging_reservation_key(image)))?;
        let part = ResumableUpload::new(image, state);
        self.open.lock().insert(image, Arc::clone(&part));
        Ok(part)
    }

    /// Reserves staging space for a total of `bytes`, of which `written` are already on disk. Their holes need none.
    pub async fn reserve(
        &self,
        image: ImageId,
        bytes: u64,
        written: u64,
    ) -> Result<(), StoreError> {
        let dir = self.dir.clone();
        let holes = run_blocking_io(move || Ok(hole_bytes(&dir, image).min(written))).await?;
        let key = staging_reservation_key(image);
        self.space
            .reserve(&key, bytes.saturating_sub(holes))
            .await?;

        let dir = self.dir.clone();
        let needed = self.keep_free.saturating_add(bytes.saturating_sub(written));
        // The cache keeps its space until the data arrives: see `reclaim_cache_space`.
        let (disk, reclaimable) = run_blocking_io(move || {
            let reclaimable = glimpse_store::file::reclaim_space(&dir, 0);
            Ok((DiskSpace::of(&dir)?, reclaimable))
        })
        .await?;
        // Skip the free space check on file systems that do not report their size.
        if disk.total == 0 || disk.free.saturating_add(reclaimable) >= needed {
            Ok(())
        } else {
            Err(StoreError::KeptFree)
        }
    }

    /// Takes disk space from the cache, if necessary, for a write of `bytes` and the next few. Returns how many bytes
    /// may be written before the next call.
    pub(super) async fn reclaim_cache_space(&self, bytes: u64) -> Result<u64, StoreError> {
        let ahead = bytes.max(RECLAIM_AHEAD_BYTES);
        let needed = self.keep_free.saturating_add(ahead);
        let dir = self.dir.clone();
        run_blocking_io(move || Ok(file::reclaim_space(&dir, needed))).await?;
        Ok(ahead)
    }

    /// Returns the path of an upload's data file.
    pub(super) fn data_path(&self, image: ImageId) -> PathBuf {
        self.dir.join(image.to_string())
    }

    /// Opens an upload's data file for writing at `offset`, truncating anything beyond it.
    pub async fn writer(&self, image: ImageId, offset: u64) -> Result<BufWriter<File>, StoreError> {
        let open = async {
            let path = self.data_path(image);
            let mut options = File::options();
            options.write(true).create(true).truncate(false);
            let mut file = options.open(path).await?;
            file.set_len(offset).await?;
            file.seek(SeekFrom::Start(offset)).await?;
            Ok(BufWriter::with_capacity(WRITE_BUFFER_BYTES, file))
        };
        open.await
            .map_err(|error: io::Error| StoreError::from_io(&error))
    }

    /// Syncs the data file and then durably records `state`.
    pub async fn save(
        &self,
        image: ImageId,
        file: &mut BufWriter<File>,
        state: &ResumableState,
    ) -> Result<(), StoreError> {
        let synced = async {
            file.flush().await?;
            file.get_ref().sync_data().await
        };
        synced.await.map_err(|error| StoreError::from_io(&error))?;
        self.save_state(image, state).await
    }

    /// Streams the first `length` bytes of an upload.
    pub async fn read(
        &self,
        image: ImageId,
        length: u64,
    ) -> Result<BoxStream<'static, Result<Bytes, StoreError>>, StoreError> {
        let url = self.files.url(&image.to_string())?;
        self.files.get(&url, 0..length).await
    }

    /// Returns whether the data file still matches the checksum in `state`. Returns true if there is no checksum.
    pub(crate) async fn data_matches_checksum(
        &self,
        image: ImageId,
        state: &ResumableState,
    ) -> Result<bool, StoreError> {
        let Some(expected) = state.crc32 else {
            return Ok(true);
        };
        let mut hasher = crc32fast::Hasher::new();
        let mut pieces = self.read(image, state.offset).await?;
        while let Some(piece) = pieces.try_next().await? {
            hasher.update(&piece);
        }
        let is_intact = hasher.finalize() == expected;
        if !is_intact {
            let file = self.data_path(image);
            tracing::error!(image.id = %image, file = %file.display(), "the file of a resumable upload is damaged");
        }
        Ok(is_intact)
    }

    /// Records an upload's outcome and deletes its data. The upload counts as open until [`ResumableUploads::forget`]
    /// is called.
    pub async fn end(
        &self,
        part: &ResumableUpload,
        state: &ResumableState,
    ) -> Result<(), StoreError> {
        part.has_ended.store(true, Ordering::Relaxed);
        self.save_state(part.image, state).await?;
        self.remove_files(vec![part.image.to_string()]).await?;
        self.space.release(&staging_reservation_key(part.image));
        Ok(())
    }

    /// Removes an upload from the open uploads. If it has ended, its state file stays, so that the client can still get
    /// the outcome. Otherwise all of its files are deleted.
    pub async fn forget(&self, image: ImageId, upload: UploadId) -> Result<(), StoreError> {
        match self.holds(image, upload) {
            None => return Ok(()),
            Some(true) => {}
            // Delete the state file first, because a data file without one is ignored.
            Some(false) => {
                self.remove_files(vec![upload_state_file_name(image), image.to_string()])
                    .await?
            }
        }
        self.space.release(&staging_reservation_key(image));
        self.open.lock().remove(&image);
        Ok(())
    }

    /// Closes an upload that the registry no longer lists, whether it succeeded or failed. The record `image` must have
    /// been read after `part` was looked up, so that it is not older than the upload.
    pub(crate) async fn close_unlisted_upload(
        &self,
        part: &ResumableUpload,
        image: Option<&Image>,
    ) -> Result<(), StoreError> {
        let mut state = part.state.lock().await;
        if state.ended.is_none() && image.is_some_and(|image| !image.locations.is_empty()) {
            state.ended = Some(FinalResponse::done());
            self.end(part, &state).await?;
        }
        self.forget(part.image, part.upload).await
    }

    /// Deletes files that belong to no upload, and ended uploads' state files older than `max_age`. Returns how many.
    pub(crate) async fn remove_unused_files(
        &self,
        view: impl Fn() -> View,
        max_age: Duration,
    ) -> Result<u64, glimpse_registry::Error> {
        let open: Vec<_> = self.open.lock().values().cloned().collect();
        for part in open {
            let image = view().image(part.image)?;
            let upload = image.as_ref().and_then(|image| image.upload.as_ref());
            // This includes the upload of a deleted image, because the reaper reaches only its own node's parts.
            let gone = upload.is_none_or(|upload| upload.id != part.upload);
            if gone && let Err(error) = self.close_unlisted_upload(&part, image.as_deref()).await {
                tracing::warn!(image.id = %part.image, %error, "cannot remove the parts of an upload");
            }
        }
        let dir = self.dir.clone();
        let listed = run_blocking_io(move || {
            let entries = fs::read_dir(&dir)?.flatten();
            Ok(entries
                .map(|entry| file_name_and_staleness(&entry, max_age))
                .collect::<Vec<_>>())
        });
        let mut removed = 0;
        for (name, old) in listed.await.unwrap_or_default() {
            let Some(id) = name.get(..36).and_then(|id| id.parse().ok()) else {
                continue;
            };
            let image = view().image(id)?;
            let wanted =
                |image: &Image| image.upload.is_some() || name.ends_with(STATE_SUFFIX) && !old;
            let keep = self.get(id).is_some() || image.is_some_and(|image| wanted(&image));
            if !keep && self.remove_files(vec![name]).await.is_ok() {
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// Writes an upload's state file atomically and durably.
    pub(super) async fn save_state(
        &self,
        image: ImageId,
        state: &ResumableState,
    ) -> Result<(), StoreError> {
        let text = serde_json::to_string(state);
        let text = add_checksum_field(&text.map_err(StoreError::unavailable)?);
        let dir = self.dir.clone();
        run_blocking_io(
            move || match replace(&dir, &upload_state_file_name(image), &text) {
                Ok(()) => Ok(()),
                Err(DataDirError::Io { cause, .. }) => Err(cause),
                Err(other) => Err(io::Error::other(other)),
            },
        )
        .await
    }

    /// Durably deletes the named files, ignoring any that do not exist.
    async fn remove_files(&self, names: Vec<String>) -> Result<(), StoreError> {
        let dir = self.dir.clone();
        run_blocking_io(move || {
            for name in names {
                match fs::remove_file(dir.join(name)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
            fs::File::open(&dir)?.sync_all()
        })
        .await
    }
}

async fn run_blocking_io<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    let done = glimpse_base::concurrency::spawn_blocking(work).await;
    let done = done.map_err(StoreError::unavailable)?;
    done.map_err(|error| StoreError::from_io(&error))
}

/// Returns how many bytes of an upload's data file take no disk space. Blocks.
fn hole_bytes(dir: &Path, image: ImageId) -> u64 {
    fs::metadata(dir.join(image.to_string())).map_or(0, |file| sparse::hole_bytes(&file))
}

/// Returns the key under which an upload's staging space is reserved.
fn staging_reservation_key(image: ImageId) -> String {
    format!("{FOLDER}/{image}")
}

fn upload_state_file_name(image: ImageId) -> String {
    format!("{image}{STATE_SUFFIX}")
}

/// Inserts a first field into a JSON object, with the CRC-32 of the remaining text.
fn add_checksum_field(object: &str) -> String {
    let members = object.strip_prefix('{').unwrap_or(object);
    let checksum = crc32fast::hash(members.as_bytes());
    format!("{CHECKSUM_PREFIX}{checksum},{members}")
}

fn parse_resumable_upload_state(bytes: &[u8]) -> anyhow::Result<ResumableState> {
    let text = String::from_utf8_lossy(bytes);
    let (_, members) = text.split_once(',').unwrap_or_default();
    if text.starts_with(CHECKSUM_PREFIX) && add_checksum_field(members) != text {
        bail!("the file does not match its checksum");
    }
    Ok(serde_json::from_slice(bytes)?)
}

fn read_resumable_upload_state(dir: &Path, image: ImageId) -> io::Result<Option<ResumableState>> {
    let file = dir.join(upload_state_file_name(image));
    let state = parse_resumable_upload_state(&fs::read(&file)?);
    let report = |error: &anyhow::Error| {
        let error = error.to_string();
        tracing::warn!(image.id = %image, file = %file.display(), error, "the state of a resumable upload is damaged: the client must start again");
    };
    Ok(state.inspect_err(report).ok())
}

/// Returns the state of the image's upload, or `None` if it has ended or is certainly lost.
fn load_open_upload(dir: &Path, image: ImageId) -> io::Result<Option<ResumableState>> {
    let Some(state) =
        read_resumable_upload_state(dir, image)?.filter(|state| state.ended.is_none())
    else {
        return Ok(None);
    };
    let file = dir.join(image.to_string());
    // If the file is shorter than the acknowledged offset, the upload is lost and is left to the reaper.
    if !file.try_exists()? || file.metadata()?.len() < state.offset {
        tracing::error!(image.id = %image, file = %file.display(), "the file of a resumable upload is missing or too short: the client must start again");
        return Ok(None);
    }
    Ok(Some(state))
}

/// Returns a file's name and whether it was last modified more than `max_age` ago.
fn file_name_and_staleness(entry: &fs::DirEntry, max_age: Duration) -> (String, bool) {
    let changed = entry.metadata().and_then(|found| found.modified()).ok();
    let age = changed.and_then(|at| at.elapsed().ok());
    let name = entry.file_name().to_string_lossy().into_owned();
    (name, age.is_some_and(|age| age > max_age))
}
