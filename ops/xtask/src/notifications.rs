//! Stage `notifications`: nodes publish to a real RabbitMQ, and oslo.messaging reads their events.
//!
//! The scenarios are in `tests/notifications`. They run in Glance's Python environment, which has oslo.messaging.

use std::process::Command;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Multiplies the changes and faults of the kill scenarios: by default, and with `--full`.
const SCALE: (&str, &str) = ("1", "5");

/// Installs RabbitMQ and Glance if necessary, and runs every scenario.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome, String> {
    workspace.build()?;
    // The package's own commands are in /usr/sbin, which only root has on the `PATH`.
    if !std::path::Path::new("/usr/lib/rabbitmq/bin/rabbitmq-server").exists() {
        tools::ensure_program("rabbitmq-server", "rabbitmq-server")?;
    }
    tools::ensure_program("openssl", "openssl")?;
    // Glance runs it for a task of the type `import`.
    tools::ensure_program("qemu-img", "qemu-utils")?;
    let python = tools::glance_venv(workspace)?.join("bin").join("python");
    command::run(
        Command::new(python)
            .arg(workspace.path("tests/notifications/run.py"))
            .arg("--node")
            .arg(workspace.binary())
            .arg("--work")
            .arg(workspace.folder("notifications")?)
            .args(["--scale", budget.select(SCALE)]),
    )?;
    Ok(Outcome::Passed)
}
