//! Watches the free space on the log's disk, so that a member refuses writes before the disk is full.
//!
//! Every member stores every command, so members tell each other about their disks. They use the `priority` field of
//! appends, heartbeats and their responses, which Raft and earlier releases ignore in these messages.

use std::collections::BTreeMap;

use raft::eraftpb::{Message, MessageType};

use super::Core;
use crate::{Fault, StateMachine};

/// The fewest ticks between two checkpoints that a lack of space starts.
const MIN_CHECKPOINT_TICKS: u64 = 2;

/// The ticks before a checkpoint that did not fit is tried again. Each attempt may free and reallocate a log segment.
const CHECKPOINT_RETRY_TICKS: u64 = 50;

/// How much space a member's disk has. The numbers are part of the peer protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Space {
    #[default]
    Enough = 0,
    /// The member can still follow the log. If the quorum needs it, the group accepts only commands that free space.
    Low = 1,
    /// The member may soon stop following the log. The group carries on without it if it can.
    Full = 2,
}

/// What a member knows about its own disk and those of the others.
#[derive(Default)]
pub(super) struct DiskWatch {
    pub(super) own: Space,
    /// Whether the next step must check the disk. Each tick sets this.
    pub(super) is_check_due: bool,
    /// The state machine's [`StateMachine::room`] at the last check.
    checked_need: u64,
    /// The tick at which a checkpoint that did not fit is tried again, unless `own` changes first.
    retry_tick: u64,
    /// The last report of each peer that is short of space. A leader reports on the whole group.
    peers: BTreeMap<u64, Space>,
    /// Bytes of the messages that were accepted since the last step.
    accepted_bytes: u64,
}

fn message_carries_disk_status(message: &Message) -> bool {
    matches!(
        message.get_msg_type(),
        MessageType::MsgAppend
            | MessageType::MsgHeartbeat
            | MessageType::MsgAppendResponse
            | MessageType::MsgHeartbeatResponse
    )
}

impl<M: StateMachine> Core<M> {
    pub(super) fn is_disk_low(&self) -> bool {
        self.disk.own != Space::Enough
    }

    /// Returns the space of this member, or the one that a peer last reported.
    pub(super) fn space_of(&self, raft_id: u64) -> Space {
        if raft_id == self.config.raft_id {
            return self.disk.own;
        }
        self.disk.peers.get(&raft_id).copied().unwrap_or_default()
    }

    /// Returns true if this member should accept only commands that free space.
    pub(super) fn is_group_low_on_space(&self) -> bool {
        if self.disk.own == Space::Full {
            return true;
        }
        if !self.is_leader() {
            return self.disk.peers.contains_key(&self.leader());
        }

        let mut voters = 0;
        let mut reachable = 0;
        let mut with_space = 0;
        for voter in self.members.iter().filter(|member| member.votes) {
            voters += 1;
            if voter.raft_id == self.config.raft_id || self.has_heard_from(voter.raft_id, 2) {
                reachable += 1;
                with_space += usize::from(self.space_of(voter.raft_id) == Space::Enough);
            }
        }
        with_space < reachable && with_space <= voters / 2
    }

    /// Adds this member's report to an outgoing message.
    pub(crate) fn add_disk_status_to_message(&self, message: &mut Message) {
        if message_carries_disk_status(message) {
            message.priority = if self.is_leader() {
                self.is_group_low_on_space().into()
            } else {
                self.disk.own as i64
            };
        }
    }

    /// Notes the sender's report. Returns false if the log has no room for the message, which must then be dropped.
    pub(super) fn admit_message_if_space_allows(
        &mut self,
        message: &Message,
        bytes: usize,
    ) -> bool {
        if message_carries_disk_status(message) {
            match message.priority {
                0 => self.disk.peers.remove(&message.from),
                1 => self.disk.peers.insert(message.from, Space::Low),
                _ => self.disk.peers.insert(message.from, Space::Full),
            };
        }
        if message.get_msg_type() == MessageType::MsgSnapshot {
            return self.disk.own != Space::Full;
        }
        let has_commands = message.entries.iter().any(|entry| !entry.data.is_empty());
        if !has_commands {
            return true;
        }
        let Some(capacity) = self.remaining_log_capacity() else {
            return true;
        };
        let fits = self.disk.accepted_bytes + bytes as u64 <= capacity;
        self.disk.accepted_bytes += if fits { bytes as u64 } else { 0 };
        fits
    }

    /// Returns how many bytes of commands the log can still take, or `None` if it has another segment.
    pub(super) fn remaining_log_capacity(&self) -> Option<u64> {
        let remaining = self.raw.store().bytes_left_without_spare_segment()?;
        if !self.is_disk_low() {
            return None;
        }
        // Reserve an eighth of a segment for Raft's own writes.
        Some(remaining.saturating_sub(self.config.segment_bytes / 8))
    }

    /// Preallocates the next segment and checks the free disk space. When space runs low, checkpoints the state machine
    /// while that is still possible. A restart then needs no space to catch up, and old segments can be removed.
    pub(super) fn check_disk_space(&mut self) -> Result<(), Fault> {
        self.disk.accepted_bytes = 0;
        let reserve = self.config.checkpoint_bytes.min(self.config.segment_bytes);
        let needed = self.machine.room();
        let is_due = std::mem::take(&mut self.disk.is_check_due)
            || needed > self.disk.checked_need.saturating_add(reserve / 4)
            || !self.is_disk_low()
                && self
                    .raw
                    .store()
                    .bytes_left_without_spare_segment()
                    .is_some();
        if !is_due {
            return Ok(());
        }
        self.disk.checked_need = needed;

        let log = self.raw.mut_store();
        log.prepare_next_segment()?;
        let available = log.free_disk_bytes()?;
        let headroom = available.saturating_sub(reserve.saturating_add(self.machine.margin()));
        let before = self.disk.own;
        self.disk.own = if self
            .raw
            .store()
            .bytes_left_without_spare_segment()
            .is_some()
            || available < reserve
        {
            Space::Full
        } else if headroom < needed {
            Space::Low
        } else {
            Space::Enough
        };

        let has_changed = self.disk.own != before;
        if has_changed && before == Space::Enough {
            tracing::warn!(
                "the registry's disk is full or nearly full, so writes that need space may be refused; free disk space"
            );
        } else if has_changed && !self.is_disk_low() {
            tracing::info!("the registry's disk has free space again");
        }
        let is_full = self.disk.own == Space::Full;
        if has_changed {
            self.disk.retry_tick = 0;
        }

        if self.machine.applied_index() <= self.checkpoint.durable
            || self.now < self.disk.retry_tick
        {
            return Ok(());
        }
        // Write changes before they outgrow the free space. Deletions, too, free space only once they are written.
        let may_begin = self.now >= self.checkpoint.tick + MIN_CHECKPOINT_TICKS;
        if self.is_disk_low() && (has_changed || needed > reserve / 4) {
            self.checkpoint()?;
            if self.machine.durable_index() < self.machine.applied_index() {
                self.disk.retry_tick = self.now + CHECKPOINT_RETRY_TICKS;
            }
        } else if !is_full && needed > headroom / 2 && may_begin {
            self.begin_checkpoint()?;
        }
        Ok(())
    }
}
