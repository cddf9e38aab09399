//! The commands that were applied lately, and what came of them: so a command that comes again is answered and not
//! applied again.
//!
//! In the tables they lie in groups, those of [`GROUP`] log entries in one row, and whole groups are forgotten, the
//! oldest first: a row for each would cost as much as all the rest of a small change. Known without the tables are the
//! newest group and in which one each command is.

use std::{collections::HashMap, ops::Bound};

use glimpse_replication::{Fault, LogIndex};

use crate::{
    changes::ALL,
    command::CommandId,
    encoding::{decode, encode, fault},
    layers::Value,
    outcome::Remembered,
    query::Direction,
    state::State,
    tables::REMEMBERED,
};

/// Log entries of a group.
pub(crate) const GROUP: u64 = 64;

const WHAT: &str = "remembering commands";

/// How much is remembered for deduplication; the oldest is forgotten first.
///
/// What is still remembered decides what a repeated command does, so this is part of the machine
/// like [`crate::command::COMMAND_FORMAT`], and no setting: nodes that differed would come to
/// different tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Remember {
    /// Commands at most, beside those of the newest group.
    pub entries: u64,
    /// Bytes of their rows at most.
    pub bytes: u64,
}

impl Remember {
    /// What every node remembers.
    pub const STANDARD: Self = Self {
        entries: 100_000,
        bytes: 16 << 20,
    };
}

/// A row of the table: commands in the order of the log.
pub(crate) type Group = Vec<(CommandId, Remembered)>;

/// The newest group, which is no row yet. It does not count against the bounds.
#[derive(Debug, Clone, Default)]
pub(crate) struct Newest {
    /// Its key.
    pub(crate) place: u64,
    pub(crate) commands: Group,
}

/// What is remembered.
#[derive(Debug, Clone)]
pub(crate) struct Memory {
    bounds: Remember,
    /// In which group a command is, if it is in any.
    groups: HashMap<CommandId, u64>,
    /// Groups before this one are forgotten.
    oldest: u64,
}

impl Memory {
    /// What the tables remember; of the newest group `state` knows as well then.
    pub(crate) fn load(state: &mut State, bounds: Remember) -> Result<Self, Fault> {
        let mut groups = HashMap::new();
        let mut newest = Newest::default();
        for entry in state.rows(REMEMBERED, ALL, Direction::Ascending)? {
            let (key, value) = entry?;
            newest = Newest {
                place: number(&key)?,
                commands: decode(WHAT, &value)?,
            };
            let ids = newest.commands.iter();
            groups.extend(ids.map(|(id, _)| (*id, newest.place)));
        }
        *state.newest_commands_mut() = newest;
        Ok(Self {
            bounds,
            groups,
            oldest: 0,
        })
    }

    /// Of nothing.
    pub(crate) fn empty() -> Self {
        Self {
            bounds: Remember::STANDARD,
            groups: HashMap::new(),
            oldest: 0,
        }
    }

    /// How much is remembered.
    pub(crate) const fn bounds(&self) -> Remember {
        self.bounds
    }

    /// What came of a command, if it is known.
    pub(crate) fn find(&self, state: &State, id: CommandId) -> Result<Option<Remembered>, Fault> {
        let Some(place) = self.groups.get(&id) else {
            return Ok(None);
        };
        let in_group = |group: &Group| {
            let mut group = group.iter();
            group.find(|one| one.0 == id).map(|(_, of)| of.clone())
        };
        if *place == state.newest_commands().place {
            return Ok(in_group(&state.newest_commands().commands));
        }
        let group: Option<Group> = state.get(REMEMBERED, &place.to_be_bytes())?;
        Ok(group.as_ref().and_then(in_group))
    }

    /// Remembers the command of the entry at `index`.
    pub(crate) fn put(
        &mut self,
        state: &mut State,
        index: LogIndex,
        (id, remembered): (CommandId, Remembered),
    ) -> Result<(), Fault> {
        let place = index / GROUP;
        if place != state.newest_commands().place && !state.newest_commands().commands.is_empty() {
            self.close(state)?;
        }
        self.groups.insert(id, place);
        let newest = state.newest_commands_mut();
        newest.place = place;
        newest.commands.push((id, remembered));
        Ok(())
    }

    /// The newest group is whole: counts it, and forgets the oldest beyond the bounds.
    fn close(&mut self, state: &mut State) -> Result<(), Fault> {
        let newest = std::mem::take(state.newest_commands_mut());
        let value = encode(&newest.commands)?;
        let meta = state.meta_mut();
        meta.remembered += newest.commands.len() as u64;
        meta.remembered_bytes += row_bytes(&value);
        state.put(REMEMBERED, &newest.place.to_be_bytes(), Some(value));
        while state.meta().remembered > self.bounds.entries
            || state.meta().remembered_bytes > self.bounds.bytes
        {
            let Some((key, value)) = first_from(state, self.oldest)? else {
                break;
            };
            let (place, group): (_, Group) = (number(&key)?, decode(WHAT, &value)?);
            for (id, _) in &group {
                if self.groups.get(id) == Some(&place) {
                    self.groups.remove(id);
                }
            }
            state.put(REMEMBERED, &key, None);
            self.oldest = place + 1;
            let meta = state.meta_mut();
            meta.remembered = meta.remembered.saturating_sub(group.len() as u64);
            meta.remembered_bytes = meta.remembered_bytes.saturating_sub(row_bytes(&value));
        }
        Ok(())
    }
}

/// The first row from that group on: to step over all that were removed takes long.
fn first_from(state: &State, place: u64) -> Result<Option<(Value, Value)>, Fault> {
    let place = place.to_be_bytes();
    let span = (Bound::Included(place.as_slice()), Bound::Unbounded);
    let mut rows = state.rows(REMEMBERED, span, Direction::Ascending)?;
    rows.next().transpose()
}

fn number(key: &[u8]) -> Result<u64, Fault> {
    key.try_into().map(u64::from_be_bytes).map_err(fault(WHAT))
}

fn row_bytes(value: &[u8]) -> u64 {
    (size_of::<u64>() + value.len()) as u64
}
