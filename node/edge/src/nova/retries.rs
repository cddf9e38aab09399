//! Remembers which images could not be offered or seeded, so that the edge does not ask the upstream again at every
//! poll.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use glimpse_mount::layout::ImageName;

use super::catalog::Catalog;

const MAX_RETRY_DELAY: Duration = Duration::from_secs(3600);

struct Failure<E> {
    cause: E,
    /// The number of consecutive failures.
    count: u32,
    at: Instant,
}

/// The latest failure of each image. The delay before the next attempt doubles with each failure.
pub(super) struct Retries<E> {
    first_delay: Duration,
    failures: HashMap<ImageName, Failure<E>>,
}

impl<E> Retries<E> {
    pub(super) fn new(first_delay: Duration) -> Self {
        Self {
            first_delay,
            failures: HashMap::new(),
        }
    }

    /// Records the result of an attempt. A success clears the image's failures.
    pub(super) fn record(&mut self, name: ImageName, result: Result<(), E>) {
        let (count, at) = (self.count(name).saturating_add(1), Instant::now());
        match result {
            Ok(()) => self.failures.remove(&name),
            Err(cause) => self.failures.insert(name, Failure { cause, count, at }),
        };
    }

    /// Returns why the latest attempt failed, if it did.
    pub(super) fn cause(&self, name: ImageName) -> Option<&E> {
        self.failures.get(&name).map(|failure| &failure.cause)
    }

    /// Returns the number of consecutive failures.
    pub(super) fn count(&self, name: ImageName) -> u32 {
        self.failures.get(&name).map_or(0, |failure| failure.count)
    }

    /// Returns true unless the delay after a failure is still running.
    pub(super) fn is_due(&self, name: ImageName) -> bool {
        self.failures.get(&name).is_none_or(|failure| {
            let factor = 2_u32.saturating_pow(failure.count - 1);
            failure.at.elapsed() >= self.first_delay.saturating_mul(factor).min(MAX_RETRY_DELAY)
        })
    }

    /// Forgets the images that are no longer selected.
    pub(super) fn retain(&mut self, catalog: &Catalog) {
        self.failures
            .retain(|name, _| catalog.contains_key(&name.id));
    }
}
