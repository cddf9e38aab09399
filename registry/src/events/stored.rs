//! The stored form of the event queue. It consists of internal key-value records, so snapshots, database mirrors and
//! migrations carry it like any other record.
//!
//! The events are in two logs, one for downloads and one for everything else. Each log is bounded on its own, so that a
//! flood of downloads cannot displace the event of a change. An event has an *index* in its log, and a *sequence
//! number* that orders it among the events of both logs. Both count from 1.
//!
//! | key | value |
//! | --- | --- |
//! | `events/queue` | [`Queue`] as JSON. Absent while recording is off. |
//! | `events/LOG-span` | The numbers of [`Span`]. It stays when recording ends, so no sequence number is reused. |
//! | `events/LOG/INDEX` | One event: sequence number, id, time, priority, type, image and payload, space-separated. |
//!
//! The size of an event decides what is dropped, so all nodes must build the same text. A change to it, or to a
//! payload, needs a new feature level.

use std::{collections::BTreeMap, io::Write as _, sync::Arc};

use glimpse_base::{ImageId, Timestamp};
use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Event, EventSettings, Priority};
use crate::encoding::fault;

pub(crate) const QUEUE_KEY: &str = "events/queue";

/// The positions of the two logs in the arrays that have an element for each.
pub(crate) const CHANGES: usize = 0;
pub(crate) const DOWNLOADS: usize = 1;
pub(crate) const LOGS: [usize; 2] = [CHANGES, DOWNLOADS];

pub(crate) const SPAN_KEYS: [&str; 2] = ["events/changes-span", "events/downloads-span"];
pub(crate) const EVENT_PREFIXES: [&str; 2] = ["events/changes/", "events/downloads/"];

pub(crate) const READING: &str = "reading the event queue";
pub(crate) const WRITING: &str = "recording an event";

/// Returns the part of an event's key that follows its log's prefix. The keys sort by index.
pub(crate) fn event_key_suffix(index: u64) -> String {
    format!("{index:016x}")
}

pub(crate) fn event_key(log: usize, index: u64) -> String {
    format!("{}{index:016x}", EVENT_PREFIXES[log])
}

/// The settings and the destinations' positions. Recording the events of a change does not modify them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub(crate) settings: EventSettings,
    pub(crate) positions: BTreeMap<String, Position>,
}

impl Queue {
    /// Returns the index up to which no destination needs the events of a log.
    pub(crate) fn lowest_acknowledged_index(&self, log: usize, span: Span) -> u64 {
        let acknowledged = self
            .positions
            .values()
            .map(|position| position.acknowledged[log]);
        acknowledged.min().unwrap_or(span.last)
    }
}

/// The progress of one destination, as of its last acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// An index for each log.
    pub(crate) acknowledged: [u64; 2],
    pub(crate) dropped: u64,
}

impl Position {
    /// Returns the position after the events that were removed without an acknowledgement, and counts those as dropped.
    pub(crate) fn skip_dropped_events(mut self, spans: [Span; 2]) -> Self {
        for (index, span) in self.acknowledged.iter_mut().zip(spans) {
            let missed = span.removed.saturating_sub(*index);
            self.dropped = self.dropped.saturating_add(missed);
            *index += missed;
        }
        self
    }
}

/// The events that a log holds: those after the index `removed`, up to and including `last`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) removed: u64,
    pub(crate) last: u64,
    pub(crate) bytes: u64,
}

impl Span {
    pub(crate) const fn event_count(self) -> u64 {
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
    pub(crate) spans: [Span; 2],
}

impl Outbox {
    /// Follows a change of any internal key-value record.
    pub(crate) fn update_from_stored_record(
        &mut self,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), Fault> {
        if key == QUEUE_KEY {
            let queue = value.map(serde_json::from_str::<Queue>).transpose();
            self.queue = queue.map_err(fault(READING))?.map(Arc::new);
        } else if let Some(log) = SPAN_KEYS.iter().position(|&known| known == key) {
            let span = value.map_or(Some(Span::default()), Span::decode);
            self.spans[log] = span.ok_or_else(|| fault(READING)("its bounds are malformed"))?;
        }
        Ok(())
    }

    /// Returns the sequence number of the newest event.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.spans.iter().map(|span| span.last).sum()
    }

    /// Returns true if the queue still holds events that no destination needs.
    pub(crate) fn has_delivered_events(&self) -> bool {
        let Some(queue) = &self.queue else {
            return false;
        };
        let mut logs = self.spans.into_iter().enumerate();
        logs.any(|(log, span)| span.removed < queue.lowest_acknowledged_index(log, span))
    }

    /// Returns the last index in a log whose event is removed or has at most the sequence number `sequence`. `note`
    /// reads an internal key-value record.
    pub(crate) fn index_for_sequence<E>(
        &self,
        log: usize,
        sequence: u64,
        note: impl Fn(&str) -> Result<Option<String>, E>,
    ) -> Result<u64, E> {
        let mut low = self.spans[log].removed;
        let mut high = self.spans[log].last;
        if sequence >= self.last_sequence() {
            return Ok(high);
        }
        while low < high {
            let middle = low + (high - low).div_ceil(2);
            // An event is missing only if it was lost with a damaged table. The one before it then decides.
            let mut earlier = (low + 1..=middle).rev();
            let text = earlier.find_map(|index| note(&event_key(log, index)).transpose());
            let text = text.transpose()?.unwrap_or_default();
            let found = text
                .split(' ')
                .next()
                .and_then(|word| word.parse::<u64>().ok());
            if found.is_some_and(|found| found > sequence) {
                high = middle - 1;
            } else {
                low = middle;
            }
        }
        Ok(low)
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
    /// Returns the stored text that follows the sequence number. `write_payload` appends the JSON.
    pub(crate) fn encode(
        &self,
        write_payload: impl FnOnce(&mut Vec<u8>) -> std::io::Result<()>,
    ) -> Result<String, Fault> {
        let mut text = Vec::with_capacity(1024);
        let id = self.id;
        let time = self.time.0;
        let priority = self.priority.as_str();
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
pub(crate) fn derive_event_message_id(process: u128, first: u64, second: u64) -> Uuid {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&process.to_be_bytes());
    hasher.update(&first.to_be_bytes());
    hasher.update(&second.to_be_bytes());
    let mut bytes = [0; 16];
    hasher.finalize_xof().fill(&mut bytes);
    uuid::Builder::from_random_bytes(bytes).into_uuid()
}

/// Parses the stored text of an event.
pub(crate) fn decode_event(text: &str) -> Option<Event> {
    let mut fields = text.splitn(7, ' ');
    Some(Event {
        sequence: fields.next()?.parse().ok()?,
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
