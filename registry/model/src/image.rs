//! The domain types of the registry: image, member, location, upload, and their ids.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use glimpse_base::{ImageId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::{
    import::{Import, TaskId},
    query::Scope,
    status::Status,
};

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
    /// The store that receives the bytes, or [`crate::import::STAGING`] if they are being staged.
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
    /// `glimpse_registry::record::ImageRecord::out_of_order`.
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
    pub fn with_attributes(&self, attributes: Attributes) -> Self {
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
    pub fn locking_task_id(&self) -> Option<TaskId> {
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
    /// The position in the queue. Identifies this entry in `glimpse_registry::Registry::data_reaped`.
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

/// Limits on an owner's usage, checked after any command that increases it. `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bounds {
    // Add no fields here: this struct is encoded in the middle of an envelope.
    /// Maximum number of images.
    pub images: Option<u64>,
    /// Maximum number of images that are receiving data.
    pub transfers: Option<u64>,
    /// Maximum number of staged bytes (`glimpse_registry::tables::Usage::staged`).
    pub staged: Option<u64>,
}

/// An image's signature, as it was when the request arrived.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed {
    /// The `img_signature` property.
    pub signature: String,
    /// The `img_signature_hash_method` property.
    pub hash_method: String,
    /// The `img_signature_key_type` property.
    pub key_type: String,
    /// The DER-encoded certificate that the key manager returned for the caller.
    pub certificate: Vec<u8>,
}

/// The lease expiry value that marks an upload as revoked.
pub const REVOKED_LEASE: Timestamp = Timestamp(0);

impl Upload {
    /// Returns true if the upload's lease has been revoked, so that the upload can only be aborted.
    pub fn is_revoked(&self) -> bool {
        self.lease_until == REVOKED_LEASE
    }
}

impl Image {
    /// Returns true if a Glance on the same database has staged the image's data, or is doing so.
    pub fn is_staged_by_glance(&self) -> bool {
        self.status == Status::Uploading
            && self.upload.is_none()
            && self
                .import
                .as_ref()
                .is_none_or(|import| import.staged.is_none())
    }
}
