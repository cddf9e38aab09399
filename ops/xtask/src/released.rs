//! Stage `released`: checks that this build is compatible with the stored data and the interfaces of each release
//! (`tests/released`).

use std::process::Command;

use crate::{
    command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome, String> {
    // The library interfaces are checked by compiling the crate `glimpse-released`.
    let mut libraries = workspace.cargo();
    command::run(libraries.args(["test", "--workspace", "--lib", "--no-run"]))?;
    workspace.build()?;
    tools::ensure_program("python3", "python3")?;
    for script in ["check_data.py", "check_surface.py"] {
        let mut check = Command::new("python3");
        check.arg(workspace.path("tests/released").join(script));
        command::run(check.arg("--binary").arg(workspace.binary()))?;
    }
    Ok(Outcome::Passed)
}
