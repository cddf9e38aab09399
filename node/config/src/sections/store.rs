//! `[[stores]]`: where image data is stored.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use glimpse_base::{Secret, values};
use serde::{Deserialize, Serialize};

use super::{rbd, s3, swift};

glimpse_base::section! {
    /// One `[[stores]]` entry of the configuration.
    pub struct StoreConfig {
        /// Unique name of letters, digits, `-`, `_` and `.`.
        pub name: String = "local".to_owned() => common;
        /// "file", "rbd", "s3", "swift", or "http", which only reads locations on external servers.
        pub kind: String = "file".to_owned(), key "type" => common;
        /// Description that /v2/info/stores shows.
        pub description: String;
        /// file: the directory, created only at the first start. Empty means `images` in `node.data_dir`. One that
        /// already has files, or replaces a lost one, needs an empty file `.glimpse-store`.
        pub path: PathBuf => common;
        /// file: instead of `path`, `[{ path = "/disk1/images", weight = 0 }, ...]`. Each image goes to one with room,
        /// by highest weight, then most free space. One added later needs an empty file `.glimpse-store`.
        pub directories: Vec<Directory>;
        /// Receive uploads that name no store. Exactly one must: a single store, or the one that sets this.
        pub default: bool = false => common;
        /// Read priority. The highest is tried first.
        pub weight: i64 = 0;
        /// What the disk tier keeps; other data uses the memory tier. "auto": everything, but local files only if
        /// reread, above `cache.large_image_size`, or when memory is full. Downloads send such large files in place
        /// instead, if they are on the cache's file system. "pool": everything, for disks slower than the cache's.
        /// "none": nothing, leaving only `cache.overflow_memory` while all memory is being sent. "trust": nothing, and
        /// files are sent unverified, for file systems that verify data.
        pub cache: StoreCache = StoreCache::Auto;
        /// file, rbd: leave holes for runs of zeros.
        pub thin_provisioning: bool = true => common;
        /// file: JSON file with the share's `id` and `mountpoint`, or a list of them. Locations include it, so that
        /// Nova can read from its own mount.
        pub metadata_file: Option<PathBuf>, with "values::optional_path";
        /// file: octal mode of new files, such as "0640". Empty uses the umask.
        pub file_mode: Option<u32>, with "values::file_mode";
        /// file, rbd: maximum concurrent blocking calls. Unless set, it grows with the cores, up to 80.
        pub threads: usize = super::default_for_cores(10) => min(1);
        /// file: timeout per system call (503); empty means none. Remote: maximum server silence; empty means 30s.
        pub timeout: Option<Duration>, with "values::optional_duration";
        /// http, s3, swift: skip certificate verification, with a warning at startup.
        pub https_insecure: bool = false;
        /// http, s3, swift: trusted CAs (PEM file). Empty uses the system's.
        pub https_ca_certificates_file: Option<PathBuf>, with "values::optional_path";
        /// s3, swift: proxy for all requests and logins, as `http://[user:password@]host:port`. Only a node on
        /// Glance's files reads the proxy variables.
        pub proxy: Secret;
        /// Remote: retries while the server is unavailable, doubled for s3 and swift uploads on 429, 498 or 503. Reads
        /// resume where they stopped. http: once a read has started, `outbound.resumes` applies instead.
        pub retries: u32 = 3;
        /// Remote: maximum delay before the first retry, then doubling.
        pub retry_delay: Duration = Duration::from_millis(200), with "values::duration";
        /// Remote: maximum concurrent calls, each with a connection, excluding upload parts. Slow clients may hold 16
        /// on s3 and swift.
        pub concurrent_calls: usize = 64 => min(1);
        /// Remote: time between health checks; at most 10s while the server is down and therefore tried last.
        pub probe_interval: Duration = Duration::from_secs(10), with "values::duration";
        /// Time after which a chunk is also requested from the next copy; file: time without data. Empty disables it.
        pub hedge_after: Option<Duration> = Some(Duration::from_secs(2)), with "values::optional_duration";
        /// s3, swift: upload part size, raised to fit 10,000 parts; 0 means 16MiB. rbd: object size, a power of two; 0
        /// means 8MiB.
        pub part_size: Option<u64>, with "values::size_or_off";
        /// Remote: maximum parts in flight per upload. An rbd part is 4MiB.
        pub parallel_parts: usize = 8 => min(1);
        /// s3, swift: shared memory for parts, beyond one per upload. When it is full, uploads send parts singly.
        pub upload_memory: u64 = 256 << 20, with "values::size";
        /// s3, swift: verify the SHA-256 or MD5 of each uploaded part.
        pub checksums: bool = true;
        /// Issue temporary URLs for this store's images to callers whom `generate_image_temp_url` allows.
        pub temp_url_enabled: bool = false;
        /// How long such a URL is valid, from 1s to 5m.
        pub temp_url_expiry: Duration = Duration::from_secs(60), with "values::duration";
        /// A Ceph RBD store.
        pub rbd: rbd::Config => table;
        /// An S3 store.
        pub s3: s3::Config => table;
        /// A Swift store.
        pub swift: swift::Config => table;
    }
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
    /// Returns how long a remote store's server may be silent.
    pub fn remote_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(30))
    }

    /// Returns `part_size`, or the default for the store's type.
    pub fn part_bytes(&self) -> u64 {
        match self.part_size {
            Some(bytes) => bytes,
            None if self.kind == "rbd" => rbd::USUAL_OBJECT,
            None => 16 << 20,
        }
    }

    /// Returns the store's directories with their weights. Only `file` stores have any.
    pub fn weighted_directories(&self) -> impl Iterator<Item = (&Path, i64)> {
        let is_file = self.kind == "file";
        let only = (is_file && self.directories.is_empty()).then_some((&*self.path, 0));
        let several = if is_file { &self.directories[..] } else { &[] };
        only.into_iter().chain(
            several
                .iter()
                .map(|directory| (&*directory.path, directory.weight)),
        )
    }
}

/// A key of a driver's configuration, and what is wrong with it.
pub type DriverProblem = (&'static str, &'static str);

/// Returns true if `name` identifies a single item on a server and cannot be interpreted as a path or a command
/// (OSSA-2014-012).
// Every download calls this, and this crate is optimized for size.
#[inline]
pub fn is_safe_path_segment(name: &str) -> bool {
    let is_forbidden =
        |c: char| c.is_control() || matches!(c, '/' | '\\' | '@' | ';' | '`' | '?' | '#');
    !matches!(name, "" | "." | "..") && name.len() <= 255 && !name.contains(is_forbidden)
}

/// Returns true if `text` is an HTTP(S) URL without user info, query or fragment, which could contain secrets.
pub(crate) fn is_valid_endpoint_url(text: &str) -> bool {
    (text.starts_with("http://") || text.starts_with("https://"))
        && !text.contains(['@', '?', '#', ' '])
        && reqwest::Url::parse(text).is_ok()
}
