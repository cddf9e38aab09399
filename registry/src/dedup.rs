//! Deduplicates commands. The outcomes of recently applied commands are kept, so that a repeated command gets a
//! response without being applied again.
//!
//! The commands of [`ENTRIES_PER_GROUP`] consecutive log entries share one table row, because a row per command would
//! double the cost of a small change. Whole groups are evicted, oldest first. The newest group, and a map from each
//! command to its group, are kept in memory.

use std::{collections::HashMap, ops::Bound, sync::Arc};

use glimpse_model::query::Direction;
use glimpse_replication::{Fault, LogIndex};

use crate::{
    changes::ALL,
    command::CommandId,
    encoding::{decode_table_value, encode_table_value, fault},
    layers::Value,
    outcome::Remembered,
    state::State,
    tables::DEDUP_HISTORY,
};

/// Number of log entries per group.
pub(crate) const ENTRIES_PER_GROUP: u64 = 64;

const FAULT_CONTEXT: &str = "accessing the command deduplication history";

/// Limits on the deduplication history. The oldest commands are evicted first.
///
/// The history determines what a repeated command does, so these limits are part of the state machine, like
/// [`glimpse_base::formats::COMMAND_FORMAT`]. Nodes with different limits would diverge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Remember {
    /// Maximum number of commands, excluding those in the newest group.
    pub entries: u64,
    /// Maximum total size of the history's rows, in bytes.
    pub bytes: u64,
}

impl Remember {
    /// The limits that every node uses.
    pub const STANDARD: Self = Self {
        entries: 100_000,
        bytes: 16 << 20,
    };
}

/// One row of the deduplication table: commands and their outcomes, in log order.
pub(crate) type DedupGroup = Vec<(CommandId, Remembered)>;

/// The newest group of commands in the deduplication history, which is still being filled in memory. It does not count
/// toward the history's limits.
#[derive(Debug, Clone, Default)]
pub(crate) struct OpenDedupGroup {
    /// The group's number, which is its key in the table.
    pub(crate) group_number: u64,
    pub(crate) commands: DedupGroup,
}

/// The in-memory index of the deduplication history.
#[derive(Debug, Clone)]
pub(crate) struct DedupIndex {
    pub(crate) limits: Remember,
    /// The group number of each command in the history.
    groups: HashMap<CommandId, u64>,
    /// All groups before this one have been evicted.
    oldest: u64,
}

impl DedupIndex {
    /// Builds the index from the tables, and loads the newest group into `state`.
    pub(crate) fn load(state: &mut State, limits: Remember) -> Result<Self, Fault> {
        let mut groups = HashMap::new();
        let mut newest = OpenDedupGroup::default();
        for entry in state.rows(DEDUP_HISTORY, ALL, Direction::Ascending)? {
            let (key, value) = entry?;
            newest = OpenDedupGroup {
                group_number: decode_dedup_group_number(&key)?,
                commands: decode_table_value(FAULT_CONTEXT, &value)?,
            };
            let ids = newest.commands.iter();
            groups.extend(ids.map(|(id, _)| (*id, newest.group_number)));
        }
        state.open_dedup_group = Arc::new(newest);
        Ok(Self {
            limits,
            groups,
            oldest: 0,
        })
    }

    /// Returns a command's recorded outcome, if it is still in the history.
    pub(crate) fn find_outcome(
        &self,
        state: &State,
        id: CommandId,
    ) -> Result<Option<Remembered>, Fault> {
        let Some(number) = self.groups.get(&id) else {
            return Ok(None);
        };
        let in_group = |group: &DedupGroup| {
            let (_, outcome) = group.iter().find(|entry| entry.0 == id)?;
            Some(outcome.clone())
        };
        if *number == state.open_dedup_group.group_number {
            return Ok(in_group(&state.open_dedup_group.commands));
        }
        let group: Option<DedupGroup> = state.decoded_row(DEDUP_HISTORY, &number.to_be_bytes())?;
        Ok(group.as_ref().and_then(in_group))
    }

    /// Adds the command of the log entry at `index` to the history.
    pub(crate) fn record_outcome(
        &mut self,
        state: &mut State,
        index: LogIndex,
        (id, remembered): (CommandId, Remembered),
    ) -> Result<(), Fault> {
        let number = index / ENTRIES_PER_GROUP;
        let open = &state.open_dedup_group;
        if number != open.group_number && !open.commands.is_empty() {
            self.flush_group_and_evict_oldest(state)?;
        }
        self.groups.insert(id, number);
        let newest = Arc::make_mut(&mut state.open_dedup_group);
        newest.group_number = number;
        newest.commands.push((id, remembered));
        Ok(())
    }

    /// Stores the newest group of commands, now complete, as a table row. Then evicts the oldest groups until the
    /// deduplication history is within its limits.
    fn flush_group_and_evict_oldest(&mut self, state: &mut State) -> Result<(), Fault> {
        let newest = std::mem::take(&mut state.open_dedup_group);
        let value = encode_table_value(&newest.commands)?;
        let meta = &mut state.meta;
        meta.remembered += newest.commands.len() as u64;
        meta.remembered_bytes += dedup_row_size(&value);
        let key = newest.group_number.to_be_bytes();
        state.put_row(DEDUP_HISTORY, &key, Some(value));
        while state.meta.remembered > self.limits.entries
            || state.meta.remembered_bytes > self.limits.bytes
        {
            let Some((key, value)) = first_dedup_group_from(state, self.oldest)? else {
                break;
            };
            let number = decode_dedup_group_number(&key)?;
            let group: DedupGroup = decode_table_value(FAULT_CONTEXT, &value)?;
            for (id, _) in &group {
                if self.groups.get(id) == Some(&number) {
                    self.groups.remove(id);
                }
            }
            state.put_row(DEDUP_HISTORY, &key, None);
            self.oldest = number + 1;
            let meta = &mut state.meta;
            meta.remembered = meta.remembered.saturating_sub(group.len() as u64);
            meta.remembered_bytes = meta.remembered_bytes.saturating_sub(dedup_row_size(&value));
        }
        Ok(())
    }
}

/// Returns the oldest history row whose group number is at least `number`. Starting there avoids a slow scan over the
/// evicted rows.
fn first_dedup_group_from(state: &State, number: u64) -> Result<Option<(Value, Value)>, Fault> {
    let number = number.to_be_bytes();
    let span = (Bound::Included(number.as_slice()), Bound::Unbounded);
    let mut rows = state.rows(DEDUP_HISTORY, span, Direction::Ascending)?;
    rows.next().transpose()
}

fn decode_dedup_group_number(key: &[u8]) -> Result<u64, Fault> {
    key.try_into()
        .map(u64::from_be_bytes)
        .map_err(fault(FAULT_CONTEXT))
}

fn dedup_row_size(value: &[u8]) -> u64 {
    (size_of::<u64>() + value.len()) as u64
}
