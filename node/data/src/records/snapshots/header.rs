//! The JSON line with which a backup file begins. The snapshot of the registry follows it.

use std::io::{self, BufRead, Read};

use glimpse_base::data_dir::StoreRoots;
use serde::{Deserialize, Serialize};

/// The format version of the header line.
const VERSION: u32 = 1;
/// The maximum length of the header line, in bytes.
const MAX_HEADER_BYTES: u64 = 1 << 20;

/// The header line of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The format version of the header.
    pub glimpse_backup: u32,
    /// The ID of the cluster that was backed up.
    pub cluster_id: String,
    /// The `node.name` of the node that wrote the backup.
    pub node: String,
    /// The Glimpse version that wrote the backup.
    pub program: String,
    /// When the backup was taken, in seconds since the Unix epoch.
    pub taken_at: u64,
    /// The directories that the node's stores use or have used.
    pub stores: StoreRoots,
}

impl Head {
    /// Creates the header of a backup that this version writes. `taken_at` is in seconds since the Unix epoch.
    pub fn new(cluster_id: &str, node: &str, taken_at: u64, stores: StoreRoots) -> Self {
        Self {
            glimpse_backup: VERSION,
            cluster_id: cluster_id.to_owned(),
            node: node.to_owned(),
            program: env!("CARGO_PKG_VERSION").to_owned(),
            taken_at,
            stores,
        }
    }

    /// Encodes the header, including the line's end.
    pub fn to_line(&self) -> io::Result<Vec<u8>> {
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        Ok(line)
    }

    /// Returns true if `start`, the first bytes of a file, is the header of a backup that a later version wrote.
    pub(super) fn is_of_later_version(start: &[u8]) -> bool {
        let line = start
            .split(|byte| *byte == b'\n')
            .next()
            .unwrap_or_default();
        serde_json::from_slice::<serde_json::Value>(line)
            .is_ok_and(|head| head["glimpse_backup"].as_u64() > Some(u64::from(VERSION)))
    }

    /// Reads the first line of a backup. Returns `None` if it is not a header of a supported version.
    pub fn read(from: &mut impl BufRead) -> io::Result<Option<Self>> {
        let mut line = Vec::new();
        Read::take(from, MAX_HEADER_BYTES).read_until(b'\n', &mut line)?;
        let head: Option<Self> = serde_json::from_slice(&line).ok();
        Ok(head.filter(|head| head.glimpse_backup == VERSION))
    }
}
