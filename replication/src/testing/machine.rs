//! A state machine for tests that records the commands it applies. A power failure loses everything since its last
//! checkpoint.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{Committed, Fault, LogIndex, StateMachine, transport::Snapshot};

/// A command's log index and bytes.
pub type Applied = (LogIndex, Vec<u8>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct State {
    commands: Vec<Applied>,
    index: LogIndex,
}

/// The checkpointed state of a [`ListMachine`], which survives a power failure.
#[derive(Debug, Clone, Default)]
pub struct Durable(Arc<Mutex<State>>);

/// A state machine that appends every command to a list. A command's outcome is its index.
#[derive(Debug)]
pub struct ListMachine {
    state: State,
    durable: Durable,
}

impl ListMachine {
    /// Opens the state machine at its last checkpoint, as after a power failure.
    pub fn open(durable: &Durable) -> Self {
        Self {
            state: durable.0.lock().clone(),
            durable: durable.clone(),
        }
    }

    /// The commands so far, in order.
    pub fn commands(&self) -> &[Applied] {
        &self.state.commands
    }
}

impl StateMachine for ListMachine {
    type Outcome = LogIndex;

    fn apply(&mut self, entries: &[Committed]) -> Result<Vec<LogIndex>, Fault> {
        let mut outcomes = Vec::with_capacity(entries.len());
        for entry in entries {
            if entry.index != self.state.index + 1 {
                return Err(Fault {
                    what: "applying",
                    cause: format!("{} follows {}", entry.index, self.state.index),
                });
            }
            self.state.index = entry.index;
            outcomes.push(entry.index);
            // Skip Raft's own entries, which are empty.
            if !entry.command.is_empty() {
                let command = (entry.index, entry.command.to_vec());
                self.state.commands.push(command);
            }
        }
        Ok(outcomes)
    }

    fn applied_index(&self) -> LogIndex {
        self.state.index
    }

    fn durable_index(&self) -> LogIndex {
        self.durable.0.lock().index
    }

    fn checkpoint(&mut self) -> Result<LogIndex, Fault> {
        self.durable.0.lock().clone_from(&self.state);
        Ok(self.state.index)
    }

    fn snapshot(&mut self) -> Result<Arc<dyn Snapshot>, Fault> {
        let mut out = Vec::new();
        for (index, command) in &self.state.commands {
            out.extend_from_slice(&index.to_le_bytes());
            out.extend_from_slice(&(command.len() as u64).to_le_bytes());
            out.extend_from_slice(command);
        }
        Ok(Arc::new(out))
    }

    fn restore(&mut self, index: LogIndex, snapshot: &dyn Snapshot) -> Result<(), Fault> {
        let mut bytes = Vec::new();
        let read = snapshot
            .read()
            .and_then(|mut from| from.read_to_end(&mut bytes));
        read.map_err(|error| Fault {
            what: "restoring",
            cause: error.to_string(),
        })?;
        let commands = parse(&bytes).ok_or_else(|| Fault {
            what: "restoring",
            cause: "the snapshot ends early".to_owned(),
        })?;
        self.state = State { commands, index };
        self.checkpoint()?;
        Ok(())
    }
}

fn parse(mut rest: &[u8]) -> Option<Vec<Applied>> {
    let mut commands = Vec::new();
    while !rest.is_empty() {
        let (index, after) = rest.split_first_chunk()?;
        let (len, after) = after.split_first_chunk()?;
        let len = usize::try_from(u64::from_le_bytes(*len)).ok()?;
        let (command, after) = after.split_at_checked(len)?;
        commands.push((u64::from_le_bytes(*index), command.to_vec()));
        rest = after;
    }
    Some(commands)
}
