//! The versions of what Glimpse stores and sends. A data directory records them in `FORMAT`, and is refused before
//! anything else is read if one is unknown. `docs/reference/releases.md` lists the releases that have each.

/// The registry feature level of this version. It increases by one whenever a command, or a value in a command, is
/// added that earlier versions cannot read.
///
/// Nodes are upgraded one at a time, so a feature above that of the oldest supported peer may be proposed only after
/// `Registry::require_feature_level` has succeeded.
pub const FEATURES: u32 = 8;

/// The log format version that this build writes, and the only one that it reads.
pub const LOG_FORMAT: u32 = 1;

/// The encoding version of a command's `Envelope`. A node refuses to apply a version that it does not know.
pub const COMMAND_FORMAT: u8 = 1;

/// The version of the table layout. Tables with any other version are refused when opened.
pub const TABLE_FORMAT: u32 = 2;

/// The encoding version of the values in the tables. It is the only version that this build writes or reads.
pub const RECORD_FORMAT: u8 = 1;

/// The disk tier format version that this build writes, and the only one it reads.
pub const POOL_FORMAT: u32 = 1;

/// The manifest format version that this build writes, and the only one it reads.
pub const MANIFEST_FORMAT: u8 = 1;
