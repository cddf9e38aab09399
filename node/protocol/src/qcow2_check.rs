//! The response to `GET .../glimpse/v1/qcow2`, which says whether a qcow2 image can be converted to a raw disk.
//!
//! Nova refuses an image with a damaged compressed cluster, because it converts the whole image before the boot. The
//! manifest cannot show such damage if the file was uploaded with it. A node therefore decompresses the image once, on
//! behalf of all hosts that boot it lazily. It also reads all tables once, so that a host needs only those that its
//! guests use.

use serde::{Deserialize, Serialize};

use crate::chunk_runs::ChunkRuns;

/// In the query of a request for which no boot waits. The node then checks the image at the lowest priority.
pub const IN_BACKGROUND: &str = "wait=false";

/// In the query of a request that wants more than the state. An edge of release 0.3.0 takes no response above 1 KiB.
pub const WITH_DISK: &str = "disk=true";

/// The size that no response exceeds.
pub const MAX_REPORT_BYTES: usize = 256 << 10;

/// The body of the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Qcow2Report {
    /// Whether the image can be converted.
    #[serde(flatten)]
    pub check: Qcow2Check,
    /// What the tables say, once all of them have been found valid. A node of release 0.3.0 never sends it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskSummary>,
    /// The digest of the manifest of the data that `disk` describes, in hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<String>,
}

/// What the tables of a qcow2 image say about its raw disk. Sizes are in bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskSummary {
    /// The size of the disk.
    pub size: u64,
    /// How much of the disk is in allocated clusters.
    pub allocated: u64,
    /// How much of the disk is in compressed clusters.
    pub compressed: u64,
    /// The raw chunks that may have data. Those whose clusters are only preallocated do not count.
    pub data_chunks: ChunkRuns,
    /// The number of L2 tables.
    pub tables: u64,
    /// The size of the L1 table and all L2 tables.
    pub table_bytes: u64,
}

/// The state of the check of one image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum Qcow2Check {
    /// The node is still reading the image.
    Running,
    /// All tables are valid, and all clusters can be decompressed.
    Passed,
    /// The image is damaged, or has a feature that the reader lacks.
    Failed {
        /// What is wrong.
        reason: String,
    },
}
