//! Stages `monitoring` and `degraded`: run the scripts in `tests/monitoring` with a real Prometheus, HAProxy and
//! systemd-journald.

use std::process::Command;

use anyhow::Result;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// The programs that the scenarios need, each with its Debian package.
const PROGRAMS: [(&str, &str); 10] = [
    ("fusermount3", "fuse3"),
    ("haproxy", "haproxy"),
    ("ip", "iproute2"),
    ("journalctl", "systemd"),
    ("mkfs.ext4", "e2fsprogs"),
    ("nft", "nftables"),
    ("openssl", "openssl"),
    ("prometheus", "prometheus"),
    ("promtool", "prometheus"),
    ("python3", "python3"),
];

/// Tests the alert rules, the dashboards, the PROXY protocol and the destinations of the log.
pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    run_script(workspace, "run.py", None)
}

/// Gives one of three members each fault in turn, and fills all links with uploads.
pub(crate) fn run_degraded(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if tools::is_root() {
        tools::ensure_program("mariadb-install-db", "mariadb-server-core")?;
        tools::ensure_program("mariadb", "mariadb-client-core")?;
        tools::ensure_program("qemu-img", "qemu-utils")?;
    }
    let option = budget.select((None, Some("--full")));
    run_script(workspace, "degraded.py", option)
}

fn run_script(workspace: &Workspace, script: &str, option: Option<&str>) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap("monitoring", "its namespaces need root"));
    }
    for (program, package) in PROGRAMS {
        tools::ensure_program(program, package)?;
    }
    workspace.build()?;
    let mut scenarios = Command::new("python3");
    scenarios.arg("-B");
    scenarios.arg(workspace.path("tests/monitoring").join(script));
    scenarios.args(option);
    scenarios.arg("--binary").arg(workspace.binary());
    scenarios.arg("--dir").arg(workspace.folder("monitoring")?);
    command::run_capturing_stderr(&mut scenarios)?;
    Ok(Outcome::Passed)
}
