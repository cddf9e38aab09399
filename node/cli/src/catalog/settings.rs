//! Computes the fields that a version gets from the catalog file, and from the version that it replaces.
//!
//! Each version records the settings that the file last gave it. A sync compares the file with that record, not with
//! the image, which tells a changed setting from the operator's own edit. One request changes both the image and its
//! record, so an interrupted run cannot separate them.

use std::collections::{BTreeMap, BTreeSet};

use glimpse_protocol::attribute::{self, AttributeKind};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{
    checksums::matches_wildcard_pattern,
    file::{Entry, parse_date, parse_last_n_count},
    versions::{SETTINGS, TAG, Versions, serial_number},
};
use crate::{
    json::{items, text, u64_or_zero},
    output::print_message,
};

/// The properties that say which system an image is. When they change, the file usually names another build too.
const IDENTITY: [&str; 4] = [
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

/// What a catalog file says about an image. A version stores it as JSON in the property [`SETTINGS`].
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct FileSettings {
    /// The properties, `min_ram` and `min_disk`.
    values: BTreeMap<String, String>,
    /// A rollback has no file, and finds these names here.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    per_build: BTreeSet<String>,
}

impl FileSettings {
    fn from_entry(entry: &Entry) -> Self {
        let mut values = entry.properties.clone();
        values.insert("min_ram".to_owned(), entry.min_ram.to_string());
        values.insert("min_disk".to_owned(), entry.min_disk.to_string());
        Self {
            values,
            per_build: entry.per_build.clone(),
        }
    }

    /// Returns the settings that a version was last given. For one without a record, the history has an estimate from
    /// the first sync on.
    fn applied_to(versions: &Versions, image: &Value) -> Option<Self> {
        if let Ok(recorded) = serde_json::from_str(text(&image[SETTINGS])) {
            return Some(recorded);
        }

        let mut values = versions.history.first_settings.clone()?;
        if versions.is_retired(image) {
            // The file may have dropped a property after this version was replaced.
            for key in &versions.history.properties {
                if let Some(value) = image[key].as_str() {
                    values.entry(key.clone()).or_insert(value.to_owned());
                }
            }
        }
        Some(Self {
            values,
            ..Self::default()
        })
    }

    fn encode(&self) -> Value {
        json!(self).to_string().into()
    }
}

/// If a version has no record of its settings, stores an estimate in the history, against which later changes to the
/// file show. The images stay as they are. Call this before the run changes the history.
pub(super) fn record_first_settings(entry: &Entry, versions: &mut Versions) {
    let history = &versions.history;
    let all_have_records = versions
        .published
        .iter()
        .all(|image| image[SETTINGS].is_string());
    if all_have_records || history.first_settings.is_some() {
        return;
    }

    let mut values = FileSettings::from_entry(entry).values;
    let mut kept = Vec::new();
    if let Some(current) = versions.current().filter(|image| image[SETTINGS].is_null()) {
        // Version 0.1.2 made the current version equal to the file on each sync, and recorded the properties' names.
        // After such a sync, a difference comes from the file if a name is new or gone, or if nobody has changed the
        // image since. Any other difference may be the operator's edit.
        let was_equal = !history.properties.is_empty();
        let updated_at = text(&current["updated_at"]).parse::<Timestamp>();
        let is_untouched = updated_at.is_ok_and(|time| time.as_second() < history.synced_at());
        for (key, _) in differences(entry, versions, current, history.properties.iter()) {
            let is_new_or_gone =
                entry.properties.contains_key(&key) != history.properties.contains(&key);
            let is_from_file = was_equal && (is_new_or_gone || is_untouched);
            let value = &current[&key];
            if !is_from_file {
                kept.push(key);
            } else if value.is_null() {
                values.remove(&key);
            } else {
                values.insert(
                    key,
                    value
                        .as_str()
                        .map_or_else(|| value.to_string(), str::to_owned),
                );
            }
        }
    }

    if !kept.is_empty() {
        print_message(&format!(
            "warning: the current version of {} differs from the catalog file in {}. It keeps its values, because \
             they may have been set by hand. The next build gets those of the file.",
            entry.name,
            kept.join(", ")
        ));
    }
    versions.history.first_settings = Some(values);
}

/// Returns the fields that give a new version all settings of the catalog file.
pub(super) fn all_settings(
    entry: &Entry,
    versions: &Versions,
    image: &Value,
) -> Map<String, Value> {
    // An interrupted run may have created the image from an earlier catalog file.
    let mut fields = differences(entry, versions, image, versions.history.properties.iter());
    fields.insert(
        SETTINGS.to_owned(),
        FileSettings::from_entry(entry).encode(),
    );
    fields
}

/// Returns the fields that give a version the settings that have changed in the catalog file since it last got them.
/// `is_offered` says whether upstream still offers its build.
pub(super) fn changed_settings(
    entry: &Entry,
    versions: &Versions,
    image: &Value,
    is_offered: bool,
) -> Map<String, Value> {
    let mut wanted = FileSettings::from_entry(entry);
    let applied = FileSettings::applied_to(versions, image);
    // Without a history, an estimate would be lost at the end of this run.
    let needs_record =
        applied.is_none() || (image[SETTINGS].is_null() && !versions.history.is_stored());
    let applied = applied.unwrap_or_else(|| wanted.clone());
    if !is_offered {
        // The record keeps the old values, so that the change is still found if the build is offered again.
        for key in IDENTITY {
            wanted.values.remove(key);
            if let Some(old) = applied.values.get(key) {
                wanted.values.insert(key.to_owned(), old.clone());
            }
        }
    }

    let mut fields = differences(entry, versions, image, applied.values.keys());
    fields.retain(
        |key, _| match (applied.values.get(key), wanted.values.get(key)) {
            // A property that has left the file stays if the operator has given it another value.
            (Some(old), None) => image[key] == *old,
            (old, new) => old != new,
        },
    );

    if wanted != applied || needs_record {
        fields.insert(SETTINGS.to_owned(), wanted.encode());
    }
    fields
}

/// Returns the fields in which an image differs from the catalog file. Null removes a property that is among
/// `earlier_names`, and no longer in the file.
fn differences<'a>(
    entry: &Entry,
    versions: &Versions,
    image: &Value,
    earlier_names: impl Iterator<Item = &'a String>,
) -> Map<String, Value> {
    let mut fields = Map::new();
    for key in earlier_names {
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

/// Returns the tags of the next current version, and the properties that the operator has added to the last one. A
/// rollback has no `entry`.
pub(super) fn inherited_fields(
    entry: Option<&Entry>,
    versions: &Versions,
    image: &Value,
) -> Map<String, Value> {
    let per_build = match entry {
        Some(entry) => entry.per_build.clone(),
        None => {
            let latest = versions.current().or(versions.published.first());
            let applied = latest.and_then(|latest| FileSettings::applied_to(versions, latest));
            applied.unwrap_or_default().per_build
        }
    };

    // A restored version records its settings now, because the estimate for it changes once it is current. It also
    // needs today's `per_build` for a second rollback.
    let mut fields = Map::new();
    if serial_number(image).is_some()
        && let Some(mut applied) = FileSettings::applied_to(versions, image)
    {
        applied.per_build.clone_from(&per_build);
        fields.insert(SETTINGS.to_owned(), applied.encode());
    }

    let mut tags = BTreeSet::from_iter(items(&image["tags"]).map(text));
    if let Some(last) = versions.published.first() {
        let is_per_build = |name: &str| {
            per_build
                .iter()
                .any(|pattern| matches_wildcard_pattern(pattern, name))
        };
        tags.extend(
            items(&last["tags"])
                .map(text)
                .filter(|tag| !is_per_build(tag)),
        );

        let applied = FileSettings::applied_to(versions, last);
        for (key, value) in last.as_object().into_iter().flatten() {
            let is_from_file = match &applied {
                Some(applied) => applied
                    .values
                    .get(key)
                    .is_some_and(|given| text(value) == given),
                None => versions.history.properties.contains(key),
            };
            let is_inherited = matches!(attribute::kind(key), Ok(AttributeKind::Custom))
                && !is_from_file
                && !is_per_build(key)
                && !NOT_INHERITED.iter().any(|prefix| key.starts_with(prefix));
            if is_inherited && value.is_string() && image[key].is_null() {
                fields.insert(key.clone(), value.clone());
            }
        }
    }

    tags.insert(TAG);
    tags.remove(IMAGE_MANAGER_TAG);
    fields.insert("tags".to_owned(), json!(tags));
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_settings_stay_readable() {
        let stored = r#"{"per_build":["approved"],"values":{"hw_disk_bus":"scsi","min_disk":"1","min_ram":"512"}}"#;
        let settings: FileSettings = serde_json::from_str(stored).unwrap();
        let expected: Value = serde_json::from_str(stored).unwrap();
        assert_eq!(json!(settings), expected);
    }
}
