//! The queue of events that notifications are sent from (a transactional outbox).
//!
//! The state machine records a command's events together with its changes, so every node has the same queue, and no
//! crash separates a change from its events. An event without a change, such as a download, is a [`Report`]: the node
//! keeps it in memory and adds it to the queue in a batch.
//!
//! Each destination has its own acknowledged position. An event is removed once every destination has acknowledged it,
//! or when the queue exceeds its bounds, which apply separately to downloads and to all other events. `stored`
//! describes the records, and `payloads` builds Glance's JSON.

pub(crate) mod batch;
pub(crate) mod metadef_payloads;
pub(crate) mod payloads;
pub(crate) mod signals;
pub(crate) mod stored;

use std::{collections::BTreeSet, sync::Arc};

use glimpse_base::{ImageId, Timestamp};
use glimpse_model::events::{IMAGE_SEND, is_in_group};
use glimpse_model::image::Image;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

/// Decides which events are recorded and how many are kept. The default records nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventSettings {
    /// The names of the destinations. Without any, no event is recorded.
    pub destinations: BTreeSet<String>,
    /// The event types and groups that are not recorded. See [`is_in_group`].
    pub disabled: BTreeSet<String>,
    /// Maximum number of downloads in the queue, and of other events. Beyond it, the oldest are dropped.
    pub max_events: u64,
    /// Maximum size in bytes of the downloads in the queue, and of the other events. Beyond it, the oldest are dropped.
    pub max_bytes: u64,
}

impl EventSettings {
    /// Returns true if events of this type are recorded.
    pub fn records(&self, event_type: &str) -> bool {
        let mut disabled = self.disabled.iter();
        !self.destinations.is_empty() && !disabled.any(|name| is_in_group(event_type, name))
    }
}

/// The priority of an event, as in oslo.messaging.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Priority {
    /// An operation succeeded.
    Info,
    /// A transfer of image data failed.
    Error,
}

impl Priority {
    /// Returns the name used in messages.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Info => "INFO",
            Self::Error => "ERROR",
        }
    }
}

/// An event in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The position in the queue. Sequence numbers start at 1. Only a restore from a backup reuses them.
    pub sequence: u64,
    /// The message id, which is the same on every node and in every delivery.
    pub id: Uuid,
    /// When the event happened.
    pub time: Timestamp,
    /// One of `EVENT_TYPES`.
    pub event_type: String,
    /// Whether the event reports a success or a failure.
    pub priority: Priority,
    /// The image that the event is about, if any.
    pub image: Option<ImageId>,
    /// Glance's payload, as JSON.
    pub payload: String,
}

/// The size of the queue and the progress of its destinations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueStatus {
    /// The sequence number of the newest event, or 0 if there has been none.
    pub last: u64,
    /// Number of events in the queue.
    pub events: u64,
    /// Size of the events in the queue, in bytes.
    pub bytes: u64,
    /// The destinations, ordered by name.
    pub destinations: Vec<DestinationStatus>,
}

/// The progress of one destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DestinationStatus {
    /// The destination's name.
    pub name: String,
    /// Every event up to this sequence number has been acknowledged or dropped.
    pub position: u64,
    /// Number of events that wait for the destination.
    pub backlog: u64,
    /// The time of the first event that waits for the destination.
    pub oldest: Option<Timestamp>,
    /// Number of events that were dropped before the destination acknowledged them. It never decreases.
    pub dropped: u64,
}

/// An event that no change of the registry accompanies. See [`crate::Registry::report`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Counts the reports of one process. The message id derives from it, so a report that is added twice keeps its id.
    pub(crate) number: u64,
    pub(crate) time: Timestamp,
    pub(crate) event_type: String,
    pub(crate) priority: Priority,
    pub(crate) image: ImageId,
    pub(crate) payload: String,
}

impl Report {
    /// Describes a download by a user of a project. It is complete if all requested bytes were sent.
    pub fn download(
        image: &Image,
        project: Option<&str>,
        user: Option<&str>,
        bytes_sent: u64,
        is_complete: bool,
    ) -> Self {
        let payload = json!({
            "bytes_sent": bytes_sent,
            "image_id": image.id.to_string(),
            "owner_id": image.attributes.owner,
            "receiver_tenant_id": project,
            "receiver_user_id": user,
        });
        let priority = if is_complete {
            Priority::Info
        } else {
            Priority::Error
        };
        Self::new(IMAGE_SEND, priority, image.id, &payload)
    }

    /// Describes a temporary URL that was issued to a user of a project. The event does not contain the URL.
    pub fn temp_url(
        image: &Image,
        store: &str,
        expires_at: Timestamp,
        project: Option<&str>,
        user: Option<&str>,
    ) -> Self {
        let payload = json!({
            "image_id": image.id.to_string(),
            "owner_id": image.attributes.owner,
            "store_id": store,
            "expires_at": glimpse_base::timestamp::text(expires_at),
            "receiver_tenant_id": project,
            "receiver_user_id": user,
        });
        Self::new("image.temp_url", Priority::Info, image.id, &payload)
    }

    /// Describes a failed upload. The message must not contain locations or secrets.
    pub fn failed_upload(image: ImageId, message: &str) -> Self {
        Self::new("image.upload", Priority::Error, image, &json!(message))
    }

    fn new(event_type: &str, priority: Priority, image: ImageId, payload: &Value) -> Self {
        Self {
            number: 0,
            time: Timestamp::default(),
            event_type: event_type.to_owned(),
            priority,
            image,
            payload: payload.to_string(),
        }
    }
}

/// An operation on the queue, carried by [`crate::command::Command::Events`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventCommand {
    /// Replaces the settings. A new destination starts after the newest event.
    Configure(EventSettings),
    /// Advances the named destinations to these sequence numbers. Unknown names are ignored.
    Acknowledge(Vec<(String, u64)>),
    /// Adds reports to the queue.
    Record {
        /// The reports, oldest first.
        reports: Vec<Arc<Report>>,
        /// Number of reports that the proposer had no room for. They count as dropped for every destination.
        lost: u64,
    },
}
