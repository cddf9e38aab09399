//! Receives an image as block deltas against an older image in the cache, the base image.
//!
//! Before it fetches chunks, the edge chooses a base image and asks the upstream whether deltas against it are
//! worthwhile. Downloads and prefetches wait for the answer, and a boot set waits briefly. They wait before they start a
//! shared fetch, so a machine's read never does. A chunk that cannot be rebuilt is fetched whole.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_base::concurrency::spawn_blocking;
use glimpse_protocol::{
    batch::{self, DeltaError},
    delta_base::{self, BaseOffer, MAX_INDEX_WAIT, MIN_NEW_CHUNKS},
};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{EdgePlane, FetchMethod, Image, Reader, batches::ChunkFrame};
use crate::{caller::CallerKey, upstream::Priority};

/// How long the choice of a base image, or the decision to use none, applies.
const CHOICE_TTL: Duration = Duration::from_secs(300);

/// Maximum number of callers for which a base image is chosen within [`CHOICE_TTL`].
const MAX_CHOOSERS: usize = 16;

/// Maximum number of related images that are checked for cached chunks.
const MAX_CANDIDATES: usize = 8;

/// How long the edge waits for the upstream's answer about a base image.
const ANSWER_TIMEOUT: Duration = MAX_INDEX_WAIT.saturating_add(Duration::from_secs(5));

/// How long a boot set waits for that answer. A longer wait would cost the machine more than whole chunks do.
const BOOT_SET_WAIT: Duration = Duration::from_secs(2);

/// How long a rebuild waits in total for the cached chunks of the base image.
const BASE_READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The base image against which one image is fetched.
#[derive(Default)]
pub(super) struct DeltaState {
    /// The choices of the last [`CHOICE_TTL`], oldest first.
    choices: Mutex<Vec<Choice>>,
    offer: Mutex<Option<Arc<BaseOffer>>>,
}

/// One attempt to find a base image, made with the credentials of one caller.
struct Choice {
    caller: CallerKey,
    began: Instant,
    /// Cancelled when the attempt has ended.
    ended: CancellationToken,
}

impl DeltaState {
    /// Returns the offer to send with chunk requests, if the upstream has accepted a base image.
    pub(super) fn offer(&self) -> Option<Arc<BaseOffer>> {
        self.offer.lock().clone()
    }

    /// Stops sending `offer`. Returns false if it has already been withdrawn or replaced.
    fn clear_offer(&self, offer: &Arc<BaseOffer>) -> bool {
        let mut current = self.offer.lock();
        current
            .take_if(|current| Arc::ptr_eq(current, offer))
            .is_some()
    }
}

impl Reader {
    /// Starts choosing a base image unless that was done recently. A download or prefetch waits for the result, except
    /// for the image's first chunk, so that its response can begin.
    pub(super) async fn select_delta_base(&self, index: u32) {
        if !self.may_use_deltas() {
            return;
        }
        let ended = self.start_delta_base_selection();
        if self.priority >= Priority::Bulk && index > 0 {
            ended.cancelled().await;
        }
    }

    /// Starts choosing a base image, and waits briefly for the result. Returns at once if the edge has no base to offer.
    ///
    /// A boot calls this at its first read even if that chunk is cached, as a snapshot's first chunk often is.
    pub(super) async fn select_delta_base_for_boot_set(&self) {
        if self.may_use_deltas() && !self.plane.upstream.is_offline() {
            let ended = self.start_delta_base_selection();
            let _ = timeout(BOOT_SET_WAIT, ended.cancelled()).await;
        }
    }

    fn may_use_deltas(&self) -> bool {
        self.plane.config.edge.link.delta
            && self.image.fetch_method() == FetchMethod::Chunks
            && (self.image.chunk_count() as usize) >= MIN_NEW_CHUNKS
    }

    fn start_delta_base_selection(&self) -> CancellationToken {
        let delta = &self.image.delta;
        let caller = self.caller.key;
        let mut choices = delta.choices.lock();
        choices.retain(|choice| choice.began.elapsed() < CHOICE_TTL);
        // A refusal may only mean that its caller may not download the base, so another caller asks again.
        if let Some(last) = choices.last()
            && (!last.ended.is_cancelled()
                || delta.offer.lock().is_some()
                || choices.len() >= MAX_CHOOSERS
                || choices.iter().any(|choice| choice.caller == caller))
        {
            return last.ended.clone();
        }
        let ended = CancellationToken::new();
        choices.push(Choice {
            caller,
            began: Instant::now(),
            ended: ended.clone(),
        });
        let candidates = self.rank_delta_base_candidates();
        let guard = ended.clone().drop_guard();
        if !candidates.is_empty() {
            let reader = self.clone();
            glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(async move {
                let _guard = guard;
                let offer = reader.negotiate_delta_base(candidates).await;
                *reader.image.delta.offer.lock() = offer;
            }));
        }
        ended
    }

    /// Returns the known images that may be this image's predecessor, best first.
    fn rank_delta_base_candidates(&self) -> Vec<Arc<Image>> {
        let images = &self.plane.images;
        let mut others =
            Vec::from_iter(images.all().iter().map(|other| (other.id, other.lineage())));
        others.retain(|(id, _)| *id != self.image.id);
        let ranked = self
            .image
            .lineage()
            .rank_bases(others.iter().map(|(id, lineage)| (*id, lineage)));
        let known = ranked.into_iter().filter_map(|id| images.get_by_id(id));
        known.take(MAX_CANDIDATES).collect()
    }

    /// Offers the first candidate that has enough cached chunks to the upstream. Returns the offer if it is accepted.
    async fn negotiate_delta_base(&self, candidates: Vec<Arc<Image>>) -> Option<Arc<BaseOffer>> {
        let plane = Arc::clone(&self.plane);
        let image = Arc::clone(&self.image);
        let first_held = move || {
            // The upstream should not index a base for an image that needs no fetch.
            if (0..image.chunk_count()).all(|index| plane.is_cached(&image, index)) {
                return None;
            }
            candidates
                .iter()
                .find_map(|base| build_delta_base_offer(&plane, base))
        };
        let offer = spawn_blocking(first_held).await.ok()??;
        let query = offer.to_string();
        let request = self.plane.upstream.request(|| self.chunk_request(&query));
        let response = timeout(ANSWER_TIMEOUT, request).await.ok()?.ok()?;
        delta_base::is_accepted(response.headers()).then_some(offer)
    }

    /// Rebuilds and verifies the chunk at `index` from a frame with a block delta. Returns `None` if the chunk has to
    /// be fetched whole.
    pub(super) async fn rebuild_chunk_from_delta(
        &self,
        index: u32,
        frame: ChunkFrame,
    ) -> Option<Bytes> {
        let offer = frame.offer?;
        let mut to_offer_again = None;
        if let Some(base) = self.plane.images.get_by_id(offer.image) {
            match self.apply_delta_to_base(&base, index, frame.bytes).await {
                Ok(chunk) => return Some(chunk),
                Err(RebuildError::Evicted) => to_offer_again = Some(base),
                Err(RebuildError::Invalid) => {}
            }
        }
        tracing::debug!(image.id = %self.image.id, chunk = index, "cannot rebuild a chunk from its delta");
        self.plane.transfer_metrics.delta_fallbacks.inc();
        if self.image.delta.clear_offer(&offer)
            && let Some(base) = to_offer_again
        {
            // Look up the remaining chunks in the background, because a boot may be waiting for this one.
            let plane = Arc::clone(&self.plane);
            let image = Arc::clone(&self.image);
            spawn_blocking(move || {
                let remaining = build_delta_base_offer(&plane, &base);
                *image.delta.offer.lock() = remaining;
            });
        }
        None
    }

    async fn apply_delta_to_base(
        &self,
        base: &Image,
        index: u32,
        frame: Bytes,
    ) -> Result<Bytes, RebuildError> {
        let digest = self
            .image
            .chunk_digest(index)
            .ok_or(RebuildError::Invalid)?;
        let len = self.image.chunk_len(index);
        let deadline = Instant::now() + BASE_READ_TIMEOUT;
        let read_base = move |source: u32| async move {
            let name = base.chunk_digest(source).ok_or(RebuildError::Invalid)?;
            let read = self.plane.cached_chunk(name, base.chunk_len(source));
            let chunk = timeout_at(deadline, read).await.ok().flatten();
            chunk.ok_or(RebuildError::Evicted)
        };
        let rebuilt = batch::rebuild(frame, index, len, digest, read_base).await;
        let (chunk, reused) = rebuilt.map_err(|error| match error {
            DeltaError::Base(cause) => cause,
            DeltaError::Malformed | DeltaError::Mismatch => RebuildError::Invalid,
        })?;
        self.plane.transfer_metrics.delta_reused.inc_by(reused);
        Ok(chunk)
    }
}

/// The reason why a chunk could not be rebuilt from its delta.
enum RebuildError {
    /// A chunk of the base image has left the cache since it was offered.
    Evicted,
    /// The delta is malformed, or its result does not match the chunk's digest.
    Invalid,
}

/// Returns an offer of the cached chunks of `base`, or `None` if there are too few. Looks up every chunk of the image.
fn build_delta_base_offer(plane: &EdgePlane, base: &Image) -> Option<Arc<BaseOffer>> {
    // Chunks of zeros count as held, so that they do not split the ranges.
    let is_held = |index: &u32| plane.is_cached(base, *index);
    let held = Vec::from_iter((0..base.chunk_count()).filter(is_held));
    let with_data = held.iter().filter(|index| !base.is_zero_chunk(**index));
    (with_data.count() >= MIN_NEW_CHUNKS).then(|| Arc::new(BaseOffer::partial(base.id, &held)))
}
