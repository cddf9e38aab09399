//! Learns and prefetches boot sets, which are the ranges that a machine reads while it boots from an image. The edge
//! records what a client reads after it has read the first byte, reports that to a Glimpse upstream while the boot runs,
//! and finally adds it to the image's set ([`BootSet`]). When the next boot starts, the set is fetched ahead of the
//! client's reads, and its chunks stay pinned in the cache.
//!
//! Recording starts only with a read of the first byte, which every boot needs for a partition table or a header. A
//! running machine has that byte in its own cache, so its occasional reads cannot push real boots out of a set.

mod recording;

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
use glimpse_cache::CHUNK_SIZE;
use glimpse_protocol::{
    boot_set::{Answer, Boot, BootSet, RANGES_QUERY, Report},
    reports::edge::BootSetStatus,
};
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::recording::BootRecording;
use super::{ChunkStream, EdgePlane, FetchMethod, Reader};
use crate::{
    caller::{self, CallerKey},
    upstream::Priority,
};

/// Maximum size in bytes of a boot set received from the upstream.
const MAX_BOOT_SET_BYTES: usize = 2 << 20;

/// This many chunks of a boot set are prefetched even if `cache.pinned_size` holds fewer.
const MIN_PREFETCH_LIMIT: usize = 1024;

/// How often the recordings are checked for a due report or their end, and the pinned chunks are updated.
const LEARN_INTERVAL: Duration = Duration::from_millis(500);

/// Clients with the same address and token share a recording.
type RecordingKey = (ImageId, IpAddr, CallerKey);

/// The boots that are being recorded, and the images whose boot sets are pinned.
#[derive(Default)]
pub(crate) struct BootRecorder {
    recordings: Mutex<HashMap<RecordingKey, BootRecording>>,
    pinned: Mutex<HashSet<ImageId>>,
    pins_are_current: AtomicBool,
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
        if self.record_read(bytes) {
            let reader = self.with_priority(Priority::Interactive);
            glimpse_base::concurrency::spawn(reader.prefetch_boot_set_chunks());
        }
    }

    /// Records a read of a lazy image, which fetches its boot set itself. A read of the first byte starts the recording.
    pub fn record_lazy_read(&self, bytes: Range<u64>) {
        self.record_read(bytes);
    }

    /// Returns true if this client's reads of the image are being recorded.
    pub fn is_recording_boot(&self) -> bool {
        let recordings = self.plane.boots.recordings.lock();
        recordings.contains_key(&self.recording_key())
    }

    /// Returns true if the read has started a recording.
    fn record_read(&self, bytes: Range<u64>) -> bool {
        let mut recordings = self.plane.boots.recordings.lock();
        let may_record = bytes.start == 0 && self.may_start_boot_recording(recordings.values());
        match recordings.entry(self.recording_key()) {
            Entry::Occupied(boot) => {
                boot.into_mut().add(bytes);
                false
            }
            Entry::Vacant(entry) if may_record => {
                entry.insert(BootRecording::new(self.clone())).add(bytes);
                true
            }
            Entry::Vacant(_) => false,
        }
    }

    fn recording_key(&self) -> RecordingKey {
        (self.image.id, self.caller.address, self.caller.key)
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
        let mut chunks = self.fetch_expected_reads().await.chunks();
        // The end of a long boot must not push its beginning out of the cache.
        chunks.truncate(max_pinned_chunks(&self.plane).max(MIN_PREFETCH_LIMIT));

        let mut run = ChunkStream::new(self.clone(), chunks);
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

    /// Returns the ranges of the image's data that a boot is expected to read, in the order of first use. They are the
    /// image's own boot set or an inherited one.
    pub async fn fetch_boot_set(&self) -> Vec<Range<u64>> {
        let expected = self.fetch_expected_reads().await;
        expected.byte_ranges(self.image.size())
    }

    /// Returns the chunks that the image's own finished boots have read, which are the ones that can be pinned.
    pub(crate) async fn fetch_learned_boot_chunks(&self, is_admin: bool) -> Vec<u32> {
        let answer = self.fetch_upstream_boots().await;
        // The edge's own set may come from any project, but a Glimpse upstream shows a tenant only its own boots.
        if !is_admin && self.image.fetch_method() == FetchMethod::Chunks {
            return answer.set.chunks();
        }
        self.image.boot_set.lock().chunks()
    }

    async fn fetch_expected_reads(&self) -> Boot {
        let answer = self.fetch_upstream_boots().await;
        let set = self.image.boot_set.lock().clone();
        set.merged_with(&answer.provisional)
    }

    async fn fetch_upstream_boots(&self) -> Answer {
        let (answer, ()) = tokio::join!(
            self.sync_boot_set(None),
            self.select_delta_base_for_boot_set()
        );
        answer
    }

    /// Sends the upstream a report, if given. Then replaces this edge's finished boots of the image with the upstream's,
    /// if the answer has any. A failure gives an empty answer.
    async fn sync_boot_set(&self, report: Option<Report>) -> Answer {
        if self.image.fetch_method() != FetchMethod::Chunks {
            return Answer::default();
        }
        let id = self.image.id;
        let path = format!("/v2/images/{id}/glimpse/v1/bootset?{RANGES_QUERY}");
        let make = || match &report {
            None => self.caller.build_authenticated_request(Method::GET, &path),
            Some(report) => {
                let request = self.caller.build_authenticated_request(Method::POST, &path);
                caller::with_json_body(request, &json!(report))
            }
        };
        let body = self.plane.upstream.get(make, MAX_BOOT_SET_BYTES).await;
        let mut answer: Answer =
            serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();

        let count = self.image.chunk_count();
        if !answer.provisional.is_within(count) {
            answer.provisional = Boot::default();
        }
        let mut set = BootSet::default();
        for chunks in &answer.set.boots {
            set.add_chunks(chunks, count);
        }
        for boot in &answer.set.exact {
            set.add(boot.clone(), count);
        }
        if set.boot_count() > 0
            && std::mem::replace(&mut *self.image.boot_set.lock(), set.clone()) != set
        {
            self.image.mark_dirty();
            self.plane.boots.invalidate_pins();
        }
        answer.set = set;
        answer
    }
}

/// Periodically reports running boots, adds finished ones to the boot sets and pins their chunks, for as long as the edge
/// runs.
pub(crate) async fn learn_boot_sets_periodically(plane: Arc<EdgePlane>) {
    loop {
        merge_recordings_into_boot_sets(&plane, false).await;
        report_running_boots(&plane).await;
        tokio::time::sleep(LEARN_INTERVAL).await;
    }
}

async fn report_running_boots(plane: &EdgePlane) {
    let recordings = &plane.boots.recordings;
    let mut due = Vec::new();
    for boot in recordings.lock().values_mut() {
        if let Some(report) = boot.take_due_report() {
            due.push((boot.reader.clone(), report));
        }
    }

    for (reader, report) in due {
        let answer = reader.sync_boot_set(Some(report)).await;
        if let Some(boot) = recordings.lock().get_mut(&reader.recording_key()) {
            boot.is_ignored = !answer.is_stored;
        }
    }
}

/// Ends the boot recordings that are over, or all of them if `all` is true, and adds each to its image's boot set unless
/// it looks like a copy or a header check. Returns the number of boots added.
pub(crate) async fn merge_recordings_into_boot_sets(plane: &Arc<EdgePlane>, all: bool) -> usize {
    let window = plane.config.edge.boot_sets.window;
    let is_over = |_: &_, boot: &mut BootRecording| all || boot.is_over(window);
    let recordings = &plane.boots.recordings;
    let ended: Vec<_> = recordings.lock().extract_if(is_over).collect();

    let mut learned = 0;
    let mut reports = Vec::new();
    for (_, mut boot) in ended {
        let Some(report) = boot.take_final_report() else {
            continue;
        };
        let (image, ranges) = (&boot.reader.image, report.ranges.clone());
        if image.boot_set.lock().add(ranges, image.chunk_count()) {
            learned += 1;
            image.mark_dirty();
            plane.boots.invalidate_pins();
        }
        reports.push((boot.reader, report));
    }
    for (reader, report) in reports {
        reader.sync_boot_set(Some(report)).await;
    }

    if !plane.boots.pins_are_current.swap(true, Ordering::Relaxed) {
        let plane = Arc::clone(plane);
        drop(glimpse_base::concurrency::spawn_blocking(move || pin_boot_sets(&plane)).await);
    }
    learned
}

fn max_pinned_chunks(plane: &EdgePlane) -> usize {
    (plane.config.cache.max_pinned_bytes() / u64::from(CHUNK_SIZE)) as usize
}

/// Pins the boot sets of the most recently used images, up to `cache.pinned_size`.
fn pin_boot_sets(plane: &EdgePlane) {
    let max_chunks = max_pinned_chunks(plane);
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
            "chunks": boot.chunk_count(),
        })
    });
    rows.collect()
}

/// Describes each boot set for operators.
pub(crate) fn list_boot_sets(plane: &EdgePlane) -> Vec<BootSetStatus> {
    let pinned = plane.boots.pinned.lock().clone();
    let listed = plane.images.all().into_iter().filter_map(|image| {
        let set = Some(image.boot_set.lock().clone()).filter(|set| set.boot_count() > 0)?;
        let chunks = set.chunks();
        let cached = plane.count_cached_chunks(&image, chunks.iter().copied());
        Some(BootSetStatus {
            image: image.id.to_string(),
            boots: set.boot_count(),
            chunks,
            held: cached,
            pinned: pinned.contains(&image.id),
        })
    });
    listed.collect()
}
