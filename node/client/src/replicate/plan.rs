//! Plans the steps that make the target's image match the source's. This module does no I/O.

use std::fmt;

use glimpse_protocol::{
    attribute::{self, AttributeKind},
    encryption::{CINDER_PROPERTIES, Encryption, STANDARD_PROPERTIES},
};
use serde_json::{Map, Value, json};

use crate::{Record, json_pointer};

/// The operator's options for a copy.
#[derive(Debug, Clone, Default)]
pub struct CopyOptions {
    /// The project that should own the copy, instead of the original owner.
    pub owner: Option<String>,
    /// Whether to skip the data, which leaves the images `queued` at the target.
    pub without_data: bool,
    /// Whether to set the signature after uploading the data, so that the target does not verify it.
    pub unchecked_signatures: bool,
}

/// One change to make at the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Create the image with these attributes.
    Create(Map<String, Value>),
    /// Update the image with these JSON Patch operations.
    Patch(Vec<Value>),
    Data,
    Deactivate,
    Members,
    Reactivate,
}

/// The reason why an image cannot be copied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopyConflict {
    /// The target has an image with the same ID and different data.
    #[error("the target has an image with this ID and different data")]
    DataDiffers,
    /// The target has an image with the same ID, no data and another owner. It must not receive the data, because any
    /// user can create an image with a chosen ID in order to capture another project's data.
    #[error("the target has an image with this ID that another project owns")]
    OwnerDiffers,
    /// The image is in a transitional status at the target, so a retry may succeed.
    #[error("the image is {0} at the target")]
    InTransition(String),
}

/// Returns, in order, the changes that turn the target's image `existing` into `wanted`. Empty if they already match.
pub(crate) fn plan_copy_steps(
    wanted: &Record,
    existing: Option<&Record>,
    options: &CopyOptions,
) -> Result<Vec<Step>, CopyConflict> {
    let mut attributes = wanted.attributes();
    if let Some(owner) = &options.owner {
        attributes.insert("owner".to_owned(), owner.as_str().into());
    }

    let present = existing.map(Record::attributes);
    if let Some((existing, present)) = existing.zip(present.as_ref()) {
        if !existing.is_settled() {
            return Err(CopyConflict::InTransition(existing.status().to_owned()));
        } else if existing.has_data() && !existing.has_data_of(wanted) {
            return Err(CopyConflict::DataDiffers);
        } else if !existing.has_data() && present.get("owner") != attributes.get("owner") {
            return Err(CopyConflict::OwnerDiffers);
        }
    }

    adapt_encrypted_image(&mut attributes, present.as_ref());

    let lacks_data = wanted.has_data() && !existing.is_some_and(Record::has_data);
    let is_deactivated = wanted.status() == "deactivated";
    let was_deactivated = existing.is_some_and(|existing| existing.status() == "deactivated");

    let mut steps = Vec::new();
    let mut interim = attributes.clone();
    if lacks_data && is_deactivated {
        // The copy of a deactivated image is active between the upload and its deactivation, which can be a long time
        // if replication is interrupted. Keep it private meanwhile, so that other projects cannot download it.
        interim.insert("visibility".to_owned(), "private".into());
    }
    if lacks_data && options.unchecked_signatures {
        interim.remove("img_signature");
    }
    let present = match present {
        None => {
            steps.push(Step::Create(interim.clone()));
            interim
        }
        Some(present) if lacks_data => {
            steps.extend(diff_attributes_to_patch(&present, &interim));
            interim
        }
        Some(present) => present,
    };

    let mut is_shared = attributes
        .get("visibility")
        .is_some_and(|value| value == "shared");
    if lacks_data && options.without_data {
        is_shared &= !is_deactivated;
    } else {
        steps.extend(lacks_data.then_some(Step::Data));
        steps.extend((is_deactivated && !was_deactivated).then_some(Step::Deactivate));
        steps.extend(diff_attributes_to_patch(&present, &attributes));
    }

    if let Some(members) = wanted.members.as_ref()
        && is_shared
    {
        let present = existing.and_then(|existing| existing.members.as_ref());
        let are_equal = present.map_or(members.is_empty(), |present| present == members);
        steps.extend((!are_equal).then_some(Step::Members));
    }

    // Reactivate last, so that the image cannot be downloaded under its old visibility or by its old members.
    steps.extend((was_deactivated && !is_deactivated).then_some(Step::Reactivate));
    Ok(steps)
}

/// Changes the `wanted` attributes of an encrypted image into ones that the target accepts.
fn adapt_encrypted_image(wanted: &mut Map<String, Value>, present: Option<&Map<String, Value>>) {
    let Some(key_id) = Encryption::of_json(wanted).and_then(|encryption| encryption.key_id) else {
        return;
    };

    // The upgrade to Glance 2027.1 renames the properties and changes the container format, at one site after another.
    if let Some(present) = present
        && Encryption::of_json(present).is_some_and(|encryption| encryption.key_id == Some(key_id))
    {
        let names = STANDARD_PROPERTIES.into_iter().chain(CINDER_PROPERTIES);
        for name in names.chain(["container_format"]) {
            match present.get(name) {
                Some(value) => wanted.insert(name.to_owned(), value.clone()),
                None => wanted.remove(name),
            };
        }
    }

    // A renamed image keeps its visibility, but a target gives an image with the standard names no other than private.
    let is_standard = Encryption::of_json(wanted).is_some_and(|encryption| encryption.is_standard);
    if is_standard
        && present.and_then(|present| present.get("visibility")) != wanted.get("visibility")
    {
        wanted.insert("visibility".to_owned(), "private".into());
    }
}

/// Returns true if the target's open upload may be an interrupted upload of this data that should be resumed.
pub(super) fn can_resume_upload(wanted: &Record, existing: &Record, options: &CopyOptions) -> bool {
    existing.status() == "saving"
        && wanted.expected_hashes().is_some()
        && plan_copy_steps(wanted, Some(&existing.as_queued()), options)
            .is_ok_and(|steps| steps.contains(&Step::Data))
}

fn diff_attributes_to_patch(
    present: &Map<String, Value>,
    wanted: &Map<String, Value>,
) -> Option<Step> {
    let removed = present.keys().filter(|name| !wanted.contains_key(*name));
    let changed = wanted
        .keys()
        .filter(|name| present.get(*name) != wanted.get(*name));
    let operation = |name: &String| {
        let path = json_pointer(name);
        let is_base = attribute::kind(name) == Ok(AttributeKind::Base);
        match (is_base, wanted.get(name)) {
            (true, value) => json!({"op": "replace", "path": path, "value": value}),
            (false, Some(value)) => json!({"op": "add", "path": path, "value": value}),
            (false, None) => json!({"op": "remove", "path": path}),
        }
    };
    let operations: Vec<Value> = removed.chain(changed).map(operation).collect();
    (!operations.is_empty()).then_some(Step::Patch(operations))
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create(_) => f.write_str("create"),
            Self::Patch(operations) => {
                let paths = operations.iter().filter_map(|item| item["path"].as_str());
                write!(f, "set {}", Vec::from_iter(paths).join(" "))
            }
            Self::Data => f.write_str("data"),
            Self::Deactivate => f.write_str("deactivate"),
            Self::Members => f.write_str("members"),
            Self::Reactivate => f.write_str("reactivate"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an active, public image with the fields of `other` overridden.
    fn image(other: &Value) -> Record {
        let mut image = json!({
            "id": "71c675ab-d94f-49cd-a114-e12490b328d9", "status": "active", "visibility": "public",
            "owner": "p", "name": "n", "tags": ["a", "b"], "size": 3, "checksum": "aa",
            "os_hash_algo": "sha512", "os_hash_value": "bb",
        });
        let mut other = other.as_object().unwrap().clone();
        let members = other.remove("members");
        image.as_object_mut().unwrap().extend(other);
        Record {
            members: members.map(|members| serde_json::from_value(members).unwrap()),
            ..Record::new(image).unwrap()
        }
    }

    fn describe_plan(wanted: &Value, there: &Value, choices: &CopyOptions) -> String {
        let there = there.is_object().then(|| image(there));
        match plan_copy_steps(&image(wanted), there.as_ref(), choices) {
            Ok(steps) => Vec::from_iter(steps.iter().map(Step::to_string)).join(", "),
            Err(obstacle) => format!("{obstacle:?}"),
        }
    }

    #[test]
    fn copy_plan_follows_image_record_differences() {
        let queued = json!({"status": "queued"});
        let withheld = json!({"status": "deactivated"});
        let shared = |members| json!({"visibility": "shared", "members": members});
        let table = json!([
            [{}, null, "create, data"],
            [queued, null, "create"],
            [withheld, null, "create, data, deactivate, set /visibility"],
            [{}, queued, "data"],
            [{"name": "new"}, queued, "set /name, data"],
            [withheld, {"visibility": "private"}, "deactivate, set /visibility"],
            [{"name": null}, withheld, "set /name, reactivate"],
            [{}, {}, ""],
            [{}, {"tags": ["b", "a"], "stores": "s", "os_glance_x": "", "kernel_id": null}, ""],
            [{"a/b~": "1", "owner": "q"}, {"old": "1"}, "set /old /a~1b~0 /owner"],
            [{}, {"os_hash_algo": "sha256", "os_hash_value": "cc"}, ""],
            [{}, {"os_hash_value": "cc"}, "DataDiffers"],
            [{}, {"checksum": "cc"}, "DataDiffers"],
            [{}, {"size": 4}, "DataDiffers"],
            [queued, {}, "DataDiffers"],
            [{}, {"status": "queued", "owner": "q"}, "OwnerDiffers"],
            [{}, {"status": "saving"}, "InTransition(\"saving\")"],
            [shared(json!({"m": "accepted"})), null, "create, data, members"],
            [shared(json!({})), null, "create, data"],
            [shared(json!({})), shared(json!({"m": "pending"})), "members"],
            [shared(json!({"m": "rejected"})), shared(json!({"m": "pending"})), "members"],
            [{"visibility": "shared"}, shared(json!({"m": "pending"})), ""],
        ]);
        for row in table.as_array().unwrap() {
            assert_eq!(
                describe_plan(&row[0], &row[1], &CopyOptions::default()),
                row[2],
                "{row}"
            );
        }
    }

    #[test]
    fn both_names_of_an_encryption_key_describe_the_same_image() {
        let old = json!({"container_format": "bare", "cinder_encryption_key_id": "k"});
        let new = json!({"container_format": "luks", "os_encrypt_key_id": "k", "os_encrypt_format": "LUKSv1"});
        let options = CopyOptions::default();
        for (wanted, present) in [(&old, &new), (&new, &old), (&new, &new)] {
            assert_eq!(describe_plan(wanted, present, &options), "");
        }

        let mut private = new.clone();
        private["visibility"] = "private".into();
        assert_eq!(describe_plan(&new, &private, &options), "");
        assert_eq!(describe_plan(&private, &new, &options), "set /visibility");

        let steps = plan_copy_steps(&image(&new), None, &options).unwrap();
        assert_eq!(
            steps,
            [Step::Create(image(&private).attributes()), Step::Data]
        );
    }

    #[test]
    fn replication_resumes_only_unfinished_uploads_with_known_checksum() {
        let saving = json!({"status": "saving"});
        let table = json!([
            [{}, saving, false, true],
            [{}, saving, true, false],
            [{}, {"status": "importing"}, false, false],
            [{}, {"status": "saving", "owner": "q"}, false, false],
            [{"checksum": null}, saving, false, false],
            [{"status": "queued"}, saving, false, false],
        ]);
        for row in table.as_array().unwrap() {
            let choices = CopyOptions {
                without_data: row[2] == true,
                ..CopyOptions::default()
            };
            let goes_on = can_resume_upload(&image(&row[0]), &image(&row[1]), &choices);
            assert_eq!(goes_on, row[3], "{row}");
        }
    }

    #[test]
    fn copy_options_change_planned_replication_steps() {
        let mut choices = CopyOptions {
            unchecked_signatures: true,
            ..CopyOptions::default()
        };
        let signed = json!({"img_signature": "x"});
        let none = Value::Null;
        assert_eq!(
            describe_plan(&signed, &none, &choices),
            "create, data, set /img_signature"
        );
        choices.without_data = true;
        assert_eq!(describe_plan(&signed, &none, &choices), "create");
        assert_eq!(
            describe_plan(&signed, &json!({"status": "queued"}), &choices),
            ""
        );
        choices.owner = Some("q".to_owned());
        assert_eq!(
            describe_plan(&json!({}), &json!({"owner": "q"}), &choices),
            ""
        );
    }
}
