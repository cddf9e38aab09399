//! The tracing state of the process: the sampling decision, and the queue of finished spans.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use opentelemetry_sdk::trace::SpanData;
use parking_lot::Mutex;

pub(crate) static TRACER: OnceLock<Tracer> = OnceLock::new();

/// The numbers of spans that this process has exported and dropped.
pub static COUNTERS: Counters = Counters {
    exported: AtomicU64::new(0),
    dropped: AtomicU64::new(0),
};

/// Counts finished spans by what became of them.
#[derive(Debug)]
pub struct Counters {
    /// Spans that the collector has accepted.
    pub exported: AtomicU64,
    /// Spans that were lost because the queue was full or the export failed.
    pub dropped: AtomicU64,
}

/// Decides which requests are sampled and how many spans may wait.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The probability that a request is sampled, unless its client decides that.
    pub sample_ratio: f64,
    /// Whether the sampled flag in a client's `traceparent` decides.
    pub trust_sampled_flag: bool,
    /// Maximum number of requests per second that are sampled because of that flag.
    pub max_trusted_per_second: u32,
    /// Maximum number of finished spans that wait for export.
    pub max_queued_spans: usize,
    /// The URL scheme of the API listener.
    pub scheme: &'static str,
}

/// The finished spans that wait for export.
pub type SpanQueue = Receiver<Box<SpanData>>;

pub(crate) struct Tracer {
    pub(crate) settings: Settings,
    queue: SyncSender<Box<SpanData>>,
    /// The start of the current second, and the number of requests that clients' flags have had sampled in it.
    trusted: Mutex<(Instant, u32)>,
}

/// Turns tracing on for the rest of the process's life. Later calls have no effect and return a queue that stays empty.
pub fn start(settings: Settings) -> SpanQueue {
    let (tracer, queue) = Tracer::new(settings);
    TRACER.get_or_init(|| tracer);
    queue
}

/// Returns true if [`start`] has been called.
#[inline]
pub fn is_on() -> bool {
    TRACER.get().is_some()
}

impl Tracer {
    fn new(settings: Settings) -> (Self, SpanQueue) {
        let (queue, receiver) = sync_channel(settings.max_queued_spans);
        let tracer = Self {
            settings,
            queue,
            trusted: Mutex::new((Instant::now(), 0)),
        };
        (tracer, receiver)
    }

    /// Decides whether to sample an API request. `flag` is the client's sampled flag, if it sent a trace context.
    pub(crate) fn should_sample(&self, flag: Option<bool>) -> bool {
        let flag = if self.settings.trust_sampled_flag {
            flag
        } else {
            None
        };
        match flag {
            Some(false) => false,
            Some(true) if self.admit_client_sampled_trace(Instant::now()) => true,
            Some(true) | None => rand::random::<f64>() < self.settings.sample_ratio,
        }
    }

    fn admit_client_sampled_trace(&self, now: Instant) -> bool {
        let mut trusted = self.trusted.lock();
        let (since, count) = &mut *trusted;
        if now.duration_since(*since) >= Duration::from_secs(1) {
            (*since, *count) = (now, 0);
        }
        *count = count.saturating_add(1);
        *count <= self.settings.max_trusted_per_second
    }

    /// Queues a finished span, or drops it if the queue is full. Never waits.
    pub(crate) fn enqueue(&self, span: Box<SpanData>) {
        if self.queue.try_send(span).is_err() {
            COUNTERS.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracer(sample_ratio: f64) -> Tracer {
        let settings = Settings {
            sample_ratio,
            trust_sampled_flag: true,
            max_trusted_per_second: 3,
            max_queued_spans: 1,
            scheme: "http",
        };
        Tracer::new(settings).0
    }

    #[test]
    fn sampling_follows_configured_ratio() {
        // The range for 0.01 is more than nine standard deviations wide on each side.
        for (ratio, expected) in [(0.0, 0..=0), (0.01, 700..=1300), (1.0, 100_000..=100_000)] {
            let tracer = tracer(ratio);
            let mut count = 0;
            for _ in 0..100_000 {
                if tracer.should_sample(None) {
                    count += 1;
                }
            }
            assert!(expected.contains(&count), "{ratio}: {count}");
        }
    }

    #[test]
    fn client_requested_sampling_is_rate_limited() {
        let tracer = tracer(0.0);
        let start = Instant::now();
        for (millis, expected) in [(1000, 3), (1999, 0), (2000, 3)] {
            let now = start + Duration::from_millis(millis);
            let mut count = 0;
            for _ in 0..10 {
                if tracer.admit_client_sampled_trace(now) {
                    count += 1;
                }
            }
            assert_eq!(count, expected, "{millis}");
        }
    }
}
