//! `[[sites]]`: other Image APIs that images are kept at, and `[workers.site_replicator]`, which does that.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use crate::config::{Window, values};

/// One of `[[sites]]`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SiteConfig {
    /// What rules of `[[placement]]` call it, and the registry what was put there.
    pub name: String,
    /// Base URL of its Image API; empty: as its cloud says.
    pub endpoint: String,
    /// A file like `clouds.yaml` with a cloud of its name; none: it asks for no login.
    #[serde(with = "values::optional_path")]
    pub credentials: Option<PathBuf>,
    /// Members of shared images go there too.
    pub members: bool,
    /// The project that owns the copies; empty: that of each image.
    pub owner: String,
    /// Images that it has from elsewhere, with the same id and data, are kept as if they had been put there.
    pub adopt: bool,
    /// Signatures are set after the data, so that it does not verify them.
    pub unchecked_signatures: bool,
    /// Bytes that are sent in a second at most; 0: no bound.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// When work for it may begin.
    pub window: Window,
}

/// `[workers.site_replicator]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteReplicatorConfig {
    /// So often it looks for what has changed here,
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// and so often for what has changed there.
    #[serde(with = "values::duration")]
    pub recheck_interval: Duration,
    /// Images that go to one site at once.
    pub at_once: usize,
    /// Chunks of a site that are remembered, so as not to send them.
    pub known_chunks: usize,
    /// An upload of so many bytes or more goes on where it was cut.
    #[serde(with = "values::size")]
    pub resumable_size: u64,
}

impl Default for SiteReplicatorConfig {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(30),
            recheck_interval: Duration::from_secs(86_400),
            at_once: 4,
            known_chunks: 1 << 20,
            resumable_size: 128 << 20,
        }
    }
}
