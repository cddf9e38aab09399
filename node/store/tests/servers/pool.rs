//! A pool of one test, and Ceph's own programs to look at it and to change it.

use std::sync::Arc;

use glimpse_store::{
    Store,
    rbd::{Config, RbdStore},
    remote::Settings,
};
use serde_json::Value;
use tokio::{
    process::Command,
    sync::{RwLockReadGuard, RwLockWriteGuard},
};

use crate::{MIB, SERVERS, env, guarded, new_name, output, settings};

/// Bytes that the driver writes at once.
pub(crate) const PIECE: usize = 4 * MIB;

/// Tests change its fields, and then open a store. It is removed when it is dropped.
pub(crate) struct Pool {
    pub(crate) name: String,
    pub(crate) config: Config,
    pub(crate) settings: Settings,
    running: Option<RwLockReadGuard<'static, ()>>,
}

/// A command line of `ceph`, `rbd` or `rados`, as the administrator.
fn command(line: &str) -> Command {
    let mut command = Command::new("sh");
    command
        .args(["-ec", line])
        .env("CEPH_CONF", env("CEPH_ADMIN_CONF"));
    command
}

impl Pool {
    pub(crate) async fn new() -> Self {
        let name = new_name();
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
        guarded(driver, &self.settings)
    }

    /// What a command line prints, in which `$POOL` is its name.
    pub(crate) async fn run(&self, line: &str) -> String {
        output(command(line).env("POOL", &self.name)).await
    }

    pub(crate) async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --format json")).await).unwrap()
    }

    /// Has the cluster give up on who writes an image, as it does half a minute after his death.
    pub(crate) async fn evict_writer(&self, image: &str) {
        let status = self.json(&format!("rbd status $POOL/{image}")).await;
        let address = &status["watchers"][0]["address"];
        self.run(&format!("ceph osd blocklist add {address}")).await;
    }

    /// Waits until no other test runs.
    pub(crate) async fn alone(&mut self) -> RwLockWriteGuard<'static, ()> {
        self.running = None;
        SERVERS.write().await
    }

    /// Holds it to having no object of any image: the names of those have a dot.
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
