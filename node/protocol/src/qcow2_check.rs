//! The response to `GET .../glimpse/v1/qcow2`, which says whether a qcow2 image can be converted to a raw disk.
//!
//! Nova refuses an image with a damaged compressed cluster, because it converts the whole image before the boot. The
//! manifest cannot show such damage if the file was uploaded with it. A node therefore decompresses the image once, on
//! behalf of all hosts that boot it lazily.

use serde::{Deserialize, Serialize};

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
