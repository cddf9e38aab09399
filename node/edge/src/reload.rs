//! Reloads an edge's configuration on `SIGHUP`, `glimpse reload` or `POST /reload`. Nodes and edges share the steps,
//! which are in [`glimpse_auth::reload`].

use glimpse_auth::{
    metrics::AuthMetrics,
    policy::Policy,
    reload::{ReloadError, ReloadTargets, Reloaded},
};
use glimpse_config::Problem;

use crate::Edge;

/// Reloads the configuration, the policy and the TLS certificate, and logs the result. Blocks on disk I/O.
pub(crate) fn reload_config_and_tls(edge: &Edge) -> Result<Reloaded, ReloadError> {
    let _reloading = edge.reloading.lock();
    let metrics = edge.all_metrics.group::<AuthMetrics>();
    let targets = ReloadTargets {
        config: &edge.config,
        load: glimpse_config::Config::load,
        metrics: &metrics,
        policy: offline_policy(edge),
        certificate: edge.certificate.as_deref(),
    };
    let result = targets.reload(|| config_and_policy_warnings(edge));
    edge.upstream.link.reconfigure(&edge.config.edge.link);
    result
}

/// Returns warnings about the configuration and the policy that are in effect.
pub(crate) fn config_and_policy_warnings(edge: &Edge) -> Vec<Problem> {
    let mut found = edge.config.warnings();
    found.extend(offline_policy(edge).into_iter().flat_map(Policy::warnings));
    found
}

fn offline_policy(edge: &Edge) -> Option<&Policy> {
    Some(&edge.authorizer.offline.as_ref()?.policy)
}
