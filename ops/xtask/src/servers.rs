//! Stages that need root and Debian, because they start real servers or mount file systems. The stages that use Ceph
//! and Swift are in `stores.rs`, and those for the FUSE mounts in `nova.rs`.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use crate::{
    command,
    rust_tests::black_box_command,
    stage::{Budget, Outcome},
    tools,
    workspace::Workspace,
};

/// Runs the ignored unit and API tests that have `_as_root_` in their names.
pub(crate) fn run_root_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap("root", "its tests need root"));
    }
    workspace.build()?;
    let mut tests = black_box_command(workspace);
    tests.args(["--lib", "--test", "api", "--", "--ignored", "_as_root_"]);
    command::run_tests(&mut tests, 3, &[])?;
    Ok(Outcome::Passed)
}

/// Tests a node whose store and data directory are on a small, separate file system that fills up.
pub(crate) fn run_full_disk_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap(
            "full-disk",
            "mounting a small file system needs root",
        ));
    }
    workspace.build()?;
    let mut full = black_box_command(workspace);
    full.args([
        "--test",
        "full_disk",
        "--",
        "--include-ignored",
        "--nocapture",
    ]);
    full.env("FULL_DISK_ROUNDS", budget.select(("2", "200")));
    let has_btrfs = std::fs::read_to_string("/proc/filesystems")?.contains("btrfs")
        && Path::new("/dev/loop-control").exists()
        && tools::ensure_program("mkfs.btrfs", "btrfs-progs").is_ok();
    if !has_btrfs {
        command::run_tests(full.args(["--skip", "_btrfs_"]), 13, &[])?;
        return Ok(Outcome::gap(
            "btrfs",
            "its test needs the kernel module, loop devices and mkfs.btrfs",
        ));
    }
    command::run_tests(&mut full, 14, &[])?;
    Ok(Outcome::Passed)
}

/// Duration of the chaos test in seconds: by default, and with `--full`.
const CHAOS_SECONDS: (u32, u32) = (120, 600);

/// Tests a cluster of five nodes while they are killed, suspended, partitioned and out of disk space.
pub(crate) fn run_chaos_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap("chaos", "cutting connections needs root"));
    }
    tools::ensure_program("nft", "nftables")?;
    workspace.build()?;
    let seconds = budget.select(CHAOS_SECONDS);
    let mut test = black_box_command(workspace);
    test.args(["--test", "chaos", "--", "--include-ignored", "--nocapture"])
        .env("GLIMPSE_CHAOS_SECONDS", seconds.to_string());
    command::run_tests(&mut test, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Runs ten edges in network namespaces with a small image. Only the benchmark rows whose pass criteria are byte counts
/// are run.
pub(crate) fn run_site_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap("site", "network namespaces need root"));
    }
    workspace.build()?;
    workspace.build_harness()?;
    let mut bench = Command::new(workspace.harness_binary());
    bench.args(["edge", "--quick", "--rounds", budget.select(("1", "9"))]);
    for row in ["site-storm", "site-cut", "site-kill"] {
        bench.args(["--row", row]);
    }
    bench.arg("--glimpse").arg(workspace.binary());
    command::run_capturing_stderr(bench.arg("--dir").arg(workspace.folder("site")?))?;
    Ok(Outcome::Passed)
}

/// Boots a real virtual machine through an edge, and tests real NBD clients.
pub(crate) fn run_boot_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::is_root() || std::env::consts::ARCH != "x86_64" {
        return Ok(Outcome::gap(
            "boot",
            "its packages need root, and are those of x86-64",
        ));
    }
    let folder = prepare_qemu(workspace)?;
    workspace.build()?;
    let mut tests = black_box_command(workspace);
    tests
        .args(["--test", "boot", "--", "--include-ignored", "--nocapture"])
        .env("GLIMPSE_BOOT", folder);
    command::run_tests(&mut tests, 4, &[])?;
    Ok(Outcome::Passed)
}

/// Unpacks QEMU, a kernel and a boot loader if necessary, and returns their directory.
pub(crate) fn prepare_qemu(workspace: &Workspace) -> Result<PathBuf> {
    let folder = workspace.folder("tools/boot")?;
    command::run(Command::new(workspace.path("tests/boot/prepare.sh")).arg(&folder))?;
    Ok(folder)
}

/// Runs the tests that use a real Keystone.
pub(crate) fn run_keystone_stage(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    let mut tests = tests_with_keystone(workspace)?;
    // Run one test at a time: they share a Keystone on SQLite, which allows only one writer.
    tests
        .args(["--test", "keystone", "--", "--include-ignored"])
        .args(["--test-threads", "1"]);
    command::run_tests(&mut tests, 12, &[])?;
    Ok(Outcome::Passed)
}

/// Duration of the soak test in seconds: by default, and with `--full`.
const SOAK_SECONDS: (u32, u32) = (75, 300);

/// Runs a mixed load while tokens and the policy change and Keystone goes down and comes back.
pub(crate) fn run_soak_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    let seconds = budget.select(SOAK_SECONDS);
    let mut test = tests_with_keystone(workspace)?;
    test.args(["--test", "soak", "--", "--include-ignored", "--nocapture"])
        .env("GLIMPSE_SOAK_SECONDS", seconds.to_string());
    command::run_tests(&mut test, 1, &[])?;
    Ok(Outcome::Passed)
}

/// Returns a `cargo test` command for black-box tests that start their own Keystone. Each Keystone runs on a free port
/// from a copy of a directory prepared here, and stops when its tests end.
pub(crate) fn tests_with_keystone(workspace: &Workspace) -> Result<Command> {
    workspace.build()?;
    let python = tools::ensure_keystone(workspace)?;
    let folder = prepare_keystone(workspace, &python)?;
    let mut tests = black_box_command(workspace);
    tests
        .env("GLIMPSE_KEYSTONE", python)
        .env("GLIMPSE_KEYSTONE_FOLDER", folder);
    Ok(tests)
}

fn prepare_keystone(workspace: &Workspace, python: &Path) -> Result<PathBuf> {
    let folder = workspace.empty_folder("keystone-folder")?;
    let mut prepare = Command::new(python);
    prepare
        .arg(workspace.path("tests/keystone/serve_keystone.py"))
        .arg("prepare")
        .arg(&folder)
        .env("PYTHONWARNINGS", "ignore");
    command::run(&mut prepare)?;
    Ok(folder)
}
