//! The `FORMAT` file, which holds the IDs of the cluster and the node, and the versions of all on-disk formats.

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, Serialize};

use super::{
    checksum,
    error::{DataDirError, damaged_file_error, path_error},
    files::{parse_toml, read_optional_text_file},
};

/// The version of the directory layout that this build reads and writes.
pub const FORMAT_VERSION: u32 = 1;

/// The content of `FORMAT`, which identifies the cluster and node that own a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The version of the directory layout.
    pub version: u32,
    /// The cluster's UUID, which is the same on all of its nodes.
    pub cluster_id: String,
    /// Whether `cluster_id` is provisional: derived from `cluster.bootstrap` until the first members agree on an ID.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_founding: bool,
    /// This node's Raft ID. It is random, non-zero, and never reused once the directory is gone.
    pub raft_id: u64,
    /// When the directory was created, in seconds since the Unix epoch.
    pub created_at: u64,
    /// The versions of all on-disk formats in the directory.
    pub formats: Formats,
}

/// Format versions, by format name.
pub type Formats = BTreeMap<String, u32>;

/// Returns the format versions that this build reads and writes.
pub(super) fn supported_format_versions() -> Formats {
    [
        ("log", crate::formats::LOG_FORMAT),
        ("commands", crate::formats::COMMAND_FORMAT.into()),
        ("tables", crate::formats::TABLE_FORMAT),
        ("records", crate::formats::RECORD_FORMAT.into()),
        ("pool", crate::formats::POOL_FORMAT),
        ("manifests", crate::formats::MANIFEST_FORMAT.into()),
    ]
    .map(|(name, version)| (name.to_owned(), version))
    .into()
}

/// The cluster and node IDs to give a new data directory.
#[derive(Debug, Clone)]
pub struct InitialIdentity {
    /// The cluster's ID.
    pub cluster_id: String,
    /// The node's Raft ID.
    pub raft_id: u64,
    /// Whether `cluster_id` is provisional, because the first members have not agreed on an ID yet.
    pub is_founding: bool,
}

impl InitialIdentity {
    /// Creates the IDs for a new node in the given cluster.
    pub fn in_cluster(cluster_id: String) -> Self {
        Self {
            cluster_id,
            raft_id: new_raft_id(),
            is_founding: false,
        }
    }

    /// Creates the IDs for the first node of a new cluster.
    pub fn of_new_cluster() -> Self {
        Self::in_cluster(uuid::Uuid::new_v4().to_string())
    }
}

/// Generates a random non-zero Raft ID below 2^53, so that JSON parsers that use doubles preserve it.
pub fn new_raft_id() -> u64 {
    rand::random_range(1..1 << 53)
}

/// Reads and validates `FORMAT`. Returns `None` if the file is missing.
pub(super) fn read_data_dir_identity(root: &Path) -> Result<Option<Identity>, DataDirError> {
    /// The fields that `FORMAT` has in every version.
    #[derive(Deserialize)]
    struct Versions {
        version: u32,
        #[serde(default)]
        formats: Formats,
    }
    let path = root.join("FORMAT");
    let Some(text) = read_optional_text_file(&path)? else {
        return Ok(None);
    };
    // Check the versions first, because other versions may structure the rest differently.
    let found: Versions = parse_toml(&path, &text)?;
    let log = root.join("registry/log");
    let in_log = crate::log_header::stored_format(&log).map_err(path_error(&log))?;
    let unknown = describe_unsupported_format_versions(found.version, found.formats, in_log);
    if !unknown.is_empty() {
        return Err(DataDirError::Format {
            dir: root.to_owned(),
            unknown,
        });
    }
    let identity: Identity = parse_toml(&path, &text)?;
    if identity.raft_id == 0 {
        return Err(damaged_file_error(&path, "raft_id is 0"));
    }
    for name in supported_format_versions().keys() {
        if !identity.formats.contains_key(name) {
            return Err(damaged_file_error(
                &path,
                format!("the version of {name} is missing"),
            ));
        }
    }
    checksum::verify_checksum_line(&path, &text)?;
    Ok(Some(identity))
}

/// Describes each format version that this build does not support. `in_log` is the version found in the log files
/// themselves.
fn describe_unsupported_format_versions(
    layout: u32,
    found: Formats,
    in_log: Option<u32>,
) -> Vec<String> {
    let mut known = supported_format_versions();
    known.insert("layout".to_owned(), FORMAT_VERSION);
    let in_log = in_log.map(|version| ("log".to_owned(), version));
    found
        .into_iter()
        .chain([("layout".to_owned(), layout)])
        .chain(in_log)
        .filter_map(|(name, version)| match known.get(&name) {
            Some(known) if *known == version => None,
            Some(known) => Some(format!(
                "format version {version} of {name} (this build supports {known})"
            )),
            None => Some(format!(
                "format version {version} of {name} (this build does not know that format)"
            )),
        })
        .collect()
}
