//! Stages `stores` and `exchange`, and the real Ceph and Swift servers in which these stages and Tempest store images.

use std::{
    io::Read as _,
    process::{Child, Command, Stdio},
};

use anyhow::{Context as _, Result, bail};

use crate::{
    command, released,
    servers::tests_with_keystone,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Ports for Ceph and Swift. They are below the range that tests use for nodes, and differ from the ports of manually
/// started servers.
const PORTS: [(&str, &str); 2] = [("CEPH_PORT", "10300"), ("SWIFT_PORT", "10400")];

/// Tests the raw copies that releases have made, the store drivers on their own, then inside a node, and then
/// openstacksdk with a node that makes raw copies.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    // This script starts a Ceph of its own, because the recorded locations contain the ID of their cluster.
    released::run_script(workspace, "check_ceph.py")?;

    let servers = start(workspace)?;
    let mut drivers = test_command(workspace, &servers, "servers")?;
    if budget == Budget::Standard {
        drivers.args(["--skip", "five_gib_image_round_trips_in_thick_stores"]);
    }
    command::run_tests(&mut drivers, 20, &["rbd", "s3", "swift"])?;

    let mut node = test_command(workspace, &servers, "stores")?;
    node.args(["--skip", "glance_interop::"]);
    let mut gaps = Vec::new();
    match tools::ensure_qemu(workspace) {
        Ok(path) => {
            node.env("PATH", path);
        }
        Err(error) => {
            node.args(["--skip", "qemu_"]);
            gaps.push(("qemu", format!("{error:#}")));
        }
    }
    match tools::ensure_browser() {
        Ok(()) => {
            let python = tools::ensure_clients(workspace)?.join("python");
            node.env("GLIMPSE_BROWSER_PYTHON", python).env(
                "GLIMPSE_SCREENSHOTS",
                workspace.empty_folder("console-rbd")?,
            );
        }
        Err(error) => {
            node.args(["--skip", "console::"]);
            gaps.push(("browser", format!("{error:#}")));
        }
    }
    command::run_tests(&mut node, 20, &[])?;

    let mut sdk = test_command(workspace, &servers, "clients")?;
    sdk.arg("raw_copies")
        .env("GLIMPSE_CLIENTS", tools::ensure_clients(workspace)?)
        .env("GLIMPSE_CLIENT_SCRIPTS", workspace.path("tests/clients"));
    command::run_tests(&mut sdk, 1, &[])?;
    Ok(if gaps.is_empty() {
        Outcome::Passed
    } else {
        Outcome::Gaps(gaps)
    })
}

/// Tests that the node and Glance can each serve and delete the images that the other has stored.
pub(crate) fn run_exchange_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let servers = start(workspace)?;
    let mut test = test_command(workspace, &servers, "stores")?;
    test.arg("glance_interop::")
        .env("GLIMPSE_REFERENCE", tools::glance_venv(workspace)?);
    command::run_tests(&mut test, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Returns a `cargo test` command for one test binary, with access to Keystone, Ceph and Swift.
fn test_command(workspace: &Workspace, servers: &Servers, program: &str) -> Result<Command> {
    let mut tests = tests_with_keystone(workspace)?;
    // Use four threads, because these tests mostly wait for the servers.
    tests
        .args(["--test", program, "--", "--include-ignored"])
        .args(["--test-threads", "4"])
        .envs(servers.variables.clone());
    Ok(tests)
}

/// Starts an empty Ceph and an empty Swift. They run until the returned value is dropped.
pub(crate) fn start(workspace: &Workspace) -> Result<Servers> {
    let scripts = ["tests/servers/ceph.sh", "tests/servers/swift.sh"];
    Servers::start(workspace, &scripts, &PORTS)
}

/// Running scripts from `tests/servers`. Each script removes its server when its standard input closes, which also
/// happens if xtask is killed.
#[derive(Default)]
pub(crate) struct Servers {
    scripts: Vec<(&'static str, Child)>,
    /// Environment variables with the servers' addresses.
    pub(crate) variables: Vec<(String, String)>,
}

impl Servers {
    /// Starts `scripts` with the environment variables in `settings`, and waits until each has reported its server's
    /// address.
    pub(crate) fn start(
        workspace: &Workspace,
        scripts: &[&'static str],
        settings: &[(&str, &str)],
    ) -> Result<Self> {
        let mut servers = Self::default();
        for &name in scripts {
            println!("+ {name} serve");
            let script = Command::new(workspace.path(name))
                .arg("serve")
                .env("SERVERS_DIR", workspace.folder("servers")?)
                .envs(settings.iter().copied())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn();
            let script = script.with_context(|| format!("cannot start {name}"))?;
            servers.scripts.push((name, script));
        }
        for (name, script) in &mut servers.scripts {
            let mut told = String::new();
            let read = (script.stdout.take()).map(|mut output| output.read_to_string(&mut told));
            if !matches!(read, Some(Ok(1..))) {
                bail!("{name} could not start its server");
            }
            servers
                .variables
                .extend(told.lines().filter_map(parse_export));
        }
        Ok(servers)
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for (_, script) in &mut self.scripts {
            // `wait` closes the script's standard input, which makes it stop its server.
            script.wait().ok();
        }
    }
}

/// Parses a line of the form `export NAME='value'` into name and value.
fn parse_export(line: &str) -> Option<(String, String)> {
    let (name, value) = line.strip_prefix("export ")?.split_once('=')?;
    Some((name.to_owned(), value.trim_matches('\'').to_owned()))
}
