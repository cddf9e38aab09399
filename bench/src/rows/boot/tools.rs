//! Installs the programs and builds the Debian disks that the suite needs, with the scripts of the test stages `boot`
//! and `nova`. The results are kept in the benchmark directory for later runs.
//!
//! Call these functions outside the simulated hosts, which cannot download packages.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use crate::{Options, process};

const NOVA_PACKAGES: [&str; 2] = ["nova==34.0.0", "python-glanceclient==4.14.0"];

/// Returns the path of a script in the repository's `tests` directory.
pub(super) fn script(name: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests")).join(name)
}

/// Unpacks QEMU, libnbd and nbdkit, and returns their directory. Its script `run` starts one of them.
pub(super) fn qemu_and_nbd(options: &Options) -> Result<PathBuf> {
    let dir = options.dir.join("boot-tools");
    process::run(Command::new(script("boot/prepare.sh")).arg(&dir))?;
    Ok(dir)
}

/// Installs Nova and returns the interpreter of its virtual environment.
pub(super) fn nova_python(options: &Options) -> Result<PathBuf> {
    process::install("qemu-img", &["qemu-utils"])?;
    let venv = process::ensure_venv(&options.dir, "venv-nova", "nova-manage", &NOVA_PACKAGES)?;
    Ok(venv.join("bin/python"))
}

/// Returns a raw disk that boots. It has at least 1 GiB of data, except in a quick run.
pub(super) fn bootable_disk(options: &Options) -> Result<PathBuf> {
    let variant = if options.quick { "small" } else { "large" };
    Ok(build_disks(options, variant)?.join(format!("{variant}.raw")))
}

/// Returns a raw disk, and one that was built again from scratch with a few more packages.
pub(super) fn rebuilt_pair(options: &Options) -> Result<[PathBuf; 2]> {
    let dir = build_disks(options, "pair")?;
    Ok(["base.raw", "rebuilt.raw"].map(|name| dir.join(name)))
}

fn build_disks(options: &Options, variant: &str) -> Result<PathBuf> {
    println!("preparing the Debian disks ({variant})");
    process::install("debootstrap", &["debootstrap"])?;
    let tools = qemu_and_nbd(options)?;
    let dir = options.dir.join("boot-disks");
    process::run(
        Command::new(script("nova/debian.sh"))
            .args([&tools, &dir])
            .arg(variant),
    )?;
    Ok(dir)
}
