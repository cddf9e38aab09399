//! Configuration of the `rbd` driver.

use std::ops::RangeInclusive;

use crate::sections::store::{DriverProblem, is_safe_path_segment};

glimpse_base::section! {
    /// The `[stores.rbd]` section of the configuration.
    #[derive(PartialEq, Eq)]
    pub struct Config {
        /// Path of ceph.conf, read with its keyring for each connection. Empty uses Ceph's default paths.
        pub ceph_conf: String => common;
        /// Ceph user, without the "client." prefix. Empty means "admin".
        pub user: String => common;
        /// Ceph pool that holds the images.
        pub pool: String = "images".to_owned() => common;
        /// Pool, possibly erasure-coded, for new images' data. Empty means `pool`.
        pub data_pool: String;
    }
}

impl Config {
    /// Returns the errors in this configuration. Missing Ceph libraries are not one of them: the store is `Unavailable`
    /// until they are installed.
    pub fn problems(&self) -> Vec<DriverProblem> {
        let name = "must be a valid name";
        let mut problems = Vec::new();
        if !is_safe_path_segment(&self.pool) {
            problems.push(("pool", name));
        }
        if !self.data_pool.is_empty() && !is_safe_path_segment(&self.data_pool) {
            problems.push(("data_pool", name));
        }
        if self.user.starts_with("client.") {
            problems.push(("user", "must not include the prefix \"client.\""));
        }
        problems
    }
}

/// Allowed sizes, in bytes, of an image's RADOS objects. The size must also be a power of two.
pub(crate) const OBJECT_SIZES: RangeInclusive<u64> = 4 << 10..=32 << 20;

/// Glance's default RADOS object size, in bytes.
pub(crate) const USUAL_OBJECT: u64 = 8 << 20;
