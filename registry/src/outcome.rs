//! The outcomes of commands. An outcome is plain data and is the same on every node. A disk failure is not an outcome
//! but a fault, which stops the node.

use std::sync::Arc;

use glimpse_base::ImageId;
use glimpse_model::{
    image::{Image, Member, Version},
    import::TaskId,
    metadef::{Definition, Kind, Namespace, NamespaceId},
    status::Status,
};
use serde::{Deserialize, Serialize};

use crate::task::Task;

/// The result of applying one command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The image after the command. If the command was a duplicate, the image as it is when the duplicate arrives.
    Image(Arc<Image>),
    /// The member's current record.
    Member(Member),
    /// The command succeeded and returns nothing. Also the outcome of a repeated command that succeeded the first time,
    /// if its image or member has since been removed.
    Done,
    /// The command was rejected.
    Rejected(Rejection),
    /// The namespace's current record.
    Namespace(Box<Namespace>),
    /// The definition's current record, with its namespace and kind.
    Definition(NamespaceId, Kind, Box<Definition>),
    /// The task's current record.
    Task(Box<Task>),
}

/// The compact form of an outcome that is stored for deduplication, so that a repeated command gets a response without
/// being applied again. It identifies a record instead of containing it, and so is always small.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Remembered {
    /// The command returned the image with this ID.
    Image(ImageId),
    /// The command returned an image member, identified by the image ID and the member project.
    Member(ImageId, String),
    /// The command succeeded and returned nothing.
    Done,
    /// The command was rejected for this reason.
    Rejected(Rejection),
    /// The command returned the metadata definition namespace with this ID.
    Namespace(NamespaceId),
    /// The command returned a metadata definition, identified by its namespace, kind and name.
    Definition(NamespaceId, Kind, String),
    /// The command returned the task with this ID.
    Task(TaskId),
}

impl Remembered {
    /// Reduces an outcome to its compact form.
    pub(crate) fn from_outcome(outcome: &Outcome) -> Self {
        match outcome {
            Outcome::Image(image) => Self::Image(image.id),
            Outcome::Member(member) => Self::Member(member.image_id, member.member_id.clone()),
            Outcome::Namespace(namespace) => Self::Namespace(namespace.id),
            Outcome::Definition(id, kind, definition) => {
                Self::Definition(*id, *kind, definition.name.clone())
            }
            Outcome::Done => Self::Done,
            Outcome::Rejected(rejection) => Self::Rejected(rejection.clone()),
            Outcome::Task(task) => Self::Task(task.id),
        }
    }
}

/// The reason why a command was rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The image does not exist or has been deleted.
    #[error("image not found")]
    ImageNotFound,
    /// The id is in use or was used before.
    #[error("image id is already taken")]
    IdTaken,
    /// The record has changed since the proposer read it.
    #[error("the record has changed (it is at version {current})")]
    VersionConflict {
        /// The record's current version.
        current: Version,
    },
    /// The image status transition is not allowed.
    #[error("image status may not change from {} to {}", from.as_str(), to.as_str())]
    ForbiddenMove {
        /// The current status.
        from: Status,
        /// The requested status.
        to: Status,
    },
    /// The image is protected from deletion.
    #[error("image is protected and cannot be deleted")]
    Protected,
    /// The disk and container formats must be set before the image receives data.
    #[error("disk_format and container_format must be set before data is uploaded")]
    FormatsUnset,
    /// The formats of an image that has data cannot be changed.
    #[error("disk_format and container_format can only be changed while the image is queued")]
    FormatsFrozen,
    /// The owner's storage quota would be exceeded.
    #[error("storage quota exceeded: {used} bytes in use, {requested} requested, {limit} allowed")]
    StorageQuota {
        /// Bytes stored or reserved, excluding this request.
        used: u64,
        /// Bytes requested.
        requested: u64,
        /// The quota in bytes.
        limit: u64,
    },
    /// A limit on a count would be exceeded.
    #[error("{what} limit exceeded: {attempted} attempted, {limit} allowed")]
    CountQuota {
        /// The quantity that is limited.
        what: CountedThing,
        /// The count that the command would have produced.
        attempted: u64,
        /// The maximum allowed.
        limit: u64,
    },
    /// Only shared images have members.
    #[error("only shared images have members")]
    NotShared,
    /// The image is already shared with the project.
    #[error("the image is already shared with this project")]
    MemberExists,
    /// The image is not shared with the project.
    #[error("member not found")]
    MemberNotFound,
    /// The image does not have the tag.
    #[error("tag not found")]
    TagNotFound,
    /// The upload was aborted or revoked, its image was deleted, or it tried to finish after its lease had expired.
    #[error("the upload was abandoned")]
    UploadLost,
    /// The upload cannot be revoked, because its lease has been renewed.
    #[error("the upload is still in progress")]
    UploadAlive,
    /// The metadata definition namespace does not exist.
    #[error("namespace not found")]
    NamespaceNotFound,
    /// Another namespace already has the name.
    #[error("a namespace with this name already exists")]
    NamespaceExists,
    /// The namespace is protected, so neither it nor its definitions can be deleted.
    #[error("the namespace is protected")]
    NamespaceProtected,
    /// The namespace has no such definition.
    #[error("definition not found")]
    DefinitionNotFound,
    /// The namespace already has a definition with this kind and name, or the command contains two.
    #[error("a definition named {name} already exists")]
    DefinitionExists {
        /// The duplicate name.
        name: String,
    },
    /// Another task holds the image's lock.
    #[error("Image has active task")]
    ImportLocked,
    /// The image already has data in this store.
    #[error("Image is already present at store '{0}'")]
    StoreHolds(String),
    /// The task does not exist.
    #[error("task not found")]
    TaskNotFound,
    /// The task has ended and can no longer be changed.
    #[error("the task has ended")]
    TaskEnded,
    /// The task belongs to another process or has ended.
    #[error("the task was taken over or has ended")]
    TaskLost,
    /// Cancellation of the task has been requested.
    #[error("the task was cancelled")]
    TaskCancelled,
    /// The limit on open tasks has been reached.
    #[error("too many tasks are waiting")]
    TooManyTasks,
    /// An image that has data must keep at least one location.
    #[error("the last location of an image cannot be removed")]
    LastLocation,
    /// Earlier data of the image is still queued for deletion from this store.
    #[error("store '{0}' is still removing earlier data of the image; try again")]
    StoreLeaving(String),
    /// The node does not exist or has been removed.
    #[error("there is no such node")]
    NodeNotFound,
    /// Another node already has the name.
    #[error("another node already has this name; if that node's disk is lost, join with --replace")]
    NodeNameTaken,
    /// The node has been removed from the cluster.
    #[error("the node was removed from the cluster")]
    NodeRemoved,
    /// The node has a different data directory than when it joined, so it has lost log entries that it acknowledged.
    #[error("the node has a different data directory than when it joined")]
    NodeHasOtherDisk,
    /// Another process holds the lease on the singleton task.
    #[error("another node holds the lease for this task")]
    DutyHeld,
    /// A node's version is too old to read everything that the registry may contain.
    #[error("a node runs a version that is too old for this cluster or operation; upgrade it")]
    NodeTooOld,
    /// The database cannot store a value. Contains the database's message. Never appears in a replicated log.
    #[error("the database cannot store the value: {0}")]
    Unstorable(String),
    /// Two names are equal under the database's collation. Contains the database's message. Never appears in a
    /// replicated log.
    #[error("the database treats two names as equal: {0}")]
    Collides(String),
    /// The registry is closed for a migration to another backend (see [`crate::moving`]). A [`crate::Registry`] turns
    /// this rejection into an `Unavailable` error.
    #[error("the registry is closed")]
    Closed,
}

/// The kinds of things whose number is limited by a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CountedThing {
    /// Tags of an image.
    Tag,
    /// Members of an image.
    Member,
    /// Namespaces of metadata definitions.
    Namespace,
    /// Resource types that namespaces are associated with.
    ResourceType,
    /// Definitions in a namespace.
    Definition,
    /// Bytes of the definitions in a namespace.
    DefinitionByte,
    /// Images of an owner.
    Image,
    /// Images of an owner that are receiving data.
    Transfer,
    /// Staged bytes of an owner.
    StagedByte,
}

impl std::fmt::Display for CountedThing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Tag => "image_tag_quota",
            Self::Member => "image_member_quota",
            Self::Namespace => "metadef_namespaces",
            Self::ResourceType => "metadef_resource_types",
            Self::Definition => "metadef_definitions",
            Self::DefinitionByte => "metadef_namespace_size",
            Self::Image => "image_count_total",
            Self::Transfer => "image_count_uploading",
            Self::StagedByte => "image_stage_total",
        })
    }
}
