//! The handle to a running registry. It wraps commands in log entries, passes them to the metadata backend, and reports
//! the backend's status.
//!
//! The constructors are in `open`, the typed write methods in `writes`, and the read methods in `reads`. The methods of
//! the event queue are in `events` and `reports`.

pub(crate) mod conditional_notes;
mod event_shares;
mod events;
mod lease_starts;
pub(crate) mod membership;
mod open;
mod reads;
pub(crate) mod reports;
mod time;
mod writes;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use glimpse_base::{ImageId, Timestamp, clock::Clock, trace::Span};
use glimpse_model::image::{Bounds, Version};
use glimpse_replication::{
    Handle, Impairment, LogIndex, MemberChange, Syncs, Unavailable, transport::Message,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Result,
    clock::TrustedClock,
    command::{Command, CommandId, Envelope},
    metadata_backend::Backend,
    outcome::{Outcome, Rejection},
    store::Reader,
};

/// A handle to the registry. Cheap to clone.
#[derive(Clone)]
pub struct Registry {
    pub(crate) backend: Arc<dyn Backend>,
    /// The Raft group, if that is the backend. Used for operations that only Raft supports.
    group: Option<Handle<Outcome>>,
    pub(crate) reader: Reader,
    confirmed: Arc<reads::LastConfirmed>,
    syncs: Arc<Syncs>,
    proposer: Arc<Proposer>,
    unwritten: Arc<reports::Unwritten>,
    limits: Bounds,
    expected_version: Option<(ImageId, Version)>,
    lease: Duration,
    /// How long a leader may be silent before a new election starts.
    election_timeout: Duration,
}

/// A log position that is up to date for reads: every write acknowledged before `requested_at` is at or below `index`,
/// and this node has applied the log up to `index`.
#[derive(Debug, Clone, Copy)]
pub struct Confirmed {
    requested_at: Instant,
    index: LogIndex,
}

/// The identity, clock and sequence counter that this process puts in log entries.
struct Proposer {
    clock: Arc<dyn Clock>,
    /// The same clock, if this is the registry of a node.
    trusted_clock: OnceLock<Arc<TrustedClock>>,
    /// How long a write waits for a trusted time.
    timeout: Duration,
    raft_id: u64,
    incarnation: u128,
    sequence: AtomicU64,
    lease_starts: Mutex<lease_starts::LeaseStarts>,
}

impl Registry {
    /// Passes a peer's message to the Raft group. The message may be dropped.
    pub fn receive(&self, message: Message) {
        if let Some(group) = &self.group {
            group.receive(message);
        }
    }

    /// Shuts down gracefully: responds to pending requests, writes a checkpoint and stops the backend.
    pub async fn stop(&self) -> Result<()> {
        Box::pin(self.flush_events_before_stop()).await;
        self.backend.stop().await
    }

    /// Resolves with the reason once the registry has stopped because of a fault.
    pub async fn faulted(&self) -> String {
        self.backend.faulted().await
    }

    /// Returns the backend's status. A closed or damaged registry is reported as unavailable.
    pub fn status(&self) -> glimpse_replication::Status {
        let mut status = self.backend.status();
        status.away = self.closed().or(status.away).or(self.reader.damage());
        status
    }

    /// Returns what keeps this member of a Raft group from doing its work. Always `None` with a database.
    pub fn impairment(&self) -> Option<Impairment> {
        let impairment = self.group.as_ref()?.impairment()?;
        // Busy CPUs or a busy disk are a reason to hand over the leadership, but no fault of the registry.
        (impairment != Impairment::Slow || self.syncs.is_disk_slow()).then_some(impairment)
    }

    /// Returns when the database last became unavailable, even if it has recovered since. `None` if it never did, or if
    /// the backend is Raft.
    pub fn last_outage_start(&self) -> Option<Instant> {
        self.backend.last_outage_start()
    }

    /// Returns the error if the database was read-only or full at this node's last write. Always `None` with Raft.
    pub fn write_refusal(&self) -> Option<String> {
        self.backend.write_refusal()
    }

    /// Returns the reason if the registry is closed, according to this node's local state.
    pub fn closed(&self) -> Option<Arc<str>> {
        self.reader.close_reason()
    }

    /// Returns the sync latency statistics of the log's disk. They are empty for a simulated disk.
    pub fn syncs(&self) -> &Syncs {
        &self.syncs
    }

    /// Proposes a command with a new id and waits for its outcome. A rejection is returned as an error.
    pub async fn propose(&self, command: Command) -> Result<Outcome> {
        if self.reader.event_signals().is_active() {
            // Box the future, since otherwise it would enlarge the future of every write.
            Box::pin(self.flush_pending_events_before_command(&command)).await?;
        }
        self.submit(command, self.limits, self.expected_version)
            .await
    }

    /// Passes a command to the backend in a new envelope with these preconditions.
    async fn submit(
        &self,
        command: Command,
        bounds: Bounds,
        only_at: Option<(ImageId, Version)>,
    ) -> Result<Outcome> {
        let time = self.command_time(&command).await?;
        let proposer = &self.proposer;
        let envelope = Envelope {
            id: CommandId {
                client: proposer.incarnation,
                sequence: proposer.sequence.fetch_add(1, Ordering::Relaxed),
            },
            proposer: proposer.raft_id,
            time,
            command,
            bounds,
            only_at,
        };
        let mut span = start_write_trace_span(&envelope.command);
        let applied = self.backend.apply(envelope).await;
        let outcome = span.record(applied)?;
        if let Outcome::Rejected(rejection) = outcome {
            return Err(if rejection == Rejection::Closed {
                registry_closed_error(self.closed()).into()
            } else {
                rejection.into()
            });
        }
        Ok(outcome)
    }

    /// Returns a handle whose commands are rejected if they would raise an owner's usage above `bounds`.
    pub fn within(&self, bounds: Bounds) -> Self {
        Self {
            limits: bounds,
            ..self.clone()
        }
    }

    /// Returns a handle whose commands are rejected unless `image` is still at `version`.
    pub fn with_expected_version(&self, image: ImageId, version: Version) -> Self {
        Self {
            expected_version: Some((image, version)),
            ..self.clone()
        }
    }

    /// Returns a handle that grants and renews leases for the given duration.
    pub fn leasing(&self, lease: Duration) -> Self {
        Self {
            lease,
            ..self.clone()
        }
    }

    /// Changes the membership of the underlying Raft group. See [`Handle::change_members`].
    pub async fn change_members(&self, change: &MemberChange) -> Result<()> {
        let group = self.group.as_ref().ok_or(Unavailable::NoLeader)?;
        Ok(group.change_members(change).await?)
    }

    /// Transfers leadership to another node. See [`Handle::hand_over`].
    pub async fn hand_over(&self, to: Option<u64>, timeout: Duration) -> bool {
        match &self.group {
            Some(group) => group.hand_over(to, timeout).await,
            None => false,
        }
    }

    /// Reports that a node's process has exited. See [`Handle::report_peer_exit`].
    pub fn report_peer_exit(&self, node: u64) {
        if let Some(group) = &self.group {
            group.report_peer_exit(node);
        }
    }

    /// Returns how long a leader may be silent before a new one is elected.
    pub fn election(&self) -> Duration {
        self.election_timeout
    }

    /// Returns the Raft id of this node.
    pub fn node(&self) -> u64 {
        self.proposer.raft_id
    }

    /// Returns the wall-clock time that this node's next command would carry. State machine time, by contrast, does not
    /// advance between commands. To decide whether a period has ended, a node uses `expiry_clock`.
    pub fn clock(&self) -> Timestamp {
        self.proposer.now()
    }

    /// Returns this process's incarnation: the random id that identifies it in uploads and leases.
    pub fn incarnation(&self) -> u128 {
        self.proposer.incarnation
    }
}

impl Proposer {
    fn now(&self) -> Timestamp {
        Timestamp(0).plus(self.clock.wall())
    }
}

/// Returns the error that callers of a closed registry receive.
fn registry_closed_error(reason: Option<Arc<str>>) -> Unavailable {
    Unavailable::Backend(reason.unwrap_or_else(|| Rejection::Closed.to_string().into()))
}

/// Starts the span of a write. It has only the name of the command's variant, because the fields may contain secrets.
fn start_write_trace_span(command: &Command) -> Span {
    let mut span = Span::child("registry write");
    if span.is_sampled() {
        let text = format!("{command:?}");
        let name = text.split([' ', '(']).next();
        span.set_text("registry.command", name.unwrap_or_default());
    }
    span
}
