//! Cleans and prunes this node's cache on a schedule.
//!
//! Each pass does what `POST /v2/cache/clean` does, and evicts the images that have not been read for
//! `workers.cleaner.max_unread`. The cache enforces its size limit without this worker.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use glimpse_data::{
    cached::{self, AccessStats},
    services::Services,
};
use glimpse_host::values::format_duration;
use glimpse_registry::image::ImageId;

use crate::{
    Finding, Progress, Report, StepError, Worker,
    framework::{notes, pass_schedule::PassSchedule},
};

/// The worker that cleans and prunes the cache.
pub struct Cleaner {
    services: Arc<Services>,
    schedule: PassSchedule,
    found: u64,
    dropped: u64,
    /// The images that the last pass would have evicted, if it was a dry run.
    would_evict: Vec<Finding>,
}

impl Cleaner {
    /// Creates a cleaner that waits for its first scheduled time.
    pub fn from_services(services: Arc<Services>) -> Self {
        Self {
            schedule: PassSchedule::new(
                &services.config.workers.cleaner.schedule,
                services.registry.clock(),
            ),
            services,
            found: 0,
            dropped: 0,
            would_evict: Vec::new(),
        }
    }
}

/// Returns true if a cached image is neither pinned nor queued and has been unused for `most`. Timestamps are in
/// microseconds.
fn is_unread(account: &AccessStats, is_wanted: bool, now: u64, most: Duration) -> bool {
    let since = account.accessed.max(account.modified);
    !is_wanted && !most.is_zero() && Duration::from_micros(now.saturating_sub(since)) >= most
}

/// Returns the images to evict from the cache, each with the reason.
async fn select_evictions(
    services: &Arc<Services>,
) -> Result<BTreeMap<ImageId, String>, StepError> {
    let (cached, most) = (
        &services.data.cached,
        services.config.workers.cleaner.max_unread,
    );
    let (now, wanted) = (
        services.registry.clock(),
        [cached.pins(), cached.queue()].concat(),
    );
    let mut leaving = BTreeMap::new();
    for (id, account) in cached.accounts() {
        if is_unread(&account, wanted.contains(&id), now.0, most) {
            leaving.insert(id, format!("was not read for {}", format_duration(most)));
        }
    }
    let known = cached.known();
    let view = services.registry.read().await?;
    let gone = run_blocking(move || cached::unreadable_images(&view, known)).await?;
    leaving.extend(gone.into_iter().map(|id| (id, "is gone".to_owned())));
    Ok(leaving)
}

fn findings(leaving: BTreeMap<ImageId, String>) -> Vec<Finding> {
    let finding =
        |(id, why)| Finding::new(format!("image {id}"), why, "it is dropped from the cache");
    leaving.into_iter().map(finding).collect()
}

impl Worker for Cleaner {
    const NAME: &'static str = "cleaner";
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let services = Arc::clone(&self.services);
        if !self.schedule.is_due(services.registry.clock()) {
            return Ok(Progress::Idle);
        }
        let leaving = select_evictions(&services).await?;
        let count = leaving.len() as u64;
        self.would_evict.clear();
        if notes::settings(&services.registry, Self::NAME).dry_run {
            self.would_evict = findings(leaving);
        } else if count > 0 {
            let turn = Arc::clone(&services.data.cached.survey_limiter)
                .acquire_owned()
                .await;
            let images = Vec::from_iter(leaving.into_keys());
            run_blocking(move || {
                let _one = turn;
                cached::evict_images(&services, &images)
            })
            .await?;
            self.dropped += count;
        }
        self.found += count;
        self.schedule.record_pass(self.services.registry.clock());
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(self.schedule.sleep_time(self.services.registry.clock())).await;
    }

    fn hurry(&mut self) {
        self.schedule.run_now();
    }

    fn report(&self) -> Report {
        Report {
            found: self.found,
            healed: self.dropped,
            findings: self.would_evict.clone(),
            ..self.schedule.report()
        }
    }
}

/// Runs `work` on a blocking thread. Reading hundreds of records or manifests must not hold up the threads that serve
/// requests.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, glimpse_registry::Error> + Send + 'static,
) -> Result<T, StepError> {
    let done = tokio::task::spawn_blocking(work).await;
    Ok(done.map_err(|died| StepError::CachedImages(died.to_string()))??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_nobody_has_read_fetched_or_asked_for_is_pruned() {
        for (accessed, modified, is_wanted, most, expected) in [
            (40, 40, false, 60, true),
            (41, 40, false, 60, false),
            (0, 41, false, 60, false),
            (0, 0, true, 60, false),
            (0, 0, false, 0, false),
            (900, 0, false, 60, false),
        ] {
            let account = AccessStats {
                accessed,
                modified,
                ..AccessStats::default()
            };
            let most = Duration::from_micros(most);
            assert_eq!(
                is_unread(&account, is_wanted, 100, most),
                expected,
                "{account:?}"
            );
        }
    }
}
