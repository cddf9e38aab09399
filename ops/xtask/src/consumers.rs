//! Stages `consumers` and `retries`: real programs that use the Image API run against nodes behind a real HAProxy and
//! Keystone.
//!
//! This module installs the programs. `tests/consumers` starts the servers and contains the tests.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};

use crate::{
    command,
    stage::{Budget, Outcome},
    stores, tools, upgrade,
    workspace::Workspace,
};

const NOVA: &str = "nova==34.0.0";
const GLANCE_CLIENT: &str = "python-glanceclient==4.14.0";

/// The virtual environment for [`SERVICES`].
const SERVICES_VENV: &str = "venv-consumers";

/// Python packages: the OpenStack services whose code the tests call, and the tests' own dependencies.
const SERVICES: &[&str] = &[
    NOVA,
    "cinder==29.0.0",
    "ironic==39.0.0",
    "ironic-python-agent==13.0.0",
    "horizon==27.0.0",
    GLANCE_CLIENT,
    "openstacksdk==4.27.0",
    "pytest==9.2.0",
    "pymysql==1.2.4",
    "python-subunit==1.4.6",
];

/// Nova and Cinder of OpenStack 2025.2, with that release's libraries for downloads and for the inspection of images.
const SERVICES_2025_2: &[&str] = &[
    "nova==32.0.0",
    "cinder==27.0.0",
    "python-glanceclient==4.10.0",
    "keystoneauth1==5.12.0",
    "oslo.utils==9.1.0",
    "urllib3==1.26.20",
];

/// Operators' tools. They need Python 3.12, whereas [`SERVICES`] need the Python of Debian's Ceph bindings.
const AUTOMATION: &[&str] = &[
    "ansible==14.5.0",
    "ansible-core==2.21.5",
    "openstack-image-manager==0.20261007.0",
];

/// conda-forge packages for programs that Debian does not have.
const CONDA: &[&str] = &[
    "mysql-server=8.4.2",
    "opentofu=1.11.5",
    "terraform-provider-openstack=1.31.0",
    "python=3.12.15",
];

/// Runs every program with the registry in MySQL; with `--full`, also with the replicated registry.
pub(crate) fn run(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if !command::succeeds(Command::new("micromamba").arg("--version")) {
        return Ok(Outcome::gap("consumers", "micromamba is not on the PATH"));
    }
    workspace.build()?;
    tools::ensure_program("qemu-img", "qemu-utils")?;
    tools::ensure_program("haproxy", "haproxy")?;
    let conda = install_conda_packages(workspace, "conda-consumers", CONDA)?;
    let python = conda.join("bin/python3");
    let automation = tools::venv_from(workspace, &python, "venv-automation", AUTOMATION)?;
    let services = tools::venv_from(workspace, Path::new("python3"), SERVICES_VENV, SERVICES)?;
    let keystone = tools::ensure_keystone(workspace)?;
    let registries: &[&str] = match budget {
        Budget::Standard => &["mysql"],
        Budget::Full => &["mysql", "replicated"],
    };
    for &registry in registries {
        let stores = stores::start(workspace)?;
        let mut script = Command::new(services.join("bin/python"));
        script
            .arg(workspace.path("tests/consumers/main.py"))
            .arg("--node")
            .arg(workspace.binary())
            .arg("--keystone")
            .arg(&keystone)
            .arg("--conda")
            .arg(&conda)
            .arg("--automation")
            .arg(&automation)
            .arg("--work")
            .arg(workspace.folder("consumers")?)
            .args(["--registry", registry])
            .envs(stores.variables.clone());
        command::run(&mut script)?;
    }
    Ok(Outcome::Passed)
}

/// Interrupts Nova's and Cinder's uploads and downloads with each kind of fault, on the replicated registry and on
/// MariaDB. With `--full`, it also upgrades a node from the last release during Cinder's operations.
pub(crate) fn run_retries_stage(workspace: &Workspace, budget: Budget) -> Result<Outcome> {
    if !tools::is_root() {
        return Ok(Outcome::gap("consumers", "its namespaces need root"));
    }
    workspace.build()?;
    tools::ensure_program("ip", "iproute2")?;
    tools::ensure_program("haproxy", "haproxy")?;
    tools::ensure_program("qemu-img", "qemu-utils")?;
    tools::ensure_program("nginx", "nginx-light")?;
    tools::ensure_program("mariadb-install-db", "mariadb-server-core")?;
    tools::ensure_program("mariadb", "mariadb-client")?;
    let services = tools::venv_from(workspace, Path::new("python3"), SERVICES_VENV, SERVICES)?;
    let keystone = tools::ensure_keystone(workspace)?;
    let python = Path::new("python3");
    let old_services = tools::venv_from(workspace, python, "venv-2025.2", SERVICES_2025_2)?;

    // pytest would take a path in a word of its own for a directory of tests.
    let mut script = Command::new(workspace.path("tests/consumers/retries/run.sh"));
    script
        .arg(services.join("bin/python"))
        .arg(format!("--node={}", workspace.binary().display()))
        .arg(format!("--keystone={}", keystone.display()))
        .arg(format!(
            "--old-clients={}/bin/python",
            old_services.display()
        ))
        .arg(format!(
            "--basetemp={}",
            workspace.folder("retries")?.display()
        ));
    if matches!(budget, Budget::Full)
        && let Some(before) = upgrade::last_release_binary(workspace)?
    {
        script
            .arg(format!("--before={}", before.display()))
            .arg(format!(
                "--faketime={}",
                tools::ensure_faketime()?.display()
            ));
    }
    command::run(&mut script)?;
    Ok(Outcome::Passed)
}

/// Returns a Python interpreter that has Nova. It reuses this stage's environment, or else installs only Nova.
pub(crate) fn nova_python(workspace: &Workspace) -> Result<PathBuf> {
    let (name, packages) = if workspace.target.join(SERVICES_VENV).exists() {
        (SERVICES_VENV, SERVICES)
    } else {
        ("venv-nova", &[NOVA, GLANCE_CLIENT][..])
    };
    let venv = tools::venv_from(workspace, Path::new("python3"), name, packages)?;
    Ok(venv.join("bin/python"))
}

/// Installs `packages` from conda-forge under the target directory unless they are there, and returns their prefix.
pub(crate) fn install_conda_packages(
    workspace: &Workspace,
    name: &str,
    packages: &[&str],
) -> Result<PathBuf> {
    let _lock = workspace.lock(name)?;
    let prefix = workspace.target.join(name);
    let installed = prefix.join("installed");
    let wanted = packages.join("\n");
    if std::fs::read_to_string(&installed).is_ok_and(|there| there == wanted) {
        return Ok(prefix);
    }
    // micromamba refuses to install into a directory left by an interrupted installation.
    std::fs::remove_dir_all(&prefix).ok();
    let mut create = Command::new("micromamba");
    create
        .args(["create", "--yes", "--quiet"])
        .args(["--override-channels", "--channel", "conda-forge"])
        .arg("--root-prefix")
        .arg(workspace.folder("tools/mamba")?)
        .arg("--prefix")
        .arg(&prefix)
        .args(packages);
    command::run(&mut create)?;
    std::fs::write(&installed, wanted).with_context(|| installed.display().to_string())?;
    Ok(prefix)
}
