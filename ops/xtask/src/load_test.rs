//! Stages `harness` and `load-test`, which test the load harness: first against nodes alone, and then with real links,
//! Keystone and Glance (`tests/load-test`).

use std::process::Command;

use anyhow::Result;

use crate::{
    command,
    rust_tests::black_box_command,
    servers,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Tests what the harness reports about the node and about itself. Also runs the tests of the benchmark suites, which
/// stage `unit` leaves out.
pub(crate) fn run_harness_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    workspace.build()?;
    let mut tests = black_box_command(workspace);
    tests.args(["--bin", "glimpse-bench", "--test", "training"]);
    // Each test puts load on its own node. In parallel they would distort each other's measurements.
    tests.args(["--test", "harness", "--", "--test-threads", "1"]);
    command::run_tests(&mut tests, 25, &["pgo_training_", "clean_removes_"])?;
    Ok(Outcome::Passed)
}

/// Tests the renewal of tokens, the ramp, the merging of results, and the manual's comparison with Glance.
pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap("root", "namespaces and the deb need root"));
    }
    for (program, package) in [
        ("ip", "iproute2"),
        ("strip", "binutils"),
        ("dpkg-shlibdeps", "dpkg-dev"),
    ] {
        tools::ensure_program(program, package)?;
    }

    let mut tokens = servers::tests_with_keystone(workspace)?;
    tokens.args(["--test", "harness", "--", "--ignored"]);
    command::run_tests(&mut tokens, 1, &[])?;

    workspace.build_shipped_harness()?;
    let python = tools::glance_venv(workspace)?.join("bin/python");
    for name in ["network", "comparison"] {
        let mut script = Command::new(&python);
        script.arg("-B");
        script.arg(workspace.path(format!("tests/load-test/{name}.py")));
        script.arg(workspace.binary());
        script.arg(workspace.shipped_harness_binary());
        command::run(script.arg(workspace.empty_folder(&format!("load-{name}"))?))?;
    }
    Ok(Outcome::Passed)
}
