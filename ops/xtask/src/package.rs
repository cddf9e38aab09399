//! `cargo xtask package` and stage `package`. This module installs the tools. The scripts in `ops/package` build the
//! packages, and those in `tests/package` test them.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Result, bail};
use clap::Args;

use crate::{
    command, consumers,
    stage::{Budget, Outcome},
    tools, upgrade,
    workspace::{SHIPPED_HARNESS, Workspace},
};

const FORMATS: [&str; 4] = ["deb", "rpm", "tarball", "image"];

/// The programs that building needs: the format that needs it (empty for all), its name, and its Debian package.
const BUILD_PROGRAMS: [(&str, &str, &str); 6] = [
    ("", "python3", "python3"),
    ("", "strip", "binutils"),
    ("deb", "dpkg-shlibdeps", "dpkg-dev"),
    ("rpm", "rpmbuild", "rpm"),
    ("image", "mmdebstrap", "mmdebstrap"),
    ("image", "umoci", "umoci"),
];

/// The further programs that a release needs, each with its conda-forge package.
const CONDA_PROGRAMS: [(&str, &str); 2] =
    [("helm", "kubernetes-helm=4.2.0"), ("syft", "syft=1.44.0")];

/// The further programs that the stage needs, each with its Debian package.
const TEST_PROGRAMS: [(&str, &str); 11] = [
    ("apt-ftparchive", "apt-utils"),
    ("gpg", "gnupg"),
    ("curl", "curl"),
    ("debootstrap", "debootstrap"),
    ("eatmydata", "eatmydata"),
    ("ip", "iproute2"),
    ("lintian", "lintian"),
    ("pgrep", "procps"),
    ("runc", "runc"),
    ("systemd-nspawn", "systemd-container"),
    ("xxd", "xxd"),
];

#[derive(Args)]
pub(crate) struct Package {
    /// Pack this binary instead of building one with profile `dist`. If `glimpse-harness` lies next to it, pack that too
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Build only this format (can be repeated). The image needs root
    #[arg(long, value_name = "NAME", value_parser = FORMATS)]
    format: Vec<String>,
    /// The revision of the deb and the rpm
    #[arg(long, value_name = "N", default_value_t = 1)]
    revision: u32,
    /// The packager, as `NAME <ADDRESS>`
    #[arg(long, value_name = "TEXT")]
    maintainer: Option<String>,
}

/// Builds the packages in `packages` under the target directory.
pub(crate) fn build(options: &Package) -> Result<()> {
    let workspace = Workspace::find()?;
    let is_wanted = |format: &str| {
        options.format.is_empty() || options.format.iter().any(|wanted| wanted == format)
    };
    // The script checks this too, but only after the long build.
    if is_wanted("image") && !tools::is_root() {
        bail!("building the image needs root; select other formats with --format");
    }
    for (format, program, package) in BUILD_PROGRAMS {
        if format.is_empty() || is_wanted(format) {
            tools::ensure_program(program, package)?;
        }
    }
    if options.binary.is_none() {
        workspace.build_dist()?;
    }
    let beside = options
        .binary
        .as_ref()
        .map(|binary| binary.with_file_name(SHIPPED_HARNESS));
    let harness = match beside.filter(|path| path.is_file()) {
        Some(path) => path,
        None => workspace.build_dist_harness()?,
    };

    let built = workspace.dist_binary();
    let mut script = Command::new("python3");
    script.arg(workspace.path("ops/package/build.py"));
    script.arg("--binary");
    script.arg(options.binary.as_ref().unwrap_or(&built));
    script.arg("--harness").arg(harness);
    script.arg("--output").arg(workspace.folder("packages")?);
    script.arg("--revision").arg(options.revision.to_string());
    for format in &options.format {
        script.arg("--format").arg(format);
    }
    if let Some(maintainer) = &options.maintainer {
        script.arg("--maintainer").arg(maintainer);
    }
    command::run(&mut script)
}

/// Installs the tools that a release needs, and passes those that are not on the `PATH` to `script` as options.
pub(crate) fn add_release_tools(workspace: &Workspace, script: &mut Command) -> Result<()> {
    for (_, program, package) in BUILD_PROGRAMS {
        tools::ensure_program(program, package)?;
    }
    for (program, package) in CONDA_PROGRAMS {
        let conda =
            consumers::install_conda_packages(workspace, &format!("conda-{program}"), &[package])?;
        script.arg(format!("--{program}"));
        script.arg(conda.join("bin").join(program));
    }
    Ok(())
}

/// Writes the files of a release from the debug binary, and tests them and the upgrade from the last release's deb.
pub(crate) fn run(workspace: &Workspace, _budget: Budget) -> Result<Outcome> {
    if !tools::can_mount_fuse() || !tools::has_micromamba() {
        let reason = "it needs root, FUSE, and micromamba on the PATH";
        return Ok(Outcome::gap("package", reason));
    }

    workspace.build()?;
    workspace.build_shipped_harness()?;
    for (program, package) in TEST_PROGRAMS {
        tools::ensure_program(program, package)?;
    }
    let venv = tools::venv_from(
        workspace,
        Path::new("python3"),
        "venv-package",
        &["pyyaml==6.0.3"],
    )?;

    let mut tests = Command::new(venv.join("bin/python"));
    tests.arg("-B").arg(workspace.path("tests/package/run.py"));
    tests.arg("--binary").arg(workspace.binary());
    add_release_tools(workspace, &mut tests)?;
    tests
        .arg("--clients")
        .arg(tools::ensure_clients(workspace)?);
    tests.arg("--dir").arg(workspace.folder("tools/package")?);
    tests.env("PYTHONPATH", workspace.path("tests/manual"));
    tests.env("PATH", tools::ensure_qemu(workspace)?);

    // Without the release's commit, only the upgrade is left out.
    let outcome = match upgrade::last_release_binary(workspace)? {
        Some(before) => {
            tests.args(["--release", upgrade::LAST_RELEASE]);
            tests.arg("--release-binary").arg(before);
            Outcome::Passed
        }
        None => upgrade::missing_release(),
    };
    command::run_capturing_stderr(&mut tests)?;
    Ok(outcome)
}
