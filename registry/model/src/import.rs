//! The state of an image's import.

use std::{fmt, str::FromStr};

use glimpse_base::{ImageId, InvalidImageId};
use serde::{Deserialize, Serialize};

use crate::image::{Location, ManifestRef};

/// The name of the store that holds staged data. It is reserved, so no configured store may use it.
pub const STAGING: &str = "os_glance_staging_store";

/// The hidden property in which services that share a database, such as Glance, record the URL of the host that holds
/// an image's staged data and so can import it.
pub const STAGE_HOST: &str = "os_glance_stage_host";

/// The id of a task: a UUID.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TaskId(pub [u8; 16]);

impl TaskId {
    /// Builds a random (version 4) id from 16 random bytes.
    pub fn from_random(bytes: [u8; 16]) -> Self {
        Self(ImageId::from_random(bytes).0)
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ImageId(self.0).fmt(f)
    }
}

impl fmt::Debug for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for TaskId {
    type Err = InvalidImageId;

    fn from_str(text: &str) -> Result<Self, InvalidImageId> {
        text.parse::<ImageId>().map(|id| Self(id.0))
    }
}

/// Image data that is held in staging.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Staged {
    /// Raft id of the node that holds the data.
    pub node: u64,
    /// The location of the data. Its store is [`STAGING`].
    pub location: Location,
    /// The manifest of the data. Every store's copy is verified against it.
    pub manifest: ManifestRef,
}

/// The import state of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Import {
    /// The task that holds the image's lock (`os_glance_import_task`).
    pub task: Option<TaskId>,
    /// The image's data in staging, if any.
    pub staged: Option<Staged>,
    /// Progress of the last import.
    pub progress: Option<Progress>,
    /// The reason why the last import failed, or `None` if it succeeded.
    pub failure: Option<String>,
}

/// The per-store progress of an import, which clients see as image properties.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The stores that are still waiting for the data (`os_glance_importing_to_stores`).
    pub importing: Vec<String>,
    /// The stores for which the import failed (`os_glance_failed_import`).
    pub failed: Vec<String>,
}
