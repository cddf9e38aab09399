//! Installs the tools that stages need and that a machine may lack. Each tool is installed on demand, under the target
//! directory if possible.

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, anyhow, bail};

use crate::{command, consumers, workspace::Workspace};

/// Version of cargo-deny that deny.toml is written for.
const CARGO_DENY: &str = "0.19.0";

/// PyPI packages: the real clients, and Selenium to drive a browser.
const CLIENTS: &[&str] = &[
    "python-openstackclient==10.5.0",
    "python-glanceclient==4.14.0",
    "openstacksdk==4.26.0",
    "selenium==4.51.0",
];

pub(crate) fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

pub(crate) fn can_mount_fuse() -> bool {
    is_root() && Path::new("/dev/fuse").exists()
}

pub(crate) fn has_micromamba() -> bool {
    command::succeeds(Command::new("micromamba").arg("--version"))
}

/// Installs cargo-deny if necessary and returns its path.
pub(crate) fn cargo_deny(workspace: &Workspace) -> Result<PathBuf> {
    if !has_micromamba() {
        return build_cargo_deny(workspace);
    }
    let package = format!("cargo-deny={CARGO_DENY}");
    let conda =
        consumers::install_conda_packages(workspace, "conda-cargo-deny", &[package.as_str()])?;
    Ok(conda.join("bin/cargo-deny"))
}

/// Builds cargo-deny once and returns its path. It uses a separate target directory because it shares no dependency
/// builds with this workspace, and the debug profile because build time matters much more than run time.
fn build_cargo_deny(workspace: &Workspace) -> Result<PathBuf> {
    let folder = workspace.folder("tools")?;
    let tool = folder.join("bin").join("cargo-deny");
    // Another checkout may have installed a different version.
    let told = command::output(Command::new(&tool).arg("--version"));
    if told.is_ok_and(|version| version.contains(CARGO_DENY)) {
        return Ok(tool);
    }
    let mut install = workspace.cargo();
    install
        .args([
            "install",
            "--quiet",
            "--locked",
            "--debug",
            "cargo-deny",
            "--version",
            CARGO_DENY,
        ])
        .arg("--root")
        .arg(&folder)
        .arg("--target-dir")
        .arg(folder.join("build"))
        .env("CARGO_PROFILE_DEV_DEBUG", "false");
    command::run(&mut install)?;
    Ok(tool)
}

/// PyPI packages: Glance, which responses are compared with, its WSGI server, and its S3, Swift and MySQL clients.
const GLANCE: &[&str] = &[
    "glance==33.0.0",
    "glance_store==5.7.0",
    "uwsgi",
    "setuptools",
    "boto3",
    "python-swiftclient",
    "pymysql",
];

/// The linter and the type checker for Python.
const LINTERS: &[&str] = &["ruff==0.17.9", "mypy==2.5.0"];

/// Installs `ruff` and `mypy` if necessary, and returns the directory that contains them.
pub(crate) fn ensure_linters(workspace: &Workspace) -> Result<PathBuf> {
    Ok(ensure_venv(workspace, "venv-linters", LINTERS)?.join("bin"))
}

/// PyPI packages: the validator and the fuzzer for the OpenAPI description.
const OPENAPI: &[&str] = &["openapi-spec-validator==0.9.0", "schemathesis==4.32.5"];

/// Installs the OpenAPI validator and fuzzer if necessary, and returns the directory that contains them.
pub(crate) fn ensure_openapi_tools(workspace: &Workspace) -> Result<PathBuf> {
    Ok(ensure_venv(workspace, "venv-openapi", OPENAPI)?.join("bin"))
}

/// Returns the `bin` directory of a Python virtual environment with the real clients.
pub(crate) fn ensure_clients(workspace: &Workspace) -> Result<PathBuf> {
    Ok(ensure_venv(workspace, "venv", CLIENTS)?.join("bin"))
}

/// Returns the path of a Python virtual environment with Glance: the one that `GLANCE_VENV` names, or else
/// one with the pinned release.
pub(crate) fn glance_venv(workspace: &Workspace) -> Result<PathBuf> {
    match std::env::var_os("GLANCE_VENV") {
        Some(venv) => std::path::absolute(venv).context("GLANCE_VENV"),
        None => ensure_venv(workspace, "venv-reference", GLANCE),
    }
}

/// PyPI packages: Keystone, Barbican and a WSGI server for them.
const KEYSTONE: &[&str] = &["keystone==30.0.0", "barbican==23.0.0", "waitress"];

/// Returns the interpreter of a Python virtual environment with Keystone and Barbican.
pub(crate) fn ensure_keystone(workspace: &Workspace) -> Result<PathBuf> {
    Ok(ensure_venv(workspace, "venv-keystone", KEYSTONE)?
        .join("bin")
        .join("python"))
}

/// PyPI packages for Tempest, OpenStack's integration test suite.
const TEMPEST: &[&str] = &["tempest==47.0.0", "python-subunit", "setuptools"];

/// Returns the interpreter of a Python virtual environment with Tempest.
pub(crate) fn ensure_tempest(workspace: &Workspace) -> Result<PathBuf> {
    Ok(ensure_venv(workspace, "venv-tempest", TEMPEST)?
        .join("bin")
        .join("python"))
}

/// Creates a `python3` virtual environment with `packages` under the target directory, unless it already exists.
fn ensure_venv(workspace: &Workspace, name: &str, packages: &[&str]) -> Result<PathBuf> {
    venv_from(workspace, Path::new("python3"), name, packages)
}

/// Creates a virtual environment for the interpreter `python` with `packages` under the target directory, unless it
/// already exists.
pub(crate) fn venv_from(
    workspace: &Workspace,
    python: &Path,
    name: &str,
    packages: &[&str],
) -> Result<PathBuf> {
    let _alone = workspace.lock(name)?;
    let folder = workspace.target.join(name);
    let installed = folder.join("installed");
    let wanted = packages.join("\n");
    if std::fs::read_to_string(&installed).is_ok_and(|there| there == wanted) {
        return Ok(folder);
    }
    if !command::succeeds(Command::new(python).args(["-c", "import ensurepip, venv"])) {
        apt_install(&["python3-venv"])?;
    }
    // pip compiles some packages, such as uWSGI.
    let find_header = "import sysconfig; open(sysconfig.get_path('include') + '/Python.h')";
    if !command::succeeds(Command::new(python).args(["-c", find_header])) {
        apt_install(&["python3-dev"])?;
    }

    command::run(Command::new(python).args(["-m", "venv"]).arg(&folder))?;
    command::run(
        Command::new(folder.join("bin").join("pip"))
            .args(["install", "--quiet", "--disable-pip-version-check"])
            .args(packages),
    )?;
    std::fs::write(&installed, wanted).with_context(|| installed.display().to_string())?;
    Ok(folder)
}

/// Installs the Debian `package` unless a program of this name is on the `PATH`.
pub(crate) fn ensure_program(name: &str, package: &str) -> Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|folder| folder.join(name).is_file()) {
        Ok(())
    } else {
        apt_install(&[package])
    }
}

/// Installs libfaketime if necessary and returns its path. The library fakes the wall clock of a program.
pub(crate) fn ensure_faketime() -> Result<PathBuf> {
    let folder = format!("/usr/lib/{}-linux-gnu/faketime", std::env::consts::ARCH);
    let library = Path::new(&folder).join("libfaketimeMT.so.1");
    if !library.exists() {
        apt_install(&["libfaketime"])?;
    }
    Ok(library)
}

/// Installs Chromium and ChromeDriver if they are missing.
pub(crate) fn ensure_browser() -> Result<()> {
    let start = || {
        ["chromium", "chromedriver"]
            .iter()
            .all(|name| command::succeeds(Command::new(name).arg("--version")))
    };
    if start() {
        return Ok(());
    }
    apt_install(&["chromium", "chromium-driver"])?;
    if start() {
        Ok(())
    } else {
        Err(anyhow!("the installed Chromium does not start"))
    }
}

/// Returns a `PATH` whose qemu-img and qemu-io can read over HTTP.
///
/// Debian ships the HTTP driver in a separate package, whose version must match the tools. If the tools are installed
/// without the driver, they are left untouched, and a matching pair of packages is unpacked under the target directory.
/// QEMU finds its drivers there relative to its executables.
pub(crate) fn ensure_qemu(workspace: &Workspace) -> Result<OsString> {
    let installed = std::env::var_os("PATH").unwrap_or_default();
    if !command::succeeds(Command::new("qemu-img").arg("--version")) {
        // Without root this fails, and the packages are unpacked below instead.
        apt_install(&["qemu-utils", "qemu-block-extra"])
            .unwrap_or_else(|error| println!("{error:#}"));
    }
    if reads_http(&installed) {
        return Ok(installed);
    }
    let folder = workspace.folder("tools/qemu")?;
    let mut path = folder.join("usr").join("bin").into_os_string();
    path.push(":");
    path.push(&installed);
    if reads_http(&path) {
        return Ok(path);
    }
    println!(
        "the installed qemu-img has no driver for HTTP; unpacking one that has below {}",
        folder.display()
    );
    unpack_qemu(&folder)?;
    if reads_http(&path) {
        Ok(path)
    } else {
        Err(anyhow!(
            "neither the installed nor the unpacked qemu-img reads over HTTP"
        ))
    }
}

/// Returns true if QEMU's tools start and have the HTTP driver. The driver is detected by its error message for a
/// closed port.
fn reads_http(path: &OsStr) -> bool {
    let asked = Command::new("qemu-img")
        .args(["info", "http://127.0.0.1:1/"])
        .env("PATH", path)
        .output();
    asked.is_ok_and(|answer| String::from_utf8_lossy(&answer.stderr).contains("CURL"))
        && command::succeeds(Command::new("qemu-io").arg("--version").env("PATH", path))
}

/// Downloads matching versions of Debian's qemu-utils and qemu-block-extra, and unpacks them into `folder`.
fn unpack_qemu(folder: &Path) -> Result<()> {
    if is_root() {
        command::run(&mut apt_get(&["update"]))?;
    }
    let policy = command::output(Command::new("apt-cache").args(["policy", "qemu-block-extra"]))?;
    let version = policy
        .lines()
        .find_map(|line| line.trim().strip_prefix("Candidate: "))
        .filter(|version| *version != "(none)")
        .context("apt knows of no qemu-block-extra")?;
    let pair = ["qemu-utils", "qemu-block-extra"].map(|name| format!("{name}={version}"));
    command::run(apt_get(&["download"]).args(&pair).current_dir(folder))?;
    let entries = std::fs::read_dir(folder).with_context(|| folder.display().to_string())?;
    for package in entries.flatten().map(|entry| entry.path()) {
        if package
            .extension()
            .is_some_and(|extension| extension == "deb")
        {
            command::run(Command::new("dpkg-deb").arg("-x").arg(&package).arg(folder))?;
        }
    }
    Ok(())
}

/// Installs Debian packages, which needs root.
fn apt_install(packages: &[&str]) -> Result<()> {
    let wanted = packages.join(" ");
    if !is_root() {
        bail!("install {wanted} first: this user may not (root may)");
    }
    if !Path::new("/usr/bin/apt-get").exists() {
        bail!("install what Debian calls {wanted} first: there is no apt-get here");
    }
    command::run(&mut apt_get(&["update"]))?;
    let install = ["install", "--no-install-recommends", "--no-remove"];
    command::run(apt_get(&install).args(packages))
}

fn apt_get(arguments: &[&str]) -> Command {
    let mut command = Command::new("apt-get");
    command
        .env("DEBIAN_FRONTEND", "noninteractive")
        .args(["-qq", "-y", "-o", "DPkg::Lock::Timeout=600"])
        .args(arguments);
    command
}
