//! The records and commands for tasks: jobs, such as imports, that continue after their request has been answered.
//!
//! One command creates a task and locks its image. Each completed step is also a command, so another process can resume
//! the task; it repeats any work done after the last recorded step. The final command either commits the task or
//! declares that its work has been rolled back.

use std::collections::BTreeMap;

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::{
    image::{Location, Signed},
    import::{Staged, TaskId},
};
use serde::{Deserialize, Serialize};

use crate::command::{ImageData, UploadedData};

/// The status of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskStatus {
    /// No process has started the task yet.
    Pending,
    /// A process has claimed the task.
    Processing,
    /// The task succeeded.
    Success,
    /// The task failed and was rolled back.
    Failure,
}

impl TaskStatus {
    /// Returns the name used in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Processing => "processing",
            Self::Success => "success",
            Self::Failure => "failure",
        }
    }

    /// Parses the name used in the API.
    pub fn parse(text: &str) -> Option<Self> {
        [
            Self::Pending,
            Self::Processing,
            Self::Success,
            Self::Failure,
        ]
        .into_iter()
        .find(|status| status.as_str() == text)
    }
}

/// The task type that the API reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskKind {
    /// Created by `POST /v2/images/{id}/import`.
    ApiImageImport,
    /// Created by `POST /v2/tasks`.
    Import,
    /// Created by `POST /v2/images/{id}/locations`.
    LocationImport,
}

impl TaskKind {
    /// Returns the name used in the API.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ApiImageImport => "api_image_import",
            Self::Import => "import",
            Self::LocationImport => "location_import",
        }
    }
}

/// The source of an import's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// `glance-direct`: the data is in staging.
    Staged,
    /// `copy-image`: the data is in one of the image's stores.
    Store,
    /// `web-download`: the data is fetched from a URL.
    Web {
        /// The URL to download.
        uri: String,
    },
    /// `glance-download`: the data is an image in another region.
    Region {
        /// The `glance_region` parameter.
        region: String,
        /// The `glance_image_id` parameter.
        image: String,
        /// The `glance_service_interface` parameter.
        interface: String,
    },
    /// The image is signed: the data comes from another source and must match a signature.
    Signed {
        /// The actual source of the data.
        from: Box<Source>,
        /// The signature that the data must match.
        signature: Signed,
    },
    /// An existing location is added to the image, and the data stays where it is.
    Location {
        /// The location to add.
        location: Location,
        /// The algorithm and value of the data's expected hash.
        hash: Option<(String, String)>,
    },
}

/// The work that a task must do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The source of the data.
    pub source: Source,
    /// The target stores, in the order in which they are written.
    pub stores: Vec<String>,
    /// The `all_stores_must_succeed` parameter.
    pub must_succeed: bool,
    /// Whether to inject the configured properties into the image. False if the caller's role is exempt.
    pub inject: bool,
    /// How long the task's record is kept after it ends, in microseconds.
    pub keep: u64,
}

impl Plan {
    /// Returns the source of the data, unwrapping `Source::Signed` if necessary.
    pub fn origin(&self) -> &Source {
        if let Source::Signed { from, .. } = &self.source {
            return from;
        }
        &self.source
    }

    /// Returns the signature that the data must match, if the image is signed.
    pub fn signed(&self) -> Option<&Signed> {
        let Source::Signed { signature, .. } = &self.source else {
            return None;
        };
        Some(signature)
    }
}

/// The parameters that a task is created with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTask {
    /// The task type that the API reports.
    pub kind: TaskKind,
    /// The caller's project id.
    pub owner: Option<String>,
    /// The caller's user id.
    pub user: Option<String>,
    /// The id of the request that created the task.
    pub request: Option<String>,
    /// The request's input, as JSON.
    pub input: String,
    /// The work to do.
    pub plan: Plan,
}

/// The execution state of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// Raft id of the node that runs the task.
    pub node: u64,
    /// Identifies the process that runs the task, or 0 if none has claimed it yet.
    pub incarnation: u128,
    /// When the lease expires. After that, another node may claim the task.
    pub lease_until: Timestamp,
    /// True if cancellation has been requested.
    pub cancelled: bool,
    /// Bytes that the task has reserved in the storage quota.
    pub reserved: u64,
    /// The owner whose quota holds the reservation.
    pub owner: Option<String>,
    /// Number of import plugins that have finished.
    pub plugins: u32,
    /// The data that has been written to stores but not yet added to the image. With `all_stores_must_succeed`, no
    /// location is added until every store has the data.
    pub held: Vec<UploadedData>,
    /// The stores that have received the data.
    pub done: Vec<String>,
    /// The stores for which the import failed.
    pub failed: Vec<String>,
}

impl Run {
    /// The node id that marks a task of another service on the same database, such as Glance. No real node has it.
    const FOREIGN: u64 = u64::MAX;

    /// Returns the execution state for another service's task, which no node can claim.
    pub fn foreign() -> Self {
        Self {
            node: Self::FOREIGN,
            incarnation: u128::MAX,
            lease_until: Timestamp(u64::MAX),
            ..Self::default()
        }
    }
}

/// The record of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// The task's random id.
    pub id: TaskId,
    /// Log index of the command that created the task. Tasks are ordered by it.
    pub sequence: u64,
    /// The image that the task works on, which may have been deleted.
    pub image: ImageId,
    /// The parameters that the task was created with.
    pub made: NewTask,
    /// The task's current status.
    pub status: TaskStatus,
    /// A progress message, or the reason for failure.
    pub message: String,
    /// When the task was created.
    pub created_at: Timestamp,
    /// The time of the last step or heartbeat.
    pub updated_at: Timestamp,
    /// When the record may be removed. Set once the task has ended.
    pub expires_at: Option<Timestamp>,
    /// The task's execution state.
    pub run: Run,
}

impl Task {
    /// Returns true if the task has not ended.
    pub const fn is_open(&self) -> bool {
        matches!(self.status, TaskStatus::Pending | TaskStatus::Processing)
    }

    /// Returns true if another service that shares the database created the task.
    pub const fn is_foreign(&self) -> bool {
        self.run.node == Run::FOREIGN
    }

    /// Returns true if the task is open and a node of this service must finish it.
    pub const fn is_ours_to_do(&self) -> bool {
        self.is_open() && !self.is_foreign()
    }

    /// Iterates, in order, over the target stores that have neither succeeded nor failed yet.
    pub fn remaining(&self) -> impl Iterator<Item = &String> {
        let run = &self.run;
        self.made
            .plan
            .stores
            .iter()
            .filter(|store| !run.done.contains(store) && !run.failed.contains(store))
    }
}

/// An operation on a task, carried by [`crate::command::Command::Task`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskCommand {
    /// Creates the task, locks its image and reserves quota. Unless the task is a copy, the image moves to `importing`.
    Begin {
        /// The image that the task works on.
        image: ImageId,
        /// The task's parameters.
        task: Box<NewTask>,
        /// The owner's storage quota in bytes, or `None` for unlimited.
        quota: Option<u64>,
        /// If another task holds the image's lock, take the lock once that task has been inactive for this many
        /// microseconds, or twice as many if it is still pending.
        steal_after: u64,
        /// Maximum number of tasks that may be open at once.
        most: u64,
    },
    /// A process starts the task, or resumes it where another process stopped.
    Claim {
        /// Raft id of the claiming node.
        node: u64,
        /// Identifies the claiming process.
        incarnation: u128,
        /// When the lease expires.
        lease_until: Timestamp,
    },
    /// Records a completed step and renews the lease.
    Step {
        /// The process that has claimed the task.
        incarnation: u128,
        /// When the renewed lease expires.
        lease_until: Timestamp,
        /// The completed step.
        step: Step,
    },
    /// Ends the task. Before it reports a failure, the process must have rolled back the task's work.
    End {
        /// The process that has claimed the task.
        incarnation: u128,
        /// Whether the task succeeded.
        success: bool,
        /// The final message shown to clients.
        message: String,
    },
    /// Requests cancellation. Data that has already been added to the image stays.
    Cancel,
    /// Removes the task's record if it has expired.
    Expire,
}

/// A step of a task that a process has completed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// A heartbeat that reports progress.
    Progress {
        /// The progress message shown to clients.
        message: String,
    },
    /// The data is durably staged, and some number of plugins have finished.
    Staged {
        /// The newly staged data, or `None` if it is unchanged.
        staged: Option<Staged>,
        /// Number of plugins that have finished.
        plugins: u32,
        /// The plugins' changes to the image.
        change: ImageChange,
        /// The owner's storage quota, as in `Begin`. It is checked again, counting the data once per remaining store.
        quota: Option<u64>,
    },
    /// A store has received the data durably.
    Stored {
        /// The size, hashes and location of the stored data.
        data: Box<UploadedData>,
    },
    /// Writing the data to a store has failed.
    StoreFailed {
        /// The name of the store.
        store: String,
    },
    /// The requested location has been added to the image.
    Located {
        /// The image's new locations, size, hashes and status. The status is `importing` until the hash is verified.
        data: Box<ImageData>,
        /// The owner's storage quota, as in `Begin`. It is checked in this step because the size is known.
        quota: Option<u64>,
    },
    /// Reports the size of data that bypassed staging and went straight to the first store. A `Stored` step for that
    /// store follows.
    Sized {
        /// Size of the data in bytes.
        size: u64,
        /// The owner's storage quota, as in `Begin`. It is checked again, counting the data once per remaining store.
        quota: Option<u64>,
    },
}

/// The changes that import plugins or a remote service make to an image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageChange {
    /// The new disk format, if it changes.
    pub disk_format: Option<String>,
    /// The new container format, if it changes.
    pub container_format: Option<String>,
    /// Properties to set.
    pub properties: BTreeMap<String, String>,
}
