//! `[[sites]]`, the other Image APIs that images are replicated to, and `[workers.site_replicator]`, the worker that
//! replicates them.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use serde::{Deserialize, Serialize};

use crate::{
    Window,
    cloud::{self, Cloud},
};

/// Another site that images are replicated to (a `[[sites]]` entry of the configuration).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SiteConfig {
    /// The site's name. `[[placement]]` rules refer to it, and the registry records the replicated images under it.
    pub name: String,
    /// The base URL of the site's Image API. If empty, it comes from the site's cloud settings.
    pub endpoint: String,
    /// A file in `clouds.yaml` format with a cloud named after the site. `None` if the site needs no login.
    #[serde(with = "values::optional_path")]
    pub credentials: Option<PathBuf>,
    /// Also replicate the members of shared images.
    pub members: bool,
    /// The project that owns the copies. If empty, each copy has the same owner as its original.
    pub owner: String,
    /// Treat images that the site already has, with the same ID and data, as if they had been replicated there.
    pub adopt: bool,
    /// Set the signature properties after uploading the data, so that the site does not verify them.
    pub unchecked_signatures: bool,
    /// Rate limit for sending to the site, in bytes per second. 0 means unlimited.
    #[serde(with = "values::size")]
    pub rate: u64,
    /// When replication to the site may start.
    pub window: Window,
}

/// The `[workers.site_replicator]` section of the configuration: the worker that replicates images to other sites.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteReplicatorConfig {
    /// How often the worker checks for local changes.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// How often the worker checks for changes at each site.
    #[serde(with = "values::duration")]
    pub recheck_interval: Duration,
    /// Maximum number of images that are sent to one site concurrently.
    #[serde(rename = "concurrency", alias = "at_once")]
    pub at_once: usize,
    /// Maximum number of chunks that the worker remembers a site to have, so that it does not send them again.
    pub known_chunks: usize,
    /// Minimum size in bytes at which a resumable upload is used.
    #[serde(with = "values::size")]
    pub resumable_size: u64,
    /// Send a rebuilt image as block deltas against an older image that the site has.
    pub delta: bool,
}

impl Default for SiteReplicatorConfig {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(30),
            recheck_interval: Duration::from_secs(86_400),
            at_once: 4,
            known_chunks: 1 << 20,
            resumable_size: 128 << 20,
            delta: true,
        }
    }
}

/// Loads a site's login settings. The file is read on every call, so that secrets can be rotated.
pub fn load_site_cloud(site: &SiteConfig) -> Result<Cloud, String> {
    cloud::in_file(site.credentials.as_deref(), &site.name)
}
