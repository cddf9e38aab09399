//! Configuration of the `file` driver, and its defaults.

use std::{path::PathBuf, time::Duration};

use super::Owner;

/// Settings of the `file` driver.
#[derive(Debug, Clone)]
pub struct Config {
    /// The directory that holds the objects.
    pub path: PathBuf,
    /// The store and cluster that the directory's `.glimpse-store` file must name whenever the store is used. With
    /// `None`, ownership is not checked and a missing directory is created.
    pub owner: Option<Owner>,
    /// Earlier paths, or other spellings, of the directory. Locations under them also refer to this store's objects,
    /// which are looked up under `path`.
    pub earlier_roots: Vec<PathBuf>,
    /// Whether to store all-zero blocks of 64 KiB as holes.
    pub thin_provisioning: bool,
    /// Permission bits for new files, such as 0o640. With `None`, the process's umask decides.
    pub file_mode: Option<u32>,
    /// Bytes that uploads must leave free on the file system. An upload that would use them fails with `KeptFree`.
    pub keep_free: u64,
    /// Maximum number of concurrent file system calls.
    pub threads: usize,
    /// Timeout for a file system call, including its wait for a thread. Exceeding it fails the request with 503. `None`
    /// means no timeout.
    pub timeout: Option<Duration>,
}

impl Config {
    /// Returns the default configuration for a directory.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            owner: None,
            earlier_roots: Vec::new(),
            thin_provisioning: false,
            file_mode: None,
            keep_free: 0,
            threads: 10,
            timeout: None,
        }
    }
}
