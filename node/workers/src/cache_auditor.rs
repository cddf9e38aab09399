//! The worker that runs a node's background audit of the cache. [`glimpse_http::cache_audit`] decides what it verifies.

use std::sync::Arc;

use glimpse_data::services::Services;
use glimpse_http::cache_audit::{Audited, CacheAudit};

use crate::{Progress, RateLimit, Report, StepError, Work, Worker, framework::cpu_throttle};

/// The worker that verifies cached chunks.
pub(crate) struct CacheAuditor {
    services: Arc<Services>,
    audit: CacheAudit,
}

impl CacheAuditor {
    /// Creates the auditor for this node's cache. Returns `None` if auditing is disabled.
    pub(crate) fn from_services(services: Arc<Services>) -> Option<Self> {
        let cache = Arc::clone(&services.cache);
        let audit = CacheAudit::new(cache, &services.config.cache, services.registry.clock())?;
        Some(Self { services, audit })
    }
}

impl Worker for CacheAuditor {
    const NAME: &'static str = "cache-auditor";

    async fn step(&mut self) -> Result<Progress, StepError> {
        let audited = match self.audit.next_batch(self.services.registry.clock()) {
            // The blocking task can fail if the runtime is shutting down. No slot then counts as audited.
            Some(batch) => cpu_throttle::spawn_blocking_metered(batch)
                .await
                .unwrap_or_default(),
            None => Audited::default(),
        };
        self.audit.record(audited, &self.services.metrics);
        Ok(match audited.bytes {
            0 => Progress::Idle,
            bytes => Progress::Did(Work { bytes, items: 0 }),
        })
    }

    async fn wait(&mut self) {
        tokio::time::sleep(self.audit.idle_pause()).await;
    }

    fn pace(&self) -> RateLimit {
        RateLimit {
            rate: Some(self.services.config.cache.audit_rate),
            ..RateLimit::default()
        }
    }

    fn report(&self) -> Report {
        let cache = &self.services.cache;
        let progress = self.audit.progress();
        // A damaged chunk is evicted as soon as the auditor or a reader finds it, and fetched again on demand, so it
        // counts as repaired.
        let damaged = cache.stats().corrupt_slots;
        Report {
            passes: progress.passes,
            last_pass: progress.last_pass,
            cursor: Some(format!("slot {} of {}", progress.next_slot, cache.places())),
            found: damaged,
            healed: damaged,
            ..Report::default()
        }
    }
}
