//! Whether the node has more to do than it can. A task that has nothing to do tells how long work waits for a
//! processor; while that is too long, new downloads are refused at once, so that those that run end in time
//! and not all too late. It also tells how busy clients keep the node, so that workers give way long before that.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use tokio_util::sync::CancellationToken;

use crate::serve::Sparse;

/// How often it looks.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Work that piles up makes a look late before it makes one too late, by this part of that at least. A machine that
/// stood still for a moment does not.
const SIGN: u32 = 8;

/// The log speaks of it once in this time.
const SAY_EVERY: Duration = Duration::from_secs(60);

/// What the last look has found, and when the next one is due.
#[derive(Debug)]
pub(crate) struct Overload {
    begin: Instant,
    /// Milliseconds after `begin`.
    due: AtomicU64,
    /// Milliseconds.
    late: AtomicU64,
    /// The last look was too late, and the one before was a sign of it.
    over: AtomicBool,
    /// Microseconds that requests have taken which were answered since the last look.
    served: AtomicU64,
    /// Thousandths of requests and transfers that were in progress at once, lately.
    clients: AtomicU64,
    /// Thousandths of their time for which the serving threads have worked, lately.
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
    /// Whether a new download is to be refused, where work may wait for so long at `most`; 0: however long.
    pub(crate) fn refuses(&self, most: Duration) -> bool {
        self.refuses_at(self.begin.elapsed(), most)
    }

    fn refuses_at(&self, now: Duration, most: Duration) -> bool {
        let due = Duration::from_millis(self.due.load(Ordering::Relaxed));
        !most.is_zero()
            && (self.over.load(Ordering::Relaxed) || self.is_over(now.saturating_sub(due), most))
    }

    /// Whether a look that is so late, after the last one, is a matter of too much work.
    fn is_over(&self, late: Duration, most: Duration) -> bool {
        late >= most && self.lateness() >= most / SIGN
    }

    /// How late the last look was.
    pub(crate) fn lateness(&self) -> Duration {
        Duration::from_millis(self.late.load(Ordering::Relaxed))
    }

    /// A request was answered after so long.
    pub(crate) fn note_request(&self, took: Duration) {
        // What took longer has waited, or is counted as a transfer.
        let micros = took.min(LOOK_EVERY).as_micros() as u64;
        self.served.fetch_add(micros, Ordering::Relaxed);
    }

    /// How busy clients keep the node: 0 without any, a half with one at a time, and towards 1 with many.
    pub(crate) fn load(&self) -> f64 {
        let clients = self.clients.load(Ordering::Relaxed) as f64 / 1000.0;
        clients / (clients + 1.0)
    }

    /// The part of the serving threads' time that clients use, from 0 to 1. A slow download uses next to none.
    pub(crate) fn crowding(&self) -> f64 {
        let busy = self.busy.load(Ordering::Relaxed) as f64 / 1000.0;
        // Workers and other nodes use these threads too. With its socket a request takes about twice its handler's time.
        busy.min(2.0 * self.load())
    }

    /// Once for each look: the serving threads have worked for so much of their time. It is forgotten as clients are.
    fn count_busy(&self, part: f64) {
        let before = self.busy.load(Ordering::Relaxed);
        let busy = (part.min(1.0) * 1000.0) as u64;
        self.busy.store(busy.max(before * 2 / 3), Ordering::Relaxed);
    }

    /// Once for each look. It rises at once, and is forgotten within a second or two.
    fn count_clients(&self, transfers: usize) {
        let requests = self.served.swap(0, Ordering::Relaxed) / LOOK_EVERY.as_millis() as u64;
        let before = self.clients.load(Ordering::Relaxed);
        let clients = (requests + transfers as u64 * 1000).max(before * 2 / 3);
        self.clients.store(clients, Ordering::Relaxed);
    }

    /// Nobody looks any more.
    fn forget(&self) {
        self.due.store(u64::MAX, Ordering::Relaxed);
        self.over.store(false, Ordering::Relaxed);
    }

    /// A look, and when the next one is due.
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

/// Looks until `stopping`; what runs on after that is not refused. `now` gives `limits.max_lateness` and the transfers
/// that run.
pub(crate) async fn watch(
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

/// How long a serving thread has worked so far, on the average.
fn worked() -> Duration {
    let runtime = tokio::runtime::Handle::current().metrics();
    let threads = runtime.num_workers();
    let all = (0..threads).map(|thread| runtime.worker_total_busy_duration(thread));
    all.sum::<Duration>().div_f64(threads as f64)
}

/// Waits as long as a request whose first byte has just come. What was woken last runs next in tokio, and pushes the
/// one before it to the end of the queue.
async fn queue() {
    let queued = tokio::spawn(async {});
    tokio::spawn(async {});
    // It cannot fail.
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
        // The next one is due at 400.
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
