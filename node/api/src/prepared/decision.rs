//! A decision to let a caller read an image, and the check that the handlers would still decide the same.

use std::{sync::Arc, time::Duration};

use glimpse_auth::{Context, policy::Rules, tokens::CachedToken};
use glimpse_data::stores::location_repair;
use glimpse_registry::{
    Confirmed,
    image::{Image, ImageId},
};
use http::HeaderMap;
use tokio::time::timeout;

use crate::{authorize, state::ApiState, transfer::image_data};

/// How long a check waits for the cluster's leader. The usual handler then waits again, so this is by how much a
/// prepared read can delay the 503 of a node without a quorum.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(250);

/// Size limit for the image record that a prepared read keeps, and for the record's JSON. It is small because idle
/// connections keep both, outside of any memory budget.
pub(super) const MAX_RECORD_BYTES: usize = 8 << 10;

/// What a handler's response depends on, besides the request and its caller. It is read before the handler runs, so
/// if it is unchanged at any later time, the handler has seen the same.
pub(super) struct Inputs {
    config_version: usize,
    rules: Arc<Rules>,
    pub(super) image: Arc<Image>,
}

impl Inputs {
    /// Returns `None` if the image is unknown here or has a large record, or if the response could change without a
    /// change of these inputs.
    pub(super) fn read(app: &ApiState, id: ImageId) -> Option<Self> {
        // With a database, each request waits for a query, which a prepared read would not save.
        if app.config.registry.is_database() {
            return None;
        }
        let inputs = Self {
            config_version: app.config.version(),
            rules: app.policy.rules(),
            image: app.registry.image_local(id).ok()??,
        };
        let is_repeatable = inputs.image.weight() <= MAX_RECORD_BYTES
            && location_repair::never_needs_repair(&app.stores, &inputs.image);
        is_repeatable.then_some(inputs)
    }
}

/// The handlers' decision that a caller may read an image.
pub(super) struct Decision {
    inputs: Inputs,
    pub(super) context: Arc<Context>,
    /// The caller's token. Without one, the context depends only on the request's headers and the policy.
    pub(super) token: Option<CachedToken>,
    is_download: bool,
    /// The log position at which the record and the caller's membership were last compared.
    checked_at: Option<u64>,
}

impl Decision {
    /// Returns `None` if revalidating the decision would need a remote policy check, or if the token is not cached.
    pub(super) fn new(
        app: &ApiState,
        inputs: Inputs,
        context: Arc<Context>,
        headers: &HeaderMap,
        is_download: bool,
    ) -> Option<Self> {
        if inputs.rules.has_remote_checks() {
            return None;
        }
        let token = match app.auth.tokens() {
            Some(tokens) if glimpse_auth::token(headers).is_some() => {
                Some(tokens.cached_token(headers, &context)?)
            }
            Some(_) | None => None,
        };
        Some(Self {
            inputs,
            context,
            token,
            is_download,
            checked_at: None,
        })
    }

    pub(super) fn image(&self) -> ImageId {
        self.inputs.image.id
    }

    /// Returns true if the record, membership, configuration, policy and token are unchanged. The registry read is
    /// linearizable.
    pub(super) async fn is_current(&mut self, app: &ApiState) -> bool {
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
        let applied = app.registry.applied_index();
        if self.checked_at != Some(applied) {
            if !self.has_same_record(app, now) {
                return false;
            }
            self.checked_at = Some(applied);
        }
        app.config.version() == self.inputs.config_version
            && app.policy.is_current(&self.inputs.rules)
            && self.token.as_ref().is_none_or(CachedToken::is_current)
    }

    /// Returns true if the record is unchanged and still visible to the caller.
    fn has_same_record(&self, app: &ApiState, now: Confirmed) -> bool {
        let (context, image) = (&self.context, &self.inputs.image);
        let current = authorize::find_at(app, context, &image.id.to_string(), now);
        // The handler logs each download by a member that has rejected the image.
        let is_logged = || image_data::has_rejected(app, context, image).unwrap_or(true);
        current.is_ok_and(|current| current == *image) && !(self.is_download && is_logged())
    }
}
