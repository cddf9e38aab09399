//! Delays new downloads while the server is short of CPU time, so that the running ones finish first.

use std::{sync::Arc, time::Duration};

use crate::{
    overload::OverloadDetector,
    slots::{Slots, WaitError},
};

/// During overload, one download starts in each such interval. Downloads thus make progress even if other work causes
/// the overload and never ends.
const START_INTERVAL: Duration = Duration::from_millis(100);

/// The downloads that arrived during overload. They leave one at a time, and projects take turns.
#[derive(Debug)]
pub struct OverloadQueue(Arc<Slots>);

impl Default for OverloadQueue {
    fn default() -> Self {
        Self(Slots::single())
    }
}

impl OverloadQueue {
    /// Waits until a download of `project` may start. `max_delay` is `limits.max_scheduling_delay`.
    ///
    /// The queue need not be closed at shutdown. The detector then reports no overload, which empties it.
    pub async fn wait(
        &self,
        detector: &OverloadDetector,
        max_delay: Duration,
        project: Option<&str>,
    ) -> Result<(), WaitError> {
        let _turn = self.0.wait(project).await?;
        if detector.should_reject(max_delay) {
            tokio::time::sleep(START_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the number of downloads that are being delayed.
    pub fn waiting(&self) -> usize {
        self.0.running() + self.0.waiting()
    }
}
