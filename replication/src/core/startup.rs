//! Creates a [`Core`]: validates the settings, opens the log and replays it.

use std::{collections::BTreeMap, sync::Arc};

use glimpse_base::random::Random;
use raft::RawNode;

use super::{
    Checkpoint, Core, MAX_APPEND_BYTES, Parts, disk_space::DiskWatch, divergence::UserWriteSearch,
    leadership::SpeedWatch,
};
use crate::{
    Config, LogIndex, StartError, StateMachine,
    election::ElectionTimeouts,
    log::{Log, Options},
    logger,
    planted::is_planted,
    proposals::{Origin, Proposals},
    read::Reads,
};

/// Maximum number of append messages in flight to one follower.
const MAX_INFLIGHT: usize = 64;

/// Rejects settings that must not be zero. With a zero the group would silently make no progress.
fn validate_config(config: &Config) -> Result<(), StartError> {
    let bounds = [
        ("tick", config.tick.is_zero()),
        ("queue", config.queue == 0),
        ("max_batch", config.max_batch == 0),
        ("max_batch_bytes", config.max_batch_bytes == 0),
        ("segment_bytes", config.segment_bytes == 0),
    ];
    match bounds.iter().find(|(_, is_zero)| *is_zero) {
        Some((name, _)) => Err(StartError::Config(format!("{name} must not be zero"))),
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
        max_size_per_msg: MAX_APPEND_BYTES,
        max_committed_size_per_ready: config.max_batch_bytes as u64,
        max_inflight_msgs: MAX_INFLIGHT,
        check_quorum: true,
        // Commit indexes are broadcast by `Core::broadcast_commit` instead.
        skip_bcast_commit: true,
        pre_vote: !is_planted("who hears nobody campaigns all the same"),
        ..raft::Config::default()
    }
}

impl<M: StateMachine> Core<M> {
    /// Opens the log and replays the entries that the state machine lacks. If this node is the only voter, it is the
    /// leader on return and has applied its whole log.
    pub fn new(parts: Parts<M>) -> Result<Self, StartError> {
        let config = parts.config;
        validate_config(&config)?;
        let mut random = Random::new(parts.seed);
        let applied = parts.machine.applied_index();
        let raft_config = raft_config(&config, applied);
        let invalid = |error: raft::Error| StartError::Config(error.to_string());
        raft_config.validate().map_err(invalid)?;

        let options = Options {
            segment_bytes: config.segment_bytes,
            applied,
            beginning: &config.beginning,
            id: random.next_u64(),
        };
        let log = Log::open(parts.disk, &options)?;
        let origin = Origin {
            raft_id: config.raft_id,
            run: log.run_id(),
        };
        let raw = RawNode::new(&raft_config, log, &logger::raft_logger()).map_err(invalid)?;

        let mut core = Self {
            checkpoint: Checkpoint {
                tick: 0,
                // Randomize the first checkpoint. Members write the same log and should not all checkpoint at the same
                // time.
                next: config.checkpoint_bytes / 2 + random.below(config.checkpoint_bytes / 2 + 1),
                durable: parts.machine.durable_index(),
            },
            config,
            raw,
            machine: parts.machine,
            transport: parts.transport,
            proposals: Proposals::new(origin),
            reads: Reads::new(origin),
            forwarded: Vec::new(),
            broadcast_commit_index: 0,
            timeouts: ElectionTimeouts::new(random.next_u64()),
            now: 0,
            disk: DiskWatch::default(),
            speed: SpeedWatch::default(),
            prepared_snapshot: None,
            snapshots_sent: BTreeMap::new(),
            received_snapshot: None,
            last_heard: BTreeMap::new(),
            diverged: BTreeMap::new(),
            user_writes: UserWriteSearch::default(),
            exited_leader: None,
            members: Arc::default(),
            is_changing_members: false,
            standalone_applied: Arc::default(),
        };

        core.disk.is_check_due = true;
        core.step()?;
        // No other node can become leader, so do not wait for the election timeout.
        if core.is_sole_voter() {
            core.raw.campaign().map_err(invalid)?;
            core.step()?;
        }
        core.refresh_members();
        Ok(core)
    }
}
