//! Where things are: the workspace, its target directory, the node's binaries.

use std::{
    cell::{OnceCell, RefCell},
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use crate::{command, stores::Servers};

/// The checked-out workspace.
pub(crate) struct Workspace {
    /// Folder of the workspace's Cargo.toml.
    pub(crate) root: PathBuf,
    /// Cargo's target directory, wherever the environment or a config puts it.
    pub(crate) target: PathBuf,
    /// Names of the crates' tests that are programs of their own, without those of [`BLACK_BOX`].
    pub(crate) tests: Vec<String>,
    /// The folder that each Keystone begins as a copy of, once a stage has needed it.
    pub(crate) keystone: OnceCell<Result<PathBuf, String>>,
    /// Ceph and Swift, while stages need them.
    pub(crate) servers: RefCell<Option<Servers>>,
}

/// What cargo is to build for the node. With any test among it, it chooses the dependencies' features as for all tests, for
/// which they are built.
const NODE: [&str; 5] = ["--workspace", "--bin", "glimpse", "--test", "bounds"];

/// The crates whose tests ask a node from outside.
const BLACK_BOX: [&str; 2] = ["glimpse-tests", "glimpse-bench"];

impl Workspace {
    /// Asks cargo.
    pub(crate) fn find() -> Result<Self, String> {
        let mut cargo = cargo();
        cargo.args(["metadata", "--format-version", "1", "--no-deps"]);
        let text = command::output(&mut cargo)?;
        let metadata: serde_json::Value =
            serde_json::from_str(&text).map_err(|error| format!("cargo metadata: {error}"))?;
        let path = |key: &str| {
            metadata
                .get(key)
                .and_then(serde_json::Value::as_str)
                .map(PathBuf::from)
                .ok_or_else(|| format!("cargo metadata names no {key}"))
        };
        Ok(Self {
            root: path("workspace_root")?,
            target: path("target_directory")?,
            tests: tests(&metadata),
            keystone: OnceCell::new(),
            servers: RefCell::new(None),
        })
    }

    /// A cargo command that runs in the workspace.
    pub(crate) fn cargo(&self) -> Command {
        let mut cargo = cargo();
        cargo.current_dir(&self.root);
        cargo
    }

    /// The node that stages ask. It checks itself as a shipped one does not (overflows, assertions), and is there long
    /// before one that was optimized.
    pub(crate) fn binary(&self) -> PathBuf {
        self.target.join("debug").join("glimpse")
    }

    /// Builds [`Workspace::binary`]; cheap when nothing changed.
    pub(crate) fn build(&self) -> Result<(), String> {
        command::run(self.cargo().arg("build").args(NODE))
    }

    /// The load harness.
    pub(crate) fn harness(&self) -> PathBuf {
        self.target.join("debug").join("glimpse-bench")
    }

    /// Builds [`Workspace::harness`], with the dependencies' features of [`NODE`].
    pub(crate) fn build_harness(&self) -> Result<(), String> {
        let mut cargo = self.cargo();
        cargo
            .arg("build")
            .args(NODE)
            .args(["--bin", "glimpse-bench"]);
        command::run(&mut cargo)
    }

    /// The node as it is packaged and measured.
    pub(crate) fn dist_binary(&self) -> PathBuf {
        self.target.join("dist").join("glimpse")
    }

    /// Builds [`Workspace::dist_binary`].
    pub(crate) fn build_dist(&self) -> Result<(), String> {
        let mut cargo = self.cargo();
        cargo.args(["build", "--profile=dist", "--package", "glimpse-node"]);
        command::run(&mut cargo)
    }

    /// A folder below the target directory, made when absent.
    pub(crate) fn folder(&self, name: &str) -> Result<PathBuf, String> {
        let folder = self.target.join(name);
        std::fs::create_dir_all(&folder)
            .map_err(|error| format!("{}: {error}", folder.display()))?;
        Ok(folder)
    }

    /// Waits until nobody else has the lock of this name, and holds it for as long as the file is open.
    pub(crate) fn lock(&self, name: &str) -> Result<File, String> {
        let path = self.folder("locks")?.join(name);
        let locked = File::create(&path).and_then(|file| file.lock().map(|()| file));
        locked.map_err(|error| format!("{}: {error}", path.display()))
    }

    /// A path below the root.
    pub(crate) fn path(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.root.join(relative)
    }
}

fn tests(metadata: &serde_json::Value) -> Vec<String> {
    let all = |value: &serde_json::Value| value.as_array().cloned().unwrap_or_default();
    let packages = all(&metadata["packages"]).into_iter();
    let targets = packages
        .filter(|package| BLACK_BOX.iter().all(|name| package["name"] != *name))
        .flat_map(|package| all(&package["targets"]));
    targets
        .filter(|target| target["kind"][0] == "test")
        .filter_map(|target| Some(target["name"].as_str()?.to_owned()))
        .collect()
}

/// The cargo that runs this program, so that a chosen toolchain stays chosen.
fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // What `cargo run` has said of this package. The build of ring looks at it, so that ring and all above it would be
    // built anew after each cargo that was run by hand.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    cargo
}
