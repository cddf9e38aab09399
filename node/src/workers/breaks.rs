//! The workers of a node share a small part of its processors while clients need them, and take it in small pieces.
//!
//! A rest between steps does not do that: a step may compute for many milliseconds, and all workers may begin one at
//! the same moment. So a step is held wherever it waits anyway, once it has used a [`QUANTUM`] of a processor, and
//! stands in one line with those of the others. Time spent waiting for a store is not counted here (see `pace::rest`).

use std::{cell::Cell, future::poll_fn, pin::pin, sync::Arc, task::Poll, time::Duration};

use glimpse_cache::CHUNK_SIZE;
use parking_lot::Mutex;
use tokio::{
    task::{JoinError, spawn_blocking},
    time::{Instant, sleep_until},
};

use crate::config::WorkersConfig;

/// What a step may compute in one go, and is charged for its beginning. Less is not worth a timer.
const QUANTUM: Duration = Duration::from_micros(200);

/// A timer would make this of a shorter break, which is therefore put off until there are more.
const SHORTEST: Duration = Duration::from_millis(1);

tokio::task_local! {
    static STEP: Step;
}

/// The one that is being done.
struct Step {
    /// Time on a processor for which it has not had its break yet.
    used: Cell<Duration>,
    /// Shared with each [`Unbroken`].
    unbroken: Arc<()>,
    /// It has had to stand in line.
    has_waited: Cell<bool>,
}

impl Step {
    fn is_due(&self) -> bool {
        self.used.get() >= QUANTUM && Arc::strong_count(&self.unbroken) == 1
    }
}

/// While there is one, the step that has made it is not held: it has what clients may be waiting for.
#[derive(Debug, Default)]
pub(crate) struct Unbroken {
    _of: Option<Arc<()>>,
}

impl Unbroken {
    /// Outside of a step it means nothing.
    pub(crate) fn new() -> Self {
        let _of = STEP.try_with(|step| Arc::clone(&step.unbroken)).ok();
        Self { _of }
    }
}

/// The bytes that a step is to read in one go: one chunk where clients need the processors, since a read is [`Unbroken`].
pub(super) fn slice(configured: u64) -> u64 {
    match STEP.try_with(|step| step.has_waited.get()) {
        Ok(true) => CHUNK_SIZE.into(),
        Ok(false) | Err(_) => configured,
    }
}

/// Those of one node.
pub(super) struct Breaks {
    /// How far clients use up the processors, from 0 to 1.
    crowding: Box<dyn Fn() -> f64 + Send + Sync>,
    times: u32,
    longest: Duration,
    /// When the last one in line goes on.
    end_of_line: Mutex<Instant>,
}

impl Breaks {
    pub(super) fn new(
        config: &WorkersConfig,
        crowding: impl Fn() -> f64 + Send + Sync + 'static,
    ) -> Self {
        Self {
            crowding: Box::new(crowding),
            times: config.break_under_load,
            // No lease is renewed during a break.
            longest: config.max_break.min(config.duty_lease / 8),
            end_of_line: Mutex::new(Instant::now()),
        }
    }

    /// For who gives way to nobody.
    pub(super) fn none() -> Self {
        Self::new(&WorkersConfig::default(), || 0.0)
    }

    /// Does a step, and says how long it was held.
    pub(super) async fn between<T>(&self, step: impl Future<Output = T>) -> (T, Duration) {
        let (mut step, mut held) = (pin!(step), Duration::ZERO);
        let used = || STEP.with(|step| step.used.take());
        let stepping = async {
            loop {
                let now = Instant::now();
                let until = self.line_up(now, used());
                if until >= now + SHORTEST {
                    sleep_until(until).await;
                    held += now.elapsed();
                    STEP.with(|step| step.has_waited.set(true));
                }
                let quantum = poll_fn(|context| {
                    if STEP.with(Step::is_due) {
                        return Poll::Ready(None);
                    }
                    let begun = Instant::now();
                    let polled = step.as_mut().poll(context);
                    charge(begun.elapsed());
                    polled.map(Some)
                });
                if let Some(done) = quantum.await {
                    // Who comes next has that break.
                    self.line_up(Instant::now(), used());
                    return done;
                }
            }
        };
        let step = Step {
            used: Cell::new(QUANTUM),
            unbroken: Arc::default(),
            has_waited: Cell::new(false),
        };
        let done = STEP.scope(step, stepping).await;
        (done, held)
    }

    /// When it is the turn of who has used so much.
    fn line_up(&self, now: Instant, used: Duration) -> Instant {
        // Squared: with few clients there is nearly always a processor free.
        let owed = used.mul_f64(f64::from(self.times) * (self.crowding)().powi(2));
        if owed.is_zero() {
            return now;
        }
        let mut end = self.end_of_line.lock();
        *end = now + (end.saturating_duration_since(now) + owed).min(self.longest);
        *end
    }
}

fn charge(time: Duration) {
    // A doctor's check is no step.
    let _ = STEP.try_with(|step| step.used.set(step.used.get() + time));
}

/// [`spawn_blocking`] for work that computes: it counts for the step that waits for it. It begins with the call.
pub(super) fn compute<T, F>(work: F) -> impl Future<Output = Result<T, JoinError>> + use<T, F>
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
        // Here is the break, before more of it is begun.
        tokio::task::yield_now().await;
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::data::places::{Places, Reader};

    /// Uses a millisecond ten times; says at which milliseconds.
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
            // No break is longer than `max_break`.
            (40, 1.0, 2400..2550),
        ] {
            let config = WorkersConfig {
                break_under_load: 200,
                ..WorkersConfig::default()
            };
            let breaks = Breaks::new(&config, move || crowding);
            let begun = Instant::now();
            let all = join_all((0..workers).map(|_| breaks.between(step(begun)))).await;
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
            let breaks = Breaks::new(&WorkersConfig::default(), move || crowding);
            let reading = async {
                let _place = Places::new(1).take(&Reader::default()).await;
                (slice(8 << 20), step(Instant::now()).await)
            };
            assert_eq!(breaks.between(reading).await.0, (bytes, vec![0; 10]));
        }
    }
}
