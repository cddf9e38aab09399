//! Where `glimpse catalog` stores the history of an entry, and the part of it that a node reads.

use serde::{Deserialize, Serialize};

/// The start of the name of each entry's metadata definition namespace.
pub const NAMESPACE_PREFIX: &str = "Glimpse::Catalog::";
/// The object in that namespace. Its description is the history, as JSON.
pub const HISTORY_OBJECT: &str = "history";

/// The result of an entry's latest syncs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SyncStatus {
    /// The entry's name.
    pub name: String,
    /// The time of the last successful sync, or else of the first attempt, in seconds since the Unix epoch.
    pub synced_at: i64,
    /// Why the last sync failed, if it did.
    pub error: Option<String>,
}
