//! Adds events to the queue, removes them, and applies the commands that configure and acknowledge it.

use std::{collections::VecDeque, io::Write as _};

use glimpse_replication::Fault;

use super::{Change, CommandContext, StateView, Step};
use crate::{
    command::CommandId,
    encoding::fault,
    events::{
        EventCommand,
        stored::{self, Header, Position, QUEUE_KEY, Queue, SPAN_KEY, Span, WRITING},
    },
    outcome::Outcome,
};

/// Maximum number of events that one command removes beyond the number that it adds. Later commands remove the rest, so
/// that discarding a long backlog neither stalls other writes nor makes one huge database transaction.
const MAX_REMOVALS: usize = 2048;

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn apply_events(&mut self, id: CommandId, command: &EventCommand) -> Step {
        let outbox = self.view.outbox().cloned().unwrap_or_default();
        let (before, span) = (outbox.queue.as_deref(), outbox.span);
        let (mut queue, mut events) = (before.cloned().unwrap_or_default(), Vec::new());
        match command {
            EventCommand::Configure(settings) => {
                let names = &settings.destinations;
                queue.positions.retain(|name, _| names.contains(name));
                for name in names {
                    queue.positions.entry(name.clone()).or_insert(Position {
                        acknowledged: span.last,
                        dropped: 0,
                    });
                }
                queue.settings.clone_from(settings);
            }
            EventCommand::Acknowledge(positions) => {
                for (name, sequence) in positions {
                    if let Some(position) = queue.positions.get_mut(name) {
                        *position = position.past_drops(span);
                        position.acknowledged = position.acknowledged.max(span.last.min(*sequence));
                    }
                }
            }
            EventCommand::Record { reports, lost } => {
                for position in queue.positions.values_mut() {
                    position.dropped = position.dropped.saturating_add(*lost);
                }
                for report in reports {
                    let header = Header {
                        id: stored::message_id(id.client, report.number, u64::MAX),
                        time: report.time,
                        priority: report.priority,
                        event_type: &report.event_type,
                        image: Some(report.image),
                    };
                    if queue.settings.records(&report.event_type) {
                        let payload = report.payload.as_bytes();
                        events.push(header.encode(|text| text.write_all(payload))?);
                    }
                }
            }
        }
        let span = self.append_events(&queue, span, events)?;
        // Without destinations, the record stays until the last event is gone, to show that some remain to be removed.
        let after = (!queue.positions.is_empty() || span.events() > 0).then_some(&queue);
        if after != before {
            let text = after.map(serde_json::to_string).transpose();
            let text = text.map_err(fault(WRITING))?;
            self.changes
                .push(Change::PutNote(QUEUE_KEY.to_owned(), text));
        }
        Ok(Outcome::Done)
    }

    /// Appends encoded events, and removes the oldest while they are delivered or the queue exceeds its bounds. Returns
    /// the events that the queue then holds.
    pub(super) fn append_events(
        &mut self,
        queue: &Queue,
        before: Span,
        events: Vec<String>,
    ) -> Result<Span, Fault> {
        let (mut span, mut new) = (before, VecDeque::from(events));
        span.last = span.last.saturating_add(new.len() as u64);
        let added: usize = new.iter().map(String::len).sum();
        span.bytes = span.bytes.saturating_add(added as u64);
        let (delivered, settings) = (queue.delivered(span), &queue.settings);
        for _ in 0..MAX_REMOVALS + new.len() {
            let is_over = span.events() > settings.max_events || span.bytes > settings.max_bytes;
            if span.events() == 0 || (span.removed >= delivered && !is_over) {
                break;
            }
            span.removed += 1;
            let text = match span.removed > before.last {
                true => new.pop_front(),
                false => {
                    let key = stored::event_key(span.removed);
                    let text = self.view.note(&key)?;
                    self.changes.push(Change::PutNote(key, None));
                    text
                }
            };
            let size = text.map_or(0, |text| text.len());
            span.bytes = span.bytes.saturating_sub(size as u64);
        }
        // An event that was lost with a damaged table was never subtracted.
        if span.events() == 0 {
            span.bytes = 0;
        }
        let first = before.last.max(span.removed).saturating_add(1);
        for (sequence, text) in (first..=span.last).zip(new) {
            let key = stored::event_key(sequence);
            self.changes.push(Change::PutNote(key, Some(text)));
        }
        if span != before {
            let change = Change::PutNote(SPAN_KEY.to_owned(), Some(span.encode()));
            self.changes.push(change);
        }
        Ok(span)
    }
}
