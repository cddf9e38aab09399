//! Limits the workers of a node to a small shared fraction of the CPUs, used in short bursts, while clients need them.
//!
//! A delay between steps is not enough: a step may compute for many milliseconds, and all workers may start one at the
//! same moment. So once a worker's step has used a [`QUANTUM`] of CPU time, it is paused at its next await point and
//! joins a queue shared by all workers. Time spent waiting for a store is not counted here (see `throttle_delay`).

use std::{cell::Cell, future::poll_fn, pin::pin, task::Poll, time::Duration};

use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::CHUNK_SIZE;
use glimpse_config::WorkersConfig;
use glimpse_data::no_pause;
use parking_lot::Mutex;
use tokio::{
    task::JoinError,
    time::{Instant, sleep_until},
};

/// The CPU time that a worker's step may use without a pause. Every step is also charged this much when it starts. A
/// shorter time is not worth a timer.
const QUANTUM: Duration = Duration::from_micros(200);

/// The timer's resolution. Shorter pauses are deferred until they add up to this.
const MIN_PAUSE: Duration = Duration::from_millis(1);

tokio::task_local! {
    static STEP: StepUsage;
}

/// The CPU usage of the worker step that the current task is running.
struct StepUsage {
    /// CPU time that the step has used since the throttle last computed a pause for it.
    used: Cell<Duration>,
    /// Whether the step has been paused at least once.
    has_waited: Cell<bool>,
}

impl StepUsage {
    fn needs_pause(&self) -> bool {
        self.used.get() >= QUANTUM && !no_pause::is_guarded()
    }
}

/// Returns how many bytes a worker's step should read at once: `configured`, or a single chunk if the step has been
/// paused for clients. A read holds a `NoPauseGuard` and cannot be paused, so under load it must be short.
pub(crate) fn throttled_read_size(configured: u64) -> u64 {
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
    /// The time at which the last of the currently paused worker steps resumes.
    queue_end: Mutex<Instant>,
}

impl CpuThrottle {
    pub(crate) fn new(
        config: &WorkersConfig,
        client_load: impl Fn() -> f64 + Send + Sync + 'static,
    ) -> Self {
        Self {
            client_load: Box::new(client_load),
            pause_factor: config.cpu_throttle_factor,
            // Keep pauses well below the lease time, because leases are not renewed during a pause.
            max_pause: config
                .max_cpu_throttle_delay
                .min(config.singleton_lease / 8),
            queue_end: Mutex::new(Instant::now()),
        }
    }

    /// Returns a throttle that never pauses.
    pub(crate) fn disabled() -> Self {
        Self::new(&WorkersConfig::default(), || 0.0)
    }

    /// Runs a step under the throttle. Returns its result and the total time for which it was paused.
    pub(crate) async fn run_throttled<T>(&self, step: impl Future<Output = T>) -> (T, Duration) {
        let mut step = pin!(step);
        let mut paused_for = Duration::ZERO;
        let used = || STEP.with(|step| step.used.take());
        let stepping = async {
            loop {
                let now = Instant::now();
                let until = self.enqueue_pause(now, used());
                if until >= now + MIN_PAUSE {
                    sleep_until(until).await;
                    paused_for += now.elapsed();
                    STEP.with(|step| step.has_waited.set(true));
                }
                let quantum = poll_fn(|context| {
                    if STEP.with(StepUsage::needs_pause) {
                        return Poll::Ready(None);
                    }
                    let begun = Instant::now();
                    let polled = step.as_mut().poll(context);
                    charge_cpu_time(begun.elapsed());
                    polled.map(Some)
                });
                if let Some(done) = quantum.await {
                    // This step has finished, so the pause that it still owes is queued and delays the next step.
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
        (done, paused_for)
    }

    /// Computes the pause owed for `used` CPU time and appends it to the pauses of all workers. Returns the time at
    /// which the calling step may resume.
    fn enqueue_pause(&self, now: Instant, used: Duration) -> Instant {
        // Square the load to keep pauses short with few clients, when there is nearly always a free CPU.
        let pause = used.mul_f64(f64::from(self.pause_factor) * (self.client_load)().powi(2));
        if pause.is_zero() {
            return now;
        }
        let mut end = self.queue_end.lock();
        *end = now + (end.saturating_duration_since(now) + pause).min(self.max_pause);
        *end
    }
}

fn charge_cpu_time(time: Duration) {
    // Ignore the error that there is no current step: the checks of `glimpse doctor` run outside any step.
    let _ = STEP.try_with(|step| step.used.set(step.used.get() + time));
}

/// Runs `work` with [`spawn_blocking`], and counts its run time as CPU time of the worker step that awaits the result.
/// The work starts when this is called, not when it is awaited.
pub(crate) fn spawn_blocking_metered<T, F>(
    work: F,
) -> impl Future<Output = Result<T, JoinError>> + use<T, F>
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
        charge_cpu_time(took);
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

    /// A fake worker step that uses 1 ms of CPU time ten times. Returns the milliseconds since `begun` at each use.
    async fn simulate_step(begun: Instant) -> Vec<u128> {
        let mut times = Vec::new();
        for _ in 0..10 {
            times.push(begun.elapsed().as_millis());
            charge_cpu_time(Duration::from_millis(1));
            tokio::task::yield_now().await;
        }
        times
    }

    #[tokio::test(start_paused = true)]
    async fn workers_share_one_cpu_budget() {
        for (workers, load, millis) in [
            (4, 0.0, 0..1),
            (1, 0.5, 450..480),
            (4, 0.5, 1800..1900),
            // No pause is longer than `workers.max_cpu_throttle_delay`.
            (40, 1.0, 2400..2550),
        ] {
            let config = WorkersConfig {
                cpu_throttle_factor: 200,
                ..WorkersConfig::default()
            };
            let throttle = CpuThrottle::new(&config, move || load);
            let begun = Instant::now();
            let all =
                join_all((0..workers).map(|_| throttle.run_throttled(simulate_step(begun)))).await;
            let mut times = Vec::from_iter(all.iter().flat_map(|(times, _)| times));
            times.sort();
            assert!(millis.contains(times[times.len() - 1]), "{times:?}");
            let is_one_at_a_time = times.windows(2).all(|two| two[0] < two[1]);
            assert_eq!(is_one_at_a_time, load == 0.5, "{times:?}");
            let paused_for = all.iter().map(|(_, paused_for)| *paused_for).max();
            assert_eq!(paused_for, Some(begun.elapsed()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn step_holding_read_permit_is_not_paused() {
        for (load, bytes) in [(0.0, 8 << 20), (0.5, 1 << 20)] {
            let throttle = CpuThrottle::new(&WorkersConfig::default(), move || load);
            let reading = async {
                let _permit = ReadLimiter::new(1).take(&Reader::default()).await;
                (
                    throttled_read_size(8 << 20),
                    simulate_step(Instant::now()).await,
                )
            };
            assert_eq!(
                throttle.run_throttled(reading).await.0,
                (bytes, vec![0; 10])
            );
        }
    }
}
