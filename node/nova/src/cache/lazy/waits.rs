//! The reads of lazy images that are waiting now, for the reports of waiting guests.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::mount::layout::ImageName;

/// Each wait's image and start, oldest first.
#[derive(Default)]
pub(super) struct Waits(Mutex<Vec<(ImageName, Weak<Instant>)>>);

impl Waits {
    /// Counts `work` as waiting until it ends or is dropped.
    pub(super) fn track<F: Future>(
        &self,
        name: ImageName,
        work: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        let began = Arc::new(Instant::now());
        self.0.lock().push((name, Arc::downgrade(&began)));
        async move {
            let _began = began;
            work.await
        }
    }

    /// Returns the age of each image's oldest wait. Call it regularly, because it also removes the waits that have ended.
    pub(super) fn longest_by_image(&self) -> HashMap<ImageName, Duration> {
        let mut longest = HashMap::new();
        self.0.lock().retain(|(name, began)| {
            let Some(began) = began.upgrade() else {
                return false;
            };
            longest.entry(*name).or_insert_with(|| began.elapsed());
            true
        });
        longest
    }
}
