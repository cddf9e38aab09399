//! Settings of the `rbd` driver (image-api 7.2).

use serde::{Deserialize, Serialize};

use crate::{
    key::is_name,
    remote::{Problem, problems},
};

/// One pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    /// Ceph's configuration; empty: where its library looks. It is read with each connection, as the keyring is.
    pub ceph_conf: String,
    /// Without `client.`; empty: as the library says.
    pub user: String,
    /// Its name.
    pub pool: String,
    /// Another one for the data of new images, which may be erasure-coded; empty: the same.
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
    /// What keeps it from being used. That Ceph is not installed does not: the store is `Unavailable` until it is.
    pub fn problems(&self) -> Vec<Problem> {
        let name = "must be a name";
        problems([
            (!is_name(&self.pool), ("pool", name)),
            (
                !self.data_pool.is_empty() && !is_name(&self.data_pool),
                ("data_pool", name),
            ),
            (
                self.user.starts_with("client."),
                ("user", "is named without \"client.\""),
            ),
        ])
    }
}
