//! Reloads the configuration of a node or an edge on `SIGHUP`, `glimpse reload` or `POST /reload`.
//!
//! Reloadable keys take effect, and other changed keys are reported as needing a restart. If anything in the new
//! configuration is invalid, nothing changes. The module is in this crate because a reload also replaces the policy.

use std::{env::VarsOs, path::Path};

use glimpse_base::{telemetry, tls::Certificate};
use glimpse_config::{Config, ConfigError, LiveConfig, Problem, changed_keys};
use glimpse_http::serve::open_files;
use serde::{Deserialize, Serialize};

use crate::{
    metrics::AuthMetrics,
    policy::{Policy, PolicyError, Rules, Sources},
};

/// The result of a successful reload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloaded {
    /// Keys whose new values are in effect.
    pub applied: Vec<String>,
    /// Keys that have changed since the start and need a restart.
    pub restart: Vec<String>,
    /// Warnings about the configuration in effect, such as settings that are insecure or have no effect.
    pub warnings: Vec<Problem>,
}

/// Why a reload was rejected.
#[derive(Debug, thiserror::Error)]
pub enum ReloadError {
    /// The configuration is unreadable or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The policy or property protection files cannot be loaded.
    #[error("{}: {_0}", .0.key())]
    Policy(#[from] PolicyError),
    /// `log.level` is invalid.
    #[error("log.level: {0}")]
    Log(String),
    /// The reloadable changes are valid only together with changes that need a restart.
    #[error("these changes are valid only after a restart: {_0}")]
    Together(Problem),
    /// The configuration has been changed by too many reloads. The number is limited because every version stays in
    /// memory.
    #[error("the configuration was reloaded too many times since startup: restart Glimpse")]
    TooOften,
}

/// The parts of a running node or edge that a reload updates.
pub struct ReloadTargets<'a> {
    /// The configuration in effect.
    pub config: &'a LiveConfig,
    /// Loads the configuration again, in the way in which it was loaded at the start.
    pub load: fn(Option<&Path>, VarsOs) -> Result<Config, ConfigError>,
    /// The metrics, which record the outcome of the reload.
    pub metrics: &'a AuthMetrics,
    /// The policy, or `None` on an edge that leaves all authorization to its upstream.
    pub policy: Option<&'a Policy>,
    /// The certificate of the API listener, if it uses TLS.
    pub certificate: Option<&'a Certificate>,
}

impl ReloadTargets<'_> {
    /// Reloads the configuration, the policy and the TLS certificate, and logs the result. After a successful reload,
    /// calls `warnings` for [`Reloaded::warnings`]. Blocks on disk I/O, and must not be called concurrently.
    ///
    /// # Errors
    /// See [`ReloadError`]. The configuration is unchanged on error.
    pub fn reload(&self, warnings: impl FnOnce() -> Vec<Problem>) -> Result<Reloaded, ReloadError> {
        let result = self.try_reload(warnings);
        self.metrics.config_stale.set(result.is_err().into());
        match &result {
            Ok(Reloaded {
                applied, restart, ..
            }) => {
                tracing::info!(
                    applied = applied.join(", "),
                    "the configuration was reloaded"
                );
                let pending = i64::try_from(restart.len()).unwrap_or(i64::MAX);
                self.metrics.config_pending_restart.set(pending);
                for key in restart {
                    tracing::warn!(key, "a changed key takes effect only after a restart");
                }
            }
            Err(cause) => {
                tracing::error!(%cause, "cannot reload the configuration; the previous one stays in effect")
            }
        }
        result
    }

    fn try_reload(&self, warnings: impl FnOnce() -> Vec<Problem>) -> Result<Reloaded, ReloadError> {
        let config = self.config;
        let mut new = (self.load)(config.file.as_deref(), std::env::vars_os())?;
        if let Some(report) = &new.glance {
            report.check()?;
        }
        open_files::fit_connection_limits(&mut new);

        let changed = changed_keys(config, &new);
        let next = config.with_live_keys_of(&new);
        if let Some(problem) = next.problems().into_iter().next() {
            return Err(ReloadError::Together(problem));
        }
        telemetry::parse_level(&next.log.level).map_err(ReloadError::Log)?;

        let (applied, restart): (Vec<_>, Vec<_>) =
            changed.into_iter().partition(|key| config.can_reload(key));
        let sources = Sources::from_config(&next.auth);
        if !applied.is_empty() {
            // Validate the policy before replacing the configuration, so that a bad policy changes nothing. The policy
            // itself is replaced last, because replacing the configuration can fail too.
            if self.policy.is_some() {
                Rules::load(&sources)?;
            }
            if !config.replace(next) {
                return Err(ReloadError::TooOften);
            }
        }

        // The policy is reloaded even if no key has changed.
        if let Some(policy) = self.policy {
            policy.replace(sources)?;
            self.metrics.policy_reloads.inc();
        }

        telemetry::update_filter(&config.log);
        glimpse_keystone::refusals::clear();
        // An unusable certificate or key was already rejected by the validation above.
        if let Some(certificate) = self.certificate {
            certificate.reload_and_log();
        }

        Ok(Reloaded {
            applied,
            restart,
            warnings: warnings(),
        })
    }
}
