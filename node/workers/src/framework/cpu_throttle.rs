//! Limits the workers of a node to a small shared fraction of the CPUs, used in short bursts, while clients need them.
//!
//! A delay between steps is not enough: a step may compute for many milliseconds, and all workers may start one at the
//! same moment. So once a step has used a [`QUANTUM`] of CPU time, it is paused at its next await point and joins a
//! queue shared by all workers. Time spent waiting for a store is not counted here (see `throttle_delay`).

use std::{cell::Cell, future::poll_fn, pin::pin, task::Poll, time::Duration};

use glimpse_cache::CHUNK_SIZE;
use glimpse_config::WorkersConfig;
use glimpse_data::no_pause;
use parking_lot::Mutex;
use tokio::{
    task::{JoinError, spawn_blocking},
    time::{Instant, sleep_until},
};

/// The CPU time that a step may use without a pause, and the amount it is charged for starting. A shorter time is not
/// worth a timer.
const QUANTUM: Duration = Duration::from_micros(200);

/// The timer's resolution. Shorter pauses are deferred until they add up to this.
const MIN_PAUSE: Duration = Duration::from_millis(1);

tokio::task_local! {
    static STEP: StepUsage;
}

/// The accounting state of the step that the current task is running.
struct StepUsage {
    /// CPU time for which the step has not been paused yet.
    used: Cell<Duration>,
    /// Whether the step has been paused at least once.
    has_waited: Cell<bool>,
}

impl StepUsage {
    fn is_due(&self) -> bool {
        self.used.get() >= QUANTUM && !no_pause::is_guarded()
    }
}

/// Returns how many bytes a step should read at once. This is a single chunk if the step has been paused for clients,
/// because a read holds a `NoPauseGuard` and cannot be paused.
pub(crate) fn slice_bytes(configured: u64) -> u64 {
    match STEP.try_with(|step| step.has_waited.get()) {
        Ok(true) => CHUNK_SIZE.into(),
        Ok(false) | Err(_) => configured,
    }
}

/// The CPU throttle shared by all workers of a node.
pub(crate) struct CpuThrottle {
    /// Returns the CPU load from clients, from 0 to 1.
    client_load: Box<dyn Fn() -> f64 + Send + Sync>,
    pause_factor: u32,
    max_pause: Duration,
    /// The time at which the last step in the queue resumes.
    queue_end: Mutex<Instant>,
}

impl CpuThrottle {
    pub(crate) fn new(
        config: &WorkersConfig,
        client_load: impl Fn() -> f64 + Send + Sync + 'static,
    ) -> Self {
        Self {
            client_load: Box::new(client_load),
            pause_factor: config.break_under_load,
            // Keep pauses well below the lease time, because leases are not renewed during a pause.
            max_pause: config.max_break.min(config.duty_lease / 8),
            queue_end: Mutex::new(Instant::now()),
        }
    }

    /// Returns a throttle that never pauses.
    pub(crate) fn disabled() -> Self {
        Self::new(&WorkersConfig::default(), || 0.0)
    }

    /// Runs a step under the throttle. Returns its result and the total time for which it was paused.
    pub(crate) async fn run_throttled<T>(&self, step: impl Future<Output = T>) -> (T, Duration) {
        let (mut step, mut held) = (pin!(step), Duration::ZERO);
        let used = || STEP.with(|step| step.used.take());
        let stepping = async {
            loop {
                let now = Instant::now();
                let until = self.enqueue_pause(now, used());
                if until >= now + MIN_PAUSE {
                    sleep_until(until).await;
                    held += now.elapsed();
                    STEP.with(|step| step.has_waited.set(true));
                }
                let quantum = poll_fn(|context| {
                    if STEP.with(StepUsage::is_due) {
                        return Poll::Ready(None);
                    }
                    let begun = Instant::now();
                    let polled = step.as_mut().poll(context);
                    charge(begun.elapsed());
                    polled.map(Some)
                });
                if let Some(done) = quantum.await {
                    // The next step to run takes the pause for the remaining CPU time.
                    self.enqueue_pause(Instant::now(), used());
                    return done;
                }
            }
        };
        let step = StepUsage {
            used: Cell::new(QUANTUM),
            has_waited: Cell::new(false),
        };
        let done = STEP.scope(step, no_pause::count_guards(stepping)).await;
        (done, held)
    }

    /// Adds the pause for `used` CPU time to the queue, and returns the time at which the step may resume.
    fn enqueue_pause(&self, now: Instant, used: Duration) -> Instant {
        // The load is squared because with few clients there is nearly always a free CPU.
        let owed = used.mul_f64(f64::from(self.pause_factor) * (self.client_load)().powi(2));
        if owed.is_zero() {
            return now;
        }
        let mut end = self.queue_end.lock();
        *end = now + (end.saturating_duration_since(now) + owed).min(self.max_pause);
        *end
    }
}

fn charge(time: Duration) {
    // The checks of `glimpse doctor` run outside any step, and are not charged.
    let _ = STEP.try_with(|step| step.used.set(step.used.get() + time));
}

/// Like [`spawn_blocking`], but charges the run time to the step that awaits the result. The work starts when this is
/// called, not when it is awaited.
pub(crate) fn spawn_charged<T, F>(work: F) -> impl Future<Output = Result<T, JoinError>> + use<T, F>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let working = spawn_blocking(|| {
        let begun = Instant::now();
        (work(), begun.elapsed())
    });
    async {
        let (done, took) = working.await?;
        charge(took);
        // Yield so that the step can be paused before it starts more work.
        tokio::task::yield_now().await;
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use glimpse_data::stores::read_limiter::{ReadLimiter, Reader};

    /// Charges one millisecond ten times, and returns the time of each charge in milliseconds.
    async fn step(begun: Instant) -> Vec<u128> {
        let mut moments = Vec::new();
        for _ in 0..10 {
            moments.push(begun.elapsed().as_millis());
            charge(Duration::from_millis(1));
            tokio::task::yield_now().await;
        }
        moments
    }

    #[tokio::test(start_paused = true)]
    async fn workers_share_their_part_of_the_processors_and_never_stop() {
        for (workers, crowding, millis) in [
            (4, 0.0, 0..1),
            (1, 0.5, 450..480),
            (4, 0.5, 1800..1900),
            // No pause is longer than `max_break`.
            (40, 1.0, 2400..2550),
        ] {
            let config = WorkersConfig {
                break_under_load: 200,
                ..WorkersConfig::default()
            };
            let breaks = CpuThrottle::new(&config, move || crowding);
            let begun = Instant::now();
            let all = join_all((0..workers).map(|_| breaks.run_throttled(step(begun)))).await;
            let mut moments = Vec::from_iter(all.iter().flat_map(|(moments, _)| moments));
            moments.sort();
            assert!(millis.contains(moments[moments.len() - 1]), "{moments:?}");
            let is_one_at_a_time = moments.windows(2).all(|two| two[0] < two[1]);
            assert_eq!(is_one_at_a_time, crowding == 0.5, "{moments:?}");
            let held = all.iter().map(|(_, held)| *held).max();
            assert_eq!(held, Some(begun.elapsed()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_that_has_a_place_at_a_store_reads_little_and_is_not_held() {
        for (crowding, bytes) in [(0.0, 8 << 20), (0.5, 1 << 20)] {
            let breaks = CpuThrottle::new(&WorkersConfig::default(), move || crowding);
            let reading = async {
                let _place = ReadLimiter::new(1).take(&Reader::default()).await;
                (slice_bytes(8 << 20), step(Instant::now()).await)
            };
            assert_eq!(breaks.run_throttled(reading).await.0, (bytes, vec![0; 10]));
        }
    }
}
