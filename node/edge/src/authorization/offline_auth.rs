//! Lets an offline edge authorize clients for which it has no cached authorization from the upstream.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_auth::{
    Auth, AuthRequest, Context,
    policy::{Policy, Target},
};
use glimpse_base::ImageId;
use http::Method;
use serde_json::Value;

use super::offline_record::{self, Record};
use crate::{caller::Caller, error::EdgeError, grants::Grant};

/// Authorizes clients whose tokens the site's Keystone validates (`auth.mode = "keystone"`), based on the latest cached
/// record and this edge's policy. The edge does not know the members of shared images.
pub struct OfflineAuthorizer {
    pub(crate) auth: Auth,
    pub(crate) policy: Policy,
}

impl OfflineAuthorizer {
    /// Authenticates a client for a download of this image. Returns `None` if authentication fails.
    pub(crate) async fn authenticate(&self, caller: &Caller, id: ImageId) -> Option<Arc<Context>> {
        let path = format!("/v2/images/{id}/file");
        let headers = caller.headers();
        let request = AuthRequest {
            method: &Method::GET,
            path: &path,
            headers: &headers,
        };
        self.auth.caller(&request, &self.policy).await.ok()
    }

    /// Checks by the latest `record` whether a client may download the image. If so, returns the client's own record,
    /// or `None` if that does not follow from the records in `grants`.
    pub(crate) fn authorize(
        &self,
        user: &Context,
        id: ImageId,
        record: &[u8],
        grants: &[Grant],
    ) -> Result<Option<Bytes>, EdgeError> {
        let record: Record = serde_json::from_slice(record).or(Err(EdgeError::Offline))?;
        let text = |key| record.get(key).and_then(Value::as_str);
        let target = Target {
            owner: text("owner"),
            visibility: text("visibility"),
            id: Some(id),
            ..Target::default()
        };
        let is_own = target.owner.is_some() && target.owner == user.project_id.as_deref();
        let is_open = is_own || matches!(target.visibility, Some("public" | "community"));
        let allows = |rule| self.policy.allows(rule, user, &target);
        let is_available = is_open && text("status") == Some("active") && !user.foreign_scope;
        if !(is_available && allows("get_image") && allows("download_image")) {
            return Err(EdgeError::Offline);
        }
        Ok(offline_record::derive_image_record_for_user(
            &self.policy,
            user,
            &target,
            &record,
            grants,
        ))
    }
}
