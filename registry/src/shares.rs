//! What the registry and the API both need to limit a project to its share of the registry.

use std::{collections::HashMap, sync::Arc, time::Duration};

use glimpse_base::Timestamp;
use glimpse_model::image::Attributes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::replicated::MAX_LARGE_WRITES;

/// How many large writes a node has under way at a time for one project.
pub const LARGE_WRITES_PER_PROJECT: usize = MAX_LARGE_WRITES - 1;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

tokio::task_local! {
    /// The permits for large writes of the project whose request the task is handling.
    static LARGE_WRITES: Arc<Semaphore>;
}

/// Runs `work`, so that each of its large writes takes one of `permits` before it queues with those of other projects.
pub fn with_large_write_permits<F: Future>(
    permits: Arc<Semaphore>,
    work: F,
) -> impl Future<Output = F::Output> {
    LARGE_WRITES.scope(permits, work)
}

/// Waits for a permit of the current project. Returns `None` outside [`with_large_write_permits`].
pub(crate) async fn acquire_project_large_write_permit() -> Option<OwnedSemaphorePermit> {
    let permits = LARGE_WRITES.try_with(Arc::clone).ok()?;
    permits.acquire_owned().await.ok()
}

/// Returns true if an update does nothing but narrow an image's visibility or allow its deletion. No share refuses such
/// an update. An image can have only a few in a row, so they cannot fill a disk or a backlog.
pub fn only_revokes_access(before: &Attributes, after: &Attributes) -> bool {
    // Visibilities are ordered from public to private.
    let narrows = after.visibility > before.visibility || before.protected && !after.protected;
    narrows
        && *after
            == Attributes {
                visibility: after.visibility.max(before.visibility),
                protected: after.protected && before.protected,
                ..before.clone()
            }
}

/// A counter for each project. All are reset once a day, so that no project stays locked out.
#[derive(Default)]
pub struct DailyCounters<T> {
    began: Timestamp,
    counters: HashMap<String, T>,
}

impl<T: Default> DailyCounters<T> {
    /// Returns the project's counter for the day that includes `now`.
    pub fn get_mut(&mut self, project: &str, now: Timestamp) -> &mut T {
        if Duration::from_micros(now.0.abs_diff(self.began.0)) > DAY {
            self.began = now;
            self.counters.clear();
        }
        self.counters.entry(project.to_owned()).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn project_counters_reset_daily() {
        let mut counters = DailyCounters::<u64>::default();
        let start = Timestamp(0).plus(DAY * 10);
        *counters.get_mut("a", start) += 5;
        assert_eq!(*counters.get_mut("b", start), 0);
        assert_eq!(*counters.get_mut("a", start.plus(DAY)), 5);
        assert_eq!(*counters.get_mut("a", start.plus(DAY * 2)), 0);
    }
}
