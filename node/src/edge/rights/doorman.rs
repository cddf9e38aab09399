//! New tokens while the link is cut.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_registry::image::ImageId;
use http::Method;
use serde_json::{Map, Value};

use crate::{
    auth::{Auth, Call, Context},
    edge::caller::Caller,
    policy::{Policy, Target},
};

/// Lets in those whose tokens the site's Keystone verifies (`auth.mode = "keystone"`), by the last record and this
/// edge's policy. Members of shared images are not known here.
pub(in crate::edge) struct Doorman {
    pub(in crate::edge) auth: Auth,
    pub(in crate::edge) policy: Policy,
}

/// What another caller is shown of a record: not its locations, nor properties that may be protected, but for those
/// that a boot needs.
const SHOWN: &str = "id name status visibility protected owner size virtual_size checksum disk_format container_format \
    min_disk min_ram tags created_at updated_at self file schema architecture kernel_id ramdisk_id";
const SHOWN_PREFIXES: [&str; 3] = ["hw_", "img_", "os_"];

impl Doorman {
    /// Who it is, if it may ask for this download.
    pub(in crate::edge) async fn identify(
        &self,
        caller: &Caller,
        id: ImageId,
    ) -> Option<Arc<Context>> {
        let (path, headers) = (format!("/v2/images/{id}/file"), caller.headers());
        let call = Call {
            method: &Method::GET,
            path: &path,
            headers: &headers,
        };
        self.auth.caller(&call, &self.policy).await.ok()
    }

    /// The record as this one may see it, if it may download the image.
    pub(in crate::edge) fn admit(
        &self,
        who: &Context,
        id: ImageId,
        record: &[u8],
    ) -> Option<Bytes> {
        let mut record: Map<String, Value> = serde_json::from_slice(record).ok()?;
        let text = |key| record.get(key).and_then(Value::as_str);
        let target = Target {
            owner: text("owner"),
            visibility: text("visibility"),
            id: Some(id),
            ..Target::default()
        };
        let is_own = target.owner.is_some() && target.owner == who.project_id.as_deref();
        let is_open = is_own || matches!(target.visibility, Some("public" | "community"));
        let allows = |rule| self.policy.allows(rule, who, &target);
        if !(is_open
            && text("status") == Some("active")
            && !who.foreign_scope
            && allows("get_image")
            && allows("download_image"))
        {
            return None;
        }
        record.retain(|key, _| {
            let is_of_boot = SHOWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
            (is_of_boot && !key.starts_with("os_glance"))
                || SHOWN.split(' ').any(|shown| shown == key)
        });
        Some(Value::Object(record).to_string().into())
    }
}
