//! An image record as returned by the Image API, with its members if they were requested.

use std::collections::BTreeMap;

use glimpse_base::ImageId;
use glimpse_protocol::{
    attribute::{self, AttributeError},
    encryption::DELETION_POLICIES,
    expected::ExpectedHashes,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The membership status of each member, by project ID.
pub(crate) type Members = BTreeMap<String, String>;

/// An image and its members. This is also the format of the record in a dump.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The image's ID.
    #[serde(skip, default = "placeholder_id")]
    pub id: ImageId,
    /// The image's JSON representation.
    pub image: Value,
    /// The members, or `None` if they were not requested or the image is not shared.
    pub members: Option<Members>,
}

fn placeholder_id() -> ImageId {
    ImageId([0; 16])
}

impl Record {
    /// Wraps an image from an API response. The ID must be a UUID, because it is used in URL paths and file names.
    pub fn new(image: Value) -> Result<Self, String> {
        let id = image["id"].as_str().and_then(|id| id.parse().ok());
        let id = id.ok_or_else(|| format!("{} is not the id of an image", image["id"]))?;
        let members = None;
        Ok(Self { id, image, members })
    }

    /// Returns an attribute if it is a non-empty string.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.image[name].as_str().filter(|text| !text.is_empty())
    }

    /// Returns the image's status, or an empty string if the record has none.
    pub fn status(&self) -> &str {
        self.text("status").unwrap_or_default()
    }

    /// Returns the size of the image's data in bytes, if it is known.
    pub fn size(&self) -> Option<u64> {
        self.image["size"].as_u64()
    }

    /// Returns true if the image is `active` or `deactivated`.
    pub fn has_data(&self) -> bool {
        matches!(self.status(), "active" | "deactivated")
    }

    /// Returns true if the image has data or is `queued`. Any other status means that an operation is in progress.
    pub fn is_settled(&self) -> bool {
        self.has_data() || self.status() == "queued"
    }

    /// Returns true if the image's visibility is `shared`.
    pub fn is_shared(&self) -> bool {
        self.text("visibility") == Some("shared")
    }

    /// Returns the hashes that a target can verify the data against, or `None` if the record lacks the required hashes.
    pub(crate) fn expected_hashes(&self) -> Option<ExpectedHashes> {
        let md5 = self.text("checksum").map(|value| ("md5", value));
        let other = self.text("os_hash_algo").zip(self.text("os_hash_value"));
        ExpectedHashes::of(md5.into_iter().chain(other))
    }

    /// Returns a copy of the record with the status `queued`, as if no upload had begun.
    pub(crate) fn as_queued(&self) -> Self {
        let mut queued = self.clone();
        queued.image["status"] = "queued".into();
        queued
    }

    /// Returns the attributes that clients can set, with null values omitted and tags sorted.
    ///
    /// The key deletion policy is omitted, so that deleting a copy never deletes the encryption key. The original still
    /// needs the key, and the account that deletes copies may be allowed to delete any key that a tenant names.
    pub fn attributes(&self) -> Map<String, Value> {
        let is_excluded = |name: &str| {
            DELETION_POLICIES.contains(&name)
                || matches!(
                    attribute::kind(name),
                    Err(AttributeError::ReadOnly(_) | AttributeError::Reserved(_))
                )
        };
        let all = self.image.as_object().into_iter().flatten();
        let set = all.filter(|(name, value)| !value.is_null() && !is_excluded(name.as_str()));
        let mut set: Map<_, _> = set
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect();
        if let Some(Value::Array(tags)) = set.get_mut("tags") {
            tags.sort_by(|a, b| a.as_str().cmp(&b.as_str()));
        }
        set
    }

    /// Returns true if both images have data, and their sizes and hashes match wherever both provide them.
    pub fn has_data_of(&self, other: &Self) -> bool {
        let agree = |name| match (self.text(name), other.text(name)) {
            (Some(left), Some(right)) => left.eq_ignore_ascii_case(right),
            _ => true,
        };
        let sizes = self.size().zip(other.size());
        self.has_data()
            && other.has_data()
            && sizes.is_none_or(|(left, right)| left == right)
            && agree("checksum")
            && (!agree("os_hash_algo") || agree("os_hash_value"))
    }
}
