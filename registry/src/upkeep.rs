//! Maintenance commands that repair and purge the registry's own tables.
//!
//! A repair says what to recompute and never carries the result. Each node derives the result from its own records when
//! it applies the command. Writes made since the inconsistency was found are therefore harmless, and nodes that were
//! already consistent change nothing. No repair changes a record, and every node returns the same outcome.

use glimpse_base::{ImageId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::cluster::Duty;

/// A maintenance operation, carried by [`crate::command::Command::Upkeep`].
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
