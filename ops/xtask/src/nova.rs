//! The `nova` stages and `smoke-mount`: the FUSE mounts, and Nova's image cache as an edge fills it.

use std::process::Command;

use anyhow::Result;

use crate::{
    command, consumers, rust_tests, servers,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// The modules of `tests/tests/nova` that need Nova or QEMU.
const GUEST_MODULES: &[&str] = &["boots::", "cache_manager::", "kills::"];

/// The test that compares the qcow2 reader with qemu-img.
pub(crate) const QCOW2_TEST: &str = "accepted_files_match_qemu_conversion";

/// Reads images through both kinds of mount. It installs nothing.
pub(crate) fn run_smoke_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::can_mount_fuse() {
        return Ok(Outcome::gap("nova", "it needs root and FUSE"));
    }
    let names = [
        "lazy::unread_lazy_image_fetches_no_data",
        "lazy::lazy_image_becomes_sparse_file_after_reading",
        "mount::image_mounts_as_read_only_sparse_file",
    ];
    command::run_tests(test_command(workspace)?.args(names), names.len(), &names)?;
    Ok(Outcome::Passed)
}

/// Runs every test that belongs to no other `nova` or `upgrade` stage.
pub(crate) fn run_mount_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::can_mount_fuse() {
        return Ok(Outcome::gap("nova", "it needs root and FUSE"));
    }
    tools::ensure_program("qemu-img", "qemu-utils")?;
    tools::ensure_program("fincore", "util-linux-extra")?;
    tools::ensure_program("strace", "strace")?;
    let mut tests = test_command(workspace)?;
    tests.args(["--skip", "upgrade::", "--skip", "sequences::"]);
    tests.args(GUEST_MODULES.iter().flat_map(|name| ["--skip", name]));
    let modules = [
        "access::",
        "blocks::",
        "completion::",
        "converted::",
        "denials::",
        "holds::",
        "lazy::",
        "leave::",
        "mount::",
        "offers::",
        "outages::",
        "page_cache::",
        "qcow2::",
        "settings::",
        "site::",
        "slow_disk::",
        "standby::",
        "tenants::",
    ];
    command::run_tests(&mut tests, 56, &modules)?;
    Ok(Outcome::Passed)
}

/// Runs seeded sequences of faults under guests that read lazy images.
pub(crate) fn run_sequences_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if !tools::can_mount_fuse() {
        return Ok(Outcome::gap("nova", "it needs root and FUSE"));
    }
    tools::ensure_program("qemu-img", "qemu-utils")?;
    // The test requires that a share of the sequences meets a fault, which a shorter run could miss by chance.
    let mut test = test_command(workspace)?;
    test.arg("sequences::")
        .env("GLIMPSE_NOVA_SEQUENCES", budget.select(("100", "200")));
    command::run_tests(&mut test, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Boots Debian from disks that Nova makes from the image cache, and runs Nova's cache manager.
pub(crate) fn run_guests_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::can_mount_fuse() || std::env::consts::ARCH != "x86_64" {
        return Ok(Outcome::gap("nova", "it needs root, FUSE and x86-64"));
    }
    tools::ensure_program("qemu-img", "qemu-utils")?;
    tools::ensure_program("debootstrap", "debootstrap")?;
    let python = consumers::nova_python(workspace)?;
    let qemu = servers::prepare_qemu(workspace)?;
    let disks = workspace.folder("tools/debian")?;
    let mut debian = Command::new(workspace.path("tests/tests/nova/scripts/debian.sh"));
    command::run(debian.arg(&qemu).arg(&disks).arg("small"))?;

    let mut tests = test_command(workspace)?;
    tests
        .args(GUEST_MODULES)
        .env("GLIMPSE_BOOT", qemu)
        .env("GLIMPSE_DEBIAN", disks.join("small.raw"))
        .env("GLIMPSE_NOVA_PYTHON", python);
    command::run_tests(&mut tests, 9, GUEST_MODULES)?;
    Ok(Outcome::Passed)
}

pub(crate) fn run_qcow2_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    tools::ensure_program("qemu-img", "qemu-utils")?;
    let mut test = rust_tests::crate_test_command(workspace);
    test.args(["--", QCOW2_TEST, "--ignored", "--nocapture"])
        .env("GLIMPSE_QCOW2_FILES", budget.select(("2000", "200000")));
    command::run_tests(&mut test, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Builds the node, and returns a `cargo test` command for `tests/tests/nova`.
fn test_command(workspace: &Workspace) -> Result<Command> {
    workspace.build()?;
    let mut tests = rust_tests::black_box_command(workspace);
    tests.args(["--test", "nova", "--", "--include-ignored", "--nocapture"]);
    Ok(tests)
}
