//! `[[sites]]`, the other Image APIs that images are replicated to, and `[workers.site_replicator]`, the worker that
//! replicates them.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;
use glimpse_keystone::cloud::{self, Cloud};

use crate::Window;

glimpse_base::section! {
    /// One `[[sites]]` entry of the configuration.
    #[serde(deny_unknown_fields)]
    pub struct SiteConfig {
        /// Name under which replicated images are recorded. Never reuse it for another site.
        pub name: String => common, example("paris");
        /// URL of the site's Image API. Empty takes it from `credentials`.
        pub endpoint: String => common, example("https://images.paris.example.org");
        /// File in clouds.yaml format with a cloud named after the site. Empty means no login.
        pub credentials: Option<PathBuf>, with "values::optional_path" => common;
        /// Also replicate the members of shared images.
        pub members: bool = false;
        /// ID or name of the site's project that owns the copies. Empty keeps the original owner.
        pub owner: String;
        /// Treat the site's images with the same ID and data as replicated.
        pub adopt: bool = false;
        /// Set signature properties after the upload, so that the site skips verification.
        pub unchecked_signatures: bool = false;
        /// Maximum bytes per second to the site. 0 means unlimited.
        pub rate: u64 = 0, with "values::size";
        /// When replication to the site may start (cron, UTC). Empty means always.
        pub window: Window;
    }
}

glimpse_base::section! {
    /// The `[workers.site_replicator]` section of the configuration.
    pub struct SiteReplicatorConfig {
        /// How often the worker checks for local changes and retries failures.
        pub interval: Duration = Duration::from_secs(30), with "values::duration";
        /// How often, besides at startup, replicated images are checked at their site.
        pub recheck_interval: Duration = Duration::from_secs(86_400), with "values::duration";
        /// Maximum concurrent images per site.
        pub concurrency: usize = 4 => min(1);
        /// Chunks remembered per site to avoid resending, about 100 bytes each.
        pub known_chunks: usize = 1 << 20;
        /// Minimum image size for resumable uploads to a Glimpse site, which may then write the data twice.
        pub resumable_size: u64 = 128 << 20, with "values::size";
        /// Send rebuilt images as block deltas against ones that the site has.
        pub delta: bool = true;
    }
}

/// Loads a site's login settings. The file is read on every call, so that secrets can be rotated.
pub fn load_site_cloud(site: &SiteConfig) -> Result<Cloud, String> {
    cloud::load_cloud_from_file(site.credentials.as_deref(), &site.name)
        .map_err(|cause| cause.to_string())
}
