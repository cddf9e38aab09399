//! The deterministic core of one Raft member. It has no thread, reads no clock and never sleeps.
//!
//! The caller feeds it proposals, reads, messages and ticks, and then calls [`Core::step`], which produces responses
//! and outgoing messages. Time is measured in ticks. The driver runs one core on its own thread; a simulation runs
//! several on one thread from one seed.
//!
//! This file holds the state and accepts the input. The submodules and `ready` process that input.

mod batching;
mod checkpoints;
mod disk_space;
mod divergence;
mod leadership;
mod membership;
mod snapshots;
mod startup;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use protobuf::Message as _;
use raft::{
    RawNode, StateRole,
    eraftpb::{Entry, Message, MessageType},
};

use crate::{
    Config, Fault, LogIndex, Loss, MemberChange, Peer, StateMachine, Status, Unavailable,
    disk::Disk,
    election::ElectionTimeouts,
    log::Log,
    members,
    proposals::{Proposals, Responder, Waiter, command_to_log_entry},
    read::Reads,
    transport::{self, Attached, Snapshot, Transport},
};

/// Maximum bytes of entries in one append message to a lagging follower. A single larger entry is still sent. The limit
/// is small because Raft resends the same entries after every heartbeat response until it knows the follower's
/// position, and every batch of linearizable reads sends a heartbeat.
const MAX_APPEND_BYTES: u64 = 64 << 10;
/// The largest increase of the term that a peer's message may cause, so also the number of elections that a member may
/// miss. A bogus term would spread to every member, and `u64::MAX` would leave no term for the next election.
const MAX_TERM_JUMP: u64 = 1 << 32;

/// One member of a Raft group, driven by its caller.
pub struct Core<M: StateMachine> {
    pub(crate) config: Config,
    pub(crate) raw: RawNode<Log>,
    pub(crate) machine: M,
    pub(crate) transport: Box<dyn Transport>,
    pub(crate) proposals: Proposals<M::Outcome>,
    pub(crate) reads: Reads,
    /// Proposals forwarded by followers that are not in the log yet.
    forwarded: Vec<Message>,
    /// The last commit index that was sent to followers.
    broadcast_commit_index: LogIndex,
    timeouts: ElectionTimeouts,
    /// Ticks since startup.
    now: u64,
    checkpoint: Checkpoint,
    disk: disk_space::DiskWatch,
    speed: leadership::SpeedWatch,
    /// The snapshot that is ready to be sent: its log index, its data and the tick at which it was created.
    prepared_snapshot: Option<(LogIndex, Arc<dyn Snapshot>, u64)>,
    /// The snapshots recently sent, by peer.
    snapshots_sent: BTreeMap<u64, SentSnapshot>,
    /// The log index and data of a received snapshot that Raft is about to install.
    pub(crate) received_snapshot: Option<(LogIndex, Attached)>,
    /// The tick at which the last message from each peer arrived.
    last_heard: BTreeMap<u64, u64>,
    /// The peers that have committed other entries than this member. Their messages are dropped.
    diverged: BTreeMap<u64, Loss>,
    user_writes: divergence::UserWriteSearch,
    /// The last leader whose process was reported to have exited: its Raft ID, its term and the tick of the report.
    exited_leader: Option<(u64, u64, u64)>,
    /// The group's members as of the last tick.
    members: Arc<[Peer]>,
    is_changing_members: bool,
    /// The applied index while this node is the only member, and 0 otherwise. A non-zero index covers every
    /// acknowledged write, so a read can use it without asking a quorum.
    pub(crate) standalone_applied: Arc<AtomicU64>,
}

/// Tracks a snapshot that was sent to one member.
struct SentSnapshot {
    /// The snapshot's log index. The entries after it must be kept for that member.
    index: LogIndex,
    transfer: Weak<()>,
    /// The last tick at which the transfer was still in progress.
    last_active_tick: u64,
}

/// Tracks when the last checkpoint began and when the next one is due.
struct Checkpoint {
    tick: u64,
    /// The next checkpoint is due when the total bytes written to the log reach this number.
    next: u64,
    /// The state machine's durable index when the log was last compacted.
    durable: LogIndex,
}

/// The dependencies needed to create a core.
pub struct Parts<M> {
    /// The group's settings.
    pub config: Config,
    /// The disk that holds the log.
    pub disk: Arc<dyn Disk>,
    /// Sends messages to peers.
    pub transport: Box<dyn Transport>,
    /// The replicated state machine.
    pub machine: M,
    /// The seed for every random choice.
    pub seed: u64,
}

fn duration_to_ticks(time: Duration, tick: Duration) -> u64 {
    let ticks = time.as_nanos().div_ceil(tick.as_nanos().max(1));
    u64::try_from(ticks).unwrap_or(u64::MAX)
}

impl<M: StateMachine> Core<M> {
    fn waiter_with_deadline<T>(&self, responder: Responder<T>) -> Waiter<T> {
        let timeout_ticks = duration_to_ticks(self.config.timeout, self.config.tick);
        Waiter {
            responder,
            deadline: self.now.saturating_add(timeout_ticks.max(1)),
        }
    }

    /// Queues a command until there is a leader, and responds once it is applied on this node.
    ///
    /// After [`Unavailable::NoLeader`] the command will never be applied. After [`Unavailable::Timeout`] it may have
    /// been applied, or may be applied later.
    pub fn propose(&mut self, command: Bytes, responder: Responder<M::Outcome>) {
        self.enqueue_proposal(command_to_log_entry(command), responder);
    }

    /// Queues a membership change, and responds as [`Core::propose`] does. Raft refuses the change while another one is
    /// in progress, which the caller may see only as a timeout.
    pub fn change_members(&mut self, change: &MemberChange, responder: Responder<M::Outcome>) {
        self.enqueue_proposal(members::membership_change_entry(change), responder);
    }

    pub(crate) fn enqueue_proposal(&mut self, proposal: Entry, responder: Responder<M::Outcome>) {
        let waiter = self.waiter_with_deadline(responder);
        self.proposals.enqueue(proposal, waiter);
    }

    /// Publishes the applied index for reads on a single-member group. Must be called before a write is acknowledged
    /// and before any message is sent to another member.
    pub(crate) fn publish_applied_index(&self) {
        let applied = self.machine.applied_index();
        let raft = &self.raw.raft;
        // A node that has just become the only member may still lack writes that the former members acknowledged.
        // Publish 0 until it has applied them, so that reads go through Raft.
        let has_all = || raft.commit_to_current_term() && applied == raft.raft_log.committed;
        let applied = if self.is_sole_member() && self.is_leader() && has_all() {
            applied
        } else {
            0
        };
        self.standalone_applied.store(applied, Ordering::Release);
    }

    /// Queues a linearizable read. The response is an index that is applied on this node and covers every write
    /// acknowledged before this call.
    pub fn read(&mut self, responder: Responder<LogIndex>) {
        let waiter = self.waiter_with_deadline(responder);
        self.reads.enqueue(waiter);
    }

    /// Returns the number of proposals and reads that are waiting for a response.
    pub fn waiting(&self) -> usize {
        self.proposals.len() + self.reads.len()
    }

    /// Processes a message from a peer. Drops it if it is malformed or addressed to another node.
    pub fn receive(&mut self, message: &transport::Message) {
        let parsed = match Message::parse_from_bytes(&message.body) {
            Ok(parsed) => parsed,
            Err(error) => {
                tracing::warn!(peer.id = message.from, %error, "dropped a malformed Raft message");
                return;
            }
        };
        if parsed.to != self.config.raft_id || parsed.from != message.from {
            tracing::warn!(peer.id = message.from, "dropped a message for another node");
            return;
        }
        if parsed.term > self.raw.raft.term.saturating_add(MAX_TERM_JUMP) {
            tracing::warn!(
                peer.id = message.from,
                "dropped a Raft message with an implausibly high term"
            );
            return;
        }

        // Messages that an exited leader sent earlier may still arrive, and would restart the election timeout. Ignore
        // them for one election timeout. If they keep coming after that, the leader is alive.
        let is_from_leader = matches!(
            parsed.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        let timeout_ticks = self.config.election_ticks as u64;
        let is_late = |(peer, term, since): (u64, u64, u64)| {
            (peer, term) == (parsed.from, parsed.term) && self.now - since <= timeout_ticks
        };
        if is_from_leader && self.exited_leader.is_some_and(is_late) {
            return;
        }

        if !self.admit_message_unless_diverged(&parsed) {
            return;
        }

        self.last_heard.insert(message.from, self.now);
        self.record_peer_speed(&parsed);
        if !self.admit_message_if_space_allows(&parsed, message.body.len()) {
            return;
        }
        if parsed.get_msg_type() == MessageType::MsgPropose && self.is_leader() {
            self.forwarded.push(parsed);
            return;
        }

        let snapshot = parsed.get_snapshot().get_metadata().index;
        if parsed.get_msg_type() == MessageType::MsgSnapshot && message.snapshot.is_none() {
            tracing::warn!(
                peer.id = message.from,
                "dropped a snapshot without its data"
            );
            return;
        }
        if let Err(error) = self.raw.step(parsed) {
            tracing::debug!(peer.id = message.from, %error, "dropped a message");
        }

        // Keep the snapshot's data only if Raft is going to install it.
        let wanted = self.raw.raft.raft_log.unstable.snapshot.as_ref();
        if let Some(attached) = &message.snapshot
            && wanted.is_some_and(|wanted| wanted.get_metadata().index == snapshot)
        {
            self.received_snapshot = Some((snapshot, attached.clone()));
        }
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.now += 1;
        self.disk.is_check_due = true;
        self.timeouts.set_randomized_timeout(&mut self.raw.raft);
        self.raw.tick();
        self.proposals.expire(self.now);
        let reason = if self.leader() == 0 {
            Unavailable::NoLeader
        } else {
            Unavailable::Timeout
        };
        let timeout_ticks = self.config.heartbeat_ticks.saturating_mul(2) as u64;
        self.reads
            .retry_or_expire_reads(self.now, timeout_ticks, &reason);
        self.expire_snapshots_and_transfers();
        self.refresh_members();
        self.hand_over_if_impaired();
    }

    fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Processes all input so far. After a fault the core must not be used again, except to call [`Core::fail`] for the
    /// pending requests.
    pub fn step(&mut self) -> Result<(), Fault> {
        loop {
            self.submit_queued_requests_to_raft();
            if !self.raw.has_ready() {
                break;
            }
            self.handle_ready()?;
            self.create_snapshot_if_requested()?;
        }
        self.reads.complete_up_to(self.machine.applied_index());
        self.maybe_checkpoint()?;
        self.check_disk_space()
    }

    /// Fails all pending proposals and reads with `reason`.
    pub fn fail(&mut self, reason: &Unavailable) {
        self.proposals.fail_all(reason);
        self.reads.fail_all(reason);
    }

    /// Returns the group's status as this member sees it.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        let sent = self.snapshots_sent.values();
        Status {
            term: raft.term,
            leader: raft.leader_id,
            leads: self.is_leader(),
            members: Arc::clone(&self.members),
            changing: self.is_changing_members,
            run: self.raw.store().run_id(),
            committed: raft.raft_log.committed,
            applied: self.machine.applied_index(),
            durable: self.machine.durable_index(),
            first: self.raw.store().state().base.index + 1,
            tight: self.is_group_low_on_space(),
            waiting: self.waiting(),
            snapshots: sent.filter(|sent| sent.transfer.strong_count() > 0).count(),
            diverged: self.diverged.clone(),
            away: None,
            stopped: None,
        }
    }

    /// Returns the Raft ID that this node voted for in the current term, or 0 if it has not voted.
    #[cfg(any(test, feature = "testing"))]
    pub fn vote(&self) -> u64 {
        self.raw.raft.vote
    }

    /// Returns the state machine for reading.
    pub fn machine(&self) -> &M {
        &self.machine
    }
}
