//! The deterministic core of one Raft member. It has no thread, reads no clock and never sleeps.
//!
//! The caller feeds it proposals, reads, messages and ticks, and then calls [`Core::step`], which produces responses
//! and outgoing messages. Time is measured in ticks. The driver runs one core on its own thread; a simulation runs
//! several on one thread from one seed.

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
    ProgressState, RawNode, SnapshotStatus, StateRole,
    eraftpb::{Entry, Message, MessageType, Snapshot as RaftSnapshot},
};

use crate::{
    Config, Fault, LogIndex, MemberChange, Peer, StartError, StateMachine, Status, Unavailable,
    disk::Disk,
    election::Timeouts,
    log::{Log, Options},
    logger, members,
    planted::is_planted,
    proposals::{Answer, Origin, Proposal, Proposals},
    random::Random,
    read::Reads,
    transport::{self, Attached, Snapshot, Transport},
};

/// Number of queued commands at which the leader starts a new replication round without waiting for the previous one to
/// commit.
const ENOUGH: usize = 32;
/// Maximum number of append messages in flight to one follower.
const MAX_INFLIGHT: usize = 64;
/// Maximum bytes of entries in one append message to a lagging follower. A single larger entry is still sent. The limit
/// is small because Raft resends the same entries after every heartbeat response until it knows the follower's
/// position, and every read round sends a heartbeat.
const MAX_APPEND: u64 = 64 << 10;
/// The largest accepted jump in the term, that is, the number of elections that a member may miss. A bogus term would
/// spread to every member, and the maximum value would leave no term for the next election.
const MOST_TERMS: u64 = 1 << 32;
/// Number of election timeouts for which a snapshot is kept for followers. A sent snapshot also counts as lost this
/// long after its transfer has ended.
const SNAPSHOT_ELECTIONS: u64 = 3;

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
    told: LogIndex,
    timeouts: Timeouts,
    /// Ticks since startup.
    now: u64,
    checkpoint: Checkpoint,
    /// Whether the disk is almost full. See [`Status::tight`].
    tight: bool,
    /// Whether a check of free disk space is due. Each tick sets this, and starting a new segment also causes a check.
    look: bool,
    /// The snapshot that is ready to be sent: its log index, its data and the tick at which it was created.
    snapshot_made: Option<(LogIndex, Arc<dyn Snapshot>, u64)>,
    /// The snapshots recently sent, by peer.
    snapshots_sent: BTreeMap<u64, Sent>,
    /// The log index and data of a received snapshot that Raft is about to install.
    pub(crate) received: Option<(LogIndex, Attached)>,
    /// The tick at which the last message from each peer arrived.
    heard: BTreeMap<u64, u64>,
    /// The last leader whose process was reported to have exited: its Raft ID, its term and the tick of the report.
    gone: Option<(u64, u64, u64)>,
    /// The group's members as of the last tick.
    members: Arc<[Peer]>,
    changing: bool,
    /// The value that [`Core::applied_alone`] returns.
    applied_alone: Arc<AtomicU64>,
}

/// Tracks a snapshot that was sent to one member.
struct Sent {
    /// The snapshot's log index. The entries after it must be kept for that member.
    index: LogIndex,
    under_way: Weak<()>,
    /// The last tick at which the transfer was still in progress.
    last: u64,
}

/// Tracks when the last checkpoint began and when the next one is due.
struct Checkpoint {
    tick: u64,
    /// The number of log bytes written at which the next checkpoint is due.
    next: u64,
    /// The durable index at the last log compaction.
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

fn ticks(time: Duration, tick: Duration) -> u64 {
    let ticks = time.as_nanos().div_ceil(tick.as_nanos().max(1));
    u64::try_from(ticks).unwrap_or(u64::MAX)
}

/// Rejects settings that must not be zero. With a zero the group would silently make no progress.
fn check(config: &Config) -> Result<(), StartError> {
    let bounds = [
        ("tick", config.tick.is_zero()),
        ("queue", config.queue == 0),
        ("max_batch", config.max_batch == 0),
        ("max_batch_bytes", config.max_batch_bytes == 0),
        ("segment_bytes", config.segment_bytes == 0),
    ];
    match bounds.iter().find(|(_, is_zero)| *is_zero) {
        Some((name, _)) => Err(StartError::Config(format!("{name} is zero"))),
        None => Ok(()),
    }
}

fn raft_config(config: &Config, applied: LogIndex) -> raft::Config {
    raft::Config {
        id: config.raft_id,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        max_election_tick: config.election_ticks.saturating_mul(2),
        applied,
        max_size_per_msg: MAX_APPEND,
        max_committed_size_per_ready: config.max_batch_bytes as u64,
        max_inflight_msgs: MAX_INFLIGHT,
        check_quorum: true,
        // Commit indexes are broadcast by [`Core::tell_committed`] instead.
        skip_bcast_commit: true,
        pre_vote: !is_planted("who hears nobody campaigns all the same"),
        ..raft::Config::default()
    }
}

impl<M: StateMachine> Core<M> {
    /// Opens the log and replays the entries that the state machine lacks. If this node is the only voter, it is the
    /// leader on return and has applied its whole log.
    pub fn new(parts: Parts<M>) -> Result<Self, StartError> {
        let Parts {
            config,
            disk,
            transport,
            machine,
            seed,
        } = parts;
        check(&config)?;
        let mut random = Random::new(seed);
        let applied = machine.applied_index();
        let raft_config = raft_config(&config, applied);
        raft_config
            .validate()
            .map_err(|error| StartError::Config(error.to_string()))?;
        let options = Options {
            segment_bytes: config.segment_bytes,
            applied,
            beginning: &config.beginning,
            id: random.next_u64(),
        };
        let log = Log::open(disk, &options)?;
        let origin = Origin {
            raft_id: config.raft_id,
            run: log.run(),
        };
        let raw = RawNode::new(&raft_config, log, &logger::logger())
            .map_err(|error| StartError::Config(error.to_string()))?;
        let mut core = Self {
            checkpoint: Checkpoint {
                tick: 0,
                // Randomize the first checkpoint. Members write the same log and should not all checkpoint at the same
                // time.
                next: config.checkpoint_bytes / 2 + random.below(config.checkpoint_bytes / 2 + 1),
                durable: machine.durable_index(),
            },
            config,
            raw,
            machine,
            transport,
            proposals: Proposals::new(origin),
            reads: Reads::new(origin),
            forwarded: Vec::new(),
            told: 0,
            timeouts: Timeouts::new(random.next_u64()),
            now: 0,
            tight: false,
            look: true,
            snapshot_made: None,
            snapshots_sent: BTreeMap::new(),
            received: None,
            heard: BTreeMap::new(),
            gone: None,
            members: Arc::default(),
            changing: false,
            applied_alone: Arc::default(),
        };
        core.step()?;
        // No other node can become leader, so do not wait for the election timeout.
        if core.is_sole_voter() {
            core.raw
                .campaign()
                .map_err(|error| StartError::Config(error.to_string()))?;
            core.step()?;
        }
        core.look_at_members();
        Ok(core)
    }

    /// Returns true if there is no other member, not even a learner.
    fn is_alone(&self) -> bool {
        let mut members = self.raw.raft.prs().iter();
        members.all(|(id, _)| *id == self.config.raft_id)
    }

    fn is_sole_voter(&self) -> bool {
        let voters = self.raw.raft.prs().conf().voters();
        voters.ids().iter().eq([self.config.raft_id])
    }

    fn deadline(&self) -> u64 {
        let patience = ticks(self.config.timeout, self.config.tick);
        self.now.saturating_add(patience.max(1))
    }

    /// Queues a command until there is a leader, and responds once it is applied on this node.
    ///
    /// After [`Unavailable::NoLeader`] the command will never be applied. After [`Unavailable::Timeout`] it may have
    /// been applied, or may be applied later.
    pub fn propose(&mut self, command: Bytes, answer: Answer<M::Outcome>) {
        self.take(Proposal::Command(command), answer);
    }

    /// Queues a membership change, and responds as for a command. The change is refused while another one is in
    /// progress, which the caller may see only as a timeout.
    pub fn change_members(&mut self, change: &MemberChange, answer: Answer<M::Outcome>) {
        self.take(Proposal::Members(members::encode(change)), answer);
    }

    pub(crate) fn take(&mut self, proposal: Proposal, answer: Answer<M::Outcome>) {
        let deadline = self.deadline();
        self.proposals.hold(proposal, answer, deadline);
    }

    /// Transfers leadership to `to`, or if that is `None`, to the reachable voter with the longest log. Only the leader
    /// can do this, except that a member may request leadership for itself.
    pub fn hand_over(&mut self, to: Option<u64>) {
        let own = self.config.raft_id;
        let next = to.or_else(|| {
            let others = self.raw.raft.prs().iter().filter(|(id, _)| **id != own);
            let able = others.filter(|(id, _)| self.votes(**id) && self.is_heard(**id));
            able.max_by_key(|(_, progress)| progress.matched)
                .map(|(id, _)| *id)
        });
        if let Some(next) = next.filter(|next| self.leads() || *next == own) {
            self.raw.transfer_leader(next);
        }
    }

    /// Reports that a peer's process has exited. If it was the leader, the remaining voters start an election without
    /// waiting for the timeout. They campaign in order of Raft ID to avoid a split vote.
    pub fn gone(&mut self, peer: u64) {
        let own = self.config.raft_id;
        if peer == own || peer == 0 || self.leader() != peer || !self.votes(own) {
            return;
        }
        self.gone = Some((peer, self.raw.raft.term, self.now));
        let mut others = self
            .raw
            .raft
            .prs()
            .conf()
            .voters()
            .ids()
            .iter()
            .collect::<Vec<_>>();
        others.retain(|id| *id != peer);
        others.sort_unstable();
        let turn = others.iter().position(|id| *id == own).unwrap_or(0);
        self.timeouts.hurry(&mut self.raw.raft, turn);
    }

    fn votes(&self, raft_id: u64) -> bool {
        self.raw.raft.prs().conf().voters().contains(raft_id)
    }

    fn is_heard(&self, raft_id: u64) -> bool {
        let patience = self.config.election_ticks as u64;
        let heard = self.heard.get(&raft_id);
        heard.is_some_and(|heard| self.now.saturating_sub(*heard) <= patience)
    }

    pub(crate) fn look_at_members(&mut self) {
        let joint = self.raw.raft.prs().conf().to_conf_state();
        let (voters, before) = (joint.get_voters(), joint.get_voters_outgoing());
        // During a joint change the old voters must form a quorum too, so count a member as a voter only if it is in
        // both sets.
        let votes = |id| voters.contains(id) && (before.is_empty() || before.contains(id));
        let members = self.raw.raft.prs().iter().map(|(id, progress)| {
            let own = *id == self.config.raft_id;
            let heard = self.heard.get(id).copied();
            let heard = if own { Some(self.now) } else { heard };
            let ticks = heard.map(|heard| self.now.saturating_sub(heard));
            Peer {
                raft_id: *id,
                votes: votes(id),
                matched: match own {
                    true => self.raw.store().state().last().index,
                    false => progress.matched,
                },
                silent: ticks.map(|ticks| {
                    let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
                    self.config.tick.saturating_mul(ticks)
                }),
            }
        });
        let mut members: Vec<Peer> = members.collect();
        members.sort_unstable_by_key(|member| member.raft_id);
        if *self.members != *members {
            self.members = members.into();
        }
        self.changing = self.raw.raft.has_pending_conf() || !before.is_empty();
        self.tell_applied();
    }

    /// Publishes the applied index for reads on a single-member group. Must be called before a write is acknowledged
    /// and before any message is sent to another member.
    pub(crate) fn tell_applied(&self) {
        let applied = self.machine.applied_index();
        let raft = &self.raw.raft;
        // A node that has just become the only member may lag behind writes that others have acknowledged.
        let has_all = || raft.commit_to_current_term() && applied == raft.raft_log.committed;
        let applied = match self.is_alone() && self.leads() && has_all() {
            true => applied,
            false => 0,
        };
        self.applied_alone.store(applied, Ordering::Release);
    }

    /// Returns the shared applied index while this node is the only member, or 0 otherwise. No acknowledged write is
    /// above a non-zero value, so a read needs no quorum round.
    pub(crate) fn applied_alone(&self) -> &Arc<AtomicU64> {
        &self.applied_alone
    }

    /// Queues a linearizable read. The response is an index that is applied on this node and covers every write
    /// acknowledged before this call.
    pub fn read(&mut self, answer: Answer<LogIndex>) {
        let deadline = self.deadline();
        self.reads.hold(answer, deadline);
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
                tracing::warn!(peer.id = message.from, %error, "dropped a message that is none");
                return;
            }
        };
        if parsed.to != self.config.raft_id || parsed.from != message.from {
            tracing::warn!(peer.id = message.from, "dropped a message for another node");
            return;
        }
        if parsed.term > self.raw.raft.term.saturating_add(MOST_TERMS) {
            tracing::warn!(
                peer.id = message.from,
                "dropped a message of a term that cannot be"
            );
            return;
        }
        // Messages that an exited leader sent earlier may still arrive, and would restart the election timeout. Ignore
        // them for one election timeout. If they keep coming after that, the leader is alive.
        let leads = matches!(
            parsed.get_msg_type(),
            MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot
        );
        let patience = self.config.election_ticks as u64;
        let is_late = |(peer, term, since): (u64, u64, u64)| {
            (peer, term) == (parsed.from, parsed.term) && self.now - since <= patience
        };
        if leads && self.gone.is_some_and(is_late) {
            return;
        }
        self.heard.insert(message.from, self.now);
        if parsed.get_msg_type() == MessageType::MsgPropose && self.leads() {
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
            self.received = Some((snapshot, attached.clone()));
        }
    }

    /// Advances time by one tick.
    pub fn tick(&mut self) {
        self.now += 1;
        self.look = true;
        self.timeouts.set(&mut self.raw.raft);
        self.raw.tick();
        self.proposals.expire(self.now);
        let why = if self.leader() == 0 {
            Unavailable::NoLeader
        } else {
            Unavailable::Timeout
        };
        let patience = self.config.heartbeat_ticks.saturating_mul(2) as u64;
        self.reads.tick(self.now, patience, &why);
        self.tick_snapshots();
        self.look_at_members();
    }

    fn tick_snapshots(&mut self) {
        let patience = (self.config.election_ticks as u64).saturating_mul(SNAPSHOT_ELECTIONS);
        let now = self.now;
        let old = |since: u64| now.saturating_sub(since) >= patience;
        if self.snapshot_made.take_if(|made| old(made.2)).is_some() {
            self.raw.store().snapshot_slot().put(None);
        }
        let over = |_: &u64, sent: &mut Sent| {
            if sent.under_way.strong_count() > 0 {
                sent.last = now;
            }
            old(sent.last)
        };
        let lost = self.snapshots_sent.extract_if(.., over);
        let lost: Vec<u64> = lost.map(|(peer, _)| peer).collect();
        for peer in lost {
            let progress = self.raw.raft.prs().get(peer);
            if progress.is_some_and(|progress| progress.state == ProgressState::Snapshot) {
                self.raw.report_snapshot(peer, SnapshotStatus::Failure);
            }
        }
    }

    fn leader(&self) -> u64 {
        self.raw.raft.leader_id
    }

    fn leads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    /// Processes all input so far. After a fault the core must not be used again, except to call [`Core::fail`] for the
    /// pending requests.
    pub fn step(&mut self) -> Result<(), Fault> {
        loop {
            self.offer();
            if !self.raw.has_ready() {
                break;
            }
            self.handle_ready()?;
            self.make_snapshot()?;
        }
        self.reads.applied(self.machine.applied_index());
        self.maybe_checkpoint()?;
        self.look_at_disk()
    }

    /// Preallocates the next segment and checks the free disk space. When space runs low, checkpoints the state machine
    /// while that is still possible. A restart then needs no space to catch up, and old segments can be removed.
    fn look_at_disk(&mut self) -> Result<(), Fault> {
        if !std::mem::take(&mut self.look) && (self.tight || self.raw.store().room().is_none()) {
            return Ok(());
        }
        let log = self.raw.mut_store();
        log.prepare()?;
        let reserve = self.config.checkpoint_bytes.min(self.config.segment_bytes);
        let reserve = reserve.saturating_add(self.machine.room());
        let tight = log.room().is_some() || log.available()? < reserve;
        let changed = tight != self.tight;
        self.tight = tight;
        match (changed, tight) {
            (true, true) => {
                tracing::warn!("the disk of the registry is full: it takes only what frees room");
                // A leader with free space can accept all commands, including those from this node.
                self.hand_over(None);
            }
            (true, false) => tracing::info!("the disk of the registry has room again"),
            (false, _) => {}
        }
        let news = self.machine.applied_index() > self.checkpoint.durable;
        if news && tight && changed {
            self.checkpoint()?;
        }
        Ok(())
    }

    /// Passes queued commands and reads to Raft if there is a leader.
    fn offer(&mut self) {
        if self.leader() == 0 {
            return;
        }
        let last = self.raw.raft.raft_log.last_index();
        if !self.gathers() {
            self.offer_commands();
        }
        self.tell_committed(last);
        // A leader that has committed nothing in its term would silently drop the read.
        if (!self.leads() || self.raw.raft.commit_to_current_term())
            && let Some(context) = self.reads.begin(self.now)
        {
            if is_planted("reads ask nobody") {
                self.reads.ended(&context, self.machine.applied_index());
            } else {
                self.raw.read_index(context);
            }
        }
    }

    /// Returns true if the leader should hold new commands until the previous ones are committed, because one round for
    /// many commands costs little more than one for a few. Returns false once enough commands are queued.
    fn gathers(&self) -> bool {
        let log = &self.raw.raft.raft_log;
        let forwarded = self.forwarded.iter().map(|message| message.entries.len());
        self.leads()
            && log.committed < log.last_index()
            && forwarded.sum::<usize>() + self.proposals.held() < ENOUGH
    }

    /// Sends a new commit index to the followers. No extra message is needed if entries were appended after `last`,
    /// because those carry the index.
    fn tell_committed(&mut self, last: LogIndex) {
        let log = &self.raw.raft.raft_log;
        let committed = log.committed;
        if !self.leads() || committed <= self.told {
            return;
        }
        if log.last_index() == last {
            self.raw.raft.bcast_append();
        }
        self.told = committed;
    }

    /// Appends queued commands to the log, or forwards them to the leader.
    fn offer_commands(&mut self) {
        // Raise the message size limit for new entries, so that an up-to-date follower gets the whole batch in one
        // round.
        self.raw.raft.max_msg_size = self.config.max_batch_bytes as u64;
        self.offer_all();
        self.raw.raft.max_msg_size = MAX_APPEND;
    }

    fn offer_all(&mut self) {
        for message in std::mem::take(&mut self.forwarded) {
            if let Err(error) = self.raw.step(message) {
                tracing::debug!(%error, "dropped commands of a peer");
            }
        }
        let mut max_bytes = self.config.max_batch_bytes;
        if let Some(room) = self.raw.store().room().filter(|_| self.tight) {
            // Reserve an eighth of a segment for Raft's own writes.
            let room = room.saturating_sub(self.config.segment_bytes / 8);
            let room = usize::try_from(room).unwrap_or(usize::MAX);
            if room <= self.config.max_command_bytes {
                self.proposals.refuse_held(&Unavailable::Full);
            }
            max_bytes = max_bytes.min(room);
        }
        let entries = self.proposals.batch(self.config.max_batch, max_bytes);
        if !entries.is_empty() {
            self.offer_entries(entries);
        }
    }

    fn offer_entries(&mut self, entries: Vec<Entry>) {
        let contexts: Vec<Bytes> = entries.iter().map(|entry| entry.context.clone()).collect();
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.config.raft_id;
        message.set_entries(entries.into());
        if let Err(error) = self.raw.raft.step(message) {
            tracing::debug!(%error, "commands were not proposed");
            self.proposals.refused(contexts);
        }
    }

    /// Creates a snapshot if Raft has asked for one. Raft gets it when it asks again.
    fn make_snapshot(&mut self) -> Result<(), Fault> {
        if !self.raw.store().snapshot_slot().take_wanted() {
            return Ok(());
        }
        let made = self.machine.snapshot()?;
        let index = self.machine.applied_index();
        let log = self.raw.store();
        let state = log.state();
        let Some(term) = state.term(index) else {
            return Ok(());
        };
        let mut snapshot = RaftSnapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(state.members_at(index));
        log.snapshot_slot().put(Some(snapshot));
        self.snapshot_made = Some((index, made, self.now));
        Ok(())
    }

    /// Returns the data for a snapshot message and records the transfer. Returns `None` if that snapshot has just
    /// expired. The message then counts as lost, and Raft asks for a new snapshot.
    pub(crate) fn attach(&mut self, message: &Message) -> Option<Attached> {
        let index = message.get_snapshot().get_metadata().index;
        let made = self.snapshot_made.as_ref().filter(|made| made.0 == index);
        let attached = made.map(|(_, made, _)| Attached::new(Arc::clone(made)));
        let under_way = attached.as_ref().map(Attached::watch).unwrap_or_default();
        let sent = Sent {
            index,
            under_way,
            last: self.now,
        };
        self.snapshots_sent.insert(message.to, sent);
        attached
    }

    fn maybe_checkpoint(&mut self) -> Result<(), Fault> {
        let is_due = self.raw.store().written() >= self.checkpoint.next;
        let age = self.now - self.checkpoint.tick;
        let interval = ticks(self.config.checkpoint_interval, self.config.tick);
        let news = self.machine.applied_index() > self.checkpoint.durable;
        if news && (is_due || age >= interval) {
            if self.tight {
                // Checkpoint synchronously, so that the space the log releases stays free until the checkpoint is
                // done.
                return self.checkpoint();
            }
            self.note_checkpoint()?;
            self.machine.begin_checkpoint()?;
        }
        self.cut()
    }

    /// Makes the state machine durable, compacts the log and removes old segments, so that the next startup replays as
    /// little as possible. Used at shutdown and when the disk is almost full.
    pub fn checkpoint(&mut self) -> Result<(), Fault> {
        self.note_checkpoint()?;
        self.machine.checkpoint()?;
        self.cut()?;
        self.raw.mut_store().remove_old(usize::MAX)
    }

    /// Records that a checkpoint is starting, and schedules the next one.
    fn note_checkpoint(&mut self) -> Result<(), Fault> {
        if self.tight {
            // The state machine needs space for the checkpoint. The log reclaims what is left afterwards.
            self.raw.mut_store().release_spare()?;
        }
        self.checkpoint.tick = self.now;
        let written = self.raw.store().written();
        self.checkpoint.next = written.saturating_add(self.config.checkpoint_bytes);
        Ok(())
    }

    /// Compacts the log up to the state machine's durable index, keeping the entries that followers may still need.
    fn cut(&mut self) -> Result<(), Fault> {
        let durable = match is_planted("the log is cut before the tables are durable") {
            true => self.machine.applied_index(),
            false => self.machine.durable_index(),
        };
        if durable <= self.checkpoint.durable {
            return Ok(());
        }
        self.checkpoint.durable = durable;
        let target = if self.is_alone() {
            durable
        } else {
            let (entries, bytes) = (self.config.keep_entries, self.config.keep_bytes);
            self.raw.store().state().keeping(durable, entries, bytes)
        };
        // Keep the entries that follow a snapshot being sent. If the disk is almost full, the follower gets another
        // snapshot instead.
        let needed = self.snapshots_sent.values().map(|sent| sent.index).min();
        let target = match needed.filter(|_| !self.tight) {
            Some(needed) => target.min(needed),
            None => target,
        };
        self.raw.mut_store().compact(target)
    }

    /// Fails all pending proposals and reads with `why`.
    pub fn fail(&mut self, why: &Unavailable) {
        self.proposals.fail(why);
        self.reads.fail(why);
    }

    /// Returns the group's status as this member sees it.
    pub fn status(&self) -> Status {
        let raft = &self.raw.raft;
        Status {
            term: raft.term,
            leader: raft.leader_id,
            leads: self.leads(),
            members: Arc::clone(&self.members),
            changing: self.changing,
            run: self.raw.store().run(),
            committed: raft.raft_log.committed,
            applied: self.machine.applied_index(),
            durable: self.machine.durable_index(),
            first: self.raw.store().state().base.index + 1,
            tight: self.tight,
            waiting: self.waiting(),
            snapshots: {
                let sent = self.snapshots_sent.values();
                sent.filter(|sent| sent.under_way.strong_count() > 0)
                    .count()
            },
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
