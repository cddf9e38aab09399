//! The image status and the single table of allowed status transitions.

use serde::{Deserialize, Serialize};

/// The lifecycle status of an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Status {
    /// The image has a record but no data.
    Queued,
    /// Data is being uploaded to a store.
    Saving,
    /// Data is being uploaded to staging.
    Uploading,
    /// Staged data is being imported.
    Importing,
    /// Data can be downloaded.
    Active,
    /// Only administrators can download the data.
    Deactivated,
    /// The image is deleted, but its data is kept for a while.
    PendingDelete,
    /// The image is deleted. Only its id is kept, so that it is not reused.
    Deleted,
    /// The upload failed. This status occurs only in old databases.
    Killed,
}

impl Status {
    /// Returns the name used in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Saving => "saving",
            Self::Uploading => "uploading",
            Self::Importing => "importing",
            Self::Active => "active",
            Self::Deactivated => "deactivated",
            Self::PendingDelete => "pending_delete",
            Self::Deleted => "deleted",
            Self::Killed => "killed",
        }
    }

    /// All statuses, in the order of their declaration.
    pub const ALL: [Self; 9] = [
        Self::Queued,
        Self::Saving,
        Self::Uploading,
        Self::Importing,
        Self::Active,
        Self::Deactivated,
        Self::PendingDelete,
        Self::Deleted,
        Self::Killed,
    ];

    /// Returns true if an image in this status is receiving data, and so counts toward `image_count_uploading`.
    pub const fn transfers(self) -> bool {
        matches!(self, Self::Saving | Self::Uploading | Self::Importing)
    }

    /// Returns true if an image in this status may have an upload. The upload is stored separately from the image
    /// record and changes independently.
    pub const fn has_upload(self) -> bool {
        matches!(self, Self::Saving | Self::Uploading)
    }

    /// Returns true if the disk or container format of an image in this status may be set or changed. `known` says
    /// whether that format is already set.
    ///
    /// Incoming data is validated against the formats, so they are fixed once data arrives. Staged data is validated
    /// later, so a missing format can still be supplied.
    pub const fn takes_format(self, known: bool) -> bool {
        matches!(self, Self::Queued) || matches!(self, Self::Uploading) && !known
    }

    /// Parses the name used in the API.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|s| s.as_str() == text)
    }

    /// Returns true if the transition from `self` to `to` is allowed.
    pub const fn may_become(self, to: Self) -> bool {
        use Status::{
            Active, Deactivated, Deleted, Importing, Killed, PendingDelete, Queued, Saving,
            Uploading,
        };
        matches!(
            (self, to),
            (Queued, Saving | Uploading | Importing | Active | Deleted)
                | (Saving, Active | Queued | Killed | Deleted)
                | (Uploading, Importing | Queued | Deleted)
                | (Importing, Active | Queued | Deleted)
                | (Active, Deactivated | PendingDelete | Deleted)
                | (Deactivated, Active | Deleted)
                | (PendingDelete, Deleted | Active)
                | (Killed, Deleted)
        )
    }
}
