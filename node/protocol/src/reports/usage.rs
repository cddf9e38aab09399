//! The report on used and free space. The crates `data`, `node` and `cli` all compile this file.
//!
//! A command may read an older node, so every new field must be an `Option`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The response to `GET /usage`. `docs/reference/usage.md` explains each field.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) images: u64,
    pub(crate) used_bytes: u64,
    pub(crate) missing_nodes: Vec<String>,
    pub(crate) stores: Vec<SpaceRow>,
    pub(crate) nodes: Vec<SpaceRow>,
    pub(crate) projects: Vec<ProjectRow>,
    pub(crate) project_count: usize,
    /// The known quotas, by project ID.
    pub(crate) quotas: Option<BTreeMap<String, Quota>>,
}

/// A store, or one node's part of a store. `None` means unknown.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SpaceRow {
    pub(crate) name: String,
    /// The store, if `name` is that of a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) store: Option<String>,
    pub(crate) copies: u64,
    pub(crate) used_bytes: u64,
    pub(crate) free_bytes: Option<u64>,
    /// The total size of the new images whose copies fit into the free space. Only a whole store has it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) uploadable_bytes: Option<u64>,
    pub(crate) total_bytes: Option<u64>,
    pub(crate) growth_bytes_per_day: Option<i64>,
    pub(crate) full_at: Option<u64>,
}

/// The images of one owner.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ProjectRow {
    pub(crate) id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    pub(crate) images: u64,
    pub(crate) used_bytes: u64,
}

/// The limits of one project. `None` means unlimited.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Quota {
    pub(crate) bytes: Option<u64>,
    pub(crate) images: Option<u64>,
}
