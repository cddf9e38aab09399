//! Maintenance commands that repair and purge the registry's own tables.
//!
//! A repair says what to recompute and never carries the result. Each node derives the result from its own records when
//! it applies the command. Writes made since the inconsistency was found are therefore harmless, and nodes that were
//! already consistent change nothing. No repair changes a record, and every node returns the same outcome.

use std::ops::Bound;

use glimpse_replication::Fault;
use serde::{Deserialize, Serialize};

use crate::{
    Registry, Result, View,
    cluster::{Duty, LEVEL_MAINTENANCE, LEVEL_PURGE_SOFT_DELETED, LEVEL_REPAIR},
    command::Command,
    encoding::{decode, fault},
    image::{ImageId, Timestamp},
    query::Direction,
    recount, tables,
};

/// A maintenance operation, carried by [`Command::Upkeep`]. New variants must be appended at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UpkeepCommand {
    /// Recomputes an owner's usage counters.
    RecountUsage {
        /// The owner to recount.
        owner: Option<String>,
        /// The recount is skipped if the owner has more images than this, because it blocks all writes while it runs.
        most: u64,
    },
    /// Recounts images and open tasks, and advances the next row and sequence numbers past those in use.
    RecountTotals,
    /// Adds a row to the index bitmaps that its image and members require.
    Reindex {
        /// The image's row number.
        row: u32,
        /// The key of a bitmap to remove the row from, unless it belongs there.
        stale: Option<Vec<u8>>,
    },
    /// Removes the lease on a singleton task, if it still matches exactly.
    DropDuty(Duty),
    /// Frees the ids of deleted images. Skips an image that still has an upload, a task or a pending delete.
    Purge {
        /// The ids to free.
        ids: Vec<ImageId>,
        /// Only images deleted before this time are purged.
        before: Timestamp,
    },
    /// Adds the missing lookup index entries of an image, task or pending delete, or removes an orphaned index entry or
    /// member.
    Mend {
        /// The number of the table that contains the row.
        table: usize,
        /// The row's key.
        key: Vec<u8>,
    },
    /// Corrupts an owner's byte count, for tests. It never appears in a real log, so it must remain the last variant.
    #[cfg(any(test, feature = "testing"))]
    Miscount {
        /// The owner whose count is corrupted.
        owner: Option<String>,
        /// The number of bytes to add.
        bytes: u64,
    },
}

impl Registry {
    /// Proposes a maintenance command. Fails with `NodeTooOld` while any node does not support it.
    pub async fn upkeep(&self, command: UpkeepCommand) -> Result<()> {
        let level = if matches!(command, UpkeepCommand::Purge { .. }) {
            LEVEL_PURGE_SOFT_DELETED
        } else if matches!(command, UpkeepCommand::Mend { .. }) {
            LEVEL_REPAIR
        } else {
            LEVEL_MAINTENANCE
        };
        self.require_level(level).await?;
        self.propose(Command::Upkeep(command)).await.map(drop)
    }

    /// Returns true if this node has an internal key-value record under `key`. Under concurrent writes this is cheaper
    /// than [`Registry::read_local`].
    pub fn has_note(&self, key: &str) -> Result<bool> {
        Ok(self.reader.has_note(key)?)
    }
}

impl View {
    /// Returns up to `limit` ids of deleted images that follow `after`, in id order. Each is paired with whether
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
                let id = ImageId(
                    (*entry?.0)
                        .try_into()
                        .map_err(fault(table.read_context()))?,
                );
                Ok((id, recount::may_purge(state, id, before)?))
            })
            .collect()
    }

    /// Returns when an image was permanently deleted, if its id has not been purged yet.
    pub fn deleted_at(&self, id: ImageId) -> Result<Option<Timestamp>> {
        Ok(recount::deleted_at(self.state(), id)?)
    }

    /// Returns up to `limit` internal key-value records whose keys start with `prefix`. The prefix is stripped from the
    /// keys.
    pub fn notes_under(&self, prefix: &str, limit: usize) -> Result<Vec<(String, String)>> {
        Ok(self
            .notes(prefix, "")?
            .take(limit)
            .collect::<Result<_, _>>()?)
    }

    /// Iterates over the internal key-value records whose keys start with `prefix`, beginning at the key `prefix` +
    /// `from`. The prefix is stripped from the returned keys.
    pub fn notes(
        &self,
        prefix: &str,
        from: &str,
    ) -> Result<impl Iterator<Item = Result<(String, String), Fault>> + use<'_>> {
        let (prefix, table) = (tables::note_key(prefix), tables::META);
        let start = [&*prefix, from.as_bytes()].concat();
        // UTF-8 never contains 0xff, so this range covers every key with the prefix.
        let end = [&*prefix, &[0xff]].concat();
        let span = (Bound::Included(&*start), Bound::Excluded(&*end));
        let rows = self.state().rows(table, span, Direction::Ascending)?;
        Ok(rows.map(move |entry| {
            let (key, note) = entry?;
            let rest = String::from_utf8_lossy(key.strip_prefix(&*prefix).unwrap_or(&key));
            Ok((rest.into_owned(), decode(table.read_context(), &note)?))
        }))
    }
}
