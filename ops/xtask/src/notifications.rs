//! Stage `notifications`: nodes publish to a real RabbitMQ, and oslo.messaging reads their events.
//!
//! The scenarios are in `tests/notifications`. They run in Glance's Python environment, which has oslo.messaging.

use std::process::Command;

use anyhow::Result;

use crate::{
    command, consumers,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Multiplies the changes and faults of the kill scenarios: by default, and with `--full`.
const SCALE: (&str, &str) = ("1", "5");

/// The conda-forge package of a RabbitMQ that can refuse transient queues, which Debian's cannot.
const RABBITMQ_4: &[&str] = &["rabbitmq-server=4.2.5"];

/// Installs RabbitMQ and Glance if necessary, and runs every scenario.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    // The package's own commands are in /usr/sbin, which only root has on the `PATH`.
    if !std::path::Path::new("/usr/lib/rabbitmq/bin/rabbitmq-server").exists() {
        tools::ensure_program("rabbitmq-server", "rabbitmq-server")?;
    }
    tools::ensure_program("openssl", "openssl")?;
    // Glance runs it for a task of the type `import`.
    tools::ensure_program("qemu-img", "qemu-utils")?;
    let python = tools::glance_venv(workspace)?.join("bin").join("python");
    let mut script = Command::new(python);
    script
        .arg(workspace.path("tests/notifications/run.py"))
        .arg("--node")
        .arg(workspace.binary())
        .arg("--work")
        .arg(workspace.folder("notifications")?)
        .args(["--scale", budget.select(SCALE)]);
    if !command::succeeds(Command::new("micromamba").arg("--version")) {
        command::run(&mut script)?;
        return Ok(Outcome::gap(
            "consumers",
            "RabbitMQ 4 needs micromamba on the PATH",
        ));
    }
    let conda = consumers::install_conda_packages(workspace, "conda-rabbitmq", RABBITMQ_4)?;
    command::run(script.arg("--rabbitmq-4").arg(conda))?;
    Ok(Outcome::Passed)
}
