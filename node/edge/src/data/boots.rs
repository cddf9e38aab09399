//! Learns and prefetches boot sets, which are the chunks that a machine reads while it boots from an image. The edge
//! records what a client reads after it has read the first byte, merges that into the image's set ([`BootSet`]),
//! and shares the set through a Glimpse upstream. When the next boot starts, the set is fetched ahead of the client's
//! reads, and it stays pinned in the cache.
//!
//! Recording starts only with a read of the first byte, which every boot needs for a partition table or a header. A
//! running machine has that byte in its own cache, so its occasional reads cannot push real boots out of a set.

use std::{
    collections::{HashMap, HashSet, hash_map::Entry},
    net::IpAddr,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, overlapping_chunks};
use glimpse_protocol::{
    boot_set::{BootSet, MAX_BOOT_CHUNKS},
    reports::edge::BootSetStatus,
};
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{ChunkStream, EdgePlane, FetchMethod, Reader};
use crate::{
    caller::{self, CallerKey},
    upstream::Priority,
};

/// Minimum number of chunks in a boot. A client that reads fewer is only inspecting the image's header.
const MIN_BOOT_CHUNKS: usize = 3;

/// A client that reads fewer chunks than this is never classified as copying the image.
const MIN_COPY_CHUNKS: usize = 64;

/// How many chunks the reads of a sequential copy may be out of order.
const MAX_REORDER_CHUNKS: u32 = 32;

/// Maximum size in bytes of a boot set received from the upstream.
const MAX_BOOT_SET_BYTES: usize = 1 << 20;

/// How often finished boot recordings are added to the boot sets, and the pinned chunks in the cache are updated.
const LEARN_INTERVAL: Duration = Duration::from_millis(500);

/// The boots that are being recorded, and the images whose boot sets are pinned.
#[derive(Default)]
pub(crate) struct BootRecorder {
    recordings: Mutex<HashMap<(ImageId, IpAddr, CallerKey), BootRecording>>,
    pinned: Mutex<HashSet<ImageId>>,
    pins_are_current: AtomicBool,
}

struct BootRecording {
    started_at: Instant,
    reader: Reader,
    order: Vec<u32>,
    seen: HashSet<u32>,
}

impl BootRecording {
    /// Returns true if the reads look like a copy made with small ranges, such as by `qemu-img convert`: the client has
    /// read nearly all the data, or has only moved forwards.
    fn looks_like_full_copy(&self) -> bool {
        if self.order.len() < MIN_COPY_CHUNKS {
            return false;
        }
        let image = &self.reader.image;
        let has_data = |index: &u32| !image.is_zero_chunk(*index);
        let read = self.order.iter().copied().filter(has_data).count();
        let mut front = 0;
        let moves_forward = |index: &u32| {
            front = front.max(*index);
            front - index <= MAX_REORDER_CHUNKS
        };
        read * 10 >= (0..image.chunk_count()).filter(has_data).count() * 9
            || self.order.iter().all(moves_forward)
    }
}

impl BootRecorder {
    /// Schedules an update of which chunks are pinned in the cache. Call it when a boot set or a chunk's digest
    /// changes.
    pub(crate) fn invalidate_pins(&self) {
        self.pins_are_current.store(false, Ordering::Relaxed);
    }
}

impl Reader {
    /// Records a read by a machine that may be booting. A read of the first byte starts the recording and prefetches
    /// the boot set.
    pub fn record_boot_read(&self, bytes: Range<u64>) {
        let key = (self.image.id, self.caller.address, self.caller.key);
        let mut recordings = self.plane.boots.recordings.lock();
        let may_record = bytes.start == 0 && self.may_start_boot_recording(recordings.values());
        let boot = match recordings.entry(key) {
            Entry::Occupied(boot) => boot.into_mut(),
            Entry::Vacant(entry) if may_record => {
                glimpse_base::concurrency::spawn(
                    self.with_priority(Priority::Interactive)
                        .prefetch_boot_set_chunks(),
                );
                entry.insert(BootRecording {
                    started_at: Instant::now(),
                    reader: self.clone(),
                    order: Vec::new(),
                    seen: HashSet::new(),
                })
            }
            Entry::Vacant(_) => return,
        };
        if boot.order.len() <= MAX_BOOT_CHUNKS {
            let indexes = overlapping_chunks(&bytes).take(MAX_BOOT_CHUNKS + 1);
            boot.order
                .extend(indexes.filter(|index| boot.seen.insert(*index)));
        }
    }

    /// Returns true if there is room for another recording beside `running`. One project may use at most half of
    /// `edge.boot_sets.max_boots`.
    fn may_start_boot_recording<'r>(
        &self,
        running: impl ExactSizeIterator<Item = &'r BootRecording>,
    ) -> bool {
        let max_boots = self.plane.config.edge.boot_sets.max_boots;
        let total = running.len();
        let own = running.filter(|boot| boot.reader.caller.shares_limits_with(&self.caller));
        total < max_boots && own.count() < max_boots.div_ceil(2)
    }

    async fn prefetch_boot_set_chunks(self) {
        // Include cached chunks too, because they may have to be read from disk and verified.
        let mut run = ChunkStream::new(self.clone(), self.fetch_boot_set_indexes().await);
        while let Ok(Some(_)) = run.next_with_retry_timeout(Duration::ZERO).await {}
        self.plane.boots.invalidate_pins();
    }

    /// Updates which boot sets are pinned in the cache. Returns true if this image's set fits in `cache.pinned_size`.
    pub(crate) async fn pin_boot_set(&self) -> bool {
        let plane = Arc::clone(&self.plane);
        let id = self.image.id;
        let pinned = glimpse_base::concurrency::spawn_blocking(move || {
            pin_boot_sets(&plane);
            plane.boots.pinned.lock().contains(&id)
        });
        pinned.await.unwrap_or(false)
    }

    /// Returns the chunks of the image's boot set: the upstream's set if it has one, otherwise this edge's own.
    pub async fn fetch_boot_set_indexes(&self) -> Vec<u32> {
        tokio::join!(
            self.sync_boot_set(None),
            self.select_delta_base_for_boot_set()
        );
        self.image.boot_set.lock().chunks()
    }

    /// Sends the upstream the chunk indexes of one recorded `boot`, if given. Then replaces this edge's boot set of the
    /// image with the upstream's, if the upstream has one.
    async fn sync_boot_set(&self, boot: Option<Vec<u32>>) {
        if self.image.fetch_method() != FetchMethod::Chunks {
            return;
        }
        let path = format!("/v2/images/{}/glimpse/v1/bootset", self.image.id);
        let make = || match &boot {
            None => self.caller.build_authenticated_request(Method::GET, &path),
            Some(boot) => {
                let request = self.caller.build_authenticated_request(Method::POST, &path);
                caller::with_json_body(request, &json!({ "chunks": boot }))
            }
        };
        let body = self.plane.upstream.get(make, MAX_BOOT_SET_BYTES).await;
        let received = serde_json::from_slice::<BootSet>(&body.unwrap_or_default());
        let mut set = BootSet::default();
        for boot in received.unwrap_or_default().boots {
            set.add(boot, self.image.chunk_count());
        }
        if !set.boots.is_empty()
            && std::mem::replace(&mut *self.image.boot_set.lock(), set.clone()) != set
        {
            self.image.mark_dirty();
            self.plane.boots.invalidate_pins();
        }
    }
}

/// Periodically adds finished boot recordings to the boot sets and pins their chunks, for as long as the edge runs.
pub(crate) async fn learn_boot_sets_periodically(plane: Arc<EdgePlane>) {
    loop {
        merge_recordings_into_boot_sets(&plane, false).await;
        tokio::time::sleep(LEARN_INTERVAL).await;
    }
}

/// Ends the boot recordings that are older than `edge.boot_sets.window`, or all of them if `all` is true, and adds each
/// to its image's boot set unless it looks like a copy or a header check. Returns the number of boots added.
pub(crate) async fn merge_recordings_into_boot_sets(plane: &Arc<EdgePlane>, all: bool) -> usize {
    let window = plane.config.edge.boot_sets.window;
    let is_over = |_: &_, boot: &mut BootRecording| all || boot.started_at.elapsed() >= window;
    let recordings = &plane.boots.recordings;
    let mut ended: Vec<_> = recordings.lock().extract_if(is_over).collect();
    ended.retain(|(_, boot)| {
        let (image, count) = (&boot.reader.image, boot.reader.image.chunk_count());
        let is_boot = !window.is_zero()
            && boot.order.len() >= MIN_BOOT_CHUNKS
            && !boot.looks_like_full_copy();
        is_boot && image.boot_set.lock().add(boot.order.clone(), count)
    });
    let learned = ended.len();
    for (_, BootRecording { reader, order, .. }) in ended {
        reader.image.mark_dirty();
        plane.boots.invalidate_pins();
        reader.sync_boot_set(Some(order)).await;
    }
    if !plane.boots.pins_are_current.swap(true, Ordering::Relaxed) {
        let plane = Arc::clone(plane);
        drop(glimpse_base::concurrency::spawn_blocking(move || pin_boot_sets(&plane)).await);
    }
    learned
}

/// Pins the boot sets of the most recently used images, up to `cache.pinned_size`.
fn pin_boot_sets(plane: &EdgePlane) {
    let max_chunks = (plane.config.cache.max_pinned_bytes() / u64::from(CHUNK_SIZE)) as usize;
    // Hold the lock throughout, so that a concurrent call cannot overwrite newer pins with older ones.
    let mut names = HashSet::new();
    let mut pinned = plane.boots.pinned.lock();
    pinned.clear();
    for image in plane.images.all() {
        let chunks = image.boot_set.lock().chunks();
        let more: HashSet<_> = chunks
            .iter()
            .filter_map(|index| image.chunk_digest(*index))
            .filter(|name| !names.contains(name))
            .collect();
        if !chunks.is_empty() && names.len() + more.len() <= max_chunks {
            names.extend(more);
            pinned.insert(image.id);
        }
    }
    plane.cache.pin(names);
}

/// Returns a JSON description of each boot that is being recorded, newest first.
pub(crate) fn list_boot_recordings(plane: &EdgePlane) -> Vec<Value> {
    let recordings = plane.boots.recordings.lock();
    let mut boots = Vec::from_iter(recordings.iter());
    boots.sort_by_key(|(_, boot)| std::cmp::Reverse(boot.started_at));
    let rows = boots.into_iter().map(|((image, client, _), boot)| {
        json!({
            "image": image.to_string(),
            "client": client.to_string(),
            "seconds": boot.started_at.elapsed().as_secs(),
            "chunks": boot.order.len(),
        })
    });
    rows.collect()
}

/// Describes each boot set for operators.
pub(crate) fn list_boot_sets(plane: &EdgePlane) -> Vec<BootSetStatus> {
    let pinned = plane.boots.pinned.lock().clone();
    let listed = plane.images.all().into_iter().filter_map(|image| {
        let set = Some(image.boot_set.lock().clone()).filter(|set| !set.boots.is_empty())?;
        let chunks = set.chunks();
        let cached = plane.count_cached_chunks(&image, chunks.iter().copied());
        Some(BootSetStatus {
            image: image.id.to_string(),
            boots: set.boots.len(),
            chunks,
            held: cached,
            pinned: pinned.contains(&image.id),
        })
    });
    listed.collect()
}
