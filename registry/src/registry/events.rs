//! The methods that configure, read and acknowledge the event queue (see [`crate::events`]).

use glimpse_model::image::Bounds;
use glimpse_replication::Fault;

use super::Registry;
use crate::{
    Result, View,
    command::Command,
    encoding::fault,
    events::{
        DestinationStatus, Event, EventCommand, EventSettings, QueueStatus,
        stored::{self, EVENT_PREFIXES, LOGS, READING},
    },
};

impl Registry {
    /// Stores the settings of the event queue, unless they are stored already. Settings without destinations end the
    /// recording and remove all events.
    pub async fn configure_events(&self, settings: EventSettings) -> Result<()> {
        self.confirm().await?;
        let wanted = Some(&settings).filter(|settings| !settings.destinations.is_empty());
        if self.event_settings().as_ref() == wanted {
            return Ok(());
        }
        self.propose_event_queue_command(EventCommand::Configure(settings))
            .await
    }

    /// Like [`Self::configure_events`], but also keeps each destination for which events wait, unless `discard` names
    /// it. A configuration may lack a destination by mistake.
    pub async fn configure_events_keeping_backlog(
        &self,
        mut settings: EventSettings,
        discard: &[String],
    ) -> Result<()> {
        self.confirm().await?;
        let outbox = self.reader.outbox();
        for (name, position) in outbox.queue.iter().flat_map(|queue| &queue.positions) {
            let acknowledged = position.skip_dropped_events(outbox.spans).acknowledged;
            let has_backlog = acknowledged.iter().sum::<u64>() < outbox.last_sequence();
            if has_backlog && !discard.contains(name) && !settings.destinations.contains(name) {
                tracing::warn!(
                    destination = name.as_str(),
                    "keeping the events of a destination that is not configured; configure it again, or list it in \
                     notifications.discard"
                );
                settings.destinations.insert(name.clone());
            }
        }
        self.configure_events(settings).await
    }

    /// Returns the stored settings as this node knows them, or `None` if recording is off and no event is left.
    pub fn event_settings(&self) -> Option<EventSettings> {
        let queue = self.reader.outbox().queue;
        queue.map(|queue| queue.settings.clone())
    }

    /// Records, with one command, that each named destination has received all events up to a sequence number.
    pub async fn acknowledge_events(&self, positions: Vec<(String, u64)>) -> Result<()> {
        if self.reader.outbox().queue.is_none() {
            return Ok(());
        }
        self.propose_event_queue_command(EventCommand::Acknowledge(positions))
            .await
    }

    /// Resolves once this node has an event with a sequence number above `after`.
    pub async fn wait_for_event(&self, after: u64) {
        loop {
            let changed = self.reader.event_signals().changed();
            if self.reader.outbox().last_sequence() > after {
                return;
            }
            changed.await;
        }
    }

    /// Proposes a command on the queue, and then as many as it takes to remove the events that no destination needs.
    pub(super) async fn propose_event_queue_command(
        &self,
        mut command: EventCommand,
    ) -> Result<()> {
        loop {
            self.submit(Command::Events(command), Bounds::default(), None)
                .await?;
            if !self.reader.outbox().has_delivered_events() {
                return Ok(());
            }
            command = EventCommand::Acknowledge(Vec::new());
        }
    }
}

impl View {
    /// Returns up to `limit` events that follow the sequence number `after`. The page ends early once its payloads have
    /// `max_bytes` bytes.
    pub fn events(&self, after: u64, limit: usize, max_bytes: usize) -> Result<Vec<Event>> {
        let outbox = &self.state().outbox;
        let mut indexes = [0; 2];
        for (log, index) in indexes.iter_mut().enumerate() {
            *index = outbox.index_for_sequence(log, after, |key| self.note(key))?;
        }
        self.events_after(indexes, limit, max_bytes)
    }

    /// Merges the events that follow an index in each log into one page.
    fn events_after(
        &self,
        indexes: [u64; 2],
        limit: usize,
        max_bytes: usize,
    ) -> Result<Vec<Event>> {
        let mut logs = Vec::new();
        for log in LOGS {
            let index = indexes[log];
            let last = self.state().outbox.spans[log].last;
            if index < last {
                let notes =
                    self.notes(EVENT_PREFIXES[log], &stored::event_key_suffix(index + 1))?;
                let events = notes.map(|note| -> Result<Event, Fault> {
                    let event = stored::decode_event(&note?.1);
                    event.ok_or_else(|| fault(READING)("an event is malformed"))
                });
                logs.push(events.peekable());
            }
        }

        let mut events = Vec::new();
        let mut bytes = 0;
        while events.len() < limit {
            // An error sorts first.
            let heads = logs.iter_mut().filter_map(|log| {
                let sequence = log.peek()?.as_ref().map_or(0, |event| event.sequence);
                Some((sequence, log))
            });
            let oldest = heads.min_by_key(|(sequence, _)| *sequence);
            let Some(event) = oldest.and_then(|(_, log)| log.next()).transpose()? else {
                break;
            };

            bytes += event.payload.len();
            events.push(event);
            if bytes >= max_bytes {
                break;
            }
        }
        Ok(events)
    }

    /// Returns the size of the event queue and the progress of its destinations.
    pub fn event_queue(&self) -> Result<QueueStatus> {
        let outbox = &self.state().outbox;
        let spans = outbox.spans;
        let last = outbox.last_sequence();
        let mut destinations = Vec::new();
        for (name, position) in outbox.queue.iter().flat_map(|queue| &queue.positions) {
            let position = position.skip_dropped_events(spans);
            let next = self.events_after(position.acknowledged, 1, 0)?.pop();
            destinations.push(DestinationStatus {
                name: name.clone(),
                position: next
                    .as_ref()
                    .map_or(last, |event| event.sequence.saturating_sub(1)),
                backlog: last.saturating_sub(position.acknowledged.iter().sum()),
                oldest: next.map(|event| event.time),
                dropped: position.dropped,
            });
        }
        Ok(QueueStatus {
            last,
            events: spans.iter().map(|span| span.event_count()).sum(),
            bytes: spans.iter().map(|span| span.bytes).sum(),
            destinations,
        })
    }
}
