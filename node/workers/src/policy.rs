//! Watches the policy files and reloads them when they change.
//!
//! It polls, because inotify does not report changes on network file systems, where policies shared by many nodes are
//! stored.

use std::sync::Arc;

use glimpse_auth::{metrics::AuthMetrics, policy::ReloadOutcome};
use glimpse_data::services::Services;

use crate::{Progress, StepError, Worker};

/// The worker that reloads the policy.
pub struct PolicyReader {
    services: Arc<Services>,
}

impl PolicyReader {
    /// Creates the policy reader for this node.
    pub fn from_services(services: Arc<Services>) -> Self {
        Self { services }
    }
}

impl Worker for PolicyReader {
    const NAME: &'static str = "policy";
    const CAN_PAUSE: bool = false;

    async fn step(&mut self) -> Result<Progress, StepError> {
        let policy = Arc::clone(&self.services.policy);
        let reread = glimpse_base::concurrency::spawn_blocking(move || policy.reread()).await;
        let metrics = self.services.metrics.group::<AuthMetrics>();
        match reread {
            Ok(ReloadOutcome::Unchanged) => {}
            Ok(ReloadOutcome::Replaced) => {
                metrics.policy_reloads.inc();
                tracing::info!("reloaded the policy because its files changed");
                for warning in self.services.policy.warnings() {
                    tracing::warn!(key = warning.key, "{}", warning.message);
                }
            }
            Ok(ReloadOutcome::Kept(cause)) => {
                metrics.policy_reload_failures.inc();
                tracing::error!(
                    cause,
                    "the changed policy files cannot be loaded; the previous rules stay in effect"
                );
            }
            // The blocking task can fail if the runtime is shutting down, which needs no handling.
            Err(_) => {}
        }
        let is_stale = self.services.policy.is_stale();
        metrics.policy_stale.set(is_stale.into());
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        tokio::time::sleep(self.services.config.auth.reread_interval).await;
    }
}
