//! Stage `host`: the deb on emulated Debian hosts whose guests AppArmor or SELinux confines (`tests/host`).

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use crate::{
    command, servers,
    stage::{Budget, Outcome},
    tools, upgrade,
    workspace::Workspace,
};

/// The programs that the stage needs, each with its Debian package.
const PROGRAMS: [(&str, &str); 8] = [
    ("as", "binutils"),
    ("debootstrap", "debootstrap"),
    ("dpkg-shlibdeps", "dpkg-dev"),
    ("eatmydata", "eatmydata"),
    ("mke2fs", "e2fsprogs"),
    ("qemu-img", "qemu-utils"),
    ("socat", "socat"),
    ("ssh", "openssh-client"),
];

/// Runs the scenarios under both policies; with `--full`, also the control without Glimpse. The logs stay in `host`
/// under the target directory.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if !tools::is_root() || std::env::consts::ARCH != "x86_64" {
        return Ok(Outcome::gap("host", "it needs root and x86-64"));
    }

    workspace.build()?;
    workspace.build_shipped_harness()?;
    for (program, package) in PROGRAMS {
        tools::ensure_program(program, package)?;
    }
    let venv = tools::venv_from(
        workspace,
        Path::new("python3"),
        "venv-host",
        &["pytest==9.2.0"],
    )?;

    let mut tests = Command::new(venv.join("bin/python"));
    tests.current_dir(workspace.path("tests/host"));
    tests.args(["-B", "-m", "pytest", "test_guests.py"]);
    if budget == Budget::Full {
        tests.arg("test_control.py");
    }

    // Without the release's commit, only the upgrade is left out.
    let outcome = match upgrade::last_release_binary(workspace)? {
        Some(before) => {
            tests.arg("test_upgrade.py");
            tests.arg(format!("--release={}", upgrade::LAST_RELEASE));
            tests.arg(path_option("--release-binary=", before));
            Outcome::Passed
        }
        None => upgrade::missing_release(),
    };
    tests.args([
        path_option("--binary=", workspace.binary()),
        path_option("--qemu=", servers::prepare_qemu(workspace)?),
        path_option("--disks=", workspace.folder("tools/host")?),
        path_option("--basetemp=", workspace.folder("host")?),
    ]);
    command::run(&mut tests)?;
    Ok(outcome)
}

/// Joins an option and its value, because pytest would take a path in a word of its own for a directory of tests.
fn path_option(option: &str, path: PathBuf) -> OsString {
    let mut word = OsString::from(option);
    word.push(path);
    word
}
