//! Detects overload by measuring scheduling delay.
//!
//! A periodic probe task that does no work measures how long tasks wait for a CPU. While that delay is too long, new
//! downloads are delayed, so that running ones finish in time instead of all being late. The probe also
//! estimates client load, so that background workers yield long before the node is overloaded.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use glimpse_base::{concurrency::log_throttle::LogThrottle, metrics::millis};
use tokio_util::sync::CancellationToken;

/// The interval between probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// A probe that is later than `limits.max_scheduling_delay` means overload only if the previous probe was late too, by
/// at least `max_scheduling_delay / EARLY_SIGN_DIVISOR`. Requiring two late probes distinguishes a growing backlog from
/// a brief pause of the whole machine.
const EARLY_SIGN_DIVISOR: u32 = 8;

/// The minimum interval between overload warnings in the log.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Measures how long tasks wait for a CPU and how much load clients cause, using a periodic probe task.
#[derive(Debug)]
pub struct OverloadDetector {
    origin: Instant,
    /// When the next probe is due, in milliseconds after `origin`.
    due: AtomicU64,
    /// The delay of the last probe, in milliseconds.
    delay_ms: AtomicU64,
    /// Whether the last probe was later than `limits.max_scheduling_delay`, and the one before it was late too.
    overloaded: AtomicBool,
    /// The total duration of the requests completed since the last probe, in microseconds.
    request_micros: AtomicU64,
    /// The recent number of concurrent requests and transfers, in thousandths.
    clients: AtomicU64,
    /// The recent utilization of the serving threads, in thousandths.
    busy: AtomicU64,
}

impl Default for OverloadDetector {
    fn default() -> Self {
        Self {
            origin: Instant::now(),
            due: AtomicU64::new(u64::MAX),
            delay_ms: AtomicU64::new(0),
            overloaded: AtomicBool::new(false),
            request_micros: AtomicU64::new(0),
            clients: AtomicU64::new(0),
            busy: AtomicU64::new(0),
        }
    }
}

impl OverloadDetector {
    /// Returns true if a new download must not start at once, given the limit on scheduling delay. With a limit of zero
    /// it never does.
    pub fn should_reject(&self, limit: Duration) -> bool {
        self.should_reject_at(self.origin.elapsed(), limit)
    }

    fn should_reject_at(&self, now: Duration, limit: Duration) -> bool {
        let due = Duration::from_millis(self.due.load(Ordering::Relaxed));
        !limit.is_zero()
            && (self.overloaded.load(Ordering::Relaxed)
                || self.indicates_overload(now.saturating_sub(due), limit))
    }

    /// Returns true if the current probe's delay `late` reaches `limit` and the previous probe was noticeably late too.
    fn indicates_overload(&self, late: Duration, limit: Duration) -> bool {
        late >= limit && self.scheduling_delay() >= limit / EARLY_SIGN_DIVISOR
    }

    /// Returns the scheduling delay of the last probe.
    pub(crate) fn scheduling_delay(&self) -> Duration {
        Duration::from_millis(self.delay_ms.load(Ordering::Relaxed))
    }

    /// Records the duration of a completed request.
    pub fn record_request(&self, took: Duration) {
        // Count at most one probe interval. A longer request was mostly waiting, or is an upload or download, which the
        // load estimate counts separately.
        let micros = took.min(PROBE_INTERVAL).as_micros() as u64;
        self.request_micros.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the client load: 0 with no clients, 0.5 with one request at a time, and approaching 1 with many.
    pub fn load(&self) -> f64 {
        let clients = self.clients.load(Ordering::Relaxed) as f64 / 1000.0;
        clients / (clients + 1.0)
    }

    /// Returns the fraction of the serving threads' time that clients use, from 0 to 1. A slow download uses almost
    /// none.
    pub fn client_cpu_share(&self) -> f64 {
        let busy = self.busy.load(Ordering::Relaxed) as f64 / 1000.0;
        // Background workers and peer requests use these threads too, so cap the utilization by an estimate from the
        // client load. The load is doubled because, with socket I/O, a request takes about twice its handler's time.
        busy.min(2.0 * self.load())
    }

    /// Records the fraction of time that the serving threads were busy since the last probe. The stored value rises
    /// immediately, and falls by at most a third per probe.
    fn update_utilization(&self, part: f64) {
        let before = self.busy.load(Ordering::Relaxed);
        let busy = (part.min(1.0) * 1000.0) as u64;
        self.busy.store(busy.max(before * 2 / 3), Ordering::Relaxed);
    }

    /// Updates the number of concurrent clients, once per probe. The value rises immediately and decays within a second
    /// or two.
    fn update_concurrent_client_estimate(&self, transfers: usize) {
        let requests =
            self.request_micros.swap(0, Ordering::Relaxed) / PROBE_INTERVAL.as_millis() as u64;
        let before = self.clients.load(Ordering::Relaxed);
        let clients = (requests + transfers as u64 * 1000).max(before * 2 / 3);
        self.clients.store(clients, Ordering::Relaxed);
    }

    /// Clears the measurements when probing stops. The last load would otherwise throttle the workers throughout the
    /// shutdown, which waits for them.
    fn reset(&self) {
        self.due.store(u64::MAX, Ordering::Relaxed);
        self.overloaded.store(false, Ordering::Relaxed);
        self.clients.store(0, Ordering::Relaxed);
        self.busy.store(0, Ordering::Relaxed);
    }

    /// Records a probe that runs at `now`, and returns when the next one is due.
    fn record_scheduling_delay_probe(&self, now: Duration, limit: Duration) -> Duration {
        let next = now + PROBE_INTERVAL;
        let due = self.due.swap(millis(next), Ordering::Relaxed);
        let late = millis(now).saturating_sub(due);
        let over = self.indicates_overload(Duration::from_millis(late), limit);
        self.overloaded.store(over, Ordering::Relaxed);
        self.delay_ms.store(late, Ordering::Relaxed);
        next
    }
}

/// Measures the scheduling delay periodically until `stopping` is cancelled, after which no download is delayed. `now`
/// returns the current `limits.max_scheduling_delay` and the number of running transfers.
pub async fn watch(
    overload: &OverloadDetector,
    now: impl Fn() -> (Duration, usize),
    stopping: CancellationToken,
) {
    let mut throttle = LogThrottle::new(LOG_INTERVAL);
    let mut last = (Instant::now(), average_runtime_thread_busy_time());
    loop {
        let (then, before) = std::mem::replace(
            &mut last,
            (Instant::now(), average_runtime_thread_busy_time()),
        );
        let busy = last.1.saturating_sub(before);
        let elapsed = then.elapsed();
        overload.update_utilization(busy.div_duration_f64(elapsed.max(PROBE_INTERVAL)));
        let (limit, transfers) = now();
        let due = overload.origin
            + overload.record_scheduling_delay_probe(overload.origin.elapsed(), limit);
        overload.update_concurrent_client_estimate(transfers);
        if overload.should_reject(limit)
            && let Some(count) = throttle.record(Instant::now())
        {
            let late_ms = overload.scheduling_delay().as_millis();
            tracing::warn!(
                late_ms,
                count,
                "the node is overloaded: new downloads wait (limits.max_scheduling_delay)"
            );
        }
        let probe = async {
            tokio::time::sleep_until(due.into()).await;
            wait_in_run_queue().await;
        };
        if stopping.run_until_cancelled(probe).await.is_none() {
            return overload.reset();
        }
    }
}

/// Returns the average total busy time of the serving threads.
fn average_runtime_thread_busy_time() -> Duration {
    let runtime = tokio::runtime::Handle::current().metrics();
    let threads = runtime.num_workers();
    let all = (0..threads).map(|thread| runtime.worker_total_busy_duration(thread));
    all.sum::<Duration>().div_f64(threads as f64)
}

/// Waits in the scheduler's queue as long as a newly arrived request would. Tokio runs the most recently woken task
/// first, so a second task is spawned to push the first to the back of the queue.
async fn wait_in_run_queue() {
    let queued = glimpse_base::concurrency::spawn(async {});
    glimpse_base::concurrency::spawn(async {});
    // An empty task cannot fail.
    let _ = queued.await;
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_DELAY: Duration = Duration::from_secs(1);

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn client_cpu_share_needs_clients_and_busy_threads() {
        for (transfers, busy, crowding) in [(0, 0.9, 0.0), (50, 0.01, 0.01), (1, 0.4, 0.4)] {
            let overload = OverloadDetector::default();
            overload.update_concurrent_client_estimate(transfers);
            overload.update_utilization(busy);
            assert_eq!(overload.client_cpu_share(), crowding, "{transfers} {busy}");
        }
    }

    #[test]
    fn overload_rejects_until_probe_is_timely() {
        let overload = OverloadDetector::default();
        let refuses = |now: u64| overload.should_reject_at(ms(now), MAX_DELAY);
        assert!(!refuses(5000), "nobody looks yet");
        assert_eq!(
            overload.record_scheduling_delay_probe(ms(0), MAX_DELAY),
            ms(100)
        );
        overload.record_scheduling_delay_probe(ms(300), MAX_DELAY);
        assert_eq!(overload.scheduling_delay(), ms(200));
        // The next probe is due at 400 ms.
        assert!(!refuses(1399));
        assert!(refuses(1400));
        overload.record_scheduling_delay_probe(ms(1500), MAX_DELAY);
        assert!(refuses(1501), "what came meanwhile has waited as long");
        overload.record_scheduling_delay_probe(ms(1900), MAX_DELAY);
        assert!(!refuses(1901));
        overload.record_scheduling_delay_probe(ms(9000), MAX_DELAY);
        assert!(refuses(9001));
        overload.reset();
        assert!(!refuses(20_000));
        assert!(!overload.should_reject_at(ms(9000), Duration::ZERO));
    }

    #[test]
    fn client_load_decays_over_time() {
        let overload = OverloadDetector::default();
        (0..50).for_each(|_| overload.record_request(ms(2)));
        overload.update_concurrent_client_estimate(0);
        assert_eq!(overload.load(), 0.5);
        overload.update_concurrent_client_estimate(3);
        assert_eq!(overload.load(), 0.75);
        (0..20).for_each(|_| overload.update_concurrent_client_estimate(0));
        assert_eq!(overload.load(), 0.0);
    }

    #[tokio::test]
    async fn shutdown_clears_client_load() {
        let overload = OverloadDetector::default();
        overload.update_utilization(1.0);
        let stopping = CancellationToken::new();
        stopping.cancel();
        watch(&overload, || (MAX_DELAY, 50), stopping).await;
        assert_eq!(overload.load(), 0.0);
        assert_eq!(overload.client_cpu_share(), 0.0);
    }

    #[test]
    fn machine_pause_is_not_overload() {
        let overload = OverloadDetector::default();
        overload.record_scheduling_delay_probe(ms(0), MAX_DELAY);
        overload.record_scheduling_delay_probe(ms(101), MAX_DELAY);
        assert!(!overload.should_reject_at(ms(3000), MAX_DELAY));
        overload.record_scheduling_delay_probe(ms(3000), MAX_DELAY);
        assert!(!overload.should_reject_at(ms(3001), MAX_DELAY));
    }
}
