//! A generic Raft group built on raft-rs. It knows nothing about images.
//!
//! The group takes opaque commands, makes them durable in an append-only log with one fdatasync per batch, replicates
//! them, and applies them in order to a [`StateMachine`]. A command takes the same path in a group of one voter as in a
//! group of three.
//!
//! [`Handle::propose`] puts a command in the inbox. The Raft thread (`driver`) passes it through [`core`] to Raft, and
//! it is written durably in a frame of the `log`. Once it is committed, [`StateMachine::apply`] runs and the caller
//! gets the outcome. A linearizable read uses a ReadIndex round (`read`) that all waiting reads share. `ready` defines
//! the order of these steps.
//!
//! Time, disk and network are reached only through traits ([`Clock`], [`disk::Disk`], [`transport::Transport`]), so
//! that a whole cluster can be simulated on one thread from one seed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_base::clock::Clock;

pub mod core;
pub mod disk;
mod driver;
mod election;
mod handle;
mod impairment;
mod inbox;
mod log;
mod logger;
mod members;
mod offline;
pub mod planted;
mod proposals;
mod read;
mod ready;
mod syncs;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod transport;

pub use crate::{
    handle::{Handle, start},
    log::{SYNC_MARKER, begin_at, torn_writes},
    offline::salvage,
    syncs::Syncs,
};
pub use impairment::Impairment;
pub use log::{is_disk_full, release_spare_segment};
use transport::Snapshot;

/// A position in the replicated log. The first entry is 1; 0 means "nothing yet".
pub type LogIndex = u64;

/// One committed command, as handed to [`StateMachine::apply`].
#[derive(Debug, Clone)]
pub struct Committed {
    /// The command's index in the log.
    pub index: LogIndex,
    /// The command as it was proposed. It is empty for Raft's own entries, for which the state machine only advances
    /// its applied index.
    pub command: Bytes,
}

/// A fatal local failure of the disk or the program. The node must stop before the current entry counts as applied. A
/// *rejected* command is not a fault but an outcome.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{what}: {cause}")]
pub struct Fault {
    /// The operation that failed.
    pub what: &'static str,
    /// Why the operation failed.
    pub cause: String,
}

impl Fault {
    /// Creates the fault for the failed operation `what`.
    pub fn new(what: &'static str, cause: impl ToString) -> Self {
        let cause = cause.to_string();
        Self { what, cause }
    }
}

/// The state that the group replicates. The Raft thread owns it and makes every call.
pub trait StateMachine: Send + 'static {
    /// The result of one command, which may be a rejection. It must be the same on every node.
    type Outcome: Send + 'static;

    /// Applies `entries` in order and returns one outcome per entry. Applies none of them if any cannot be decoded.
    ///
    /// The result need not be durable: after a crash the log is replayed from [`StateMachine::durable_index`]. A fault
    /// is fatal, and no further entries are applied.
    fn apply(&mut self, entries: &[Committed]) -> Result<Vec<Self::Outcome>, Fault>;

    /// Does the work that can wait until the outcomes have been sent. Called after each [`StateMachine::apply`].
    fn settle(&mut self) -> Result<(), Fault> {
        Ok(())
    }

    /// Returns false for a command of the service's own, such as a lease's renewal, whose loss would harm no user.
    fn is_user_write(&self, _command: &[u8]) -> bool {
        true
    }

    /// The index of the last entry applied, durable or not.
    fn applied_index(&self) -> LogIndex;

    /// The index of the last entry that would survive a power failure now. The log is never compacted beyond it.
    fn durable_index(&self) -> LogIndex;

    /// Returns an upper bound on the bytes needed on the log's disk to make everything applied so far durable.
    fn room(&self) -> u64 {
        0
    }

    /// Returns the free bytes that the log's disk must have beyond [`StateMachine::room`], for commands that are
    /// already on their way when the disk is found to be almost full.
    fn margin(&self) -> u64 {
        0
    }

    /// Starts making everything applied so far durable. [`StateMachine::durable_index`] shows when that is done. Does
    /// nothing while an earlier checkpoint is still in progress.
    fn begin_checkpoint(&mut self) -> Result<(), Fault> {
        self.checkpoint().map(drop)
    }

    /// Makes everything applied so far durable, if the disk has space for it, and returns the new durable index.
    fn checkpoint(&mut self) -> Result<LogIndex, Fault>;

    /// Returns a snapshot of the whole state at the applied index, for a follower that is too far behind. It must
    /// return at once: the snapshot is read later, while the state machine keeps running.
    fn snapshot(&mut self) -> Result<Arc<dyn Snapshot>, Fault>;

    /// Replaces the whole state with a snapshot taken at `index`. The new state is durable on return.
    fn restore(&mut self, index: LogIndex, snapshot: &dyn Snapshot) -> Result<(), Fault>;
}

/// Why a proposal or a linearizable read has failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Unavailable {
    /// The queue to the Raft thread is full. Retry later.
    #[error("the registry is overloaded")]
    Overloaded,
    /// No leader is known, or the leader that had the proposal was deposed. The proposal was not applied and never will
    /// be.
    #[error("the registry has no leader")]
    NoLeader,
    /// The log's disk is full. Nothing was applied.
    #[error("the registry's disk is full")]
    Full,
    /// The request timed out. A proposal may have been applied, or may be applied later.
    #[error("the registry did not respond in time")]
    Timeout,
    /// The command is larger than [`Config::max_command_bytes`].
    #[error("the command is too large ({size} bytes, the limit is {limit})")]
    TooLarge {
        /// The command's size in bytes.
        size: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// A metadata backend that replaces the Raft group, such as a SQL database, is unavailable. Nothing was applied.
    /// The reason must be shown only to operators.
    #[error("the registry is unavailable: {0}")]
    Backend(Arc<str>),
    /// The node is stopping, or has stopped because of a fault.
    #[error("the registry has stopped: {0}")]
    Stopped(Arc<str>),
}

/// What a node does at startup if it has no log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Beginning {
    /// Create a new group whose members have these Raft IDs. The list must be the same on every member.
    Group(Vec<u64>),
    /// Create an empty log, to be filled by the group that has added this node.
    Joining,
    /// Refuse to start. This is for a node that had a log before, so a missing log means that it has lost acknowledged
    /// writes.
    Over,
}

/// A membership change. A change of more than one member uses joint consensus.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberChange {
    /// Nodes that become voters.
    pub voters: Vec<u64>,
    /// Nodes that become learners, which receive the log but do not vote.
    pub learners: Vec<u64>,
    /// Nodes that leave the group.
    pub removed: Vec<u64>,
}

/// A member of the group as seen by this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The member's Raft ID.
    pub raft_id: u64,
    /// Whether the member is a voter rather than a learner. During a joint change, it must be a voter both before and
    /// after.
    pub votes: bool,
    /// The index up to which the leader knows the member's log to match its own. A node that is not the leader reports
    /// 0 for other members.
    pub matched: LogIndex,
    /// Time since the last message from the member, or `None` if there was none since this node started. Only the
    /// leader hears from all members.
    pub silent: Option<Duration>,
}

/// The current leader and its term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Leader {
    /// The current Raft term.
    pub term: u64,
    /// The leader's Raft ID, or 0 if no leader is known.
    pub raft_id: u64,
}

/// Settings of the group, including the limits of its queues and batches.
#[derive(Debug, Clone)]
pub struct Config {
    /// This node's Raft ID. It must not be 0 and must never be reused.
    pub raft_id: u64,
    /// What to do at startup if there is no log.
    pub beginning: Beginning,
    /// Length of one Raft tick.
    pub tick: Duration,
    /// Ticks without a leader before an election.
    pub election_ticks: usize,
    /// Ticks between heartbeats.
    pub heartbeat_ticks: usize,
    /// Maximum number of pending proposals and reads. Further ones are rejected as overloaded.
    pub queue: usize,
    /// Maximum number of commands that share one fsync.
    pub max_batch: usize,
    /// Maximum total size in bytes of the commands that share one fsync.
    pub max_batch_bytes: usize,
    /// Maximum size of a single command in bytes.
    pub max_command_bytes: usize,
    /// How long a proposal or read waits for its response.
    pub timeout: Duration,
    /// A checkpoint starts after this many bytes of log since the last one. Those entries are also held in memory.
    pub checkpoint_bytes: u64,
    /// A checkpoint starts this long after the last one, if anything has been applied since.
    pub checkpoint_interval: Duration,
    /// Maximum number of entries that the log keeps for slow followers although the state machine has made them
    /// durable. A group whose only member is this node keeps none.
    pub keep_entries: u64,
    /// Maximum total size in bytes of the entries kept for slow followers. They are also held in memory.
    pub keep_bytes: u64,
    /// Size in bytes of one preallocated log segment.
    pub segment_bytes: u64,
}

impl Config {
    /// Returns the election timeout: how long a leader may be silent before an election starts.
    pub fn election(&self) -> Duration {
        let ticks = u32::try_from(self.election_ticks).unwrap_or(u32::MAX);
        self.tick.saturating_mul(ticks)
    }
}

/// The group's external dependencies, which tests can replace.
pub struct Seams {
    /// The source of time.
    pub clock: Arc<dyn Clock>,
    /// The seed for election timeouts and for the ID of a new log. It must be different at every start.
    pub seed: u64,
    /// The disk that holds the log.
    pub disk: Arc<dyn disk::Disk>,
    /// Sends messages to peers. It may drop messages, but never blocks.
    pub transport: Box<dyn transport::Transport>,
}

/// Why a group failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log cannot be read or written.
    #[error("log: {0}")]
    Io(#[from] std::io::Error),
    /// The log is damaged in a way that a power failure cannot explain. A repair could lose acknowledged writes, so no
    /// file was changed.
    #[error("the log is damaged: {0}")]
    Damaged(String),
    /// The end of the log is damaged or missing, although the `synced` file shows that it had been durable. No file was
    /// changed.
    #[error("the end of the log is damaged: {0}")]
    LostWrites(String),
    /// The log has a format that this version does not support. Nothing was changed.
    #[error("log format version {found} is not supported (this build supports {known})")]
    Format {
        /// The format version found on disk.
        found: u32,
        /// The format version that this build supports.
        known: u32,
    },
    /// A setting is invalid.
    #[error("invalid Raft settings: {0}")]
    Config(String),
    /// The state machine or a write to the log failed.
    #[error(transparent)]
    Fault(#[from] Fault),
}

/// What a group has lost of the entries that a diverged member has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Only commands of the service's own (see [`StateMachine::is_user_write`]).
    Bookkeeping,
    /// A user's write, or entries of which nothing is known.
    UserWrites,
}

/// The status of a group as one member sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The current Raft term.
    pub term: u64,
    /// The leader's Raft ID, or 0 if no leader is known.
    pub leader: u64,
    /// Whether this node is the leader.
    pub leads: bool,
    /// All members of the group, including this node. For this node, `matched` is the last index of its log.
    pub members: Arc<[Peer]>,
    /// Whether a membership change is in progress.
    pub changing: bool,
    /// Identifies this start of the node. It is greater than for every earlier start on this log, or 0 if the node has
    /// no log.
    pub run: u64,
    /// The last committed index.
    pub committed: LogIndex,
    /// The last applied index.
    pub applied: LogIndex,
    /// The last index that is durable in the state machine.
    pub durable: LogIndex,
    /// The first index still in the log.
    pub first: LogIndex,
    /// Whether this member's disk is full, or the voters whose disks have enough free space are no quorum.
    ///
    /// Callers should then propose only commands that free space. Once the current segment is nearly full, every
    /// command is rejected with [`Unavailable::Full`].
    pub tight: bool,
    /// Number of proposals and reads that are waiting for a response.
    pub waiting: usize,
    /// Number of snapshots being sent to members.
    pub snapshots: usize,
    /// The peers that this process has found, as the leader, to have committed other entries than it has. That proves
    /// that acknowledged commands were lost.
    pub diverged: BTreeMap<u64, Loss>,
    /// Why the metadata backend is unavailable, if it is. See [`Unavailable::Backend`].
    pub away: Option<Arc<str>>,
    /// Why the group has stopped, if it has.
    pub stopped: Option<String>,
}
