//! A Ceph pool for one test, with helpers that inspect and change it through Ceph's command-line tools.

use std::sync::Arc;

use glimpse_config::sections::rbd::Config;
use glimpse_store::{Store, rbd::RbdStore, remote::Settings};
use serde_json::Value;
use tokio::{
    process::Command,
    sync::{RwLockReadGuard, RwLockWriteGuard},
};

use crate::{MIB, SERVERS, env, run_command, settings, unique_name, with_node_layers};

/// Bytes that the driver writes per call.
pub(crate) const PIECE: usize = 4 * MIB;

/// A temporary pool, removed when dropped. Tests adjust the fields and then open a store.
pub(crate) struct Pool {
    pub(crate) name: String,
    pub(crate) config: Config,
    pub(crate) settings: Settings,
    running: Option<RwLockReadGuard<'static, ()>>,
}

/// Builds a shell command that runs `ceph`, `rbd` or `rados` as the administrator.
fn command(line: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-ec", line])
        .env("CEPH_CONF", env("CEPH_ADMIN_CONF"));
    command
}

impl Pool {
    pub(crate) async fn new() -> Self {
        let name = unique_name();
        let pool = Self {
            running: Some(SERVERS.read().await),
            config: Config {
                ceph_conf: env("RBD_STORE_CEPH_CONF"),
                user: env("RBD_STORE_USER"),
                pool: name.clone(),
                ..Config::default()
            },
            settings: settings(8 * MIB),
            name,
        };
        pool.run("ceph osd pool create $POOL 1; rbd pool init $POOL")
            .await;
        pool
    }

    pub(crate) fn store(&self) -> Arc<dyn Store> {
        let driver = RbdStore::open(self.config.clone(), self.settings.clone());
        with_node_layers(driver, &self.settings)
    }

    /// Runs a shell command with `$POOL` set to the pool's name, and returns its output.
    pub(crate) async fn run(&self, line: &str) -> String {
        run_command(command(line).env("POOL", &self.name)).await
    }

    pub(crate) async fn run_json_command(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --format json")).await).unwrap()
    }

    /// Blocklists the client that is writing an image. The cluster drops a dead writer by itself only after half a
    /// minute.
    pub(crate) async fn evict_writer(&self, image: &str) {
        let status = self
            .run_json_command(&format!("rbd status $POOL/{image}"))
            .await;
        let address = &status["watchers"][0]["address"];
        self.run(&format!("ceph osd blocklist add {address}")).await;
    }

    /// Waits for exclusive use of the servers.
    pub(crate) async fn lock_servers(&mut self) -> RwLockWriteGuard<'static, ()> {
        self.running = None;
        SERVERS.write().await
    }

    /// Asserts that the pool has no RADOS objects of any image, which are the objects with a dot in their name.
    pub(crate) async fn assert_empty(&self) {
        let objects = self.run("rados -p $POOL ls").await;
        assert!(!objects.contains('.'), "{objects}");
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for pool in [&self.name, &self.config.data_pool] {
            if !pool.is_empty() {
                let line = format!("ceph osd pool rm {pool} {pool} --yes-i-really-really-mean-it");
                drop(command(&line).into_std().output());
            }
        }
    }
}
