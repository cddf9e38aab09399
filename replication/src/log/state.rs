//! The in-memory contents of the log, built by applying its records in order. Writing and replaying use the same
//! [`State::apply_log_record`], so a restart cannot reach a different state.
//!
//! Entries stay in memory until they are compacted. Their size is limited by the log written between checkpoints
//! (`checkpoint_bytes`) plus what is kept for slow followers (`keep_entries`, `keep_bytes`).

use std::collections::VecDeque;

use anyhow::{Context as _, Result, bail, ensure};
use raft::eraftpb::{ConfState, Entry, HardState};

use super::record::{Position, Record};

/// The state that results from applying all of a log's records.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct State {
    pub(crate) hard: HardState,
    /// The position of the entry just before the first one in memory.
    pub(crate) base: Position,
    /// Consecutive entries, starting at `base.index + 1`.
    pub(crate) entries: VecDeque<Entry>,
    /// The membership in force at `base` and every later one, each with the index of the entry that established it.
    pub(crate) members: Vec<(u64, ConfState)>,
    /// A snapshot whose installation has started but not finished.
    pub(crate) installing: Option<(Position, ConfState)>,
    /// Entries up to this index are absent because their segments were removed. The log is valid only if a compaction
    /// record covers them.
    missing_up_to: u64,
    /// The highest compaction point seen.
    compacted: u64,
}

fn index_distance(from: u64, to: u64) -> Option<usize> {
    usize::try_from(to.checked_sub(from)?).ok()
}

impl State {
    pub(crate) fn last_position(&self) -> Position {
        match self.entries.back() {
            Some(entry) => Position {
                index: entry.index,
                term: entry.term,
            },
            None => self.base,
        }
    }

    /// Returns the entry at `index`, unless it is compacted or beyond the end.
    pub(crate) fn entry(&self, index: u64) -> Option<&Entry> {
        self.entries
            .get(index_distance(self.base.index.checked_add(1)?, index)?)
    }

    /// The term at `index`, if it is known.
    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        if index == self.base.index {
            return Some(self.base.term);
        }
        self.entry(index).map(|entry| entry.term)
    }

    /// Returns the index up to which the log can be compacted. Of the entries up to `durable`, this keeps the newest
    /// that fit within `entries` entries and `bytes` bytes.
    pub(crate) fn compaction_index(&self, durable: u64, entries: u64, bytes: u64) -> u64 {
        let mut index = durable;
        let mut budget = bytes;
        while durable - index < entries
            && let Some(entry) = self.entry(index)
            && let Some(rest) = budget.checked_sub((entry.data.len() + entry.context.len()) as u64)
        {
            (index, budget) = (index - 1, rest);
        }
        index
    }

    /// The membership in force once the entry at `index` is applied.
    pub(crate) fn members_at(&self, index: u64) -> ConfState {
        self.members
            .iter()
            .rev()
            .find(|(since, _)| *since <= index)
            .map(|(_, members)| members.clone())
            .unwrap_or_default()
    }

    /// Applies one record. The error explains why the record is inconsistent with the state.
    pub(crate) fn apply_log_record(&mut self, record: Record) -> Result<()> {
        match record {
            Record::Entry(entry) => self.append_entry(entry)?,
            Record::HardState(hard) => self.hard = hard,
            Record::Membership(index, members) => {
                self.members.retain(|(since, _)| *since < index);
                self.members.push((index, members));
            }
            Record::Compacted(at) => self.compact_entries(at)?,
            Record::Snapshot(at, members) => {
                self.entries.clear();
                self.base = at;
                self.compacted = self.compacted.max(at.index);
                self.members = vec![(at.index, members)];
                self.installing = None;
            }
            Record::Installing(at, members) => self.installing = Some((at, members)),
        }
        Ok(())
    }

    fn append_entry(&mut self, entry: Entry) -> Result<()> {
        let last = self.last_position().index;
        let next = last.checked_add(1).context("the log is full")?;
        // The first entry of the oldest segment may have any index, because earlier entries were in removed segments.
        // So may an entry that replaces one in a removed segment. `check_after_replay` verifies that a later record has
        // compacted the missing entries.
        let after_missing = entry.index > next && self.entries.is_empty();
        let replaces_missing = entry.index <= self.missing_up_to && entry.index > self.compacted;
        if after_missing || replaces_missing {
            self.entries.clear();
            self.base = Position {
                index: entry.index - 1,
                term: 0,
            };
            self.missing_up_to = self.base.index;
        } else if entry.index > next {
            bail!("entry {} follows {last}", entry.index);
        } else if entry.index < next {
            let first = self.base.index.checked_add(1);
            let keep = first
                .and_then(|first| index_distance(first, entry.index))
                .with_context(|| format!("entry {} was compacted before", entry.index))?;
            self.entries.truncate(keep);
        }
        self.entries.push_back(entry);
        Ok(())
    }

    fn compact_entries(&mut self, at: Position) -> Result<()> {
        self.compacted = self.compacted.max(at.index);
        let Some(count) = index_distance(self.base.index, at.index) else {
            return Ok(());
        };
        ensure!(
            count <= self.entries.len() || self.entries.is_empty(),
            "compacted up to {}, beyond the last entry {}",
            at.index,
            self.last_position().index
        );
        self.entries.drain(..count.min(self.entries.len()));
        self.base = at;
        let in_force = self.members.iter().rposition(|entry| entry.0 <= at.index);
        self.members.drain(..in_force.unwrap_or(0));
        self.installing
            .take_if(|(snapshot, _)| snapshot.index <= at.index);
        Ok(())
    }

    /// Verifies, at the end of a replay, that all missing entries were compacted and that the commit index is within
    /// the log.
    pub(crate) fn check_after_replay(&self) -> Result<()> {
        ensure!(
            self.missing_up_to <= self.compacted,
            "entries up to {} are missing, but only those up to {} were compacted",
            self.missing_up_to,
            self.compacted
        );
        ensure!(
            self.hard.commit <= self.last_position().index,
            "entries up to {} are committed, but the log ends at {}",
            self.hard.commit,
            self.last_position().index
        );
        Ok(())
    }

    /// Returns the snapshot whose installation a crash interrupted after it had replaced the state machine, but before
    /// the log recorded that.
    ///
    /// That is the case if the state machine is at the snapshot's index and the log lacks that entry. If the log has
    /// the entry, it arrived by replication after the installation was abandoned.
    pub(crate) fn interrupted_snapshot_install(
        &self,
        applied: u64,
    ) -> Option<(Position, ConfState)> {
        self.installing
            .clone()
            .filter(|(at, _)| at.index == applied && self.term(applied) != Some(at.term))
    }

    /// Returns the records that start a new segment: the compaction point, the memberships and any unfinished snapshot
    /// installation.
    pub(crate) fn initial_records_for_new_segment(&self) -> impl Iterator<Item = Record> + '_ {
        let members = self.members.iter().cloned();
        let installing = self.installing.iter().cloned();
        std::iter::once(Record::Compacted(self.base))
            .chain(members.map(|(index, members)| Record::Membership(index, members)))
            .chain(installing.map(|(at, members)| Record::Installing(at, members)))
    }
}
