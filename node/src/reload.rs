//! Reloads the configuration on `SIGHUP`, `glimpse reload` or `POST /reload`.
//!
//! Reloadable keys take effect, and other changed keys are reported as needing a restart. If anything in the new
//! configuration is invalid, nothing changes.

use glimpse_auth::policy::{PolicyError, Rules, Sources};
use glimpse_config::{Config, ConfigError, Problem, changed_keys, is_live};
use glimpse_host::telemetry;
use glimpse_http::serve::open_files;
use serde::Serialize;

use crate::app::App;

/// The result of a successful reload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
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
    #[error("the configuration was reloaded too many times since startup: restart the node")]
    TooOften,
}

/// Reloads the configuration, the policy and the TLS certificate, and logs the result. Blocks on disk I/O.
///
/// # Errors
/// See [`ReloadError`]. The configuration is unchanged on error.
pub fn reload(app: &App) -> Result<Reloaded, ReloadError> {
    let _reloading = app.reloading.lock();
    let done = try_reload(app);
    app.metrics.config_stale.set(done.is_err().into());
    match &done {
        Ok(Reloaded {
            applied, restart, ..
        }) => {
            tracing::info!(
                applied = applied.join(", "),
                "the configuration was reloaded"
            );
            let pending = i64::try_from(restart.len()).unwrap_or(i64::MAX);
            app.metrics.config_pending_restart.set(pending);
            for key in restart {
                tracing::warn!(key, "a changed key takes effect only after a restart");
            }
        }
        Err(cause) => {
            tracing::error!(%cause, "cannot reload the configuration; the previous one stays in effect")
        }
    }
    done
}

fn try_reload(app: &App) -> Result<Reloaded, ReloadError> {
    let mut new = Config::load(app.config.file.as_deref(), std::env::vars_os())?;
    open_files::fit_connection_limits(&mut new);
    let changed = changed_keys(&app.config, &new);
    let next = app.config.with_live_keys_of(&new);
    if let Some(problem) = next.problems().into_iter().next() {
        return Err(ReloadError::Together(problem));
    }
    telemetry::parse_level(&next.log.level).map_err(ReloadError::Log)?;
    let (applied, restart): (Vec<_>, Vec<_>) = changed.into_iter().partition(|key| is_live(key));
    let sources = Sources::of(&next.auth);
    if !applied.is_empty() {
        // Validate the policy before replacing the configuration, so that a bad policy changes nothing. The policy
        // itself is replaced last, because replacing the configuration can fail too.
        Rules::load(&sources)?;
        if !app.config.replace(next) {
            return Err(ReloadError::TooOften);
        }
    }
    // The policy is reloaded even if no key has changed.
    app.policy.replace(sources)?;
    app.metrics.policy_reloads.inc();
    telemetry::update_filter(&app.config.log);
    // An unusable certificate or key was already rejected by the validation above.
    if let Some(certificate) = &app.certificate {
        certificate.reload_and_say();
    }
    Ok(Reloaded {
        applied,
        restart,
        warnings: app.warnings(),
    })
}
