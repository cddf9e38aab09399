//! `[[stores]]`: where image data lies.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use glimpse_store::{Secret, layers::Retry, rbd, remote::Settings, s3, swift};
use serde::{Deserialize, Serialize};

use crate::config::values;

/// `[[stores]]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreConfig {
    /// Unique.
    pub name: String,
    /// `file`, `http`, `rbd`, `s3` or `swift`. The last three are those of servers.
    #[serde(rename = "type")]
    pub kind: String,
    /// Shown by `/v2/info/stores`.
    pub description: String,
    /// `file`: the directory. Empty in the file means `images` below the data directory; loading
    /// fills that in.
    pub path: PathBuf,
    /// `file`: several directories, instead of `path`.
    pub directories: Vec<Directory>,
    /// Takes uploads that name no store.
    pub default: bool,
    /// Higher is tried first.
    pub weight: i64,
    /// What of it goes into the pool of the cache.
    pub cache: StoreCache,
    /// `file`, `rbd`: leave holes for runs of zeros.
    pub thin_provisioning: bool,
    /// `file`: a JSON file that says how others mount the directory; `None`: nothing is said of it.
    #[serde(with = "values::optional_path")]
    pub metadata_file: Option<PathBuf>,
    /// `file`: mode of the files; `None`: as the umask says.
    #[serde(with = "values::file_mode")]
    pub file_mode: Option<u32>,
    /// `file`, `rbd`: calls that block, at once at most.
    pub threads: usize,
    /// How long a file system call may take, or a server be silent; `None`: for ever, or as drivers have it.
    #[serde(with = "values::optional_duration")]
    pub timeout: Option<Duration>,
    /// `http`, `s3`, `swift`: take any certificate.
    pub https_insecure: bool,
    /// `http`, `s3`, `swift`: who must have signed the certificates, PEM; `None`: whom the system trusts.
    #[serde(with = "values::optional_path")]
    pub https_ca_certificates_file: Option<PathBuf>,
    /// `s3`, `swift`: the URL of an HTTP proxy, which may hold a password; empty: none.
    pub proxy: Secret,
    /// Servers: how often what found one unavailable is tried again.
    pub retries: u32,
    /// Servers: before the first of these tries at most; doubled for each other one.
    #[serde(with = "values::duration")]
    pub retry_pause: Duration,
    /// Servers: calls at once at most, beside the parts of uploads.
    pub concurrent_calls: usize,
    /// Servers: how often one is asked whether it is there.
    #[serde(with = "values::duration")]
    pub probe_interval: Duration,
    /// Servers: a chunk that takes longer is asked of the image's next copy besides; `None`: never.
    #[serde(with = "values::optional_duration")]
    pub hedge_after: Option<Duration>,
    /// Servers: bytes of a part, a segment, or an object of RADOS; `None`: as is usual for the driver.
    #[serde(with = "values::size_or_off")]
    pub part_size: Option<u64>,
    /// Servers: parts of one upload that are on their way at once at most.
    pub parallel_parts: usize,
    /// `s3`, `swift`: bytes of parts that all uploads together hold beyond one part each.
    #[serde(with = "values::size")]
    pub upload_memory: u64,
    /// `s3`, `swift`: have the server compare each part with its checksum.
    pub checksums: bool,
    /// `[stores.rbd]`
    pub rbd: rbd::Config,
    /// `[stores.s3]`
    pub s3: s3::Config,
    /// `[stores.swift]`
    pub swift: swift::Config,
}

/// `cache`: what of a store goes into the pool. The memory tier gets all of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StoreCache {
    /// What is read again, where the store is on a disk of this node; else all.
    Auto,
    /// All.
    Pool,
    /// Nothing.
    None,
    /// `file`: nothing, and what is read there is not verified either.
    Trust,
}

/// One of several directories of a store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Directory {
    /// Where.
    pub path: PathBuf,
    /// Higher is filled first.
    pub weight: i64,
}

impl StoreConfig {
    /// For the driver of a server, which puts objects for this owner.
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

    /// Its directories with their weights; only a store of files has any.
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
