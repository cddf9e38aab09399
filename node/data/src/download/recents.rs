//! Remembers this node's most recent downloads for `glimpse cache explain`.
//!
//! Every download is recorded when it ends, even a 64 KiB read from memory, so recording must be cheap. It reuses data
//! that the download collected anyway and writes it to a fixed ring buffer with one lock per slot.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use glimpse_base::{ImageId, Timestamp};
use glimpse_protocol::{
    chunk_use::{ChunkUse, Phase},
    reports::cache::DownloadSummary,
};
use parking_lot::Mutex;

/// How many downloads of an image are reported from each ring buffer.
const MAX_REPORTED: usize = 5;

/// A download that has ended.
#[derive(Debug, Clone)]
pub struct RecentDownload {
    /// The image that was downloaded.
    pub image: ImageId,
    /// When the download ended.
    pub at: Timestamp,
    /// The download's cache hits and misses.
    pub chunks: Arc<ChunkUse>,
}

impl RecentDownload {
    /// Says how long the download took on `node`, and why.
    pub fn summarize(&self, node: &str) -> DownloadSummary {
        let chunks = &self.chunks;
        let reading = self.describe_reading();
        let phases = [
            (
                Phase::Authorizing,
                "validating the token and reading the metadata",
            ),
            (
                Phase::Queued,
                "waiting for its turn, because the node or the project had too many downloads",
            ),
            (
                Phase::Opening,
                "getting the image's manifest, which at first takes a read of the whole image",
            ),
            (Phase::Reading, reading.as_str()),
            (
                Phase::Sending,
                "sending, at the pace of the client and the network",
            ),
        ];
        let times = phases.map(|(phase, words)| (chunks.time_in(phase), words));
        let total: Duration = times.iter().map(|(time, _)| *time).sum();
        let (longest, words) = times.into_iter().max().unwrap_or_default();

        DownloadSummary {
            node: node.to_owned(),
            request_id: chunks.request_id().unwrap_or_default().to_owned(),
            ended_at: Duration::from_micros(self.at.0).as_secs_f64(),
            seconds: total.as_secs_f64(),
            bytes: chunks.sent_bytes(),
            cause: match chunks.failure() {
                Some(failure) => format!("failed: {failure}"),
                None => format!("{:.3} s {words}", longest.as_secs_f64()),
            },
        }
    }

    /// Says where the data came from for which the download waited, and the worst reason for a cache miss.
    fn describe_reading(&self) -> String {
        let sources =
            BTreeSet::from_iter(self.chunks.runs().into_iter().filter_map(|run| run.from));
        let mut text = "waiting for data".to_owned();
        if !sources.is_empty() {
            text += &format!(" from {}", Vec::from_iter(sources).join(" and "));
        }
        match self.chunks.worst_outcome() {
            Some((cause, misses)) => format!("{text} (cache misses: {misses}, {cause})"),
            None => format!("{text} (bypassed the cache)"),
        }
    }
}

/// The most recent downloads, in two ring buffers. Downloads that waited for a chunk have their own, because pure cache
/// hits can be a thousand times as frequent and would displace them.
pub struct RecentDownloads {
    waited: Ring,
    others: Ring,
}

impl RecentDownloads {
    /// Creates an empty history that keeps `capacity` downloads that waited for a chunk, and as many that did not.
    pub fn new(capacity: usize) -> Self {
        Self {
            waited: Ring::new(capacity),
            others: Ring::new(capacity),
        }
    }

    /// Records a download that has ended.
    pub fn record(&self, recent: RecentDownload) {
        if recent.chunks.waited() {
            self.waited.put(recent)
        } else {
            self.others.put(recent)
        }
    }

    /// Returns the downloads with this request ID, newest first. There may be several, because clients can reuse an ID.
    pub fn of(&self, request: &str) -> Vec<RecentDownload> {
        let slots = self.waited.slots.iter().chain(&self.others.slots);
        let all = slots.filter_map(|slot| slot.lock().clone());
        let mut found = Vec::from_iter(all.filter(|recent| recent.chunks.has_request_id(request)));
        found.sort_by_key(|recent| Reverse(recent.at));
        found
    }

    /// Summarizes an image's last downloads by clients: a few that waited for a chunk, and a few that did not.
    pub fn summarize_last(&self, image: ImageId, node: &str) -> Vec<DownloadSummary> {
        let mut summaries = Vec::new();
        for ring in [&self.waited, &self.others] {
            let all = ring.slots.iter().filter_map(|slot| slot.lock().clone());
            let mut found =
                Vec::from_iter(all.filter(|recent| {
                    recent.image == image && recent.chunks.request_id().is_some()
                }));
            found.sort_by_key(|recent| Reverse(recent.at));
            summaries.extend(
                found
                    .iter()
                    .take(MAX_REPORTED)
                    .map(|recent| recent.summarize(node)),
            );
        }
        summaries
    }
}

struct Ring {
    /// An ever-increasing counter. The next slot is this value modulo the ring size.
    next: AtomicUsize,
    slots: Box<[Mutex<Option<RecentDownload>>]>,
}

impl Ring {
    fn new(capacity: usize) -> Self {
        Self {
            next: AtomicUsize::new(0),
            slots: (0..capacity.max(1)).map(|_| Mutex::default()).collect(),
        }
    }

    fn put(&self, recent: RecentDownload) {
        let next = self.next.fetch_add(1, Ordering::Relaxed) % self.slots.len();
        if let Some(slot) = self.slots.get(next) {
            // Bind the replaced download to a variable, so that it is dropped after the lock is released.
            let _before = slot.lock().replace(recent);
        }
    }
}

#[cfg(test)]
mod tests {
    use glimpse_cache::Cause;
    use http::HeaderValue;

    use super::*;

    const MAX_DOWNLOADS: u64 = 8;

    fn finished_download(request: &'static str, at: u64, waited: bool) -> RecentDownload {
        let chunks = ChunkUse::new(HeaderValue::from_static(request));
        if waited {
            chunks.record_miss();
            chunks.record_miss_cause(0, Cause::Absent, None);
        } else {
            chunks.record_hit(0, None)
        }
        RecentDownload {
            image: ImageId([0; 16]),
            at: Timestamp(at),
            chunks: Arc::new(chunks),
        }
    }

    #[test]
    fn request_lookup_returns_newest_download_first() {
        let recents = RecentDownloads::new(MAX_DOWNLOADS as usize);
        for at in 0..2 * MAX_DOWNLOADS {
            recents.record(finished_download("req-1", at, false));
        }
        let found = recents.of("req-1");
        let times: Vec<u64> = found.iter().map(|recent| recent.at.0).collect();
        assert_eq!(
            times,
            (MAX_DOWNLOADS..2 * MAX_DOWNLOADS).rev().collect::<Vec<_>>()
        );
        assert!(recents.of("req-2").is_empty());
    }

    #[test]
    fn download_history_keeps_misses_despite_many_hits() {
        let recents = RecentDownloads::new(MAX_DOWNLOADS as usize);
        recents.record(finished_download("req-cold", 0, true));
        for at in 0..2 * MAX_DOWNLOADS {
            recents.record(finished_download("req-warm", at, false));
        }
        assert_eq!(recents.of("req-cold").len(), 1);
    }
}
