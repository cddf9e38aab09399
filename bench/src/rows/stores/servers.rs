//! Starts Ceph and Swift with the same scripts that the tests use.

use std::{collections::BTreeMap, path::Path, process::Command};

use anyhow::{Context, Result};

use crate::{
    Options,
    keystone::{Keystone, PASSWORD},
    process,
};

/// The storage servers. On drop, those that were started here are stopped and their data is deleted.
pub(super) struct Servers {
    /// Addresses and credentials of the servers, as variables that are added to the environment.
    pub(super) variables: BTreeMap<String, String>,
    started: Vec<&'static str>,
    keystone: Option<Keystone>,
}

impl Servers {
    /// Prepares the settings without starting a server. The directory and ports differ from those of the test suite's
    /// servers, which may be running.
    pub(super) fn new(dir: &Path) -> Self {
        let mut servers = Self {
            variables: BTreeMap::new(),
            started: Vec::new(),
            keystone: None,
        };
        servers.set("SERVERS_DIR", dir.join("servers").display());
        servers.set("CEPH_PORT", 18700);
        servers.set("SWIFT_PORT", 18760);
        servers
    }

    /// Starts Ceph, unless the environment already points to a cluster with the variables from `ceph.sh env`.
    pub(super) fn start_ceph(&mut self, gateway: bool) -> Result<()> {
        if self.get("CEPH_ADMIN_CONF").is_ok() {
            return Ok(());
        }
        self.set("CEPH_RGW", u8::from(gateway));
        self.start("ceph")
    }

    /// Starts Swift, regardless of the environment. It runs behind a Keystone, because Glance's driver supports no
    /// other authentication.
    pub(super) fn start_swift(&mut self, options: &Options) -> Result<()> {
        let keystone = Keystone::start(options)?;
        let url = format!("http://127.0.0.1:{}/v3", keystone.api.port);
        self.set("SWIFT_KEYSTONE_URL", url);
        self.set("SWIFT_KEYSTONE_USER", "admin");
        self.set("SWIFT_KEYSTONE_PROJECT", "admin");
        self.set("SWIFT_KEYSTONE_PASSWORD", PASSWORD);
        self.start("swift")?;
        let projects = keystone
            .with_admin_token(keystone.api)?
            .get("/v3/auth/projects")?;
        let project = projects["projects"][0]["id"]
            .as_str()
            .context("no project")?;
        let account = self.get("SWIFT_KEYSTONE_STORAGE_PREFIX")? + project;
        keystone.register_service("object-store", &account)?;
        self.set("OS_STORAGE_URL", account);
        self.set("OS_AUTH_TOKEN", keystone.token()?);
        self.keystone = Some(keystone);
        Ok(())
    }

    pub(super) fn get(&self, name: &str) -> Result<String> {
        let own = self.variables.get(name).cloned();
        own.or_else(|| std::env::var(name).ok())
            .with_context(|| format!("{name} is not set"))
    }

    fn set(&mut self, name: &str, value: impl ToString) {
        self.variables.insert(name.to_owned(), value.to_string());
    }

    fn start(&mut self, server: &'static str) -> Result<()> {
        println!("starting {server}");
        self.started.push(server);
        // Remove anything left by a run that was killed.
        self.run_script(server, "clean")?;
        self.run_script(server, "up")?;
        for line in self.run_script(server, "env")?.lines() {
            if let Some((name, value)) = line.trim_start_matches("export ").split_once('=') {
                self.set(name, value.trim_matches('\''));
            }
        }
        Ok(())
    }

    fn run_script(&self, server: &str, verb: &str) -> Result<String> {
        let script = format!(
            "{}/../tests/servers/{server}.sh",
            env!("CARGO_MANIFEST_DIR")
        );
        process::output(Command::new(script).arg(verb).envs(&self.variables))
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for server in &self.started {
            if let Err(error) = self.run_script(server, "clean") {
                eprintln!("{server} may still run: {error:#}");
            }
        }
    }
}
