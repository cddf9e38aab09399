//! The loop that drives every worker: rate limits, backoff after failures, pausing, status and shutdown.

use std::time::Duration;

use glimpse_base::{
    Timestamp,
    concurrency::{rate_limit::next_rate_limited_instant, retries::backoff},
};
use glimpse_config::WorkersConfig;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    Activity, Progress, Settings, Status, StepError, Work, Worker, WorkerControl,
    framework::{
        cpu_throttle::CpuThrottle, rate_limit::MAX_CATCH_UP, retries::add_jitter,
        status::report_with_capped_findings,
    },
};

/// How often a paused or throttled worker checks whether it may continue. The check only reads two rows.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The inputs that determine whether a worker runs a step now, and how soon it runs the next.
#[derive(Debug, Clone, Default)]
pub(crate) struct Conditions {
    pub(crate) is_paused: bool,
    /// Whether the registry has moved to another backend. This node's copy of the metadata is then stale, so workers
    /// must not touch any store.
    pub(crate) is_closed: bool,
    pub(crate) settings: Settings,
    pub(crate) now: Timestamp,
    /// The client load on the node, from 0 to 1.
    pub(crate) load: f64,
}

/// Runs one worker until shutdown.
pub(crate) async fn run_worker<W: Worker>(
    mut worker: W,
    config: &WorkersConfig,
    control: &WorkerControl,
    conditions: impl Fn() -> Conditions,
    throttle: &CpuThrottle,
    shutdown: &CancellationToken,
) {
    let mut run_requests = control.run_requested.subscribe();
    // After an operator's `run` command, the time window is ignored until the worker has nothing left to do.
    let mut ignores_window = false;
    let mut pace = control.pace.clone();
    let mut next_step = Instant::now();

    while !shutdown.is_cancelled() {
        let current = conditions();
        let wanted = control.pace.with(&current.settings);
        if wanted != pace {
            // The limits have changed, so discard any delay accrued under the old ones.
            (pace, next_step) = (wanted, Instant::now());
        }

        ignores_window |= *control.run_requested.borrow();
        let blocked_as = match W::CAN_PAUSE {
            _ if current.is_closed => Some(Activity::Paused),
            true if current.is_paused => Some(Activity::Paused),
            true if !ignores_window && !pace.window.is_open(current.now) => {
                Some(Activity::OutsideWindow)
            }
            _ => None,
        };
        let next_poll = Instant::now() + POLL_INTERVAL;
        if let Some(activity) = blocked_as {
            control.status.lock().activity = activity;
            shutdown.run_until_cancelled(sleep_until(next_poll)).await;
            continue;
        }
        if next_step > Instant::now() {
            let until = next_step.min(next_poll);
            shutdown.run_until_cancelled(sleep_until(until)).await;
            continue;
        }

        if control.run_requested.send_replace(false) {
            ignores_window = true;
            worker.hurry();
        }
        control.status.lock().activity = Activity::Working;
        let begun = Instant::now();
        let (result, paused_for) = tokio::select! {
            biased;
            stepped = throttle.run_throttled(worker.step()) => stepped,
            () = shutdown.cancelled(), if W::CAN_BE_BROKEN_OFF => break,
        };

        let work = match result {
            Ok(Progress::Did(work)) => work,
            Ok(Progress::Busy | Progress::Idle) | Err(_) => Work::default(),
        };
        control.meter.lock().add(work);
        next_step = next_rate_limited_instant(next_step, begun, pace.time_for(work), MAX_CATCH_UP);
        ignores_window &= matches!(result, Ok(Progress::Busy | Progress::Did(_)));
        // A worker that an operator cannot pause is not slowed down for clients either, so treat the load as zero.
        let load = if W::CAN_PAUSE { current.load } else { 0.0 };
        let load_delay = config.throttle_delay(begun.elapsed().saturating_sub(paused_for), load);

        control.status.lock().report = report_with_capped_findings(&worker);
        let pause =
            record_step_and_compute_delay(&mut control.status.lock(), &result, load_delay, config);
        if let Err(error) = &result {
            tracing::warn!(worker = W::NAME, %error, "a worker step failed and will be retried");
        }

        let wait = async {
            match (pause, result) {
                (None, _) => worker.wait().await,
                // Yield instead of sleeping, because a timer would round the delay up to a millisecond.
                (Some(Duration::ZERO), Ok(_)) => tokio::task::yield_now().await,
                (Some(pause), Ok(_)) => sleep(pause).await,
                (Some(pause), Err(_)) => {
                    let pause = pause.min(worker.max_backoff().max(config.first_backoff));
                    // New work ends the backoff early, but not before `workers.first_backoff`, because the next step
                    // repeats what failed.
                    let woken = async {
                        sleep(config.first_backoff).await;
                        worker.woken().await;
                    };
                    // Add jitter, so that nodes that failed together do not retry together.
                    drop(timeout(add_jitter(pause, &current.now), woken).await);
                }
            }
        };

        // An operator's `run` command ends the wait, but not before the throttle delay, because clients take priority.
        let load_delay_over = sleep(load_delay);
        let run_request = async {
            drop(run_requests.wait_for(|is| *is).await);
            load_delay_over.await;
        };
        tokio::select! {
            biased;
            () = shutdown.cancelled() => {}
            () = run_request => {}
            () = wait => {}
        }
    }
    control.status.lock().activity = Activity::Stopped;
}

/// Records a step's outcome in `status` and returns the delay before the next step, or `None` if the worker should wait
/// until there is work.
fn record_step_and_compute_delay(
    status: &mut Status,
    result: &Result<Progress, StepError>,
    load_delay: Duration,
    config: &WorkersConfig,
) -> Option<Duration> {
    match result {
        Ok(progress) => {
            status.steps += 1;
            status.failures_in_a_row = 0;
            status.activity = Activity::Waiting;
            (*progress != Progress::Idle).then_some(load_delay)
        }
        Err(error) => {
            status.failures += 1;
            status.activity = Activity::Failing;
            status.last_error = Some(error.to_string());
            let pause = backoff(
                status.failures_in_a_row,
                config.first_backoff,
                config.max_backoff,
            );
            status.failures_in_a_row = status.failures_in_a_row.saturating_add(1);
            Some(pause)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use tokio::sync::Notify;

    use super::*;
    use crate::RateLimit;

    #[test]
    fn success_resets_consecutive_failures() {
        let config = WorkersConfig::default();
        let mut status = Status::default();
        let failed = || {
            Err(StepError::Store {
                name: "a".to_owned(),
                error: glimpse_store::StoreError::Full,
            })
        };
        let took = Duration::from_millis(7);
        let first = record_step_and_compute_delay(&mut status, &failed(), took, &config);
        let second = record_step_and_compute_delay(&mut status, &failed(), took, &config);
        assert_eq!(first, Some(config.first_backoff));
        assert_eq!(second, Some(config.first_backoff * 2));
        assert_eq!((status.failures, status.failures_in_a_row), (2, 2));
        assert_eq!(status.activity, Activity::Failing);
        assert_eq!(
            status.last_error.as_deref(),
            Some("store a: the store is full")
        );

        assert_eq!(
            record_step_and_compute_delay(&mut status, &Ok(Progress::Busy), took, &config),
            Some(took)
        );
        assert_eq!(
            record_step_and_compute_delay(&mut status, &Ok(Progress::Idle), took, &config),
            None
        );
        assert_eq!((status.steps, status.failures_in_a_row), (2, 0));
        assert_eq!(status.activity, Activity::Waiting);
    }

    /// A worker that does the given number of steps, each taking a millisecond and 100 bytes, with a limit of 40,000
    /// bytes per second.
    struct Steady(u32);

    impl Worker for Steady {
        const NAME: &'static str = "steady";
        async fn step(&mut self) -> Result<Progress, StepError> {
            let Some(left) = self.0.checked_sub(1) else {
                return Ok(Progress::Idle);
            };
            self.0 = left;
            sleep(Duration::from_millis(1)).await;
            Ok(Progress::Did(Work {
                bytes: 100,
                items: 1,
            }))
        }
        async fn wait(&mut self) {
            self.0 = u32::MAX;
            sleep(Duration::from_secs(1)).await;
        }
        fn pace(&self) -> RateLimit {
            RateLimit {
                rate: Some(40_000),
                ..RateLimit::default()
            }
        }
    }

    /// Runs the worker for 20 seconds of simulated time and returns its status.
    async fn run_for_twenty_seconds(
        worker: Steady,
        is_requested: bool,
        conditions: impl Fn() -> Conditions,
    ) -> Status {
        let control = WorkerControl::for_worker(&worker);
        let config = WorkersConfig::default();
        control.run_requested.send_replace(is_requested);
        let throttle = CpuThrottle::disabled();
        let never = CancellationToken::new();
        let running = run_worker(worker, &config, &control, conditions, &throttle, &never);
        assert!(timeout(Duration::from_secs(20), running).await.is_err());
        control.status()
    }

    #[tokio::test(start_paused = true)]
    async fn worker_throughput_matches_its_rate_limit() {
        for (rate, items_per_second, load, expected) in [
            (None, None, 0.0, 400),
            (Some(30_000), None, 0.0, 300),
            (None, Some(70), 0.0, 70),
            (Some(0), None, 0.0, 1000),
            (None, None, 1.0, 47),
        ] {
            let conditions = || Conditions {
                settings: Settings {
                    rate,
                    items_per_second,
                    ..Settings::default()
                },
                load,
                ..Conditions::default()
            };
            let status = run_for_twenty_seconds(Steady(u32::MAX), false, conditions).await;
            for measured in [status.done.items / 20, status.per_second.bytes / 100] {
                assert!(
                    measured.abs_diff(expected) <= 2,
                    "{measured}, not {expected}"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn run_requests_do_not_bypass_load_throttling() {
        let worker = Steady(u32::MAX);
        let config = WorkersConfig::default();
        let control = WorkerControl::for_worker(&worker);
        let never = CancellationToken::new();
        let loaded = || Conditions {
            load: 1.0,
            ..Conditions::default()
        };
        let orders = async {
            for _ in 0..1000 {
                control.request_run();
                sleep(Duration::from_millis(1)).await;
            }
        };
        let throttle = CpuThrottle::disabled();
        tokio::select! {
            () = run_worker(worker, &config, &control, loaded, &throttle, &never) => {}
            () = orders => {}
        }
        assert!(
            (45..50).contains(&control.status().steps),
            "{:?}",
            control.status()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn lifting_rate_limit_clears_accrued_delay() {
        let begun = Instant::now();
        let conditions = || {
            let mut conditions = Conditions::default();
            conditions.settings.rate = (begun.elapsed().as_secs() < 10).then_some(1);
            conditions
        };
        let status = run_for_twenty_seconds(Steady(u32::MAX), false, conditions).await;
        assert!((3800..4100).contains(&status.done.items), "{status:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn worker_outside_time_window_runs_only_on_request() {
        for (is_requested, items) in [(false, 0), (true, 5)] {
            let conditions = || {
                let mut conditions = Conditions::default();
                conditions.settings.window = Some("* 1 * * *".to_owned().try_into().unwrap());
                conditions
            };
            let status = run_for_twenty_seconds(Steady(5), is_requested, conditions).await;
            assert_eq!(
                (status.activity, status.done.items),
                (Activity::OutsideWindow, items)
            );
        }
    }

    /// A worker that counts its steps and continues when `wake` is notified.
    struct Counting {
        steps: Arc<AtomicU32>,
        wake: Arc<Notify>,
        fails: bool,
    }

    impl Worker for Counting {
        const NAME: &'static str = "counting";
        async fn step(&mut self) -> Result<Progress, StepError> {
            self.steps.fetch_add(1, Ordering::SeqCst);
            if self.fails {
                Err(StepError::Other("manifests: as told".to_owned()))
            } else {
                Ok(Progress::Idle)
            }
        }
        async fn wait(&mut self) {
            self.woken().await;
        }
        async fn woken(&mut self) {
            self.wake.notified().await;
        }
    }

    #[tokio::test]
    async fn wakeup_triggers_step_even_during_backoff() {
        for fails in [false, true] {
            assert_steps_when_woken(fails).await;
        }
    }

    async fn assert_steps_when_woken(fails: bool) {
        let steps = Arc::new(AtomicU32::new(0));
        let wake = Arc::new(Notify::new());
        let shutdown = CancellationToken::new();
        let config = WorkersConfig {
            first_backoff: Duration::from_millis(1),
            max_backoff: Duration::from_secs(3600),
            ..WorkersConfig::default()
        };
        let worker = Counting {
            steps: Arc::clone(&steps),
            wake: Arc::clone(&wake),
            fails,
        };
        let control = Arc::new(WorkerControl::for_worker(&worker));
        // Make the next backoff long.
        control.status.lock().failures_in_a_row = 31;
        let running = tokio::spawn({
            let control = Arc::clone(&control);
            let shutdown = shutdown.clone();
            let conditions = Conditions::default;
            let throttle = CpuThrottle::disabled();
            async move { run_worker(worker, &config, &control, conditions, &throttle, &shutdown).await }
        });
        for round in 1..=3u32 {
            tokio::time::timeout(Duration::from_secs(20), async {
                while steps.load(Ordering::SeqCst) < round {
                    tokio::task::yield_now().await;
                }
            })
            .await
            .expect("the worker did not step");
            wake.notify_one();
        }
        shutdown.cancel();
        tokio::time::timeout(Duration::from_secs(20), running)
            .await
            .expect("the worker did not end")
            .unwrap();
        assert_eq!(control.status().activity, Activity::Stopped);
    }
}
