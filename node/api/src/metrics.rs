//! The metrics of the Image API's own limits, and of its panics.

use std::time::{Duration, UNIX_EPOCH};

use glimpse_base::metrics::{Counter, Family, Gauge, ReasonLabel, set_counter, set_gauge};

use crate::memory::MemoryBudget;

glimpse_base::metrics! {
    /// The metrics that only the API of a node counts.
    pub struct ApiMetrics {
        http_panics: Counter = "http_panics_total",
            "Requests that got 500 because their handler panicked";
        http_last_panic: Gauge = "http_last_panic_seconds",
            "Time of the last handler panic, in seconds since the Unix epoch, or 0 if there was none";
        http_held: Gauge = "http_held_bytes",
            "Memory used by large JSON request bodies and responses (limits.json_memory)";
        http_refused_memory: Counter = "http_refused_memory_total",
            "Requests that got 503 because limits.json_memory had no space for their body or response";
        http_refused_turns: Counter = "http_refused_turns_total",
            "List and PATCH requests that got 503 after waiting for limits.queue_timeout";
        http_refused_creates: Counter = "http_refused_creates_total",
            "Image creation requests that got 429 because the project exceeded limits.create_rate";
        http_event_streams: Gauge = "http_event_streams",
            "Open event streams that notify edges of image changes (api.events.max_streams)";
        upload_refused: Family<ReasonLabel, Counter> = "upload_refused_total",
            "Uploads rejected by a limit of this node, by reason: slots (the queue for the concurrency limit is \
             full, or the node is stopping)",
            zero: [ReasonLabel { reason: "slots" }];
    }
}

impl ApiMetrics {
    /// Reads the state of the memory budget, for a scrape.
    pub fn observe(&self, memory: &MemoryBudget) {
        set_gauge(&self.http_held, memory.held());
        set_counter(&self.http_refused_memory, memory.refused());
    }

    /// Counts an upload that was refused because of one of this node's limits.
    pub(crate) fn refuse_upload(&self, reason: &'static str) {
        self.upload_refused
            .get_or_create(&ReasonLabel { reason })
            .inc();
    }

    /// Counts one request whose handler panicked.
    pub(crate) fn record_panic(&self) {
        self.http_panics.inc();
        self.http_last_panic.set(current_unix_seconds());
    }

    /// Returns true if a handler panicked less than `within` ago.
    pub fn has_recent_panic(&self, within: Duration) -> bool {
        let within = i64::try_from(within.as_secs()).unwrap_or(i64::MAX);
        self.http_panics.get() > 0 && current_unix_seconds() - self.http_last_panic.get() < within
    }
}

fn current_unix_seconds() -> i64 {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.as_secs().cast_signed()
}

#[cfg(test)]
mod tests {
    use glimpse_base::metrics::Metrics;

    use super::*;

    #[test]
    fn recent_panic_is_reported() {
        let metrics = Metrics::default().group::<ApiMetrics>();
        let minute = Duration::from_secs(60);
        assert!(!metrics.has_recent_panic(minute));
        metrics.record_panic();
        assert!(metrics.has_recent_panic(minute));
        metrics.http_last_panic.set(current_unix_seconds() - 60);
        assert!(!metrics.has_recent_panic(minute));
    }

    #[test]
    fn refused_upload_appears_in_scrape() {
        let metrics = Metrics::default();
        metrics.group::<ApiMetrics>().refuse_upload("slots");
        let text = metrics.encode();
        assert!(
            text.contains("\nupload_refused_total{reason=\"slots\"} 1\n"),
            "{text}"
        );
    }
}
