//! Detects overload by measuring scheduling delay.
//!
//! A periodic probe task that does no work measures how long tasks wait for a CPU. While that delay is too long, new
//! downloads are rejected immediately, so that running ones finish in time instead of all being late. The probe also
//! estimates client load, so that background workers yield long before the node is overloaded.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use tokio_util::sync::CancellationToken;

use crate::log_throttle::Sparse;

/// The interval between probes.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// A late probe counts as overload only if the previous probe was late by at least the limit divided by this. A growing
/// backlog shows such an early sign, but a brief pause of the whole machine does not.
const SIGN: u32 = 8;

/// The minimum interval between overload warnings in the log.
const SAY_EVERY: Duration = Duration::from_secs(60);

/// The measurements of the last probe, and when the next one is due.
#[derive(Debug)]
pub struct Overload {
    begin: Instant,
    /// When the next probe is due, in milliseconds after `begin`.
    due: AtomicU64,
    /// The delay of the last probe, in milliseconds.
    late: AtomicU64,
    /// Whether the last probe exceeded the limit after the previous one showed an early sign of overload.
    over: AtomicBool,
    /// The total duration of the requests completed since the last probe, in microseconds.
    served: AtomicU64,
    /// The recent number of concurrent requests and transfers, in thousandths.
    clients: AtomicU64,
    /// The recent utilization of the serving threads, in thousandths.
    busy: AtomicU64,
}

impl Default for Overload {
    fn default() -> Self {
        Self {
            begin: Instant::now(),
            due: AtomicU64::new(u64::MAX),
            late: AtomicU64::new(0),
            over: AtomicBool::new(false),
            served: AtomicU64::new(0),
            clients: AtomicU64::new(0),
            busy: AtomicU64::new(0),
        }
    }
}

impl Overload {
    /// Returns true if a new download must be rejected, given the limit on scheduling delay. A limit of zero never
    /// rejects.
    pub fn refuses(&self, most: Duration) -> bool {
        self.refuses_at(self.begin.elapsed(), most)
    }

    fn refuses_at(&self, now: Duration, most: Duration) -> bool {
        let due = Duration::from_millis(self.due.load(Ordering::Relaxed));
        !most.is_zero()
            && (self.over.load(Ordering::Relaxed) || self.is_over(now.saturating_sub(due), most))
    }

    /// Returns true if a probe delay of `late`, following the previous probe's delay, indicates overload.
    fn is_over(&self, late: Duration, most: Duration) -> bool {
        late >= most && self.lateness() >= most / SIGN
    }

    /// Returns the scheduling delay of the last probe.
    pub(crate) fn lateness(&self) -> Duration {
        Duration::from_millis(self.late.load(Ordering::Relaxed))
    }

    /// Records the duration of a completed request.
    pub fn note_request(&self, took: Duration) {
        // Cap the duration: a longer request was waiting rather than working, or is counted as a transfer.
        let micros = took.min(LOOK_EVERY).as_micros() as u64;
        self.served.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the client load: 0 with no clients, 0.5 with one request at a time, and approaching 1 with many.
    pub fn load(&self) -> f64 {
        let clients = self.clients.load(Ordering::Relaxed) as f64 / 1000.0;
        clients / (clients + 1.0)
    }

    /// Returns the fraction of the serving threads' time that clients use, from 0 to 1. A slow download uses almost
    /// none.
    pub fn crowding(&self) -> f64 {
        let busy = self.busy.load(Ordering::Relaxed) as f64 / 1000.0;
        // Workers and peers use these threads too, so cap the value by the client load. Including socket I/O, a
        // request takes about twice its handler's time.
        busy.min(2.0 * self.load())
    }

    /// Records the utilization of the serving threads, once per probe. The value decays at the same rate as the client
    /// count.
    fn count_busy(&self, part: f64) {
        let before = self.busy.load(Ordering::Relaxed);
        let busy = (part.min(1.0) * 1000.0) as u64;
        self.busy.store(busy.max(before * 2 / 3), Ordering::Relaxed);
    }

    /// Updates the number of concurrent clients, once per probe. The value rises immediately and decays within a second
    /// or two.
    fn count_clients(&self, transfers: usize) {
        let requests = self.served.swap(0, Ordering::Relaxed) / LOOK_EVERY.as_millis() as u64;
        let before = self.clients.load(Ordering::Relaxed);
        let clients = (requests + transfers as u64 * 1000).max(before * 2 / 3);
        self.clients.store(clients, Ordering::Relaxed);
    }

    /// Clears the overload state when probing stops.
    fn forget(&self) {
        self.due.store(u64::MAX, Ordering::Relaxed);
        self.over.store(false, Ordering::Relaxed);
    }

    /// Records a probe that runs at `now`, and returns when the next one is due.
    fn look(&self, now: Duration, most: Duration) -> Duration {
        let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let next = now + LOOK_EVERY;
        let due = self.due.swap(millis(next), Ordering::Relaxed);
        let late = millis(now).saturating_sub(due);
        let over = self.is_over(Duration::from_millis(late), most);
        self.over.store(over, Ordering::Relaxed);
        self.late.store(late, Ordering::Relaxed);
        next
    }
}

/// Runs probes until `stopping` is cancelled, after which nothing is rejected. `now` returns the current
/// `limits.max_lateness` and the number of running transfers.
pub async fn watch(
    overload: &Overload,
    now: impl Fn() -> (Duration, usize),
    stopping: CancellationToken,
) {
    let mut said = Sparse::new(SAY_EVERY);
    let mut last = (Instant::now(), worked());
    loop {
        let (then, before) = std::mem::replace(&mut last, (Instant::now(), worked()));
        overload.count_busy(
            last.1
                .saturating_sub(before)
                .div_duration_f64(then.elapsed().max(LOOK_EVERY)),
        );
        let (most, transfers) = now();
        let due = overload.begin + overload.look(overload.begin.elapsed(), most);
        overload.count_clients(transfers);
        if overload.refuses(most)
            && let Some(count) = said.say(Instant::now())
        {
            let late_ms = overload.lateness().as_millis();
            tracing::warn!(
                late_ms,
                count,
                "too much to do: new downloads are answered 503 (limits.max_lateness)"
            );
        }
        let look = async {
            tokio::time::sleep_until(due.into()).await;
            queue().await;
        };
        if stopping.run_until_cancelled(look).await.is_none() {
            return overload.forget();
        }
    }
}

/// Returns the average total busy time of the serving threads.
fn worked() -> Duration {
    let runtime = tokio::runtime::Handle::current().metrics();
    let threads = runtime.num_workers();
    let all = (0..threads).map(|thread| runtime.worker_total_busy_duration(thread));
    all.sum::<Duration>().div_f64(threads as f64)
}

/// Waits in the scheduler's queue as long as a newly arrived request would. Tokio runs the most recently woken task
/// first, so a second task is spawned to push the first to the back of the queue.
async fn queue() {
    let queued = tokio::spawn(async {});
    tokio::spawn(async {});
    // An empty task cannot fail.
    let _ = queued.await;
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOST: Duration = Duration::from_secs(1);

    fn after(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn only_clients_who_use_the_threads_crowd_workers_out() {
        for (transfers, busy, crowding) in [(0, 0.9, 0.0), (50, 0.01, 0.01), (1, 0.4, 0.4)] {
            let overload = Overload::default();
            overload.count_clients(transfers);
            overload.count_busy(busy);
            assert_eq!(overload.crowding(), crowding, "{transfers} {busy}");
        }
    }

    #[test]
    fn work_that_piles_up_is_refused_until_a_look_is_in_time() {
        let overload = Overload::default();
        let refuses = |now: u64| overload.refuses_at(after(now), MOST);
        assert!(!refuses(5000), "nobody looks yet");
        assert_eq!(overload.look(after(0), MOST), after(100));
        overload.look(after(300), MOST);
        assert_eq!(overload.lateness(), after(200));
        // The next probe is due at 400 ms.
        assert!(!refuses(1399));
        assert!(refuses(1400));
        overload.look(after(1500), MOST);
        assert!(refuses(1501), "what came meanwhile has waited as long");
        overload.look(after(1900), MOST);
        assert!(!refuses(1901));
        overload.look(after(9000), MOST);
        assert!(refuses(9001));
        overload.forget();
        assert!(!refuses(20_000));
        assert!(!overload.refuses_at(after(9000), Duration::ZERO));
    }

    #[test]
    fn requests_and_transfers_are_load_until_they_are_forgotten() {
        let overload = Overload::default();
        (0..50).for_each(|_| overload.note_request(after(2)));
        overload.count_clients(0);
        assert_eq!(overload.load(), 0.5);
        overload.count_clients(3);
        assert_eq!(overload.load(), 0.75);
        (0..20).for_each(|_| overload.count_clients(0));
        assert_eq!(overload.load(), 0.0);
    }

    #[test]
    fn a_machine_that_stood_still_refuses_nothing_by_that() {
        let overload = Overload::default();
        overload.look(after(0), MOST);
        overload.look(after(101), MOST);
        assert!(!overload.refuses_at(after(3000), MOST));
        overload.look(after(3000), MOST);
        assert!(!overload.refuses_at(after(3001), MOST));
    }
}
