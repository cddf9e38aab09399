//! Lets an offline edge authorize clients for which it has no cached authorization from the upstream.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_auth::{
    Auth, AuthRequest, Context,
    policy::{Policy, Target},
};
use glimpse_registry::image::ImageId;
use http::Method;
use serde_json::{Map, Value};

use crate::caller::Caller;

/// Authorizes clients whose tokens the site's Keystone validates (`auth.mode = "keystone"`), based on the latest cached
/// record and this edge's policy. The edge does not know the members of shared images.
pub(crate) struct OfflineAuthorizer {
    pub(crate) auth: Auth,
    pub(crate) policy: Policy,
}

/// The image record fields that a client authorized by an offline edge may see. They exclude locations, and exclude
/// properties (which may be protected) other than those needed for booting.
const VISIBLE_FIELDS: &str = "id name status visibility protected owner size virtual_size checksum disk_format container_format \
    min_disk min_ram tags created_at updated_at self file schema architecture kernel_id ramdisk_id";
const VISIBLE_PREFIXES: [&str; 3] = ["hw_", "img_", "os_"];

impl OfflineAuthorizer {
    /// Authenticates a client for a download of this image. Returns `None` if authentication fails.
    pub(crate) async fn authenticate(&self, caller: &Caller, id: ImageId) -> Option<Arc<Context>> {
        let (path, headers) = (format!("/v2/images/{id}/file"), caller.headers());
        let request = AuthRequest {
            method: &Method::GET,
            path: &path,
            headers: &headers,
        };
        self.auth.caller(&request, &self.policy).await.ok()
    }

    /// Checks whether a client may download the image. If so, returns the record reduced to the fields that the client
    /// may see.
    pub(crate) fn authorize(&self, user: &Context, id: ImageId, record: &[u8]) -> Option<Bytes> {
        let mut record: Map<String, Value> = serde_json::from_slice(record).ok()?;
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
            return None;
        }
        record.retain(|key, _| {
            let has_prefix = |prefix| key.starts_with(prefix);
            (VISIBLE_PREFIXES.into_iter().any(has_prefix) && !key.starts_with("os_glance"))
                || VISIBLE_FIELDS.split(' ').any(|field| field == key)
        });
        Some(Value::Object(record).to_string().into())
    }
}
