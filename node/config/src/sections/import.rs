//! `[import]`: settings for image import, which brings in data by other means than a direct upload.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use glimpse_host::{
    qemu_img::QemuImg,
    values::{self, strings},
};
use serde::{Deserialize, Serialize};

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

/// The `[import]` section of the configuration: the methods and plugins of image import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ImportConfig {
    /// The enabled import methods.
    pub methods: Vec<String>,
    /// The plugins to run, in order.
    pub plugins: Vec<String>,
    /// The directory for staged data. If empty in the file, it defaults to `staging` under the data directory.
    pub staging_dir: PathBuf,
    /// Maximum total size of staged data, in bytes.
    #[serde(with = "values::size")]
    pub staging_size: u64,
    /// Maximum number of import tasks that run concurrently.
    pub concurrent_jobs: usize,
    /// Maximum number of running and queued import tasks.
    pub max_jobs: usize,
    /// Maximum number of stores that one import writes to concurrently. A copy between stores always writes to one at a
    /// time.
    pub max_parallel_stores: usize,
    /// How often a running task reports its progress.
    #[serde(with = "values::duration")]
    pub progress_interval: Duration,
    /// How long a task may show no activity before another import can take over its image.
    #[serde(with = "values::duration")]
    pub lock_timeout: Duration,
    /// How long a task's record is kept after the task ends.
    #[serde(with = "values::duration")]
    pub task_time_to_live: Duration,
    /// The longest time that an import waits when its source responds with `Retry-After`.
    #[serde(with = "values::duration")]
    pub max_retry_after: Duration,
    /// The `[import.inject]` section of the configuration: the plugin that adds properties to imported images.
    pub inject: InjectConfig,
    /// The `[import.decompression]` section of the configuration: the plugin that decompresses imported data.
    pub decompression: DecompressionConfig,
    /// The `[import.conversion]` section of the configuration: the plugin that converts imported images to another disk
    /// format.
    pub conversion: ConversionConfig,
    /// The `[import.glance_download]` section of the configuration: the method that imports images from another Image
    /// API.
    pub glance_download: GlanceDownloadConfig,
    /// Restricts the URLs that imports may fetch from.
    pub uri_filter: UriFilter,
}

/// `[import.inject]`: settings of the `inject_image_metadata` plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InjectConfig {
    /// The properties to inject, as `name=value`.
    pub properties: Vec<String>,
    /// Nothing is injected if the caller has one of these roles.
    pub ignore_user_roles: Vec<String>,
}

impl Default for InjectConfig {
    fn default() -> Self {
        Self {
            properties: Vec::new(),
            ignore_user_roles: strings(&["admin"]),
        }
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

/// `[import.glance_download]`: settings for importing images from other regions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GlanceDownloadConfig {
    /// Name prefixes of the properties that are copied from the source image.
    pub extra_properties: Vec<String>,
}

impl Default for GlanceDownloadConfig {
    fn default() -> Self {
        Self {
            extra_properties: strings(&["hw_", "trait:", "os_distro", "os_secure_boot", "os_type"]),
        }
    }
}

/// `[import.decompression]`: settings of the `image_decompression` plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DecompressionConfig {
    /// Maximum ratio of decompressed to compressed size, enforced beyond the first 64 MiB. 0 means unlimited.
    pub max_ratio: u64,
    /// Timeout for one decompression.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
}

impl Default for DecompressionConfig {
    fn default() -> Self {
        Self {
            max_ratio: 1100,
            timeout: Duration::from_secs(3600),
        }
    }
}

/// `[import.conversion]`: settings of the `image_conversion` plugin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ConversionConfig {
    /// The target format: `raw`, `qcow2` or `vmdk`.
    pub output_format: String,
    /// The name or path of the `qemu-img` program.
    pub program: String,
    /// CPU time limit for one conversion.
    #[serde(with = "values::duration")]
    pub cpu_time: Duration,
    /// Address space limit for one conversion, in bytes.
    #[serde(with = "values::size")]
    pub memory: u64,
    /// Timeout for one conversion.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
}

impl ConversionConfig {
    /// Returns the `qemu-img` program with these limits and the working directory `folder`.
    pub fn qemu_img<'a>(&'a self, folder: &'a Path) -> QemuImg<'a> {
        QemuImg {
            program: &self.program,
            cpu_time: self.cpu_time,
            memory: self.memory,
            timeout: self.timeout,
            folder,
        }
    }
}

impl Default for ConversionConfig {
    fn default() -> Self {
        Self {
            output_format: "raw".to_owned(),
            program: "qemu-img".to_owned(),
            cpu_time: Duration::from_secs(3600),
            memory: 2 << 30,
            timeout: Duration::from_secs(3 * 3600),
        }
    }
}

impl Default for ImportConfig {
    fn default() -> Self {
        Self {
            methods: strings(&["glance-direct", "web-download", "copy-image"]),
            plugins: Vec::new(),
            staging_dir: PathBuf::new(),
            staging_size: 100 << 30,
            concurrent_jobs: 4,
            max_jobs: 1024,
            max_parallel_stores: 1,
            progress_interval: Duration::from_secs(15),
            lock_timeout: Duration::from_secs(3600),
            task_time_to_live: Duration::from_secs(48 * 3600),
            max_retry_after: Duration::from_secs(300),
            inject: InjectConfig::default(),
            decompression: DecompressionConfig::default(),
            conversion: ConversionConfig::default(),
            glance_download: GlanceDownloadConfig::default(),
            uri_filter: UriFilter::default(),
        }
    }
}

impl ImportConfig {
    /// Returns true if the import method is enabled.
    pub fn offers(&self, method: &str) -> bool {
        self.methods.iter().any(|offered| offered == method)
    }
}
