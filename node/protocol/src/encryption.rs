//! Reads from an image's record whether its data is encrypted, with which key, and what becomes of that key.
//!
//! Cinder describes an encrypted volume with `cinder_encryption_key_*`. Glance 2027.1 adds the standard names
//! `os_encrypt_*` and the container format `luks`, and renames the properties of the images in its database.

use glimpse_model::image::Attributes;
use serde_json::{Map, Value};

/// The container format of a disk behind a LUKS header.
pub const LUKS: &str = "luks";

/// The property with the ID of the key in the key manager.
pub const KEY_ID: &str = "os_encrypt_key_id";
/// The property that says how the data is encrypted.
pub const FORMAT: &str = "os_encrypt_format";
/// The property that says whether the key is deleted with the image.
pub const DELETION_POLICY: &str = "os_encrypt_key_deletion_policy";

const CINDER_KEY_ID: &str = "cinder_encryption_key_id";
const CINDER_DELETION_POLICY: &str = "cinder_encryption_key_deletion_policy";

/// The properties with the standard names.
pub const STANDARD_PROPERTIES: [&str; 3] = [KEY_ID, FORMAT, DELETION_POLICY];
/// The properties with Cinder's names.
pub const CINDER_PROPERTIES: [&str; 2] = [CINDER_KEY_ID, CINDER_DELETION_POLICY];
/// Both names of the deletion policy.
pub const DELETION_POLICIES: [&str; 2] = [DELETION_POLICY, CINDER_DELETION_POLICY];

/// The deletion policy under which the key is deleted with its image.
pub const ON_IMAGE_DELETION: &str = "on_image_deletion";

/// What the record of an encrypted image says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Encryption<'a> {
    /// The key's ID or URL in the key manager, if the record has one.
    pub key_id: Option<&'a str>,
    /// Whether the key is to be deleted with the image.
    pub deletes_key: bool,
    /// Whether the key has the standard name. Only then do the rules of Glance 2027.1 apply, because Cinder's own
    /// uploads do not always follow them.
    pub is_standard: bool,
}

impl<'a> Encryption<'a> {
    /// Returns `None` unless the image is encrypted.
    pub fn of(attributes: &'a Attributes) -> Option<Self> {
        let property = |name: &str| Some(attributes.properties.get(name)?.as_deref().unwrap_or(""));
        Self::from_properties(attributes.container_format.as_deref(), property)
    }

    /// Like [`Self::of`], for a record as the API shows it.
    pub fn of_json(record: &'a Map<String, Value>) -> Option<Self> {
        let text = |name: &str| record.get(name)?.as_str();
        Self::from_properties(text("container_format"), text)
    }

    fn from_properties(
        container_format: Option<&str>,
        property: impl Fn(&str) -> Option<&'a str>,
    ) -> Option<Self> {
        let names_key = property(KEY_ID).or(property(CINDER_KEY_ID)).is_some();
        if !names_key && container_format != Some(LUKS) {
            return None;
        }

        // As in Glance, the standard name wins unless its value is empty, for the key and the policy separately.
        let value = |name: &str| property(name).filter(|value| !value.is_empty());
        let policy = value(DELETION_POLICY).or(value(CINDER_DELETION_POLICY));
        Some(Self {
            key_id: value(KEY_ID).or(value(CINDER_KEY_ID)),
            deletes_key: policy == Some(ON_IMAGE_DELETION),
            is_standard: value(KEY_ID).is_some(),
        })
    }
}

/// Returns true if the image's data is encrypted, and so must never be read, converted or cloned as a plain disk.
pub fn is_encrypted(attributes: &Attributes) -> bool {
    Encryption::of(attributes).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn standard_names_win_unless_they_are_empty() {
        let table = json!([
            [{"container_format": "bare", FORMAT: "LUKSv1"}, null],
            [{"container_format": "luks"}, [null, false, false]],
            [{CINDER_KEY_ID: "old", CINDER_DELETION_POLICY: ON_IMAGE_DELETION}, ["old", true, false]],
            [{KEY_ID: "new", DELETION_POLICY: ON_IMAGE_DELETION}, ["new", true, true]],
            [{KEY_ID: "new", CINDER_KEY_ID: "old", CINDER_DELETION_POLICY: ON_IMAGE_DELETION}, ["new", true, true]],
            [{KEY_ID: "", CINDER_KEY_ID: "old"}, ["old", false, false]],
            [
                {KEY_ID: "new", DELETION_POLICY: "do_not_delete", CINDER_DELETION_POLICY: ON_IMAGE_DELETION},
                ["new", false, true]
            ],
        ]);
        for row in table.as_array().unwrap() {
            let found = Encryption::of_json(row[0].as_object().unwrap());
            let found = found.map(|found| (found.key_id, found.deletes_key, found.is_standard));
            assert_eq!(json!(found), row[1], "{row}");
        }
    }
}
