//! Reloads a node's configuration on `SIGHUP`, `glimpse reload` or `POST /reload`. Nodes and edges share the steps,
//! which are in [`glimpse_auth::reload`].

use glimpse_auth::reload::{ReloadError, Reloaded};
use glimpse_auth::{metrics::AuthMetrics, reload::ReloadTargets};

use crate::app::App;

/// Reloads the configuration, the policy and the TLS certificate, and logs the result. Blocks on disk I/O.
///
/// # Errors
/// See [`ReloadError`]. The configuration is unchanged on error.
pub(crate) fn reload(app: &App) -> Result<Reloaded, ReloadError> {
    let _reloading = app.reloading.lock();
    let metrics = app.metrics.group::<AuthMetrics>();
    let targets = ReloadTargets {
        config: &app.config,
        load: glimpse_glance::load_config,
        metrics: &metrics,
        policy: Some(&*app.policy),
        certificate: app.certificate.as_deref(),
    };
    targets.reload(|| crate::admin::findings::warnings(app))
}
