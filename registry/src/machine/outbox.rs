//! Adds events to the queue, removes them, and applies the commands that configure and acknowledge it.

use std::{collections::VecDeque, io::Write as _};

use glimpse_model::events::IMAGE_SEND;
use glimpse_replication::Fault;

use super::{Change, CommandContext, Decision, StateView};
use crate::{
    command::CommandId,
    encoding::fault,
    events::{
        EventCommand,
        stored::{
            self, CHANGES, DOWNLOADS, Header, LOGS, Outbox, Position, QUEUE_KEY, Queue, SPAN_KEYS,
            Span, WRITING,
        },
    },
    outcome::Outcome,
};

/// Maximum number of events that one command removes from a log beyond the number that it adds. Later commands remove
/// the rest, so that discarding a long backlog neither stalls other writes nor makes one huge database transaction.
const MAX_REMOVALS: usize = 2048;

impl<V: StateView> CommandContext<'_, V> {
    pub(super) fn apply_event_command(
        &mut self,
        id: CommandId,
        command: &EventCommand,
    ) -> Decision {
        let outbox = self.view.outbox().clone();
        let view = self.view;
        let before = outbox.queue.as_deref();
        let mut queue = before.cloned().unwrap_or_default();
        let mut events = Vec::new();

        match command {
            EventCommand::Configure(settings) => {
                let names = &settings.destinations;
                queue.positions.retain(|name, _| names.contains(name));
                for name in names {
                    queue.positions.entry(name.clone()).or_insert(Position {
                        acknowledged: outbox.spans.map(|span| span.last),
                        dropped: 0,
                    });
                }
                queue.settings.clone_from(settings);
            }
            EventCommand::Acknowledge(positions) => {
                for (name, sequence) in positions {
                    let Some(position) = queue.positions.get_mut(name) else {
                        continue;
                    };
                    *position = position.skip_dropped_events(outbox.spans);
                    for (log, index) in position.acknowledged.iter_mut().enumerate() {
                        let reached =
                            outbox.index_for_sequence(log, *sequence, |key| view.note(key))?;
                        *index = reached.max(*index);
                    }
                }
            }
            EventCommand::Record { reports, lost } => {
                for position in queue.positions.values_mut() {
                    position.dropped = position.dropped.saturating_add(*lost);
                }
                for report in reports {
                    let header = Header {
                        id: stored::derive_event_message_id(id.client, report.number, u64::MAX),
                        time: report.time,
                        priority: report.priority,
                        event_type: &report.event_type,
                        image: Some(report.image),
                    };
                    if queue.settings.records(&report.event_type) {
                        let payload = report.payload.as_bytes();
                        let log = if report.event_type == IMAGE_SEND {
                            DOWNLOADS
                        } else {
                            CHANGES
                        };
                        events.push((log, header.encode(|text| text.write_all(payload))?));
                    }
                }
            }
        }

        let spans = self.append_events(&queue, &outbox, events)?;
        let has_events = spans.iter().any(|span| span.event_count() > 0);
        // Without destinations, the record stays until the last event is gone, to show that some remain to be removed.
        let after = (!queue.positions.is_empty() || has_events).then_some(&queue);
        if after != before {
            let text = after.map(serde_json::to_string).transpose();
            let text = text.map_err(fault(WRITING))?;
            self.changes
                .push(Change::PutNote(QUEUE_KEY.to_owned(), text));
        }
        Ok(Outcome::Done)
    }

    /// Gives encoded events their sequence numbers, and appends each to its log. Returns what the logs then hold.
    pub(super) fn append_events(
        &mut self,
        queue: &Queue,
        before: &Outbox,
        events: impl IntoIterator<Item = (usize, String)>,
    ) -> Result<[Span; 2], Fault> {
        let mut new = LOGS.map(|_| VecDeque::<String>::new());
        for (sequence, (log, mut text)) in (before.last_sequence().saturating_add(1)..).zip(events)
        {
            text.insert_str(0, &format!("{sequence} "));
            new[log].push_back(text);
        }
        let mut spans = before.spans;
        for (log, new) in new.into_iter().enumerate() {
            spans[log] = self.append_and_trim_event_log(queue, log, spans[log], new)?;
        }
        Ok(spans)
    }

    /// Appends events to a log, and removes its oldest while they are delivered or the log exceeds the bounds. Returns
    /// what the log then holds.
    fn append_and_trim_event_log(
        &mut self,
        queue: &Queue,
        log: usize,
        before: Span,
        mut new: VecDeque<String>,
    ) -> Result<Span, Fault> {
        let mut span = before;
        span.last = span.last.saturating_add(new.len() as u64);
        let added: usize = new.iter().map(String::len).sum();
        span.bytes = span.bytes.saturating_add(added as u64);

        let (delivered, settings) = (queue.lowest_acknowledged_index(log, span), &queue.settings);
        for _ in 0..MAX_REMOVALS + new.len() {
            let is_over =
                span.event_count() > settings.max_events || span.bytes > settings.max_bytes;
            if span.event_count() == 0 || (span.removed >= delivered && !is_over) {
                break;
            }
            span.removed += 1;
            let text = if span.removed > before.last {
                new.pop_front()
            } else {
                let key = stored::event_key(log, span.removed);
                let text = self.view.note(&key)?;
                self.changes.push(Change::PutNote(key, None));
                text
            };
            let size = text.map_or(0, |text| text.len());
            span.bytes = span.bytes.saturating_sub(size as u64);
        }
        // An event that was lost with a damaged table was never subtracted.
        if span.event_count() == 0 {
            span.bytes = 0;
        }

        let first = before.last.max(span.removed).saturating_add(1);
        for (index, text) in (first..=span.last).zip(new) {
            let key = stored::event_key(log, index);
            self.changes.push(Change::PutNote(key, Some(text)));
        }
        if span != before {
            let change = Change::PutNote(SPAN_KEYS[log].to_owned(), Some(span.encode()));
            self.changes.push(change);
        }
        Ok(span)
    }
}
