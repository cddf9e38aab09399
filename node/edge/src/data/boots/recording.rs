//! One boot that is being recorded: whether it is a boot at all, when it is reported, and when it ends.

use std::{ops::Range, time::Duration};

use glimpse_cache::CHUNK_SIZE;
use glimpse_protocol::boot_set::{Boot, Recording, Report};
use tokio::time::Instant;

use crate::data::{Image, Reader};

/// Minimum number of chunks in a boot. A client that reads fewer is only inspecting the image's header.
const MIN_BOOT_CHUNKS: usize = 3;

/// A client that reads fewer chunks than this is never classified as copying the image.
const MIN_COPY_CHUNKS: usize = 64;

/// How many chunks the reads of a sequential copy may be out of order.
const MAX_REORDER_CHUNKS: u32 = 32;

/// A copy with several streams reads at least this many chunks, in runs of at least this average length.
const MIN_PARALLEL_COPY_CHUNKS: usize = 1024;
const MIN_COPY_RUN_CHUNKS: usize = 64;

/// The time until the first report. Later ones wait for half of the boot's age.
const MIN_REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// A machine that has read nothing new for this long has probably started, so its boot is reported early.
const SILENCE: Duration = Duration::from_secs(1);

/// A machine that keeps reading new data is recorded for up to this many times `edge.boot_sets.window`.
const MAX_WINDOWS: u32 = 5;

pub(super) struct BootRecording {
    pub(super) reader: Reader,
    pub(super) started_at: Instant,
    id: u64,
    reads: Recording,
    /// The size of the recorded reads, and when it last grew.
    bytes: u64,
    grown_at: Instant,
    /// The size at which the boot was last considered for a report, and when the next one is due.
    reported_bytes: u64,
    report_at: Instant,
    /// Whether the upstream may have the running boot.
    is_reported: bool,
    /// Whether the upstream has ignored the last report.
    pub(super) is_ignored: bool,
}

impl BootRecording {
    pub(super) fn new(reader: Reader) -> Self {
        let now = Instant::now();
        Self {
            reader,
            started_at: now,
            id: rand::random(),
            reads: Recording::default(),
            bytes: 0,
            grown_at: now,
            reported_bytes: 0,
            report_at: now + MIN_REPORT_INTERVAL,
            is_reported: false,
            is_ignored: false,
        }
    }

    pub(super) fn add(&mut self, bytes: Range<u64>) {
        let added = self.reads.add(bytes);
        if added > 0 {
            self.bytes += added;
            self.grown_at = Instant::now();
        }
    }

    pub(super) fn chunk_count(&self) -> usize {
        self.reads.chunk_count()
    }

    /// Returns true if `window` has passed, unless the machine is still reading new data.
    pub(super) fn is_over(&self, window: Duration) -> bool {
        let age = self.started_at.elapsed();
        let is_reading = self.grown_at.elapsed() < window / 8;
        age >= window && (!is_reading || age >= window.saturating_mul(MAX_WINDOWS))
    }

    /// Returns the report of the running boot if one is due, or its withdrawal if it has turned out to be a copy.
    pub(super) fn take_due_report(&mut self) -> Option<Report> {
        if !self.is_report_due() {
            return None;
        }
        self.reported_bytes = self.bytes;
        self.report_at = Instant::now() + MIN_REPORT_INTERVAL.max(self.started_at.elapsed() / 2);

        // A copy that has only begun is known by nothing but its direction.
        if self.reads.boot().chunks().is_sorted() || !self.is_boot() {
            return self.take_withdrawal();
        }
        self.is_reported = true;
        Some(self.running_report(self.reads.boot().clone()))
    }

    fn is_report_due(&self) -> bool {
        let growth = self.bytes - self.reported_bytes;
        if growth == 0 || (self.is_ignored && growth < self.reported_bytes) {
            return false;
        }
        let has_fallen_silent = self.reported_bytes > 0
            && growth >= self.reported_bytes / 16
            && self.grown_at.elapsed() >= SILENCE;
        has_fallen_silent || Instant::now() >= self.report_at
    }

    /// Returns the last report of the recording: the finished boot, or a withdrawal if it is not one.
    pub(super) fn take_final_report(&mut self) -> Option<Report> {
        if !self.is_boot() {
            return self.take_withdrawal();
        }
        Some(Report {
            id: self.id,
            is_running: false,
            ranges: self.reads.boot().clone(),
            ..Report::default()
        })
    }

    fn take_withdrawal(&mut self) -> Option<Report> {
        std::mem::take(&mut self.is_reported).then(|| self.running_report(Boot::default()))
    }

    fn running_report(&self, ranges: Boot) -> Report {
        Report {
            id: self.id,
            is_running: true,
            ranges,
            ..Report::default()
        }
    }

    fn is_boot(&self) -> bool {
        let config = &self.reader.plane.config;
        !config.edge.boot_sets.window.is_zero()
            && self.chunk_count() >= MIN_BOOT_CHUNKS
            && !looks_like_copy(self.reads.boot(), &self.reader.image)
    }
}

/// Returns true if the reads look like a copy made with small ranges, such as by `qemu-img convert`: the client has read
/// nearly all the data, has only moved forwards, or has read much and left few gaps.
fn looks_like_copy(boot: &Boot, image: &Image) -> bool {
    let mut chunks = boot.chunks();
    if chunks.len() < MIN_COPY_CHUNKS {
        return false;
    }

    let has_data = |index: &u32| !image.is_zero_chunk(*index);
    let read = chunks.iter().copied().filter(has_data).count();
    let mut front = 0;
    let moves_forward = |index: &u32| {
        front = front.max(*index);
        front - index <= MAX_REORDER_CHUNKS
    };
    if read * 10 >= image.data_chunks().count() * 9 || chunks.iter().all(moves_forward) {
        return true;
    }

    chunks.sort_unstable();
    let runs = chunks.chunk_by(|index, next| index + 1 == *next).count();
    chunks.len() >= MIN_PARALLEL_COPY_CHUNKS.max(runs * MIN_COPY_RUN_CHUNKS)
        && boot.bytes() * 10 >= chunks.len() as u64 * u64::from(CHUNK_SIZE) * 9
}
