//! Tools that stages need and machines may lack: each is installed by the stage that needs it,
//! below the target directory where that is possible.

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
    process::Command,
};

use crate::{command, workspace::Workspace};

/// Version of cargo-deny that deny.toml is written for.
const CARGO_DENY: &str = "0.20.2";

/// The real clients, as the Python package index names them, and what drives a browser.
const CLIENTS: &[&str] = &[
    "python-openstackclient==10.5.0",
    "python-glanceclient==4.14.0",
    "openstacksdk==4.26.0",
    "selenium==4.51.0",
];

/// cargo-deny, built once. It has a target directory of its own, since its dependencies are none
/// of ours, and its debug profile, since it is run far less often than it would be built.
pub(crate) fn cargo_deny(workspace: &Workspace) -> Result<PathBuf, String> {
    let folder = workspace.folder("tools")?;
    let tool = folder.join("bin").join("cargo-deny");
    // One of another version may have been left by another checkout.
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

/// The reference service that answers are compared with, the program that serves it, and its clients of S3 and Swift.
const REFERENCE: &[&str] = &[
    "glance==33.0.0",
    "glance_store==5.7.0",
    "uwsgi",
    "setuptools",
    "boto3",
    "python-swiftclient",
    "pymysql",
];

/// The linter and the type checker for Python.
const LINTERS: &[&str] = &["ruff==0.17.8", "mypy==2.5.0"];

/// The folder with the programs `ruff` and `mypy`.
pub(crate) fn linters(workspace: &Workspace) -> Result<PathBuf, String> {
    Ok(venv(workspace, "venv-linters", LINTERS)?.join("bin"))
}

/// What reads and what tries the description of the API.
const OPENAPI: &[&str] = &["openapi-spec-validator==0.9.0", "schemathesis==4.32.5"];

/// The folder of their programs.
pub(crate) fn openapi(workspace: &Workspace) -> Result<PathBuf, String> {
    Ok(venv(workspace, "venv-openapi", OPENAPI)?.join("bin"))
}

/// The folder of the programs of a Python environment that has the real clients.
pub(crate) fn clients(workspace: &Workspace) -> Result<PathBuf, String> {
    Ok(venv(workspace, "venv", CLIENTS)?.join("bin"))
}

/// A Python environment that has the reference service.
pub(crate) fn reference(workspace: &Workspace) -> Result<PathBuf, String> {
    venv(workspace, "venv-reference", REFERENCE)
}

/// The identity service and the key manager, and what serves them.
const KEYSTONE: &[&str] = &["keystone==30.0.0", "barbican==23.0.0", "waitress"];

/// The Python of an environment that has a Keystone and a Barbican.
pub(crate) fn keystone(workspace: &Workspace) -> Result<PathBuf, String> {
    Ok(venv(workspace, "venv-keystone", KEYSTONE)?
        .join("bin")
        .join("python"))
}

/// The tests by which a cloud shows that it is one.
const TEMPEST: &[&str] = &["tempest==47.0.0", "python-subunit", "setuptools"];

/// The Python of an environment that has Tempest.
pub(crate) fn tempest(workspace: &Workspace) -> Result<PathBuf, String> {
    Ok(venv(workspace, "venv-tempest", TEMPEST)?
        .join("bin")
        .join("python"))
}

/// A Python environment with these packages below the target directory, made once.
fn venv(workspace: &Workspace, name: &str, packages: &[&str]) -> Result<PathBuf, String> {
    venv_from(workspace, Path::new("python3"), name, packages)
}

/// Creates an environment of the interpreter `python` with these packages below the target directory, unless it is there.
pub(crate) fn venv_from(
    workspace: &Workspace,
    python: &Path,
    name: &str,
    packages: &[&str],
) -> Result<PathBuf, String> {
    let _alone = workspace.lock(name)?;
    let folder = workspace.target.join(name);
    let installed = folder.join("installed");
    let wanted = packages.join("\n");
    if std::fs::read_to_string(&installed).is_ok_and(|there| there == wanted) {
        return Ok(folder);
    }
    if !command::succeeds(Command::new(python).args(["-c", "import ensurepip, venv"])) {
        apt(&["python3-venv"])?;
    }
    command::run(Command::new(python).args(["-m", "venv"]).arg(&folder))?;
    command::run(
        Command::new(folder.join("bin").join("pip"))
            .args(["install", "--quiet", "--disable-pip-version-check"])
            .args(packages),
    )?;
    std::fs::write(&installed, wanted)
        .map_err(|error| format!("{}: {error}", installed.display()))?;
    Ok(folder)
}

/// Installs the Debian `package` unless a program of this name is on the `PATH`.
pub(crate) fn program(name: &str, package: &str) -> Result<(), String> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    match std::env::split_paths(&path).any(|folder| folder.join(name).is_file()) {
        true => Ok(()),
        false => apt(&[package]),
    }
}

/// The library that gives a program another time of day.
pub(crate) fn faketime() -> Result<PathBuf, String> {
    let folder = format!("/usr/lib/{}-linux-gnu/faketime", std::env::consts::ARCH);
    let library = Path::new(&folder).join("libfaketimeMT.so.1");
    if !library.exists() {
        apt(&["libfaketime"])?;
    }
    Ok(library)
}

/// Chromium and the program that drives it, installed where they are missing.
pub(crate) fn browser() -> Result<(), String> {
    let start = || {
        ["chromium", "chromedriver"]
            .iter()
            .all(|name| command::succeeds(Command::new(name).arg("--version")))
    };
    if start() {
        return Ok(());
    }
    apt(&["chromium", "chromium-driver"])?;
    match start() {
        true => Ok(()),
        false => Err("the installed Chromium does not start".to_owned()),
    }
}

/// The `PATH` on which qemu-img and qemu-io read over HTTP.
///
/// Debian keeps that driver in a package of its own, which must be of the version of the tools. Tools
/// that are there without it are left as they are; a matching pair goes below the target directory,
/// where QEMU finds its drivers beside its programs.
pub(crate) fn qemu(workspace: &Workspace) -> Result<OsString, String> {
    let installed = std::env::var_os("PATH").unwrap_or_default();
    if !command::succeeds(Command::new("qemu-img").arg("--version")) {
        // Who is not root gets them unpacked, below.
        apt(&["qemu-utils", "qemu-block-extra"]).unwrap_or_else(|error| println!("{error}"));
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
        Err("neither the installed nor the unpacked qemu-img reads over HTTP".to_owned())
    }
}

/// Whether QEMU's tools start and have the driver: it is what complains when nobody listens.
fn reads_http(path: &OsStr) -> bool {
    let asked = Command::new("qemu-img")
        .args(["info", "http://127.0.0.1:1/"])
        .env("PATH", path)
        .output();
    asked.is_ok_and(|answer| String::from_utf8_lossy(&answer.stderr).contains("CURL"))
        && command::succeeds(Command::new("qemu-io").arg("--version").env("PATH", path))
}

/// Downloads Debian's qemu-utils and qemu-block-extra of one version and unpacks them.
fn unpack_qemu(folder: &Path) -> Result<(), String> {
    if rustix::process::geteuid().is_root() {
        command::run(&mut apt_get(&["update"]))?;
    }
    let policy = command::output(Command::new("apt-cache").args(["policy", "qemu-block-extra"]))?;
    let version = policy
        .lines()
        .find_map(|line| line.trim().strip_prefix("Candidate: "))
        .filter(|version| *version != "(none)")
        .ok_or("apt knows of no qemu-block-extra")?;
    let pair = ["qemu-utils", "qemu-block-extra"].map(|name| format!("{name}={version}"));
    command::run(apt_get(&["download"]).args(&pair).current_dir(folder))?;
    let entries =
        std::fs::read_dir(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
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
fn apt(packages: &[&str]) -> Result<(), String> {
    let wanted = packages.join(" ");
    if !rustix::process::geteuid().is_root() {
        return Err(format!(
            "install {wanted} first: this user may not (root may)"
        ));
    }
    if !Path::new("/usr/bin/apt-get").exists() {
        return Err(format!(
            "install what Debian calls {wanted} first: there is no apt-get here"
        ));
    }
    command::run(&mut apt_get(&["update"]))?;
    let install = ["install", "--no-install-recommends", "--no-remove"];
    command::run(apt_get(&install).args(packages))
}

fn apt_get(arguments: &[&str]) -> Command {
    let mut command = Command::new("apt-get");
    command
        .env("DEBIAN_FRONTEND", "noninteractive")
        .args(["-qq", "-y"])
        .args(arguments);
    command
}
