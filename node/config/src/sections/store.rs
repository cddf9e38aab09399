//! `[[stores]]`: where image data is stored.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use glimpse_host::values;
use glimpse_store::{Secret, layers::Retry, rbd, remote::Settings, s3, swift};
use serde::{Deserialize, Serialize};

/// The `[[stores]]` sections of the configuration: the backends that hold image data.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreConfig {
    /// The store's unique name.
    pub name: String,
    /// The store type: `file`, `http`, `rbd`, `s3` or `swift`. The last three are called remote stores.
    #[serde(rename = "type")]
    pub kind: String,
    /// Shown by `/v2/info/stores`.
    pub description: String,
    /// `file`: the store's directory. If empty in the file, it defaults to `images` under the data directory.
    pub path: PathBuf,
    /// `file`: several directories, instead of `path`.
    pub directories: Vec<Directory>,
    /// Whether this store receives uploads that do not name a store.
    pub default: bool,
    /// The store's priority. Stores with a higher weight are tried first.
    pub weight: i64,
    /// Which of the store's data goes into the disk cache.
    pub cache: StoreCache,
    /// `file`, `rbd`: leave holes for runs of zeros.
    pub thin_provisioning: bool,
    /// `file`: a JSON file that describes how other hosts mount the directory. With `None`, locations carry no mount
    /// information.
    #[serde(with = "values::optional_path")]
    pub metadata_file: Option<PathBuf>,
    /// `file`: the mode of new files. With `None`, the umask applies.
    #[serde(with = "values::file_mode")]
    pub file_mode: Option<u32>,
    /// `file`, `rbd`: maximum number of concurrent blocking calls.
    pub threads: usize,
    /// Timeout for a file system call, or for a server that sends nothing. `None` means no timeout for a `file` store,
    /// and the driver's default for the others.
    #[serde(with = "values::optional_duration")]
    pub timeout: Option<Duration>,
    /// `http`, `s3`, `swift`: skip verification of TLS certificates.
    pub https_insecure: bool,
    /// `http`, `s3`, `swift`: PEM file of the trusted CAs. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub https_ca_certificates_file: Option<PathBuf>,
    /// `s3`, `swift`: the URL of an HTTP proxy, or empty for none. It may contain a password.
    pub proxy: Secret,
    /// Remote stores: number of retries when the server is unavailable.
    pub retries: u32,
    /// Remote stores: maximum delay before the first retry. It doubles for each further retry.
    #[serde(with = "values::duration")]
    #[serde(rename = "retry_delay", alias = "retry_pause")]
    pub retry_pause: Duration,
    /// Remote stores: maximum number of concurrent calls, not counting upload parts.
    pub concurrent_calls: usize,
    /// Remote stores: how often the server is health-checked.
    #[serde(with = "values::duration")]
    pub probe_interval: Duration,
    /// Remote stores: if reading a chunk takes longer than this, the node also requests it from the image's next
    /// location. `None` disables these hedged reads.
    #[serde(with = "values::optional_duration")]
    pub hedge_after: Option<Duration>,
    /// Remote stores: size of an upload part, a segment or a RADOS object, in bytes. `None` uses the driver's default.
    #[serde(with = "values::size_or_off")]
    pub part_size: Option<u64>,
    /// Remote stores: maximum number of parts in flight per upload.
    pub parallel_parts: usize,
    /// `s3`, `swift`: bytes of part buffers shared by all uploads, beyond the one part that each upload holds.
    #[serde(with = "values::size")]
    pub upload_memory: u64,
    /// `s3`, `swift`: make the server verify each part against its checksum.
    pub checksums: bool,
    /// The `[stores.rbd]` section of the configuration: the settings of a Ceph RBD store.
    pub rbd: rbd::Config,
    /// The `[stores.s3]` section of the configuration: the settings of an S3 store.
    pub s3: s3::Config,
    /// The `[stores.swift]` section of the configuration: the settings of a Swift store.
    pub swift: swift::Config,
}

/// `[[stores]] cache`: which of a store's data goes into the disk cache. The memory tier receives all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreCache {
    /// For a store on this node's disks, cache only data that is read again. For other stores, cache everything.
    Auto,
    /// Cache everything on disk.
    Pool,
    /// Cache nothing on disk.
    None,
    /// `file` only: cache nothing on disk, and serve the store's data without verifying it.
    Trust,
}

/// One directory of a file store that has several.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Directory {
    /// The path of the directory.
    pub path: PathBuf,
    /// The directory's priority. Directories with a higher weight are filled first.
    pub weight: i64,
}

impl StoreConfig {
    /// Builds the settings for a remote store's driver. The driver marks each object that it uploads with `owner`.
    pub fn settings(&self, owner: &str) -> Settings {
        let usual = Settings::default();
        let usual_part = match self.kind.as_str() {
            "rbd" => rbd::USUAL_OBJECT,
            _ => usual.part_size,
        };
        Settings {
            owner: owner.to_owned(),
            timeout: self.timeout.unwrap_or(usual.timeout),
            retry: Retry {
                retries: self.retries,
                pause: self.retry_pause,
            },
            part_size: self.part_size.unwrap_or(usual_part),
            parallel_parts: self.parallel_parts,
            upload_memory: self.upload_memory,
            checksums: self.checksums,
            insecure: self.https_insecure,
            ca_file: self.https_ca_certificates_file.clone(),
            proxy: self.proxy.clone(),
            threads: self.threads,
            thin_provisioning: self.thin_provisioning,
        }
    }

    /// Returns the store's directories with their weights. Only `file` stores have any.
    pub fn places(&self) -> impl Iterator<Item = (&Path, i64)> {
        let only = self.directories.is_empty().then_some((&*self.path, 0));
        let several = self.directories.iter();
        only.into_iter()
            .chain(several.map(|directory| (&*directory.path, directory.weight)))
            .filter(|_| self.kind == "file")
    }
}

impl Default for StoreConfig {
    fn default() -> Self {
        let usual = Settings::default();
        Self {
            name: "local".to_owned(),
            kind: "file".to_owned(),
            description: String::new(),
            path: PathBuf::new(),
            directories: Vec::new(),
            default: false,
            weight: 0,
            cache: StoreCache::Auto,
            thin_provisioning: false,
            metadata_file: None,
            file_mode: None,
            threads: 10,
            timeout: None,
            https_insecure: false,
            https_ca_certificates_file: None,
            proxy: Secret::default(),
            retries: usual.retry.retries,
            retry_pause: usual.retry.pause,
            concurrent_calls: 64,
            probe_interval: Duration::from_secs(10),
            hedge_after: Some(Duration::from_secs(2)),
            part_size: None,
            parallel_parts: usual.parallel_parts,
            upload_memory: usual.upload_memory,
            checksums: usual.checksums,
            rbd: rbd::Config::default(),
            s3: s3::Config::default(),
            swift: swift::Config::default(),
        }
    }
}
