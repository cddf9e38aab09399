//! A decision to let a caller read an image, and the check that the handlers would still decide the same.

use std::{sync::Arc, time::Duration};

use glimpse_auth::{Context, policy::Rules, tokens::CachedToken};
use tokio::time::timeout;

use crate::{
    authorize::{self, ReadGrant},
    state::ApiState,
};

/// How long a check waits for the cluster's leader. The usual handler then waits again, so this is by how much a
/// prepared read can delay the 503 of a node without a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(250);

/// A handler's decision that a caller may read an image.
pub(super) struct Decision {
    pub(super) grant: ReadGrant,
    pub(super) context: Arc<Context>,
    /// The caller's token. Without one, the context depends only on the request's headers and the policy.
    pub(super) token: Option<CachedToken>,
    pub(super) config_version: usize,
    pub(super) rules: Arc<Rules>,
    /// The log position at which the grant was last checked.
    pub(super) checked_at: Option<u64>,
}

impl Decision {
    /// Returns true if the configuration, policy, token and record are unchanged, and the handler's access rules still
    /// allow the read. They run only if the registry has changed. The registry read is linearizable.
    pub(super) async fn revalidate_read_access(&mut self, app: &ApiState) -> bool {
        let confirmed = match &app.cluster {
            None => app.registry.confirm().await.ok(),
            Some(cluster) if cluster.has_lost_data_dir() => None,
            Some(_) => {
                let confirmed = timeout(CONFIRM_TIMEOUT, app.registry.confirm()).await;
                confirmed.ok().and_then(Result::ok)
            }
        };
        let Some(now) = confirmed else {
            return false;
        };
        let is_unchanged = app.config.version() == self.config_version
            && app.policy.is_current(&self.rules)
            && self.token.as_ref().is_none_or(CachedToken::is_current);
        let applied = Some(app.registry.applied_index());
        if is_unchanged && self.checked_at != applied {
            let ReadGrant { image, recheck } = &self.grant;
            let current =
                authorize::find_visible_image_as_of(app, &self.context, &image.id.to_string(), now);
            if current.is_ok_and(|current| current == *image) && recheck(app, &self.context, image)
            {
                self.checked_at = applied;
            }
        }
        is_unchanged && self.checked_at == applied
    }
}
