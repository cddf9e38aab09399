//! `[import]`: settings for image import, which brings in data by other means than a direct upload.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use glimpse_base::{
    concurrency::min_rate::time_allowed_for,
    values::{self, strings},
};
use glimpse_format::qemu_img::QemuImg;

use crate::sections::uri_filter::UriFilter;

/// The supported import methods.
pub(crate) const METHODS: [&str; 4] = [
    "glance-direct",
    "web-download",
    "copy-image",
    GLANCE_DOWNLOAD,
];

/// The import method that requires Keystone tokens.
pub(crate) const GLANCE_DOWNLOAD: &str = "glance-download";

/// The supported import plugins.
pub(crate) const PLUGINS: [&str; 4] = [
    "no_op",
    "inject_image_metadata",
    "image_conversion",
    "image_decompression",
];

glimpse_base::section! {
    /// The `[import]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct ImportConfig {
        /// Enabled methods. Adding "glance-download" requires `auth.mode` "keystone".
        pub methods: Vec<String> = strings(&["glance-direct", "web-download", "copy-image"]) => common;
        /// Plugins to run in order, except for copy-image: `no_op`, `inject_image_metadata`, `image_decompression`,
        /// `image_conversion`.
        pub plugins: Vec<String> => common;
        /// This node's own directory for staged data. Empty means `staging` in `node.data_dir`.
        pub staging_dir: PathBuf => common;
        /// Maximum staged data (413). A project with several staged images gets three quarters. Empty means 100GiB, or
        /// more if the disk has room to spare. See docs/reference/sizing.md.
        pub staging_size: Option<u64>, with "values::optional_size" => common, min_size_if_set(1 << 20);
        /// Maximum running imports. Others wait.
        pub concurrent_jobs: usize = 4 => min(1);
        /// Maximum running and queued imports (503). One project gets half of what the others leave.
        pub max_jobs: usize = 1024 => min(1);
        /// Stores that one import writes to concurrently. Copies between stores use one.
        pub max_parallel_stores: usize = 1 => min(1);
        /// How often a running import reports its progress.
        pub progress_interval: Duration = Duration::from_secs(15), with "values::duration";
        /// Inactivity after which another import can take over the image; doubled if the import never started.
        pub lock_timeout: Duration = Duration::from_secs(3600), with "values::duration";
        /// How long a finished import's task is kept.
        pub task_time_to_live: Duration = Duration::from_secs(48 * 3600), with "values::duration";
        /// Cap on an import's wait for the Retry-After of a 429 or 503.
        pub max_retry_after: Duration = Duration::from_secs(300), with "values::duration";
        /// The `inject_image_metadata` plugin.
        pub inject: InjectConfig => table;
        /// The `image_decompression` plugin, required for disks in gzip, xz, zstd, bzip2, or alone in zip or tar. The
        /// result counts against `limits.image_size_cap` and `import.staging_size`.
        pub decompression: DecompressionConfig => table;
        /// The `image_conversion` plugin.
        pub conversion: ConversionConfig => table;
        /// Imports from another region, with the caller's token and catalog. The URL and port must pass
        /// `[import.uri_filter]`.
        pub glance_download: GlanceDownloadConfig => table;
        /// URLs that imports, locations and http stores may fetch. A non-empty allow list overrides its deny list.
        /// A host that is loopback or link-local, or that tenants use on one of this machine's networks, must be in
        /// `internal_hosts` or `allowed_hosts`.
        pub uri_filter: UriFilter => table;
    }
}

glimpse_base::section! {
    /// The `[import.inject]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct InjectConfig {
        /// Properties to add, as "name=value".
        pub properties: Vec<String>;
        /// Roles whose imports get no properties.
        pub ignore_user_roles: Vec<String> = strings(&["admin"]);
    }
}

impl InjectConfig {
    /// Returns the properties as name-value pairs, skipping reserved names that start with `os_glance`.
    pub fn pairs(&self) -> impl Iterator<Item = (String, String)> {
        self.properties
            .iter()
            .filter_map(|pair| pair.split_once('='))
            .filter(|(name, _)| !name.starts_with("os_glance"))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
    }
}

glimpse_base::section! {
    /// The `[import.glance_download]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct GlanceDownloadConfig {
        /// Name prefixes of the properties to copy. Formats are always copied.
        pub extra_properties: Vec<String> = strings(&["hw_", "trait:", "os_distro", "os_secure_boot", "os_type"]);
    }
}

glimpse_base::section! {
    /// The `[import.decompression]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct DecompressionConfig {
        /// Maximum compression ratio beyond the first 64MiB, also for Content-Encoding as it arrives. Nearly empty
        /// disks in xz, zstd or bzip2 can exceed the default. 0 means unlimited.
        pub max_ratio: u64 = 1100;
        /// Timeout for one decompression. Empty means 1h, plus 1s for each 4MiB of the compressed file.
        pub timeout: Option<Duration>, with "values::optional_duration";
    }
}

impl DecompressionConfig {
    /// Returns the timeout for a compressed file of `size` bytes.
    pub fn timeout_for(&self, size: u64) -> Duration {
        self.timeout
            .unwrap_or(Duration::from_hours(1) + time_allowed_for(size))
    }
}

glimpse_base::section! {
    /// The `[import.conversion]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct ConversionConfig {
        /// Target format: "raw", "qcow2" or "vmdk".
        pub output_format: String = "raw".to_owned();
        /// Name or path of the qemu-img program.
        pub program: String = "qemu-img".to_owned();
        /// CPU time limit for one conversion. Empty means 1h, plus 1s for each 4MiB of the source file.
        pub cpu_time: Option<Duration>, with "values::optional_duration";
        /// Address space limit for one conversion.
        pub memory: u64 = 2 << 30, with "values::size";
        /// Time after which a conversion is killed. Empty means 3h, plus 1s for each 4MiB of the source file.
        pub timeout: Option<Duration>, with "values::optional_duration";
    }
}

impl ConversionConfig {
    /// Returns the `qemu-img` program with the working directory `folder`, and the limits for a source file of `size`
    /// bytes. They do not follow the virtual size, which a small file can claim.
    pub fn qemu_img<'a>(&'a self, folder: &'a Path, size: u64) -> QemuImg<'a> {
        let extra = time_allowed_for(size);
        QemuImg {
            program: &self.program,
            cpu_time: self.cpu_time.unwrap_or(Duration::from_hours(1) + extra),
            memory: self.memory,
            timeout: self.timeout.unwrap_or(Duration::from_hours(3) + extra),
            folder,
        }
    }
}

impl ImportConfig {
    /// Returns true if the import method is enabled.
    pub fn offers(&self, method: &str) -> bool {
        self.methods.iter().any(|offered| offered == method)
    }
}
