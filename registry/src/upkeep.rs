//! Commands that keep the registry itself in order.
//!
//! A repair names what is to be worked out again, never the result: each node derives that from its own records as they
//! are when the command is applied. So writes since the flaw was seen do no harm, and where only one node had the flaw the
//! others change nothing. No repair changes a record, and each is answered alike by all.

use std::ops::Bound;

use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};

use crate::{
    Registry, Result, View,
    cluster::{Duty, MENDING, PURGED_REMAINS, UPKEEP},
    command::Command,
    encoding::{decode, fault},
    image::{ImageId, Timestamp},
    query::Direction,
    recount, tables,
};

/// A value of [`Command::Upkeep`]. Variants are only ever appended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpkeepCommand {
    /// Counts anew what an owner has.
    RecountUsage {
        /// Whose.
        owner: Option<String>,
        /// Nothing is done if it has more images: all writes wait meanwhile.
        most: u64,
    },
    /// Counts images and open tasks anew, and moves the next row and sequence past those in use.
    RecountTotals,
    /// Puts a row into the sets of the indexes that its record and members belong in.
    Reindex {
        /// Which.
        row: u32,
        /// The key of a set that it leaves, unless it belongs there.
        stale: Option<Vec<u8>>,
    },
    /// Ends a lease, if it is still exactly this.
    DropDuty(Duty),
    /// Frees the ids of deleted images, but for those that anything is left of.
    Purge {
        /// Which.
        ids: Vec<ImageId>,
        /// Only those that were deleted before.
        before: Timestamp,
    },
    /// Enters a record, task or pending delete where it is looked up; removes an entry or a member that is dead.
    Mend {
        /// The number of its table.
        table: usize,
        /// Its key there.
        key: Vec<u8>,
    },
    /// Makes an owner's count of bytes wrong. It is in no real log, and so stays the last variant.
    #[cfg(any(test, feature = "testing"))]
    Miscount {
        /// Whose.
        owner: Option<String>,
        /// So many too many.
        bytes: u64,
    },
}

impl Registry {
    /// Proposes it. `NodeTooOld` while a node of the cluster could not read the command.
    pub async fn upkeep(&self, command: UpkeepCommand) -> Result<()> {
        let level = if matches!(command, UpkeepCommand::Purge { .. }) {
            PURGED_REMAINS
        } else if matches!(command, UpkeepCommand::Mend { .. }) {
            MENDING
        } else {
            UPKEEP
        };
        self.require(level).await?;
        self.propose(Command::Upkeep(command)).await.map(drop)
    }

    /// Whether this node has a note under that key: cheaper than [`Registry::read_local`] while others write.
    pub fn has_note(&self, key: &str) -> Result<bool> {
        Ok(self.reader.has_note(key)?)
    }
}

impl View {
    /// Ids of deleted images in their order, those after `after`, `limit` at most; each with whether
    /// [`UpkeepCommand::Purge`] with `before` would free it.
    pub fn tombstones(
        &self,
        after: Option<ImageId>,
        limit: usize,
        before: Timestamp,
    ) -> Result<Vec<(ImageId, bool)>> {
        let (state, table) = (self.state(), tables::TOMBSTONES);
        let after = after.as_ref().map(|id| id.0.as_slice());
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let rows = state.rows(table, (from, Bound::Unbounded), Direction::Ascending)?;
        rows.take(limit)
            .map(|entry| {
                let id = ImageId((*entry?.0).try_into().map_err(fault(table.reading()))?);
                Ok((id, recount::may_purge(state, id, before)?))
            })
            .collect()
    }

    /// When an image was deleted for good, as long as its id is taken.
    pub fn deleted_at(&self, id: ImageId) -> Result<Option<Timestamp>> {
        Ok(recount::deleted_at(self.state(), id)?)
    }

    /// Notes whose keys begin like that, with the rest of their keys, `limit` at most.
    pub fn notes_under(&self, prefix: &str, limit: usize) -> Result<Vec<(String, String)>> {
        Ok(self
            .notes(prefix, "")?
            .take(limit)
            .collect::<Result<_, _>>()?)
    }

    /// The same one by one: all whose rest is `from` or later.
    pub fn notes(
        &self,
        prefix: &str,
        from: &str,
    ) -> Result<impl Iterator<Item = Result<(String, String), Fault>> + use<'_>> {
        let (prefix, table) = (tables::note_key(prefix), tables::META);
        let start = [&*prefix, from.as_bytes()].concat();
        // No text has that byte.
        let end = [&*prefix, &[0xff]].concat();
        let span = (Bound::Included(&*start), Bound::Excluded(&*end));
        let rows = self.state().rows(table, span, Direction::Ascending)?;
        Ok(rows.map(move |entry| {
            let (key, note) = entry?;
            let rest = String::from_utf8_lossy(key.strip_prefix(&*prefix).unwrap_or(&key));
            Ok((rest.into_owned(), decode(table.reading(), &note)?))
        }))
    }
}
