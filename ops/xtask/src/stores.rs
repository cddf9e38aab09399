//! Stages `stores` and `exchange`, and the real Ceph and Swift that they and Tempest keep images in.

use std::{
    io::Read as _,
    process::{Child, Command, Stdio},
};

use crate::{
    command,
    servers::beside_keystone,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Below those that tests take for nodes, and not those of servers that were started by hand.
const PORTS: [(&str, &str); 2] = [("CEPH_PORT", "10300"), ("SWIFT_PORT", "10400")];

/// The drivers by themselves, then within a node.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
    let mut drivers = tests(workspace, "servers")?;
    if budget == Budget::Full {
        drivers.env("FULL_SIZE", "1");
    }
    command::run_tests(&mut drivers, 20, &["rbd", "s3", "swift"])?;

    let mut node = tests(workspace, "stores")?;
    node.args(["--skip", "exchange::"]);
    let outcome = match tools::qemu(workspace) {
        Ok(path) => {
            node.env("PATH", path);
            Outcome::Passed
        }
        Err(why) => {
            node.args(["--skip", "qemu_"]);
            Outcome::Gaps(vec![("qemu", why)])
        }
    };
    command::run_tests(&mut node, 20, &[])?;
    Ok(outcome)
}

/// The node and the reference service, each with what the other has written.
pub(crate) fn exchange(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    let mut test = tests(workspace, "stores")?;
    test.arg("exchange::")
        .env("GLIMPSE_REFERENCE", tools::reference(workspace)?);
    command::run_tests(&mut test, 1, &[])?;
    Ok(Outcome::Passed)
}

/// `cargo test` over one program, beside the servers.
fn tests(workspace: &Workspace, program: &str) -> Result<Command, String> {
    let mut tests = beside_keystone(workspace)?;
    // They mostly wait for the servers.
    tests
        .args(["--test", program, "--", "--include-ignored"])
        .args(["--test-threads", "4"])
        .envs(variables(workspace)?);
    Ok(tests)
}

/// Starts Ceph and Swift unless they are running, and returns the variables with their addresses.
pub(crate) fn variables(workspace: &Workspace) -> Result<Vec<(String, String)>, String> {
    let scripts = ["tests/servers/ceph.sh", "tests/servers/swift.sh"];
    let servers = match workspace.servers.take() {
        Some(servers) => servers,
        None => Servers::start(workspace, &scripts, &PORTS)?,
    };
    let variables = servers.variables.clone();
    workspace.servers.replace(Some(servers));
    Ok(variables)
}

/// The scripts of `tests/servers`. Each removes its server when its input ends, so also where this program is killed.
#[derive(Default)]
pub(crate) struct Servers {
    scripts: Vec<(&'static str, Child)>,
    /// What says where they are.
    pub(crate) variables: Vec<(String, String)>,
}

impl Servers {
    /// Those of these scripts, which get these variables.
    pub(crate) fn start(
        workspace: &Workspace,
        scripts: &[&'static str],
        settings: &[(&str, &str)],
    ) -> Result<Self, String> {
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
            let script = script.map_err(|error| format!("cannot start {name}: {error}"))?;
            servers.scripts.push((name, script));
        }
        for (name, script) in &mut servers.scripts {
            let mut told = String::new();
            let read = (script.stdout.take()).map(|mut output| output.read_to_string(&mut told));
            if !matches!(read, Some(Ok(1..))) {
                return Err(format!("{name} could not start its server"));
            }
            servers.variables.extend(told.lines().filter_map(exported));
        }
        Ok(servers)
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for (_, script) in &mut self.scripts {
            // Waiting ends its input.
            script.wait().ok();
        }
    }
}

/// Name and value of `export NAME='value'`.
fn exported(line: &str) -> Option<(String, String)> {
    let (name, value) = line.strip_prefix("export ")?.split_once('=')?;
    Some((name.to_owned(), value.trim_matches('\'').to_owned()))
}
