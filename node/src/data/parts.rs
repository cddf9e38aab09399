//! What has come of uploads that are sent in parts (`upload/resumable`): for each a file with its bytes in
//! staging, whose bound holds for them, and beside it what is known of the upload, so that the next
//! process can go on with it.
//!
//! Only what was made durable counts: the offset is written down after the bytes before it were synced,
//! and whatever a crash left behind it is cut off when the next part comes.

use std::{
    collections::HashMap,
    fs,
    io::{self, SeekFrom},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream::BoxStream};
use glimpse_registry::{
    View,
    image::{Image, ImageId, UploadId},
};
use glimpse_store::{
    Store, StoreError,
    file::{self, FileStore, disk::make_folder},
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::{
    fs::File,
    io::{AsyncSeekExt, AsyncWriteExt, BufWriter},
    sync::{MutexGuard, watch},
};

use super::staging::Space;
use crate::data_dir::{DataDirError, replace};

/// Below the staging directory.
const FOLDER: &str = ".parts";
/// What the name of a file ends with that says what is known of an upload.
const STATE: &str = ".json";
/// How a state file with a checksum begins.
const CHECKSUM: &str = r#"{"checksum":"#;
/// Bytes that are written at once.
const PIECE: usize = 1 << 20;

/// What is known of an upload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct State {
    /// Which attempt it is.
    pub upload: UploadId,
    /// The image's owner when it began.
    pub owner: Option<String>,
    /// The store that is to have the data.
    pub store: String,
    /// Bytes of the whole, once the client has said so.
    pub length: Option<u64>,
    /// Bytes that are here.
    pub offset: u64,
    /// The CRC-32 of those bytes; `None` for an upload that release 8c8fe7e has written.
    #[serde(default)]
    pub crc32: Option<u32>,
    /// Whether a part was a delta. The beginning of a chunk is kept before its name is compared, so only the hashes of the
    /// whole show then that all is what was named.
    #[serde(default)]
    pub needs_hashes: bool,
    /// What it came to.
    pub ended: Option<Told>,
}

impl State {
    /// Counts bytes that were appended to the file.
    pub(crate) fn advance(&mut self, data: &[u8]) {
        self.offset = self.offset.saturating_add(data.len() as u64);
        self.crc32 = self.crc32.map(|before| {
            let mut hasher = crc32fast::Hasher::new_with_initial(before);
            hasher.update(data);
            hasher.finalize()
        });
    }
}

/// What the client was told at the end; it may ask again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    /// The status of the answer.
    pub status: u16,
    /// The cause, where it is an error.
    pub message: String,
}

impl Told {
    /// The image is active.
    pub fn done() -> Self {
        Self {
            status: 204,
            message: String::new(),
        }
    }
}

/// An upload that has not come to its end, or whose end is not yet known to the registry.
pub struct Part {
    /// To which image.
    pub image: ImageId,
    /// Which attempt.
    pub upload: UploadId,
    /// The image's owner when it began.
    pub owner: Option<String>,
    /// Whoever holds it is the only one at work.
    pub state: tokio::sync::Mutex<State>,
    /// Bytes of the whole, while they are on their way into their store.
    pub moving: watch::Sender<Option<u64>>,
    /// How many want the state, whatever data is coming.
    pub wanted: watch::Sender<usize>,
    over: AtomicBool,
}

impl Part {
    fn new(image: ImageId, state: State) -> Arc<Self> {
        Arc::new(Self {
            image,
            upload: state.upload,
            owner: state.owner.clone(),
            state: tokio::sync::Mutex::new(state),
            moving: watch::Sender::new(None),
            wanted: watch::Sender::new(0),
            over: AtomicBool::new(false),
        })
    }

    /// The state, for who does not wait for a client: the request that is at work ends.
    pub async fn take(&self) -> MutexGuard<'_, State> {
        self.wanted.send_modify(|wanted| *wanted += 1);
        // Also where this is given up.
        let _wanted = Wanted(&self.wanted);
        self.state.lock().await
    }

    /// Whether nobody can go on with it.
    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }
}

struct Wanted<'p>(&'p watch::Sender<usize>);

impl Drop for Wanted<'_> {
    fn drop(&mut self) {
        self.0
            .send_modify(|wanted| *wanted = wanted.saturating_sub(1));
    }
}

/// Those of one node.
pub struct Parts {
    dir: PathBuf,
    files: FileStore,
    space: Arc<Space>,
    keep_free: u64,
    open: Mutex<HashMap<ImageId, Arc<Part>>>,
}

impl Parts {
    /// Opens or makes the folder below `staging`. Blocks.
    ///
    /// # Errors
    /// It cannot be made or read; the text is for operators.
    pub(super) fn open(staging: &Path, space: Arc<Space>, keep_free: u64) -> Result<Self, String> {
        let dir = staging.join(FOLDER);
        let shown = |cause: io::Error| format!("{}: {cause}", dir.display());
        make_folder(&dir, 0o700).map_err(shown)?;
        let files = FileStore::open(file::Config::new(&dir)).map_err(|cause| cause.to_string())?;
        let mut open = HashMap::new();
        for entry in fs::read_dir(&dir).map_err(shown)?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Ok(image) = name.parse::<ImageId>()
                && !dir.join(state_name(image)).exists()
            {
                let file = dir.join(state_name(image));
                tracing::warn!(image.id = %image, file = %file.display(), "the state of a resumable upload is missing: the client must start again");
            }
            let Some(Ok(image)) = name.strip_suffix(STATE).map(str::parse) else {
                continue;
            };
            let Some(state) = read(&dir, image).filter(|state| state.ended.is_none()) else {
                continue;
            };
            // What is shorter than was told is lost, and the reaper's.
            let file = fs::metadata(dir.join(image.to_string()));
            if file.is_ok_and(|file| file.len() >= state.offset) {
                space.count(&key(image), state.length.unwrap_or(state.offset));
                open.insert(image, Part::new(image, state));
            } else {
                let file = dir.join(image.to_string());
                tracing::error!(image.id = %image, file = %file.display(), "the file of a resumable upload is missing or too short: the client must start again");
            }
        }
        Ok(Self {
            dir,
            files,
            space,
            keep_free,
            open: Mutex::new(open),
        })
    }

    /// Uploads that are open.
    pub fn count(&self) -> usize {
        self.open.lock().len()
    }

    /// How many of them are to images of an owner.
    pub fn count_of(&self, owner: Option<&str>) -> usize {
        let open = self.open.lock();
        let its = open.values().filter(|part| part.owner.as_deref() == owner);
        its.count()
    }

    /// The open upload to an image.
    pub fn get(&self, image: ImageId) -> Option<Arc<Part>> {
        self.open.lock().get(&image).cloned()
    }

    /// Whether it is this upload that is open for the image, and if so, whether it is over.
    pub fn holds(&self, image: ImageId, upload: UploadId) -> Option<bool> {
        let part = self.get(image)?;
        (part.upload == upload).then(|| part.is_over())
    }

    /// What the last upload in parts to an image came to, if that is still known.
    pub async fn ended(&self, image: ImageId) -> Option<State> {
        let dir = self.dir.clone();
        let read = tokio::task::spawn_blocking(move || read(&dir, image)).await;
        read.ok()?.filter(|state| state.ended.is_some())
    }

    /// Begins an upload, of which nothing is here yet. The image is its own already.
    pub async fn begin(&self, image: ImageId, state: State) -> Result<Arc<Part>, StoreError> {
        let begun = async {
            self.reserve(image, state.length.unwrap_or(0), 0).await?;
            self.writer(image, 0).await?;
            self.record(image, &state).await
        };
        begun.await.inspect_err(|_| self.space.give(&key(image)))?;
        let part = Part::new(image, state);
        self.open.lock().insert(image, Arc::clone(&part));
        Ok(part)
    }

    /// Makes sure that there is room for `bytes` of an upload in all, of which `written` are there.
    pub async fn reserve(
        &self,
        image: ImageId,
        bytes: u64,
        written: u64,
    ) -> Result<(), StoreError> {
        if !self.space.take(&key(image), bytes) {
            return Err(StoreError::Full);
        }
        let dir = self.dir.clone();
        let system = blocking(move || Ok(rustix::fs::statvfs(&dir)?)).await?;
        let free = system.f_bavail.saturating_mul(system.f_frsize);
        let needed = self.keep_free.saturating_add(bytes.saturating_sub(written));
        // Some file systems do not know.
        match system.f_blocks == 0 || free >= needed {
            true => Ok(()),
            false => Err(StoreError::KeptFree),
        }
    }

    /// The file of an upload, to write from `offset` on; what was there is cut off.
    pub async fn writer(&self, image: ImageId, offset: u64) -> Result<BufWriter<File>, StoreError> {
        let open = async {
            let path = self.dir.join(image.to_string());
            let mut options = File::options();
            let mut file = options
                .write(true)
                .create(true)
                .truncate(false)
                .open(path)
                .await?;
            file.set_len(offset).await?;
            file.seek(SeekFrom::Start(offset)).await?;
            Ok(BufWriter::with_capacity(PIECE, file))
        };
        open.await
            .map_err(|error: io::Error| StoreError::from_io(&error))
    }

    /// Makes what was written durable, and then the state that says so.
    pub async fn save(
        &self,
        image: ImageId,
        file: &mut BufWriter<File>,
        state: &State,
    ) -> Result<(), StoreError> {
        let synced = async {
            file.flush().await?;
            file.get_ref().sync_data().await
        };
        synced.await.map_err(|error| StoreError::from_io(&error))?;
        self.record(image, state).await
    }

    /// The first `length` bytes that came.
    pub async fn read(
        &self,
        image: ImageId,
        length: u64,
    ) -> Result<BoxStream<'static, Result<Bytes, StoreError>>, StoreError> {
        let url = self.files.url(&image.to_string())?;
        self.files.get(&url, 0..length).await
    }

    /// Returns whether the bytes in the file are still those that were received, as far as `state` has a checksum.
    pub(crate) async fn is_intact(
        &self,
        image: ImageId,
        state: &State,
    ) -> Result<bool, StoreError> {
        let Some(expected) = state.crc32 else {
            return Ok(true);
        };
        let (mut hasher, mut pieces) = (
            crc32fast::Hasher::new(),
            self.read(image, state.offset).await?,
        );
        while let Some(piece) = pieces.try_next().await? {
            hasher.update(&piece);
        }
        let is_intact = hasher.finalize() == expected;
        if !is_intact {
            let file = self.dir.join(image.to_string());
            tracing::error!(image.id = %image, file = %file.display(), "the file of a resumable upload is damaged");
        }
        Ok(is_intact)
    }

    /// Writes down what an upload came to and drops its bytes. Until [`Parts::forget`] it keeps its place.
    pub async fn end(&self, part: &Part, state: &State) -> Result<(), StoreError> {
        part.over.store(true, Ordering::Relaxed);
        self.record(part.image, state).await?;
        self.remove(vec![part.image.to_string()]).await?;
        self.space.give(&key(part.image));
        Ok(())
    }

    /// Lets go of an upload. What it came to stays; where that is not known, nothing does.
    pub async fn forget(&self, image: ImageId, upload: UploadId) -> Result<(), StoreError> {
        match self.holds(image, upload) {
            None => return Ok(()),
            Some(true) => {}
            // The state first: without it the bytes are nothing.
            Some(false) => {
                self.remove(vec![state_name(image), image.to_string()])
                    .await?
            }
        }
        self.space.give(&key(image));
        self.open.lock().remove(&image);
        Ok(())
    }

    /// Closes an upload that the registry no longer has: it was finished, or has come to nothing.
    /// `image` must have been read after the upload was found here.
    pub async fn settle(&self, part: &Part, image: Option<&Image>) -> Result<(), StoreError> {
        let mut state = part.state.lock().await;
        if state.ended.is_none() && image.is_some_and(|image| !image.locations.is_empty()) {
            state.ended = Some(Told::done());
            self.end(part, &state).await?;
        }
        self.forget(part.image, part.upload).await
    }

    /// Removes what nobody will ask for: files without an upload, and what uploads came to that ended
    /// `max_age` ago. Says how many.
    pub(super) async fn sweep(
        &self,
        view: impl Fn() -> View,
        max_age: Duration,
    ) -> Result<u64, glimpse_registry::Error> {
        let open: Vec<_> = self.open.lock().values().cloned().collect();
        for part in open {
            let image = view().image(part.image)?;
            let upload = image.as_ref().and_then(|image| image.upload.as_ref());
            let gone = image.is_some() && upload.is_none_or(|upload| upload.id != part.upload);
            if gone && let Err(error) = self.settle(&part, image.as_deref()).await {
                tracing::warn!(image.id = %part.image, %error, "the parts of an upload stay");
            }
        }
        let dir = self.dir.clone();
        let listed = blocking(move || {
            let entries = fs::read_dir(&dir)?.flatten();
            Ok(entries
                .map(|entry| seen(&entry, max_age))
                .collect::<Vec<_>>())
        });
        let mut removed = 0;
        for (name, old) in listed.await.unwrap_or_default() {
            let Some(id) = name.get(..36).and_then(|id| id.parse().ok()) else {
                continue;
            };
            let image = view().image(id)?;
            let wanted = |image: &Image| image.upload.is_some() || name.ends_with(STATE) && !old;
            let keep = self.get(id).is_some() || image.is_some_and(|image| wanted(&image));
            if !keep && self.remove(vec![name]).await.is_ok() {
                removed += 1;
            }
        }
        Ok(removed)
    }

    /// Writes the state of an upload down, durably and at once.
    async fn record(&self, image: ImageId, state: &State) -> Result<(), StoreError> {
        let text = serde_json::to_string(state);
        let text = with_checksum(&text.map_err(StoreError::unavailable)?);
        let dir = self.dir.clone();
        blocking(move || match replace(&dir, &state_name(image), &text) {
            Ok(()) => Ok(()),
            Err(DataDirError::Io { cause, .. }) => Err(cause),
            Err(other) => Err(io::Error::other(other)),
        })
        .await
    }

    /// Removes files, those that are there, durably.
    async fn remove(&self, names: Vec<String>) -> Result<(), StoreError> {
        let dir = self.dir.clone();
        blocking(move || {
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

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    let done = tokio::task::spawn_blocking(work).await;
    let done = done.map_err(|error| StoreError::Unavailable(error.to_string()))?;
    done.map_err(|error| StoreError::from_io(&error))
}

/// Under what an upload has its room in staging.
fn key(image: ImageId) -> String {
    format!("{FOLDER}/{image}")
}

fn state_name(image: ImageId) -> String {
    format!("{image}{STATE}")
}

/// Adds a checksum of the other members to a JSON object, as its first member. Release 8c8fe7e ignores it.
fn with_checksum(object: &str) -> String {
    let members = object.strip_prefix('{').unwrap_or(object);
    format!(
        "{CHECKSUM}{},{members}",
        crc32fast::hash(members.as_bytes())
    )
}

fn parse(bytes: &[u8]) -> Result<State, String> {
    let text = String::from_utf8_lossy(bytes);
    let (_, members) = text.split_once(',').unwrap_or_default();
    if text.starts_with(CHECKSUM) && with_checksum(members) != text {
        return Err("it does not match its checksum".to_owned());
    }
    serde_json::from_slice(bytes).map_err(|error| error.to_string())
}

fn read(dir: &Path, image: ImageId) -> Option<State> {
    let file = dir.join(state_name(image));
    let state = parse(&fs::read(&file).ok()?);
    let report = |error: &String| {
        tracing::warn!(image.id = %image, file = %file.display(), error, "the state of a resumable upload is damaged: the client must start again");
    };
    state.inspect_err(report).ok()
}

/// The name of a file, and whether it was left alone for so long.
fn seen(entry: &fs::DirEntry, max_age: Duration) -> (String, bool) {
    let changed = entry.metadata().and_then(|found| found.modified()).ok();
    let age = changed.and_then(|at| SystemTime::now().duration_since(at).ok());
    let name = entry.file_name().to_string_lossy().into_owned();
    (name, age.is_some_and(|age| age > max_age))
}
