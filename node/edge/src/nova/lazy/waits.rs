//! The reads of lazy images that are waiting now, for the metric of the longest wait.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// When each wait began, oldest first.
#[derive(Default)]
pub(super) struct Waits(Mutex<Vec<Weak<Instant>>>);

impl Waits {
    /// Counts `work` as waiting until it ends or is dropped.
    pub(super) fn track<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        let began = Arc::new(Instant::now());
        self.0.lock().push(Arc::downgrade(&began));
        async move {
            let _began = began;
            work.await
        }
    }

    /// Returns the age of the oldest wait. Call it regularly, because it also removes the waits that have ended.
    pub(super) fn longest(&self) -> Duration {
        let mut waits = self.0.lock();
        waits.retain(|began| began.strong_count() > 0);
        let oldest = waits.iter().find_map(Weak::upgrade);
        oldest.map_or(Duration::ZERO, |began| began.elapsed())
    }
}
