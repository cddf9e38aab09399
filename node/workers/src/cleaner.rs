//! Cleans and prunes this node's cache on a schedule.
//!
//! At each scheduled time, the cleaner does what `POST /v2/cache/clean` does, and evicts the images that have not been
//! read for `workers.cleaner.max_idle`. The cache enforces its size limit without this worker.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use glimpse_base::{ImageId, values::format_duration};
use glimpse_data::{
    cached::{self, AccessStats},
    services::Services,
};

use crate::{
    Finding, Progress, Report, StepError, Worker,
    framework::{notes, pass_schedule::PassSchedule},
};

/// The worker that cleans and prunes the cache.
pub struct Cleaner {
    services: Arc<Services>,
    schedule: PassSchedule,
    /// The cleaner's counters and, if the last cleaning was a dry run, the images that it would have evicted.
    totals: Report,
}

impl Cleaner {
    /// Creates a cleaner that waits for its first scheduled time.
    pub fn from_services(services: Arc<Services>) -> Self {
        let schedule = &services.config.workers.cleaner.schedule;
        Self {
            schedule: PassSchedule::new(schedule, services.registry.clock()),
            services,
            totals: Report::default(),
        }
    }
}

/// Returns true if a cached image is neither pinned nor queued and has been unused for `max_idle`. Timestamps are
/// in microseconds.
fn is_idle_and_unpinned(
    stats: &AccessStats,
    is_wanted: bool,
    now: u64,
    max_idle: Duration,
) -> bool {
    let unread = Duration::from_micros(now.saturating_sub(stats.accessed.max(stats.modified)));
    !is_wanted && !max_idle.is_zero() && unread >= max_idle
}

/// Returns the images to evict from the cache, each with the reason.
async fn select_cached_images_to_evict(
    services: &Services,
) -> Result<BTreeMap<ImageId, String>, StepError> {
    let cached = &services.data.cached;
    let max_idle = services.config.workers.cleaner.max_idle;
    let now = services.registry.clock();
    let wanted = [cached.pins(), cached.queue()].concat();
    let mut evictions = BTreeMap::new();
    for (id, stats) in cached.accounts() {
        if is_idle_and_unpinned(&stats, wanted.contains(&id), now.0, max_idle) {
            let reason = format!("was not read for {}", format_duration(max_idle));
            evictions.insert(id, reason);
        }
    }
    let known = cached.known();
    let view = services.registry.read().await?;
    let gone = run_blocking(move || cached::unreadable_images(&view, known)).await?;
    for id in gone {
        evictions.insert(id, "no longer exists".to_owned());
    }
    Ok(evictions)
}

impl Worker for Cleaner {
    const NAME: &'static str = "cleaner";
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let services = &self.services;
        if !self.schedule.is_due(services.registry.clock()) {
            return Ok(Progress::Idle);
        }
        let evictions = select_cached_images_to_evict(services).await?;
        let count = evictions.len() as u64;
        self.totals.findings.clear();
        if notes::settings(&services.registry, Self::NAME).dry_run {
            let finding = |(id, why)| {
                Finding::for_image(id, why, "the cleaner would evict it from the cache")
            };
            self.totals.findings = evictions.into_iter().map(finding).collect();
        } else if count > 0 {
            evict_from_cache(services, evictions.into_keys().collect()).await?;
            self.totals.healed += count;
        }
        self.totals.found += count;
        self.schedule.record_pass(self.services.registry.clock());
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(self.schedule.sleep_time(self.services.registry.clock())).await;
    }

    fn hurry(&mut self) {
        self.schedule.request_pass();
    }

    fn report(&self) -> Report {
        Report {
            found: self.totals.found,
            healed: self.totals.healed,
            findings: self.totals.findings.clone(),
            ..self.schedule.report(self.services.registry.clock())
        }
    }
}

/// Evicts the images from the cache. First waits for any other scan of the cache to end, because scans are expensive.
pub(crate) async fn evict_from_cache(
    services: &Arc<Services>,
    images: Vec<ImageId>,
) -> Result<(), StepError> {
    let services = Arc::clone(services);
    let limiter = Arc::clone(&services.data.cached.survey_limiter);
    let permit = limiter.acquire_owned().await;
    run_blocking(move || {
        let _permit = permit;
        cached::evict_images(&services, &images)
    })
    .await
}

/// Runs `work` on a blocking thread. Reading hundreds of records or manifests must not hold up the threads that serve
/// requests.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, glimpse_registry::Error> + Send + 'static,
) -> Result<T, StepError> {
    let done = glimpse_base::concurrency::spawn_blocking(work).await;
    Ok(done.map_err(|died| StepError::CachedImages(died.to_string()))??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_idle_unpinned_images_leave_cache() {
        for (accessed, modified, is_wanted, max_idle, expected) in [
            (40, 40, false, 60, true),
            (41, 40, false, 60, false),
            (0, 41, false, 60, false),
            (0, 0, true, 60, false),
            (0, 0, false, 0, false),
            (900, 0, false, 60, false),
        ] {
            let access = AccessStats {
                accessed,
                modified,
                ..AccessStats::default()
            };
            let max_idle = Duration::from_micros(max_idle);
            assert_eq!(
                is_idle_and_unpinned(&access, is_wanted, 100, max_idle),
                expected,
                "{access:?}"
            );
        }
    }
}
