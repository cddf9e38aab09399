//! What all workers have in common: pace, backoff after failures, pauses, status and shutdown.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{Activity, Control, Progress, Status, StepError, Worker};
use crate::config::WorkersConfig;

/// How often a paused worker looks whether it still is. No key: it reads one row.
const WHILE_PAUSED: Duration = Duration::from_millis(250);

/// Runs one worker until the shutdown.
pub(super) async fn run<W: Worker>(
    mut worker: W,
    config: &WorkersConfig,
    control: &Control,
    is_paused: impl Fn() -> bool,
    shutdown: &CancellationToken,
) {
    let mut hurried = control.hurried.subscribe();
    while !shutdown.is_cancelled() {
        if W::CAN_PAUSE && is_paused() {
            control.status.lock().activity = Activity::Paused;
            shutdown.run_until_cancelled(sleep(WHILE_PAUSED)).await;
            continue;
        }
        if control.hurried.send_replace(false) {
            worker.hurry();
        }
        control.status.lock().activity = Activity::Working;
        let begun = Instant::now();
        let result = tokio::select! {
            result = worker.step() => result,
            () = shutdown.cancelled(), if W::ONLY_READS => break,
        };
        control.status.lock().report = worker.report();
        let pause = note(&mut control.status.lock(), &result, begun.elapsed(), config);
        if let Err(error) = &result {
            tracing::warn!(worker = W::NAME, %error, "a step failed and will be tried again");
        }
        let wait = async {
            match (pause, result) {
                (None, _) => worker.wait().await,
                (Some(pause), Ok(_)) => sleep(pause).await,
                (Some(pause), Err(_)) => {
                    // Not at once: what failed is in the step again.
                    let woken = async {
                        sleep(config.first_backoff).await;
                        worker.woken().await;
                    };
                    // Nodes that failed together do not come back together.
                    drop(timeout(pause.mul_f64(rand::random_range(0.75..1.0)), woken).await);
                }
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            _ = hurried.wait_for(|is| *is) => {}
            () = wait => {}
        }
    }
    control.status.lock().activity = Activity::Stopped;
}

/// Writes down how a step went and says how long to pause; `None`: until there is work.
fn note(
    status: &mut Status,
    result: &Result<Progress, StepError>,
    took: Duration,
    config: &WorkersConfig,
) -> Option<Duration> {
    match result {
        Ok(progress) => {
            status.steps += 1;
            status.failures_in_a_row = 0;
            status.activity = Activity::Waiting;
            let rest = took.saturating_mul(config.rest).min(config.max_rest);
            match progress {
                Progress::Busy => Some(rest),
                Progress::Paced(time) => Some(time.saturating_sub(took).max(rest)),
                Progress::Idle => None,
            }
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

/// The pause after so many failures in a row before this one.
pub(super) fn backoff(failures: u32, first: Duration, most: Duration) -> Duration {
    let factor = 1u32.checked_shl(failures).unwrap_or(u32::MAX);
    first.saturating_mul(factor).min(most)
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    };

    use tokio::sync::Notify;

    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_its_bound() {
        let table = [(0, 1), (1, 2), (5, 32), (6, 60), (31, 60), (200, 60)];
        for (failures, seconds) in table {
            let pause = backoff(failures, Duration::from_secs(1), Duration::from_secs(60));
            assert_eq!(pause, Duration::from_secs(seconds), "{failures} failures");
        }
    }

    #[test]
    fn a_failure_is_noted_and_a_success_ends_the_row() {
        let config = WorkersConfig::default();
        let mut status = Status::default();
        let failed = || {
            Err(StepError::Store {
                name: "a".to_owned(),
                error: glimpse_store::StoreError::Full,
            })
        };
        let took = Duration::from_millis(7);
        let first = note(&mut status, &failed(), took, &config);
        let second = note(&mut status, &failed(), took, &config);
        assert_eq!(first, Some(config.first_backoff));
        assert_eq!(second, Some(config.first_backoff * 2));
        assert_eq!((status.failures, status.failures_in_a_row), (2, 2));
        assert_eq!(status.activity, Activity::Failing);
        assert_eq!(
            status.last_error.as_deref(),
            Some("store a: the store is full")
        );

        assert_eq!(
            note(&mut status, &Ok(Progress::Busy), took, &config),
            Some(took)
        );
        let long = Duration::from_secs(3600);
        assert_eq!(
            note(&mut status, &Ok(Progress::Busy), long, &config),
            Some(config.max_rest)
        );
        assert_eq!(note(&mut status, &Ok(Progress::Idle), took, &config), None);
        assert_eq!((status.steps, status.failures_in_a_row), (3, 0));
        assert_eq!(status.activity, Activity::Waiting);
    }

    #[test]
    fn a_paced_step_lasts_its_time_and_a_slow_one_rests_all_the_same() {
        let (config, ms) = (WorkersConfig::default(), Duration::from_millis);
        for (took, pause) in [(10, 90), (70, 70), (300, 300)] {
            let paced = Ok(Progress::Paced(ms(100)));
            assert_eq!(
                note(&mut Status::default(), &paced, ms(took), &config),
                Some(ms(pause))
            );
        }
    }

    /// Counts its steps; `wake` lets it go on.
    struct Counting {
        steps: Arc<AtomicU32>,
        wake: Arc<Notify>,
        fails: bool,
    }

    impl Worker for Counting {
        const NAME: &'static str = "counting";
        async fn step(&mut self) -> Result<Progress, StepError> {
            self.steps.fetch_add(1, Ordering::SeqCst);
            match self.fails {
                true => Err(StepError::Manifests("as told".to_owned())),
                false => Ok(Progress::Idle),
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
    async fn a_worker_steps_when_woken_also_while_it_fails_and_ends_with_the_shutdown() {
        for fails in [false, true] {
            steps_when_woken(fails).await;
        }
    }

    async fn steps_when_woken(fails: bool) {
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
        let control = Arc::new(Control::of(&worker));
        // The next pause is long.
        control.status.lock().failures_in_a_row = 31;
        let running = tokio::spawn({
            let (control, shutdown) = (Arc::clone(&control), shutdown.clone());
            async move { run(worker, &config, &control, || false, &shutdown).await }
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
