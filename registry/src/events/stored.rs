//! The stored form of the event queue. It consists of internal key-value records, so snapshots, database mirrors and
//! migrations carry it like any other record.
//!
//! | key | value |
//! | --- | --- |
//! | `events/queue` | [`Queue`] as JSON. Absent while recording is off. |
//! | `events/span` | The three numbers of [`Span`]. It stays when recording ends, so no sequence number is reused. |
//! | `events/log/SEQUENCE` | One event: id, time, priority, type, image and payload, separated by spaces. |
//!
//! The size of an event decides what is dropped, so all nodes must build the same text. A change to it, or to a
//! payload, needs a new feature level.

use std::{collections::BTreeMap, io::Write as _, sync::Arc};

use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Event, EventSettings, Priority};
use crate::{
    encoding::fault,
    image::{ImageId, Timestamp},
};

pub(crate) const QUEUE_KEY: &str = "events/queue";
pub(crate) const SPAN_KEY: &str = "events/span";
pub(crate) const EVENT_PREFIX: &str = "events/log/";

pub(crate) const READING: &str = "reading the event queue";
pub(crate) const WRITING: &str = "recording an event";

/// Returns the part of an event's key that follows [`EVENT_PREFIX`]. The keys sort by sequence number.
pub(crate) fn key_suffix(sequence: u64) -> String {
    format!("{sequence:016x}")
}

pub(crate) fn event_key(sequence: u64) -> String {
    format!("{EVENT_PREFIX}{sequence:016x}")
}

/// The settings and the destinations' positions. Recording the events of a change does not modify them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) settings: EventSettings,
    pub(crate) positions: BTreeMap<String, Position>,
}

impl Queue {
    /// Returns the sequence number up to which no destination needs the events.
    pub(crate) fn delivered(&self, span: Span) -> u64 {
        let acknowledged = self.positions.values().map(|it| it.acknowledged);
        acknowledged.min().unwrap_or(span.last)
    }
}

/// The progress of one destination, as of its last acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub(crate) acknowledged: u64,
    pub(crate) dropped: u64,
}

impl Position {
    /// Returns the position after the events that were removed without an acknowledgement, and counts those as dropped.
    pub(crate) fn past_drops(self, span: Span) -> Self {
        let missed = span.removed.saturating_sub(self.acknowledged);
        Self {
            acknowledged: self.acknowledged.max(span.removed),
            dropped: self.dropped.saturating_add(missed),
        }
    }
}

/// The events that the queue holds: those after `removed`, up to and including `last`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) removed: u64,
    pub(crate) last: u64,
    pub(crate) bytes: u64,
}

impl Span {
    pub(crate) const fn events(self) -> u64 {
        self.last.saturating_sub(self.removed)
    }

    pub(crate) fn encode(self) -> String {
        format!("{} {} {}", self.removed, self.last, self.bytes)
    }

    fn decode(text: &str) -> Option<Self> {
        let mut numbers = text.split(' ').map(|number| number.parse::<u64>().ok());
        Some(Self {
            removed: numbers.next()??,
            last: numbers.next()??,
            bytes: numbers.next()??,
        })
    }
}

/// The state of the event queue without its events. It is kept in memory, because every command checks it.
#[derive(Debug, Clone, Default)]
pub struct Outbox {
    pub(crate) queue: Option<Arc<Queue>>,
    pub(crate) span: Span,
}

impl Outbox {
    /// Follows a change of any internal key-value record.
    pub(crate) fn update(&mut self, key: &str, value: Option<&str>) -> Result<(), Fault> {
        match key {
            QUEUE_KEY => {
                let queue = value.map(serde_json::from_str::<Queue>).transpose();
                self.queue = queue.map_err(fault(READING))?.map(Arc::new);
            }
            SPAN_KEY => {
                let span = value.map_or(Some(Span::default()), Span::decode);
                self.span = span.ok_or_else(|| fault(READING)("its bounds are malformed"))?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns true if the queue still holds events that no destination needs.
    pub(crate) fn has_delivered_events(&self) -> bool {
        let queue = self.queue.as_ref();
        queue.is_some_and(|queue| self.span.removed < queue.delivered(self.span))
    }
}

/// Everything of an event except its sequence number and payload.
pub(crate) struct Header<'a> {
    pub(crate) id: Uuid,
    pub(crate) time: Timestamp,
    pub(crate) priority: Priority,
    pub(crate) event_type: &'a str,
    pub(crate) image: Option<ImageId>,
}

impl Header<'_> {
    /// Returns the stored text of the event. `write_payload` appends the JSON.
    pub(crate) fn encode(
        &self,
        write_payload: impl FnOnce(&mut Vec<u8>) -> std::io::Result<()>,
    ) -> Result<String, Fault> {
        let mut text = Vec::with_capacity(1024);
        let (id, time, priority) = (self.id, self.time.0, self.priority.as_str());
        let event_type = self.event_type;
        let header = match self.image {
            Some(image) => write!(text, "{id} {time} {priority} {event_type} {image} "),
            None => write!(text, "{id} {time} {priority} {event_type} - "),
        };
        header.map_err(fault(WRITING))?;
        write_payload(&mut text).map_err(fault(WRITING))?;
        String::from_utf8(text).map_err(fault(WRITING))
    }
}

/// Derives a message id from the proposing process and two numbers that are unique within it.
pub(crate) fn message_id(process: u128, first: u64, second: u64) -> Uuid {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&process.to_be_bytes());
    hasher.update(&first.to_be_bytes());
    hasher.update(&second.to_be_bytes());
    let mut bytes = [0; 16];
    hasher.finalize_xof().fill(&mut bytes);
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

/// Parses the event that is stored under [`EVENT_PREFIX`] and `suffix`.
pub(crate) fn decode_event(suffix: &str, text: &str) -> Option<Event> {
    let mut fields = text.splitn(6, ' ');
    Some(Event {
        sequence: u64::from_str_radix(suffix, 16).ok()?,
        id: fields.next()?.parse().ok()?,
        time: Timestamp(fields.next()?.parse().ok()?),
        priority: match fields.next()? {
            "ERROR" => Priority::Error,
            _ => Priority::Info,
        },
        event_type: fields.next()?.to_owned(),
        image: fields.next()?.parse().ok(),
        payload: fields.next()?.to_owned(),
    })
}
