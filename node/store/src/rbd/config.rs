//! Configuration of the `rbd` driver.

use serde::{Deserialize, Serialize};

use crate::{
    key::is_name,
    remote::{Problem, problems},
};

/// The Ceph pool that a store uses, and how to connect to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Path of Ceph's configuration file. If empty, the library searches its default locations. The file and the
    /// keyring are read again for each connection.
    pub ceph_conf: String,
    /// The Ceph user, without the `client.` prefix. If empty, the library's default is used.
    pub user: String,
    /// The name of the pool.
    pub pool: String,
    /// A separate pool, possibly erasure-coded, for the data of new images. If empty, `pool` is used.
    pub data_pool: String,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            ceph_conf: String::new(),
            user: String::new(),
            pool: "images".to_owned(),
            data_pool: String::new(),
        }
    }
}

impl Config {
    /// Returns the errors in this configuration. Missing Ceph libraries are not one of them: the store is `Unavailable`
    /// until they are installed.
    pub fn problems(&self) -> Vec<Problem> {
        let name = "must be a valid name";
        problems([
            (!is_name(&self.pool), ("pool", name)),
            (
                !self.data_pool.is_empty() && !is_name(&self.data_pool),
                ("data_pool", name),
            ),
            (
                self.user.starts_with("client."),
                ("user", "must not include the prefix \"client.\""),
            ),
        ])
    }
}
