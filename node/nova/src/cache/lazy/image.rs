//! One lazy image from its offer to its removal.
//!
//! The first open starts a task that authorizes the image, checks its format, gets a hold on it, reserves its disk
//! space and then completes it. Every step can be repeated, so the task simply starts again after a crash.

mod files;

use std::{
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::FutureExt as _;
use glimpse_cache::CHUNK_SIZE;
use glimpse_client::hold::{Hold, Holder};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

pub(super) use self::files::SavedState;
use self::files::Stage;
use super::{
    OfferError,
    error::LazyError,
    filler::{DENIAL_RETRY_INTERVAL, Filler, retry_disk_io_until_success},
    hold,
    pacing::Pacer,
    waits::Waits,
};
use crate::{
    cache::{Nova, blocking},
    mount::layout::ImageName,
};

/// What all lazy images share.
pub(super) struct Shared {
    pub(super) nova: Arc<Nova>,
    pub(super) pacer: Arc<Pacer>,
    /// Held from the check of the free space to the reservation, so that two images cannot both count on it.
    pub(super) reserving: Mutex<()>,
    pub(super) waits: Waits,
    pub(super) stopping: CancellationToken,
}

/// What the image's task is doing in this run of the edge. `Stage` is the part of it that survives a restart.
#[derive(Clone)]
enum Phase {
    Idle,
    /// The image is being authorized, checked and given its disk space. Opens wait.
    Starting,
    Filling(Arc<Filler>),
    Complete,
    /// If an image that has been used is denied, its task keeps trying.
    Refused(LazyError),
}

/// How far a lazy image has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LazyState {
    Offered,
    Filling,
    Complete,
    Refused,
}

/// A lazy image's progress, which each update of Nova's cache reads.
#[derive(Debug, Clone)]
pub(crate) struct LazyStatus {
    pub(crate) state: LazyState,
    pub(crate) size: u64,
    /// The bytes that can be read without the edge, including chunks of zeros.
    pub(crate) present_bytes: u64,
    /// How long the upstream still holds an image that is being filled, which is zero if it does not.
    pub(crate) held_for: Option<Duration>,
    /// Why the edge cannot complete the image.
    pub(crate) reason: Option<String>,
}

/// An image that has a backing file.
pub(super) struct LazyImage {
    pub(super) name: ImageName,
    pub(super) shared: Arc<Shared>,
    saved: Mutex<SavedState>,
    phase: watch::Sender<Phase>,
    is_offered: AtomicBool,
    /// Held while the image's files are changed, so that a task that was just stopped cannot bring one back.
    is_removed: Mutex<bool>,
    has_logged_cleanup_failure: AtomicBool,
    /// When the edge next tries to replace the link with the complete file.
    replace_at: Mutex<Instant>,
    pub(super) holder: OnceLock<Arc<Holder>>,
    pub(super) has_logged_missing_hold: AtomicBool,
    /// When this run of the edge last got a hold that guests can rely on.
    pub(super) held_at: Mutex<Option<Instant>>,
    pub(super) stopping: CancellationToken,
}

impl LazyImage {
    fn new(shared: &Arc<Shared>, name: ImageName, saved: SavedState) -> Arc<Self> {
        Arc::new(Self {
            name,
            shared: Arc::clone(shared),
            saved: Mutex::new(saved),
            phase: watch::Sender::new(Phase::Idle),
            is_offered: true.into(),
            is_removed: Mutex::new(false),
            has_logged_cleanup_failure: false.into(),
            replace_at: Mutex::new(Instant::now()),
            holder: OnceLock::new(),
            has_logged_missing_hold: false.into(),
            held_at: Mutex::default(),
            stopping: shared.stopping.child_token(),
        })
    }

    pub(super) fn size(&self) -> u64 {
        self.saved.lock().size
    }

    pub(super) fn saved_hold(&self) -> Option<Hold> {
        self.saved.lock().hold.clone()
    }

    fn stage(&self) -> Stage {
        self.saved.lock().stage
    }

    fn phase(&self) -> Phase {
        self.phase.borrow().clone()
    }

    /// Returns true if the image has been used, and so has its disk space.
    pub(super) fn has_reserved_disk_space(&self) -> bool {
        self.stage() != Stage::Offered
    }

    /// Returns true if the image's link and files are to be removed, because it is no longer offered or was refused.
    pub(super) fn is_withdrawn(&self) -> bool {
        let is_useless = match self.phase() {
            // After a denial, a file that guests have used may still hold all that they need.
            Phase::Refused(LazyError::Denied(_) | LazyError::Gone) => {
                !self.has_reserved_disk_space()
            }
            Phase::Refused(_) => true,
            Phase::Idle | Phase::Starting | Phase::Filling(_) | Phase::Complete => false,
        };
        is_useless || !self.is_offered.load(Ordering::Relaxed)
    }

    pub(super) fn has_bad_data(&self) -> bool {
        matches!(self.phase(), Phase::Refused(LazyError::BadData(_)))
    }

    pub(super) fn withdraw(&self) {
        self.is_offered.store(false, Ordering::Relaxed);
    }

    /// Undoes a withdrawal, unless the edge cannot complete the image.
    pub(super) fn cancel_withdrawal(&self) -> Result<(), OfferError> {
        if let Some(reason) = self.refusal_reason() {
            return Err(reason);
        }
        self.is_offered.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns why the edge cannot complete the image, if it cannot.
    pub(super) fn failure(&self) -> Option<LazyError> {
        match self.phase() {
            Phase::Refused(cause) => Some(cause),
            Phase::Filling(filler) => filler.denial.lock().clone(),
            Phase::Idle | Phase::Starting | Phase::Complete => None,
        }
    }

    /// Returns [`Self::failure`] as the reason for not offering the image.
    pub(super) fn refusal_reason(&self) -> Option<OfferError> {
        match self.failure() {
            Some(LazyError::NoSpace) => Some(OfferError::NoSpace),
            failure => failure.map(|cause| OfferError::Refused(cause.to_string())),
        }
    }

    pub(super) fn status(&self) -> LazyStatus {
        let size = self.size();
        let (state, missing_bytes, held_for) = match self.phase() {
            Phase::Idle => (LazyState::Offered, size, None),
            Phase::Starting => (LazyState::Filling, size, None),
            Phase::Filling(filler) => {
                let missing = filler.backing.missing_count() as u64 * u64::from(CHUNK_SIZE);
                (
                    LazyState::Filling,
                    missing,
                    Some(filler.remaining_hold_time()),
                )
            }
            Phase::Complete => (LazyState::Complete, 0, None),
            Phase::Refused(_) => (LazyState::Refused, size, None),
        };
        LazyStatus {
            held_for,
            state,
            size,
            present_bytes: size.saturating_sub(missing_bytes),
            reason: self.refusal_reason().map(|cause| cause.to_string()),
        }
    }

    /// Goes on with what an earlier run has left undone.
    pub(super) fn resume(self: &Arc<Self>) {
        if matches!(self.phase(), Phase::Complete) {
            self.release_hold();
        } else if self.has_reserved_disk_space() {
            self.start_fill_task();
        }
    }

    /// Waits until the image's chunks can be served. Returns `None` for a complete image, which needs no filler.
    pub(super) async fn wait_until_readable(
        self: &Arc<Self>,
    ) -> Result<Option<Arc<Filler>>, LazyError> {
        if self.is_withdrawn()
            && matches!(self.phase(), Phase::Idle)
            && !self.has_reserved_disk_space()
        {
            return Err(LazyError::Withdrawn);
        }
        self.start_fill_task();
        let mut changes = self.phase.subscribe();
        loop {
            let phase = changes.borrow_and_update().clone();
            match phase {
                Phase::Filling(filler) => return Ok(Some(filler)),
                Phase::Complete => return Ok(None),
                // A refusal would fail the reads of running guests.
                Phase::Refused(LazyError::Denied(_)) if self.has_reserved_disk_space() => {}
                Phase::Refused(cause) => return Err(cause),
                Phase::Idle | Phase::Starting => {}
            }
            changes.changed().await.or(Err(LazyError::Withdrawn))?;
        }
    }

    /// Starts the image's task, unless that has been done.
    fn start_fill_task(self: &Arc<Self>) {
        let starts = self.phase.send_if_modified(|phase| {
            let starts = matches!(phase, Phase::Idle);
            if starts {
                *phase = Phase::Starting;
            }
            starts
        });
        if starts {
            let image = Arc::clone(self);
            glimpse_base::concurrency::spawn(async move {
                image
                    .stopping
                    .run_until_cancelled(image.run_fill_task())
                    .await
            });
        }
    }

    async fn run_fill_task(self: &Arc<Self>) {
        loop {
            let denial = match self.fill_to_completion().boxed().await {
                Ok(()) => return,
                Err(LazyError::Denied(denial)) if self.has_reserved_disk_space() => denial,
                Err(cause) => return self.mark_refused(cause),
            };
            self.mark_refused(hold::classify_denial(&self.shared.nova, self.name.id, denial).await);
            sleep(DENIAL_RETRY_INTERVAL).await;
        }
    }

    async fn fill_to_completion(self: &Arc<Self>) -> Result<(), LazyError> {
        let (backing, translation_file) = self.retry_disk_io(Self::open_files).await?;
        let is_resumed = self.has_reserved_disk_space();
        let saved = self.saved.lock().clone();
        let source = ImageName {
            id: self.name.id,
            tag: saved.source_tag.unwrap_or(self.name.tag),
        };
        let filler =
            Filler::open(self, source, backing, translation_file, is_resumed, &saved).await?;
        if saved.image.is_none() && filler.image.manifest().is_some() {
            let (image, source) = (Arc::clone(self), Arc::clone(&filler.image));
            // A full disk must not stop a guest whose space is reserved. The next save includes the digests.
            drop(blocking(move || image.save_digests(&source)).await);
        }

        // The first open also waits for the hold, so that no guest depends on an image that is not held yet.
        let first_hold = async {
            if is_resumed {
                Ok(Some(Duration::ZERO))
            } else {
                self.require_hold_for_first_open(&filler.image).await
            }
        };
        let (first_chunk, renewal) =
            tokio::join!(filler.check_format(&saved.disk_format), first_hold);
        let (first_chunk, renewal) = (first_chunk?, renewal?);

        if !is_resumed {
            let filler = Arc::clone(&filler);
            self.retry_disk_io(move |image| image.reserve_disk_space(&filler))
                .await?;
        }
        filler.store_first_and_zero_chunks(first_chunk).await;
        self.phase.send_replace(Phase::Filling(Arc::clone(&filler)));

        tokio::select! {
            completed = filler.fill_and_verify() => completed?,
            cause = filler.bad_data.wait() => return Err(cause.clone()),
            never = self.renew_hold_periodically(&filler, renewal) => match never {},
        }

        self.retry_disk_io(|image| image.save_stage(Stage::Complete))
            .await;
        self.retry_disk_io(Self::remove_translation_file).await;
        self.phase.send_replace(Phase::Complete);
        self.release_hold();
        tracing::info!(image.id = %self.name.id, "completed a lazy image");
        Ok(())
    }

    pub(super) async fn retry_disk_io<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl Fn(&Self) -> io::Result<T> + Send + Sync + 'static,
    ) -> T {
        retry_disk_io_until_success(self.name.id, Arc::clone(self), work).await
    }

    fn mark_refused(&self, cause: LazyError) {
        if !matches!(self.phase(), Phase::Refused(_)) {
            tracing::warn!(image.id = %self.name.id, %cause, "cannot supply a lazy image");
        }
        self.phase.send_replace(Phase::Refused(cause));
    }
}
