//! Copies the chunks of one lazy image into its backing file. A chunk comes from the file itself if an earlier run
//! has left it there, and otherwise from the chunk cache or the upstream.
//!
//! A source chunk is a chunk of the image's data. It equals the backing file's chunk with the same index, unless a
//! qcow2 image is translated to a raw disk. The cache, holds and boot sets know only source chunks.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `blocks` | Single blocks, for small reads and the boot set. |
//! | `boot_set` | Recording guests' reads, and fetching ahead of them. |
//! | `completion` | The rest of the image, and the check of the complete file. |
//! | `fast_fill` | What changes on a fast link. |
//! | `write_back` | Syncing that rest, and dropping it from the page cache. |
//! | `locate` | Which ranges of the image's data a part of the file needs. |
//! | `source` | Fetching a source chunk with the login or the hold. |

mod blocks;
mod boot_set;
mod completion;
mod fast_fill;
mod locate;
mod source;
mod write_back;

use std::{
    fs::File,
    io,
    sync::{Arc, OnceLock, Weak, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use glimpse_base::ImageId;
use glimpse_cache::ChunkName;
use glimpse_client::hold::Holder;
use glimpse_edge::{
    caller::Caller,
    data::{Image, ImageFile, Reader},
    error::EdgeError,
    upstream::Priority,
};
use glimpse_http::qcow2;
use glimpse_protocol::chunk_runs::ChunkRuns;
use parking_lot::Mutex;
use tokio::{
    sync::SetOnce,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use self::{
    blocks::Fetches, boot_set::BootSetProgress, fast_fill::FastFill, locate::Fetched,
    write_back::WriteBack,
};
use super::{
    backing::BackingFile,
    error::LazyError,
    hold,
    image::{LazyImage, SavedState},
    login::ImageLogin,
    pacing::Pacer,
    translation::{Translation, digest_bytes},
};
use crate::{
    cache::{Nova, blocking, format},
    mount::{chunk_map::ChunkState, layout::ImageName},
};

const DISK_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often the edge asks again for data that a guest needs and that was denied.
pub(super) const DENIAL_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Fills the backing file of an image that has been opened.
pub(super) struct Filler {
    nova: Arc<Nova>,
    pacer: Arc<Pacer>,
    /// The name of the source data.
    name: ImageName,
    login: ImageLogin,
    pub(super) image: Arc<Image>,
    pub(super) backing: Arc<BackingFile>,
    /// The backing file as the edge serves it during the fill, if it has the image's data unconverted.
    served: OnceLock<Weak<ImageFile>>,
    translation: Option<Arc<Translation>>,
    /// The chunks of the backing file that may have data. All others are in its map from the open on.
    data_chunks: ChunkRuns,
    /// Set when any read finds the image's data to be bad.
    pub(super) bad_data: SetOnce<LazyError>,
    /// True if an earlier run has written to the file, which may then hold chunks that the map does not list.
    is_resumed: bool,
    /// True until the chunks have been checked that an earlier run has not synced, or that have no verified digests.
    needs_read_back: AtomicBool,
    /// Why a chunk was last denied, unless one has been fetched since.
    pub(super) denial: Mutex<Option<LazyError>>,
    /// Cancelled to end `edge.nova.completion_delay` early.
    delay: CancellationToken,
    /// `None` if the upstream has no holds.
    holder: Option<Arc<Holder>>,
    /// When the hold last worked after the login had failed, unless the login has worked since.
    login_failed_at: Mutex<Option<Instant>>,
    fetches: Fetches,
    boot_set: BootSetProgress,
    fast_fill: FastFill,
    write_back: WriteBack,
    /// Cancelled when the image's files are removed.
    stopping: CancellationToken,
}

impl Filler {
    /// Authorizes the image. A resumed image was authorized before and may have been deleted since, so it uses the
    /// digests that the edge has saved. The upstream still authorizes every chunk that it sends. With a
    /// `translation_file`, this also reads the qcow2 header and the L1 table.
    pub(super) async fn open(
        lazy: &LazyImage,
        name: ImageName,
        backing: BackingFile,
        translation_file: Option<File>,
        is_resumed: bool,
        saved: &SavedState,
    ) -> Result<Arc<Self>, LazyError> {
        let nova = &lazy.shared.nova;
        let login = ImageLogin::new(nova, name.id).await;
        let known = is_resumed.then(|| find_saved_image(nova, name, saved));
        let image = match known.flatten() {
            Some(image) => image,
            None => {
                login
                    .retry_transient_failures(|_| nova.open_reader(name, Priority::Boot))
                    .await?
                    .image
            }
        };
        image.touch();
        let is_empty = !is_resumed && backing.missing_count() == backing.chunk_count() as usize;
        let needs_read_back = !is_empty || !image.has_verified_chunks();
        let is_source_raw = translation_file.is_none() && saved.disk_format == format::RAW;

        let mut filler = Self {
            nova: Arc::clone(nova),
            pacer: Arc::clone(&lazy.shared.pacer),
            name,
            login,
            holder: lazy.holder(&image),
            data_chunks: image.data_chunks(),
            image,
            backing: Arc::new(backing),
            served: OnceLock::new(),
            translation: None,
            bad_data: SetOnce::new(),
            is_resumed,
            needs_read_back: needs_read_back.into(),
            denial: Mutex::default(),
            delay: CancellationToken::new(),
            login_failed_at: Mutex::default(),
            fetches: Fetches::default(),
            boot_set: BootSetProgress::default(),
            fast_fill: FastFill::new(is_source_raw),
            write_back: WriteBack::default(),
            stopping: lazy.stopping.clone(),
        };

        if let Some(file) = translation_file {
            let opened = filler.open_translation(file, saved).boxed().await;
            match opened {
                Ok((translation, data_chunks)) => {
                    filler.translation = Some(translation);
                    filler.data_chunks = data_chunks;
                }
                Err(cause) => return Err(Arc::new(filler).mark_failed_if_bad_data(cause).await),
            }
        }
        Ok(Arc::new(filler))
    }

    /// Also returns the raw chunks that may have data.
    async fn open_translation(
        &self,
        file: File,
        saved: &SavedState,
    ) -> Result<(Arc<Translation>, ChunkRuns), LazyError> {
        let (image, size) = (Arc::clone(&self.image), self.backing.size());
        let source = Fetched(self, Priority::Boot);
        let translation = Translation::open(file, image, size, self.is_resumed, &source).await?;
        let translation = Arc::new(translation);

        let data_chunks = match &saved.data_chunks {
            Some(data_chunks) => data_chunks.clone(),
            // Release 0.3.0 has left the state file. Its images have few tables, all of them in the translation file.
            None => self.find_data_chunks(&translation, Priority::Boot).await?,
        };
        Ok((translation, data_chunks))
    }

    /// Returns the disk space that [`Self::reserve_disk_space`] allocates.
    pub(super) fn required_disk_bytes(&self) -> u64 {
        let data = self.data_chunks.bytes(self.backing.size());
        match &self.translation {
            Some(_) => data + digest_bytes(&self.data_chunks),
            None => data,
        }
    }

    /// Allocates all disk space that filling needs. Blocks on disk I/O.
    pub(super) fn reserve_disk_space(&self) -> io::Result<()> {
        if let Some(translation) = &self.translation {
            translation.reserve_digest_space(&self.data_chunks)?;
        }
        self.backing.preallocate_data_chunks(&self.data_chunks)
    }

    /// Returns true if the chunk's digest is known and the file's bytes match it. Fetches a qcow2 table only if the
    /// translation file has lost its copy.
    async fn matches_digest(
        self: &Arc<Self>,
        index: u32,
        priority: Priority,
    ) -> Result<bool, LazyError> {
        let translation = match &self.translation {
            Some(translation) if self.data_chunks.contains(index) => Arc::clone(translation),
            None if !self.image.is_zero_chunk(index) => {
                let Some(digest) = self.image.chunk_digest(index) else {
                    return Ok(false);
                };
                let compare =
                    move |filler: &Self| Ok(ChunkName::of([filler.backing.read(index)?]) == digest);
                return Ok(self.retry_disk_io(compare).await);
            }
            Some(_) | None => {
                let is_zero = move |filler: &Self| filler.backing.is_zero_chunk(index);
                return Ok(self.retry_disk_io(is_zero).await);
            }
        };

        let read_digest = move |translation: &Translation| translation.saved_digest(index);
        let saved =
            retry_disk_io_until_success(self.name.id, Arc::clone(&translation), read_digest);
        let Some(digest) = saved.await else {
            return Ok(false);
        };
        let range = translation.layout().chunk_range(index);
        let extent = self.clusters(&translation, range, priority).await?;
        let compare = move |filler: &Self| {
            Ok(translation.digest(&extent, &filler.backing.read(index)?) == digest)
        };
        Ok(self.retry_disk_io(compare).await)
    }

    /// Returns how long the upstream still holds the image, which is zero if it does not.
    pub(super) fn remaining_hold_time(&self) -> Duration {
        let hold = self.holder.as_ref().and_then(|holder| holder.granted());
        hold.map_or(Duration::ZERO, |hold| hold.remaining())
    }

    fn reader(&self, priority: Priority) -> Reader {
        self.reader_for_caller(&self.login.caller(), priority)
    }

    fn reader_for_caller(&self, caller: &Arc<Caller>, priority: Priority) -> Reader {
        let mut reader = Reader::new(&self.nova.plane, caller, Arc::clone(&self.image), priority);
        reader.destination = self.served.get().and_then(Weak::upgrade);
        reader
    }

    /// Notes that a guest has opened the image.
    pub(super) fn record_use(&self) {
        self.reader(Priority::Boot).record_image_use();
    }

    /// Checks the image's format, and returns the first chunk, on which that check is made.
    pub(super) async fn check_format(
        self: &Arc<Self>,
        disk_format: &str,
    ) -> Result<Bytes, LazyError> {
        let has_first = self.backing.has_chunk(0)
            || (self.is_resumed && self.matches_digest(0, Priority::Boot).boxed().await?);
        let chunk = if has_first {
            self.retry_disk_io(|filler| filler.backing.read(0)).await
        } else {
            self.fetch(0, Priority::Boot).await?
        };
        match format::check_first_chunk_format(
            &self.nova.plane.config.image_format,
            disk_format,
            &chunk,
        ) {
            Ok(()) => Ok(chunk),
            Err(reason) => Err(self
                .mark_failed_if_bad_data(LazyError::BadData(reason.0))
                .await),
        }
    }

    /// Makes the first entries in the map. Call it with the chunk that has passed the format check.
    pub(super) async fn store_first_and_zero_chunks(self: &Arc<Self>, first_chunk: Bytes) {
        let store = move |filler: &Self| {
            filler.backing.write(0, &first_chunk)?;
            filler.backing.add_zero_chunks(&filler.data_chunks)
        };
        self.retry_disk_io(store).await;
    }

    /// Starts to fetch the rest of the image without waiting for `edge.nova.completion_delay`.
    pub(super) fn fill_now(&self) {
        self.delay.cancel();
    }

    /// Fills the `blocks` of a chunk that a guest waits for, or without them the whole chunk. A guest does not retry a
    /// failed read, so this also waits through denials.
    pub(super) async fn fill_for_guest(
        self: &Arc<Self>,
        index: u32,
        blocks: Option<u16>,
    ) -> Result<(), LazyError> {
        // The guest also needs the CPU and the disk if its data is cached.
        let urgent = self.pacer.begin_urgent_fetch();
        if let Some(mask) = blocks
            && self.try_fill_blocks(index, mask).boxed().await
        {
            return Ok(());
        }
        let mut filled = self.fill_chunk(index, Priority::Boot).await;
        drop(urgent);

        while let Err(LazyError::Denied(cause)) = filled {
            if matches!(self.record_denial(cause).await, LazyError::Gone) {
                return Err(LazyError::Gone);
            }
            sleep(DENIAL_RETRY_INTERVAL).await;
            filled = self.fill_chunk(index, Priority::Boot).await;
        }
        filled
    }

    /// Finds out whether a denial is final, and keeps the result for the reports.
    async fn record_denial(&self, cause: EdgeError) -> LazyError {
        let cause = hold::classify_denial(&self.nova, self.name.id, cause)
            .boxed()
            .await;
        if self.denial.lock().replace(cause.clone()).is_none() {
            tracing::warn!(image.id = %self.name.id, %cause, "cannot fetch the rest of a lazy image");
        }
        // The background fetch notices the end of the denial, also if no guest reads any more.
        self.fill_now();
        cause
    }

    /// Puts a chunk into the file and the map. Waits through outages, but not through a denial.
    pub(super) async fn fill_chunk(
        self: &Arc<Self>,
        index: u32,
        priority: Priority,
    ) -> Result<(), LazyError> {
        if self.backing.has_chunk(index) || self.reuse_chunk_already_on_disk(index, priority).await
        {
            return Ok(());
        }
        let chunk = self.fetch(index, priority).await?;
        self.retry_disk_io(move |filler| filler.backing.write(index, &chunk))
            .await;
        Ok(())
    }

    /// Adds a chunk to the map if an earlier run has left it in the file. Returns true if it has.
    async fn reuse_chunk_already_on_disk(self: &Arc<Self>, index: u32, priority: Priority) -> bool {
        let is_unwritten = move |filler: &Self| Ok(filler.backing.is_unwritten(index));
        if !self.is_resumed || self.retry_disk_io(is_unwritten).await {
            return false;
        }
        // The caller runs into any failure again when it fetches the chunk.
        let is_intact = self
            .matches_digest(index, priority)
            .boxed()
            .await
            .unwrap_or(false);
        if is_intact {
            self.retry_disk_io(move |filler| {
                filler.backing.set_chunk_state(index, ChunkState::Data)
            })
            .await;
        }
        is_intact
    }

    fn is_cached(&self, source: u32) -> bool {
        self.nova.plane.is_cached(&self.image, source)
    }

    /// Returns the bytes for a chunk of the backing file.
    async fn fetch(self: &Arc<Self>, index: u32, priority: Priority) -> Result<Bytes, LazyError> {
        let fetched = match &self.translation {
            Some(translation) => {
                self.convert_qcow2_chunk_to_raw(translation, index, priority)
                    .boxed()
                    .await
            }
            None => self.fetch_source_chunk(index, priority).await,
        };
        match fetched {
            Ok(chunk) => Ok(chunk),
            Err(cause) => Err(self.mark_failed_if_bad_data(cause).await),
        }
    }

    /// Makes a raw chunk from its source chunks, and saves its digest.
    async fn convert_qcow2_chunk_to_raw(
        &self,
        translation: &Arc<Translation>,
        index: u32,
        priority: Priority,
    ) -> Result<Bytes, LazyError> {
        let fetch = |source: u32| self.fetch_source_chunk(source, priority);
        let range = translation.layout().chunk_range(index);
        let extent = self.clusters(translation, range, priority).await?;
        let sources = extent.sources();
        let stored = qcow2::read_ranges(&sources, &fetch).await?;
        let _core = if priority == Priority::Boot {
            None
        } else {
            self.pacer.acquire_background_core().await
        };
        let translate = move |translation: &Translation| match extent.assemble(&stored) {
            Ok(chunk) => translation.save_digest(&extent, &chunk).map(|()| Ok(chunk)),
            Err(cause) => Ok(Err(LazyError::from(cause))),
        };
        retry_disk_io_until_success(self.name.id, Arc::clone(translation), translate).await
    }

    /// Returns `cause`. If that is bad data, first stops all reads of the chunks in the file.
    async fn mark_failed_if_bad_data(self: &Arc<Self>, cause: LazyError) -> LazyError {
        if matches!(cause, LazyError::BadData(_)) {
            self.retry_disk_io(|filler| filler.backing.mark_failed())
                .await;
            drop(self.bad_data.set(cause.clone()));
        }
        cause
    }

    async fn retry_disk_io<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Fn(&Self) -> io::Result<T> + Send + Sync + 'static,
    ) -> T {
        retry_disk_io_until_success(self.name.id, Arc::clone(self), work).await
    }
}

/// Returns what the edge knows about an image without its upstream. The state file has the digests also after the image
/// table has lost them, as when the data directory was emptied.
fn find_saved_image(nova: &Nova, name: ImageName, saved: &SavedState) -> Option<Arc<Image>> {
    let has_name = |image: &Arc<Image>| ImageName::new(image.id, &image.tag) == name;
    let known = nova.plane.images.get_by_id(name.id).filter(has_name);
    if known
        .as_ref()
        .is_some_and(|image| image.manifest().is_some())
    {
        return known;
    }
    let restored = saved.image.clone().and_then(Image::from_saved_state);
    restored.map(Arc::new).filter(has_name).or(known)
}

/// Runs disk I/O for the image `id` on a blocking thread until it succeeds. A guest can wait for a full disk to get
/// space again, but cannot recover from a failed read.
pub(super) async fn retry_disk_io_until_success<S: Send + Sync + 'static, T: Send + 'static>(
    id: ImageId,
    state: Arc<S>,
    work: impl Fn(&S) -> io::Result<T> + Send + Sync + 'static,
) -> T {
    let work = Arc::new(move || work(&state));
    let mut has_logged = false;
    loop {
        let work = Arc::clone(&work);
        match blocking(move || (*work)()).await {
            Ok(done) => return done,
            Err(_) if has_logged => {}
            Err(cause) => {
                tracing::warn!(image.id = %id, %cause, "cannot read or write a lazy image's files; retrying")
            }
        }
        has_logged = true;
        sleep(DISK_RETRY_INTERVAL).await;
    }
}
