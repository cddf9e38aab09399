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
//! | `fast_fill` | Whether the rest is fetched at once. |
//! | `write_back` | Syncing that rest, and dropping it from the page cache. |
//! | `source` | Fetching a source chunk with the login or the hold. |

mod blocks;
mod boot_set;
mod completion;
mod fast_fill;
mod source;
mod write_back;

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    ops::Range,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use glimpse_base::ImageId;
use glimpse_cache::ChunkName;
use glimpse_client::hold::Holder;
use glimpse_edge::{
    caller::Caller,
    data::{Image, Reader},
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
    blocks::Fetches, boot_set::BootSetProgress, fast_fill::FastFill, write_back::WriteBack,
};
use super::{
    backing::BackingFile,
    error::LazyError,
    hold,
    image::{LazyImage, SavedState},
    login::ImageLogin,
    lookup_cache::has_verified_chunks,
    pacing::Pacer,
    translation::{Translation, is_raw_chunk_zero, raw_conversion_disk_bytes, raw_data_chunks},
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
    pub(super) backing: BackingFile,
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
    /// `translation_file`, this also loads the qcow2 tables.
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
        let needs_read_back = !is_empty || !has_verified_chunks(&image);
        let is_source_raw = translation_file.is_none() && saved.disk_format == format::RAW;

        let mut filler = Self {
            nova: Arc::clone(nova),
            pacer: Arc::clone(&lazy.shared.pacer),
            name,
            login,
            holder: lazy.holder(&image),
            data_chunks: image.data_chunks(),
            image,
            backing,
            translation: None,
            bad_data: SetOnce::new(),
            is_resumed,
            needs_read_back: needs_read_back.into(),
            denial: Mutex::default(),
            delay: CancellationToken::new(),
            login_failed_at: Mutex::default(),
            fetches: Fetches::default(),
            boot_set: BootSetProgress::default(),
            fast_fill: FastFill::new(&nova.plane.upstream, is_source_raw),
            write_back: WriteBack::default(),
            stopping: lazy.stopping.clone(),
        };

        if let Some(file) = translation_file {
            let loaded = filler.load_translation(file).await;
            match loaded {
                Ok(translation) => {
                    filler.data_chunks = raw_data_chunks(&translation.disk, &filler.image);
                    filler.translation = Some(Arc::new(translation));
                }
                Err(cause) => return Err(Arc::new(filler).mark_failed_if_bad_data(cause).await),
            }
        }
        Ok(Arc::new(filler))
    }

    fn load_translation(&self, file: File) -> BoxFuture<'_, Result<Translation, LazyError>> {
        let fetch = move |index: u32| self.fetch_source_chunk(index, Priority::Boot);
        let fetch_ranges = move |ranges: Vec<Range<u64>>| self.fetch_source_ranges(ranges).boxed();
        let cache = &self.nova.lookup_cache;
        let fetch_tables =
            move |ranges: Vec<Range<u64>>| cache.tables(&self.image, ranges, fetch_ranges).boxed();
        Translation::load(
            file,
            Arc::clone(&self.image),
            self.backing.size(),
            fetch,
            fetch_tables,
        )
        .boxed()
    }

    async fn fetch_source_ranges(&self, ranges: Vec<Range<u64>>) -> Result<Vec<Bytes>, LazyError> {
        if let Some(found) = self.try_fetch_ranges(&ranges, Priority::Boot).await {
            return Ok(found);
        }
        let fetch = |index: u32| self.fetch_source_chunk(index, Priority::Boot);
        qcow2::read_ranges(&ranges, &fetch).await
    }

    /// Returns the indexes of the source chunks that a chunk of the backing file is made from.
    fn source_chunk_indexes(&self, index: u32) -> BTreeSet<u32> {
        match &self.translation {
            Some(translation) => {
                qcow2::source_chunks(&qcow2::source_ranges(&translation.disk, index))
            }
            None => BTreeSet::from([index]),
        }
    }

    fn is_known_zero(&self, index: u32) -> bool {
        match &self.translation {
            Some(translation) => is_raw_chunk_zero(&translation.disk, &self.image, index),
            None => self.image.is_zero_chunk(index),
        }
    }

    /// Returns the disk space that [`Self::reserve_disk_space`] allocates.
    pub(super) fn required_disk_bytes(&self) -> u64 {
        match &self.translation {
            Some(translation) => raw_conversion_disk_bytes(&translation.disk, &self.image),
            None => self.image.nonzero_chunk_bytes(),
        }
    }

    /// Allocates all disk space that filling needs. Blocks on disk I/O.
    pub(super) fn reserve_disk_space(&self) -> io::Result<()> {
        if let Some(translation) = &self.translation {
            translation.reserve_digest_space()?;
        }
        self.backing.preallocate_data_chunks(&self.data_chunks)
    }

    /// Returns true if the chunk's digest is known and the file's bytes match it. Blocks on disk I/O.
    fn matches_digest(&self, index: u32) -> io::Result<bool> {
        if self.is_known_zero(index) {
            return self.backing.is_zero_chunk(index);
        }
        if let Some(translation) = &self.translation {
            return translation.matches_digest(&self.backing, index);
        }
        Ok(match self.image.chunk_digest(index) {
            Some(digest) => ChunkName::of([self.backing.read(index)?]) == digest,
            None => false,
        })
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
        Reader::new(&self.nova.plane, caller, Arc::clone(&self.image), priority)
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
        let has_first = |filler: &Self| {
            if filler.backing.has_chunk(0) || (filler.is_resumed && filler.matches_digest(0)?) {
                filler.backing.read(0).map(Some)
            } else {
                Ok(None)
            }
        };
        let chunk = match self.retry_disk_io(has_first).await {
            Some(chunk) => chunk,
            None => self.fetch(0, Priority::Boot).await?,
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
        if let Some(mask) = blocks
            && self.try_fill_blocks(index, mask).boxed().await
        {
            return Ok(());
        }
        loop {
            let cause = match self.fill_chunk(index, Priority::Boot).await {
                Err(LazyError::Denied(cause)) => cause,
                filled => return filled,
            };
            if matches!(self.record_denial(cause).await, LazyError::Gone) {
                return Err(LazyError::Gone);
            }
            sleep(DENIAL_RETRY_INTERVAL).await;
        }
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
        if self.backing.has_chunk(index) || self.reuse_chunk_already_on_disk(index).await {
            return Ok(());
        }
        let chunk = self.fetch(index, priority).await?;
        self.retry_disk_io(move |filler| filler.backing.write(index, &chunk))
            .await;
        Ok(())
    }

    /// Adds a chunk to the map if an earlier run has left it in the file. Returns true if it has.
    async fn reuse_chunk_already_on_disk(self: &Arc<Self>, index: u32) -> bool {
        let recover = move |filler: &Self| {
            let is_intact = !filler.backing.is_unwritten(index) && filler.matches_digest(index)?;
            if is_intact {
                filler.backing.set_chunk_state(index, ChunkState::Data)?;
            }
            Ok(is_intact)
        };
        self.is_resumed && self.retry_disk_io(recover).await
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
        let stored = qcow2::fetch_clusters(&translation.disk, index, &fetch).await?;
        let _core = if priority == Priority::Boot {
            None
        } else {
            self.pacer.acquire_background_core().await
        };
        let translate = move |translation: &Translation| match translation
            .disk
            .assemble_raw_chunk(index, &stored)
        {
            Ok(chunk) => translation.save_digest(index, &chunk).map(|()| Ok(chunk)),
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
