//! The commands that change the registry, and the envelope that carries a command in the log.
//!
//! These types are a stored format: the order of their fields and variants determines the encoding. Add a variant at
//! the end, with a new feature level ([`glimpse_base::formats::FEATURES`]), and never change one that has been released.

use glimpse_base::formats::COMMAND_FORMAT;
use glimpse_base::{ImageId, Timestamp};
use glimpse_model::image::Bounds;
use glimpse_model::{
    image::{Attributes, Image, Location, ManifestRef, MemberStatus, UploadId, Version},
    import::TaskId,
    metadef::MetadefCommand,
    status::Status,
};
use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};

use crate::{
    cluster::ClusterCommand,
    encoding::{decode_versioned, encode_versioned},
    events::EventCommand,
    lost_changes::HOLDS,
    rewind,
    task::TaskCommand,
    upkeep::UpkeepCommand,
};

/// The version byte of a [`Command::Rewind`], which is stored as the command that writes its internal record.
const REWIND_FORMAT: u8 = 0x81;

/// A command's unique id. A command proposed again with the same id is not applied twice, and returns the outcome of
/// the first attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CommandId {
    /// The incarnation (random id) of the proposing process.
    pub client: u128,
    /// Increases by one for each command that the process proposes.
    pub sequence: u64,
}

/// A log entry: a command with its id, time and preconditions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The command's unique id, used for deduplication.
    pub id: CommandId,
    /// Raft id of the proposer.
    pub proposer: u64,
    /// The proposer's wall-clock time. State machine time is the largest such time seen so far.
    pub time: Timestamp,
    /// The change to make.
    pub command: Command,
    /// Per-owner limits, enforced if the command increases an owner's usage.
    pub bounds: Bounds,
    /// If set, the command is rejected unless this image is at this version.
    pub only_at: Option<(ImageId, Version)>,
}

impl Envelope {
    /// Encodes the envelope for the log.
    pub fn encode(&self) -> Result<Vec<u8>, Fault> {
        if let Command::Rewind { to } = self.command {
            let stored = Self {
                command: Command::Cluster(rewind::note_command(to)),
                ..*self
            };
            return encode_versioned(REWIND_FORMAT, &stored, Vec::new());
        }
        encode_versioned(COMMAND_FORMAT, self, Vec::new())
    }

    /// Decodes an envelope from the log.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Fault> {
        let format = match bytes.first() {
            Some(&REWIND_FORMAT) => REWIND_FORMAT,
            _ => COMMAND_FORMAT,
        };
        let mut envelope: Self =
            decode_versioned(format, "decoding a command from the log", bytes)?;
        if let Some(to) = rewind::requested_time(&envelope.command) {
            envelope.command = Command::Rewind { to };
        }
        Ok(envelope)
    }
}

/// A change to the registry. The order of the variants determines the encoding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Creates an image in status `queued`.
    CreateImage {
        /// The new image's id, chosen by the client or the proposer.
        id: ImageId,
        /// The image's attributes, already validated by the proposer.
        attributes: Attributes,
    },
    /// Replaces all attributes of an image, if it is still at version `expected`.
    UpdateImage {
        /// The image.
        id: ImageId,
        /// The version that the proposer read.
        expected: Version,
        /// The complete new attributes.
        attributes: Attributes,
    },
    /// Deletes an image's record and queues its data for the reaper. The id stays reserved.
    DeleteImage {
        /// The image.
        id: ImageId,
        /// If set, the image must still be at this version.
        expected: Option<Version>,
    },
    /// Deactivates or reactivates an image. Succeeds if the image already has the requested status.
    SetStatus {
        /// The image.
        id: ImageId,
        /// The new status: `Active` or `Deactivated`.
        to: Status,
    },
    /// Adds a tag to an image. Succeeds if the image already has the tag.
    AddTag {
        /// The image.
        id: ImageId,
        /// The tag to add.
        tag: String,
        /// Maximum number of tags on the image, or `None` for unlimited.
        quota: Option<u64>,
    },
    /// Removes a tag from an image.
    RemoveTag {
        /// The image.
        id: ImageId,
        /// The tag to remove.
        tag: String,
    },
    /// Adds a project as a `pending` member of an image whose visibility is `shared`.
    AddMember {
        /// The image.
        id: ImageId,
        /// The member's project id.
        member: String,
        /// Maximum number of members of the image, or `None` for unlimited.
        quota: Option<u64>,
    },
    /// Sets the status of an image member.
    SetMemberStatus {
        /// The image.
        id: ImageId,
        /// The member's project id.
        member: String,
        /// The member's new status.
        status: MemberStatus,
    },
    /// Stops sharing an image with a project.
    RemoveMember {
        /// The image.
        id: ImageId,
        /// The member's project id.
        member: String,
    },
    /// Starts an upload and reserves quota for it. The image moves from `queued` to `saving`, or to `uploading` if the
    /// data goes to staging.
    BeginUpload {
        /// The image.
        id: ImageId,
        /// The id of this upload attempt.
        upload: UploadId,
        /// Raft id of the node that receives the data.
        node: u64,
        /// Identifies the process that receives the data.
        incarnation: u128,
        /// The store that receives the data.
        store: String,
        /// Bytes to reserve: the declared size, or 0.
        reserve: u64,
        /// The owner's storage quota in bytes, which must cover this reservation, or `None` for unlimited.
        quota: Option<u64>,
        /// When the upload's lease expires.
        lease_until: Timestamp,
    },
    /// Increases an upload's reservation and renews its lease. An expired lease can be renewed unless `CondemnUpload`
    /// has revoked it.
    ExtendUpload {
        /// The image.
        id: ImageId,
        /// The id of the upload attempt.
        upload: UploadId,
        /// The total number of bytes to reserve.
        reserve: u64,
        /// The owner's storage quota in bytes, as in `BeginUpload`.
        quota: Option<u64>,
        /// When the renewed lease expires.
        lease_until: Timestamp,
    },
    /// Completes an upload once its data is durable in the store. A `saving` image becomes `active`.
    FinishUpload {
        /// The image.
        id: ImageId,
        /// The id of the upload attempt.
        upload: UploadId,
        /// The size, hashes and location of the stored data.
        data: UploadedData,
        /// The owner's storage quota in bytes, checked against the actual size.
        quota: Option<u64>,
    },
    /// Aborts an upload and returns the image to `queued`. The proposer has already removed the data.
    AbortUpload {
        /// The image.
        id: ImageId,
        /// The id of the upload attempt.
        upload: UploadId,
    },
    /// Removes pending deletes from the queue after the reaper has deleted their data.
    DataReaped {
        /// The [`glimpse_model::image::PendingDelete::sequence`] of each completed delete.
        sequences: Vec<u64>,
    },
    /// Revokes an upload's lease, after which the upload can only be aborted. Rejected if the lease has been renewed in
    /// the meantime.
    CondemnUpload {
        /// The image.
        id: ImageId,
        /// The id of the upload attempt.
        upload: UploadId,
        /// The lease expiry that the proposer observed.
        lease_seen: Timestamp,
    },
    /// Changes metadata definitions.
    Metadef(MetadefCommand),
    /// Creates, updates or removes a task.
    Task {
        /// The task.
        id: TaskId,
        /// The operation on the task.
        command: TaskCommand,
    },
    /// Replaces an image's attributes and the description of its data, if the image is still at version `expected`.
    /// Locations that are no longer listed are queued for the reaper.
    SetData {
        /// The image.
        id: ImageId,
        /// The version that the proposer read.
        expected: Version,
        /// The complete new attributes.
        attributes: Attributes,
        /// The complete new description of the data.
        data: ImageData,
        /// The owner's storage quota in bytes, or `None` for unlimited. The data counts once per location.
        quota: Option<u64>,
    },
    /// Moves an `active` image to `pending_delete`, which hides it from clients but keeps its data. It stays there
    /// until `RestoreImage`, or a `DeleteImage` that names its new version. Any other image is deleted immediately.
    DelayDelete {
        /// The image.
        id: ImageId,
        /// If set, the image must still be at this version.
        expected: Option<Version>,
    },
    /// Moves an image from `pending_delete` back to `active`.
    RestoreImage {
        /// The image.
        id: ImageId,
    },
    /// Changes the cluster description.
    Cluster(ClusterCommand),
    /// Repairs or purges the registry's own tables.
    Upkeep(UpkeepCommand),
    /// Changes the records of an image's stored copies.
    Copies(CopyCommand),
    /// Configures, acknowledges or adds to the event queue.
    Events(EventCommand),
    /// Takes one step towards setting the registry's time back.
    Rewind {
        /// The new time.
        to: Timestamp,
    },
}

/// A worker's change to the records of stored copies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CopyCommand {
    /// Replaces an image's locations. The image must have data, still be at version `expected`, and not be locked by a
    /// task.
    Set {
        /// The image.
        id: ImageId,
        /// The version that the proposer read.
        expected: Version,
        /// The complete new list of locations. Omitting a location does not delete its data.
        locations: Vec<Location>,
        /// Copies for the reaper to delete, whether or not `locations` lists them.
        discarded: Vec<Location>,
    },
    /// Removes completed deletes from the queue, as [`Command::DataReaped`] does, but only if the sender still holds
    /// the lease `duty`. Otherwise a former holder's late command could clear an entry that the current holder is still
    /// working on, and a new copy could be written at the location that it is about to delete.
    Reaped {
        /// The name of the lease that the sender must still hold.
        duty: String,
        /// The process that deleted the data.
        incarnation: u128,
        /// The [`glimpse_model::image::PendingDelete::sequence`] of each completed delete.
        sequences: Vec<u64>,
    },
    /// Replaces the locations of an image in `pending_delete`, which [`CopyCommand::Set`] rejects. The image's time of
    /// deletion does not change.
    SetKept {
        /// The image.
        id: ImageId,
        /// The version that the proposer read.
        expected: Version,
        /// All locations of the image.
        locations: Vec<Location>,
        /// Copies for the reaper to delete.
        discarded: Vec<Location>,
    },
}

impl Command {
    /// Returns true if the command adds data to the registry that no later step of the same operation frees. Only such
    /// commands are refused on a nearly full disk, so that images can still be deleted and running uploads can end.
    pub const fn grows(&self) -> bool {
        match self {
            Self::Metadef(command) => command.uses_more_space(),
            Self::CreateImage { .. }
            | Self::UpdateImage { .. }
            | Self::AddTag { .. }
            | Self::AddMember { .. }
            | Self::BeginUpload { .. }
            | Self::SetData { .. } => true,
            Self::DeleteImage { .. }
            | Self::DelayDelete { .. }
            | Self::RestoreImage { .. }
            | Self::SetStatus { .. }
            | Self::RemoveTag { .. }
            | Self::SetMemberStatus { .. }
            | Self::RemoveMember { .. }
            | Self::ExtendUpload { .. }
            | Self::FinishUpload { .. }
            | Self::AbortUpload { .. }
            | Self::DataReaped { .. }
            | Self::CondemnUpload { .. }
            | Self::Upkeep(_)
            | Self::Copies(_)
            | Self::Cluster(_)
            | Self::Rewind { .. } => false,
            Self::Task { command, .. } => matches!(command, TaskCommand::Begin { .. }),
            Self::Events(command) => matches!(command, EventCommand::Record { .. }),
        }
    }

    /// Returns true if a user would miss the command's effect. The nodes do the other work again if it is lost.
    pub(crate) fn is_user_write(&self) -> bool {
        match self {
            Self::CreateImage { .. }
            | Self::UpdateImage { .. }
            | Self::DeleteImage { .. }
            | Self::DelayDelete { .. }
            | Self::RestoreImage { .. }
            | Self::SetStatus { .. }
            | Self::SetData { .. }
            | Self::AddTag { .. }
            | Self::RemoveTag { .. }
            | Self::AddMember { .. }
            | Self::SetMemberStatus { .. }
            | Self::RemoveMember { .. }
            | Self::BeginUpload { .. }
            | Self::FinishUpload { .. }
            | Self::Metadef(_) => true,
            Self::Task { command, .. } => !matches!(command, TaskCommand::Expire),
            Self::Cluster(ClusterCommand::PutNote { key, note }) => {
                key.starts_with(HOLDS) && note.is_some()
            }
            Self::Cluster(_)
            | Self::ExtendUpload { .. }
            | Self::AbortUpload { .. }
            | Self::CondemnUpload { .. }
            | Self::DataReaped { .. }
            | Self::Upkeep(_)
            | Self::Copies(_)
            | Self::Events(_)
            | Self::Rewind { .. } => false,
        }
    }

    /// Returns the image that the command names, if the command can have events of that image.
    pub(crate) const fn image(&self) -> Option<ImageId> {
        match self {
            Self::CreateImage { id, .. }
            | Self::UpdateImage { id, .. }
            | Self::DeleteImage { id, .. }
            | Self::DelayDelete { id, .. }
            | Self::RestoreImage { id }
            | Self::SetStatus { id, .. }
            | Self::SetData { id, .. }
            | Self::AddTag { id, .. }
            | Self::RemoveTag { id, .. }
            | Self::AddMember { id, .. }
            | Self::SetMemberStatus { id, .. }
            | Self::RemoveMember { id, .. }
            | Self::BeginUpload { id, .. }
            | Self::FinishUpload { id, .. }
            | Self::AbortUpload { id, .. }
            | Self::Task {
                command: TaskCommand::Begin { image: id, .. },
                ..
            } => Some(*id),
            Self::Task { .. }
            | Self::ExtendUpload { .. }
            | Self::CondemnUpload { .. }
            | Self::DataReaped { .. }
            | Self::Metadef(_)
            | Self::Cluster(_)
            | Self::Upkeep(_)
            | Self::Copies(_)
            | Self::Events(_)
            | Self::Rewind { .. } => None,
        }
    }
}

/// An image's status, size, hashes, locations and manifest: the fields that `Command::SetData` replaces together. That
/// command leaves `virtual_size` unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageData {
    /// The image's status, which says whether it has data.
    pub status: Status,
    /// Size of the data in bytes.
    pub size: Option<u64>,
    /// MD5 of the data, in hex.
    pub checksum: Option<String>,
    /// Name of the algorithm used for `os_hash_value`.
    pub os_hash_algo: Option<String>,
    /// Hash of the data, in hex.
    pub os_hash_value: Option<String>,
    /// Where the data is stored.
    pub locations: Vec<Location>,
    /// The manifest that lists the data's chunk digests.
    pub manifest: Option<ManifestRef>,
}

impl ImageData {
    /// Copies these fields from an image. The locations of a `queued` image are omitted, because they are left over
    /// from rejected data.
    pub fn from_image(image: &Image) -> Self {
        let locations = if image.status == Status::Queued {
            Vec::new()
        } else {
            image.locations.clone()
        };
        Self {
            status: image.status,
            size: image.size,
            checksum: image.checksum.clone(),
            os_hash_algo: image.os_hash_algo.clone(),
            os_hash_value: image.os_hash_value.clone(),
            locations,
            manifest: image.manifest,
        }
    }
}

/// A description of the data that an upload wrote to a store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadedData {
    /// Size of the data in bytes.
    pub size: u64,
    /// Size of the virtual disk in bytes, as found by format inspection.
    pub virtual_size: Option<u64>,
    /// MD5 of the data, in hex.
    pub checksum: String,
    /// Name of the configured hash algorithm.
    pub os_hash_algo: String,
    /// Hash of the image's data in hex, computed with the algorithm that `os_hash_algo` names.
    pub os_hash_value: String,
    /// The manifest that lists the data's chunk digests.
    pub manifest: ManifestRef,
    /// Where the data is stored.
    pub location: Location,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewind_keeps_its_stored_format() {
        let rewind = Envelope {
            id: CommandId {
                client: 1,
                sequence: 2,
            },
            proposer: 3,
            time: Timestamp(4),
            command: Command::Rewind { to: Timestamp(5) },
            bounds: Bounds::default(),
            only_at: None,
        };
        let bytes = b"\x81\x01\x02\x03\x04\x14\x04\x0ftime-rewound-to\x01\x015\0\0\0\0";
        assert_eq!(Envelope::decode(bytes).unwrap(), rewind);
        assert_eq!(rewind.encode().unwrap(), bytes);
    }

    #[test]
    fn unknown_command_is_a_fault() {
        assert!(Envelope::decode(b"\x01\x01\x02\x03\x04\x7f\x05\0\0\0\0").is_err());
    }
}
