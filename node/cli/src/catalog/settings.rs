//! Computes the fields that a version gets from the catalog file, and from the version that it replaces.

use std::collections::BTreeSet;

use glimpse_protocol::attribute::{self, AttributeKind};
use serde_json::{Map, Value, json};

use super::{
    file::{Entry, parse_date, parse_last_n_count},
    versions::{TAG, Versions},
};
use crate::json::{items, text, u64_or_zero};

/// The properties that say which system an image is. When they change, the file usually names another build too.
pub(super) const IDENTITY: [&str; 4] = [
    "os_distro",
    "os_version",
    "architecture",
    "image_original_user",
];
/// The prefixes of the properties that describe the data of one image, and would be wrong for another.
const NOT_INHERITED: [&str; 10] = [
    "cinder_encryption_",
    "glimpse_",
    "image_build_date",
    "image_source",
    "img_signature",
    "internal_version",
    "os_encrypt_",
    "owner_specified.",
    "signature_verified",
    "upstream_checksum",
];
/// With this tag, openstack-image-manager would rename or delete an adopted image.
const IMAGE_MANAGER_TAG: &str = "managed_by_osism";

/// Returns the fields in which an image differs from the catalog file. Null removes a property.
pub(super) fn changed_settings(
    entry: &Entry,
    versions: &Versions,
    image: &Value,
) -> Map<String, Value> {
    let mut fields = Map::new();
    for key in &versions.history.properties {
        fields.insert(key.clone(), Value::Null);
    }
    if let Some(source) = fields.get_mut("image_source") {
        *source = versions.build_of(image).source.into();
    }
    for (key, value) in &entry.properties {
        fields.insert(key.clone(), value.as_str().into());
    }

    let bytes = u64_or_zero(&image["virtual_size"]).max(u64_or_zero(&image["size"]));
    let min_disk = bytes.div_ceil(1 << 30).max(u64::from(entry.min_disk));
    fields.insert("min_disk".to_owned(), min_disk.into());
    fields.insert("min_ram".to_owned(), entry.min_ram.into());

    if image["visibility"] == "public"
        && let Some(validity) = entry.properties.get("uuid_validity")
        && !keeps_promise(text(&image["uuid_validity"]), validity)
    {
        fields.remove("uuid_validity");
    }
    fields.retain(|key, value| image[key] != *value);
    fields
}

/// Returns whether the `uuid_validity` `new` is certain to last as long as `old`.
fn keeps_promise(old: &str, new: &str) -> bool {
    matches!(old, "" | "none")
        || new == "forever"
        || parse_last_n_count(old).is_some_and(|count| parse_last_n_count(new) >= Some(count))
        || parse_date(old).is_some_and(|date| parse_date(new) >= Some(date))
}

/// Returns the tags of the next current version, and the properties that the operator has added to the last one.
pub(super) fn inherited_fields(versions: &Versions, image: &Value) -> Map<String, Value> {
    let mut fields = Map::new();
    let mut tags = BTreeSet::from_iter(items(&image["tags"]).map(text));
    if let Some(last) = versions.published.first() {
        tags.extend(items(&last["tags"]).map(text));
        for (key, value) in last.as_object().into_iter().flatten() {
            let is_added = matches!(attribute::kind(key), Ok(AttributeKind::Custom))
                && !versions.history.properties.contains(key)
                && !NOT_INHERITED.iter().any(|prefix| key.starts_with(prefix));
            if is_added && value.is_string() && image[key].is_null() {
                fields.insert(key.clone(), value.clone());
            }
        }
    }

    tags.insert(TAG);
    tags.remove(IMAGE_MANAGER_TAG);
    fields.insert("tags".to_owned(), json!(tags));
    fields
}
