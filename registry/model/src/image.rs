//! The domain types of the registry: image, member, location, upload, and their ids.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
    time::Duration,
};

use jiff::{civil::DateTime, tz::Offset};
use serde::{Deserialize, Serialize};

use crate::{
    query::Scope,
    status::Status,
    task::{Import, TaskId},
};

/// The id of an image: a UUID, stored as 16 bytes. It is parsed case-insensitively and displayed in lower case with
/// hyphens.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImageId(pub [u8; 16]);

impl ImageId {
    /// Builds a random (version 4) id from 16 random bytes.
    pub fn from_random(bytes: [u8; 16]) -> Self {
        Self(*uuid::Builder::from_random_bytes(bytes).as_uuid().as_bytes())
    }
}

impl fmt::Display for ImageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        uuid::Uuid::from_bytes(self.0).hyphenated().fmt(f)
    }
}

impl fmt::Debug for ImageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text is not a UUID in its hyphenated form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a UUID")]
pub struct InvalidImageId;

impl FromStr for ImageId {
    type Err = InvalidImageId;

    fn from_str(text: &str) -> Result<Self, InvalidImageId> {
        if text.len() != 36 {
            return Err(InvalidImageId);
        }
        uuid::Uuid::try_parse(text)
            .map(|id| Self(*id.as_bytes()))
            .map_err(|_| InvalidImageId)
    }
}

/// Microseconds since the Unix epoch. Times in records come from the log and go backwards only in a rewind.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Represents a time that is null in a database.
    pub const NEVER: Self = Self(0);

    /// Adds a duration, saturating at the largest timestamp.
    pub fn plus(self, time: Duration) -> Self {
        let micros = time.as_micros().try_into().unwrap_or(u64::MAX);
        Self(self.0.saturating_add(micros))
    }

    /// Subtracts a duration, saturating at the epoch.
    pub fn minus(self, time: Duration) -> Self {
        Self(self.0.saturating_sub(Self(0).plus(time).0))
    }

    /// Returns the time elapsed from `then` to `self`, or zero if `then` is later.
    pub fn since(self, then: Self) -> Duration {
        Duration::from_micros(self.0.saturating_sub(then.0))
    }

    /// Formats the time as ASCII in UTC, truncated to whole seconds: `2026-01-31T23:59:59Z`.
    pub fn iso_8601(self) -> [u8; 20] {
        const UNIX_EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
        let seconds = self.0 / 1_000_000;
        let time = match jiff::Timestamp::from_second(seconds.cast_signed()) {
            Ok(instant) => Offset::UTC.to_datetime(instant),
            // `jiff::Timestamp` cannot represent the last day of the year 9999, so fall back to slower date arithmetic.
            Err(_) => UNIX_EPOCH.saturating_add(Duration::from_secs(seconds)),
        };
        // Avoid the slow `std::fmt`, because an image list formats two timestamps for each image.
        let mut text = *b"0000-00-00T00:00:00Z";
        for (offset, value) in [
            (0, (time.year() / 100) as u8),
            (2, (time.year() % 100) as u8),
            (5, time.month().cast_unsigned()),
            (8, time.day().cast_unsigned()),
            (11, time.hour().cast_unsigned()),
            (14, time.minute().cast_unsigned()),
            (17, time.second().cast_unsigned()),
        ] {
            text[offset] += value / 10;
            text[offset + 1] += value % 10;
        }
        text
    }
}

/// The version of a record: the log index of the command that last changed it. It increases with every change, is never
/// reused, and serves as the image record's strong `ETag`.
pub type Version = u64;

/// Determines which projects can see an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Visibility {
    /// Visible to everyone.
    Public,
    /// Visible to everyone who asks for the image by id or lists with `visibility=community`.
    Community,
    /// Visible to the owner and the image's members.
    Shared,
    /// Visible to the owner.
    Private,
}

impl Visibility {
    /// Returns the name used in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Public => "public",
            Self::Community => "community",
            Self::Shared => "shared",
            Self::Private => "private",
        }
    }

    /// Parses the name used in the API.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Public, Self::Community, Self::Shared, Self::Private]
            .into_iter()
            .find(|v| v.as_str() == text)
    }
}

/// A place where an image's data is stored.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// The URL in the store driver's format. It may contain secrets, so it must never be logged.
    pub url: String,
    /// Name of the configured store.
    pub store: String,
    /// Metadata shown alongside the URL.
    pub metadata: BTreeMap<String, String>,
}

impl Location {
    /// Returns true if any of `locations` is in the named store.
    pub fn any_in(locations: &[Self], store: &str) -> bool {
        locations.iter().any(|location| location.store == store)
    }

    /// Returns the size of the URL and the metadata, in bytes.
    fn size_in_bytes(&self) -> usize {
        let metadata = self.metadata.iter();
        let metadata = metadata.map(|(key, value)| key.len() + value.len());
        self.url.len() + metadata.sum::<usize>()
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Location")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

/// A reference to an image's manifest. The manifest itself is stored as a blob outside the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRef {
    /// BLAKE3 digest of the manifest, computed in key derivation mode with a context string specific to manifests.
    pub name: [u8; 32],
    /// Size of the image in bytes.
    pub length: u64,
    /// Size of a chunk in bytes.
    pub chunk_size: u32,
}

/// The random id of one upload attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct UploadId(pub u128);

/// An upload in progress. While it exists, the image is `saving` (or `uploading` if the data goes to staging), and the
/// reservation counts against the owner's quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The id of this upload attempt.
    pub id: UploadId,
    /// Raft id of the node that receives the bytes.
    pub node: u64,
    /// Identifies the process that receives the bytes. It changes when the node restarts, which shows that the upload
    /// is dead.
    pub incarnation: u128,
    /// The store that receives the bytes, or [`crate::task::STAGING`] if they are being staged.
    pub store: String,
    /// Bytes reserved so far.
    pub reserved: u64,
    /// When the lease expires. The upload counts as dead once state machine time passes this.
    pub lease_until: Timestamp,
}

/// The attributes of an image that clients set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// The image's name, at most 255 characters.
    pub name: Option<String>,
    /// Which projects can see the image.
    pub visibility: Visibility,
    /// If true, the image cannot be deleted.
    pub protected: bool,
    /// If true, the image is omitted from listings by default.
    pub os_hidden: bool,
    /// The owner's project id. An image without an owner is visible to everyone.
    pub owner: Option<String>,
    /// One of the configured disk formats.
    pub disk_format: Option<String>,
    /// One of the configured container formats.
    pub container_format: Option<String>,
    /// Minimum disk size needed to boot the image, in GiB.
    pub min_disk: u32,
    /// Minimum RAM needed to boot the image, in MiB.
    pub min_ram: u32,
    /// The image's tags, at most 255 characters each.
    pub tags: BTreeSet<String>,
    /// Custom properties. A value is `None` only if the image schema allows that property to be null.
    pub properties: BTreeMap<String, Option<String>>,
}

/// The record of one image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The image's id, which never changes and is never reused.
    pub id: ImageId,
    /// The image's position in creation order. The bitmap indexes identify images by this row number.
    pub row: u32,
    /// Log index of the last change.
    pub version: Version,
    /// The image's lifecycle status.
    pub status: Status,
    /// The attributes that clients set.
    pub attributes: Attributes,
    /// Size of the data in bytes.
    pub size: Option<u64>,
    /// Size of the virtual disk in bytes, as found by format inspection.
    pub virtual_size: Option<u64>,
    /// MD5 of the data, in hex.
    pub checksum: Option<String>,
    /// Name of the configured hash algorithm.
    pub os_hash_algo: Option<String>,
    /// Hash of the image's data in hex, computed with the algorithm that `os_hash_algo` names.
    pub os_hash_value: Option<String>,
    /// The creation time. It increases with `row`, except for images marked
    /// [`crate::record::ImageRecord::out_of_order`].
    pub created_at: Timestamp,
    /// The time of the last change.
    pub updated_at: Timestamp,
    /// Where the data is stored. A `queued` image may still list a location that a client added and whose data was
    /// rejected. Clients see that location, as in Glance, but it is never read.
    pub locations: Vec<Location>,
    /// The manifest that lists the data's chunk digests, or `None` until it is known.
    pub manifest: Option<ManifestRef>,
    /// The upload in progress, if any.
    pub upload: Option<Upload>,
    /// The state of the current or last import, or `None` if there has been none.
    pub import: Option<Box<Import>>,
}

impl Image {
    /// Returns a copy of the image with different attributes.
    pub(crate) fn with_attributes(&self, attributes: Attributes) -> Self {
        // Avoid `self.clone()`, which would clone the old attributes, the most expensive field.
        Self {
            attributes,
            checksum: self.checksum.clone(),
            os_hash_algo: self.os_hash_algo.clone(),
            os_hash_value: self.os_hash_value.clone(),
            locations: self.locations.clone(),
            upload: self.upload.clone(),
            import: self.import.clone(),
            ..*self
        }
    }

    /// Returns true if `scope` may see the image without being a member. Does not check whether the image is deleted.
    pub fn is_open_to(&self, scope: &Scope) -> bool {
        let Attributes {
            owner, visibility, ..
        } = &self.attributes;
        let is_public =
            owner.is_none() || matches!(visibility, Visibility::Public | Visibility::Community);
        match scope {
            Scope::Admin { .. } => true,
            Scope::Anonymous => is_public,
            Scope::Project(project) => is_public || owner.as_ref() == Some(project),
        }
    }

    /// Returns true if the image is in `pending_delete`. It still has its data, but clients cannot see it.
    pub fn is_deleted(&self) -> bool {
        self.status == Status::PendingDelete
    }

    /// Returns the task that holds the image's lock.
    pub(crate) fn locking_task_id(&self) -> Option<TaskId> {
        self.import.as_ref()?.task
    }

    /// Returns true if the image has a copy in the named store.
    pub fn is_in(&self, store: &str) -> bool {
        Location::any_in(&self.locations, store)
    }

    /// Returns the record's approximate size in memory, in bytes. Used to limit the size of a listing page.
    pub fn weight(&self) -> usize {
        /// Allowance in bytes for the fields whose size is already limited.
        const FIXED_BYTES: usize = 512;
        let attributes = &self.attributes;
        let length = |text: &Option<String>| text.as_ref().map_or(0, String::len);
        let locations = self.locations.iter().map(Location::size_in_bytes);
        let tags = attributes.tags.iter().map(String::len);
        let properties = attributes.properties.iter();
        let properties = properties.map(|(key, value)| key.len() + length(value));
        let lists: usize = locations.chain(tags).chain(properties).sum();
        FIXED_BYTES + length(&attributes.name) + lists
    }
}

/// A project's response to an image that is shared with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberStatus {
    /// The project has not responded yet.
    Pending,
    /// The image appears in the project's default listing.
    Accepted,
    /// The project has declined the image, which stays out of its default listing.
    Rejected,
}

impl MemberStatus {
    /// Returns the name used in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Accepted => "accepted",
            Self::Rejected => "rejected",
        }
    }

    /// Parses the name used in the API.
    pub fn parse(text: &str) -> Option<Self> {
        [Self::Pending, Self::Accepted, Self::Rejected]
            .into_iter()
            .find(|s| s.as_str() == text)
    }
}

/// A project that an image is shared with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The shared image.
    pub image_id: ImageId,
    /// The member's project id.
    pub member_id: String,
    /// Whether the project has accepted the image.
    pub status: MemberStatus,
    /// When the member was added.
    pub created_at: Timestamp,
    /// When the membership last changed.
    pub updated_at: Timestamp,
}

/// Data that no record refers to any more, queued for the reaper to delete from its store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingDelete {
    /// The position in the queue. Identifies this entry in [`crate::Registry::data_reaped`].
    pub sequence: u64,
    /// The image that the data belonged to.
    pub image_id: ImageId,
    /// Where the data is stored.
    pub location: Location,
    /// When the deletion was queued.
    pub queued_at: Timestamp,
}

/// An upload in progress, as listed for the reaper.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UploadRow {
    /// The image that receives the upload.
    pub image_id: ImageId,
    /// The upload's process, reservation and lease.
    pub upload: Upload,
    /// Whether the image still exists. If not, the upload can never finish, and its data must be deleted once nothing
    /// writes to it any more.
    pub image_exists: bool,
}
