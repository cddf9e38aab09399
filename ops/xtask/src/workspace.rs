//! Locates the workspace, its target directory and the node's binaries, and builds those binaries.

use std::{
    fs::File,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};

use crate::command;

/// The checked-out workspace.
pub(crate) struct Workspace {
    /// The directory that contains the workspace's Cargo.toml.
    pub(crate) root: PathBuf,
    /// Cargo's target directory, wherever the environment or a config puts it.
    pub(crate) target: PathBuf,
    /// Names of the integration test binaries of all crates except those in [`BLACK_BOX`].
    pub(crate) tests: Vec<String>,
}

/// Cargo arguments for a debug build. There are no examples, but asking for them makes cargo enable the same features
/// as for `cargo test`, so that no crate is compiled twice.
const TEST_FEATURES: [&str; 2] = ["--workspace", "--examples"];

/// The crate and the binary of the benchmark suites. That binary also has the commands of the load harness.
pub(crate) const SUITES: &str = "glimpse-bench";

/// The crate and the binary of the load harness alone, which the packages install as `glimpse-bench`.
pub(crate) const SHIPPED_HARNESS: &str = "glimpse-harness";

/// The crates whose tests exercise a node from the outside.
const BLACK_BOX: [&str; 3] = ["glimpse-tests", SUITES, SHIPPED_HARNESS];

impl Workspace {
    /// Locates the workspace with `cargo metadata`.
    pub(crate) fn find() -> Result<Self> {
        let mut cargo = cargo();
        cargo.args(["metadata", "--format-version", "1", "--no-deps"]);
        let text = command::output(&mut cargo)?;
        let metadata: serde_json::Value = serde_json::from_str(&text).context("cargo metadata")?;
        let path = |key: &str| {
            metadata
                .get(key)
                .and_then(serde_json::Value::as_str)
                .map(PathBuf::from)
                .with_context(|| format!("cargo metadata names no {key}"))
        };
        Ok(Self {
            root: path("workspace_root")?,
            target: path("target_directory")?,
            tests: test_targets(&metadata),
        })
    }

    /// A cargo command that runs in the workspace, and fails if `Cargo.lock` is out of date.
    pub(crate) fn cargo(&self) -> Command {
        let mut cargo = cargo();
        cargo.current_dir(&self.root).arg("--locked");
        cargo
    }

    /// Reserves the target directory for the stages of this checkout, until the returned file is closed.
    ///
    /// Cargo tells the builds of two checkouts apart only by file times, so a stage could pass with the other's code. If
    /// another checkout was the last to run stages here, this waits for its commands and removes the debug builds of the
    /// workspace's crates. It returns `None` whenever it has recorded a new checkout; the caller must then ask again.
    pub(crate) fn reserve_target(&self) -> Result<Option<File>> {
        let path = self.folder("locks")?.join("checkout");
        let describe = || path.display().to_string();
        let root = self.root.as_os_str().as_encoded_bytes();
        let file =
            (File::options().append(true).create(true).open(&path)).with_context(describe)?;
        file.lock_shared().with_context(describe)?;
        let last_root = std::fs::read(&path).with_context(describe)?;
        if last_root == root {
            return Ok(Some(file));
        }

        if !last_root.is_empty() {
            println!(
                "Another checkout has used this target directory. Its builds are removed once its stages end."
            );
            file.lock().with_context(describe)?;
            let mut clean = self.cargo();
            clean.args(["clean", "--quiet", "--workspace"]);
            // Cargo refuses `--target-dir` for a directory that it has not created itself.
            command::run(clean.env("CARGO_TARGET_DIR", &self.target))?;
        }
        std::fs::write(&path, root).with_context(describe)?;
        Ok(None)
    }

    /// Path of the node binary that stages test. It is a debug build: unlike a shipped binary it checks overflows and
    /// debug assertions, and it compiles much faster.
    pub(crate) fn binary(&self) -> PathBuf {
        self.target.join("debug").join("glimpse")
    }

    /// Builds [`Workspace::binary`]; cheap when nothing changed.
    pub(crate) fn build(&self) -> Result<()> {
        command::run(&mut self.debug_build_command("glimpse"))
    }

    /// Path of the binary with the benchmark suites and the load harness.
    pub(crate) fn harness_binary(&self) -> PathBuf {
        self.target.join("debug").join(SUITES)
    }

    /// Builds [`Workspace::harness_binary`].
    pub(crate) fn build_harness(&self) -> Result<()> {
        command::run(&mut self.debug_build_command(SUITES))
    }

    /// Builds [`Workspace::harness_binary`] with its own code optimized. Its dependencies are those of the tests.
    pub(crate) fn build_optimized_harness(&self) -> Result<()> {
        let mut cargo = self.debug_build_command(SUITES);
        for package in [SUITES, SHIPPED_HARNESS] {
            cargo.arg(format!(
                "--config=profile.dev.package.{package}.opt-level=2"
            ));
        }
        command::run(&mut cargo)
    }

    /// Path of the debug build of the load harness without the suites.
    pub(crate) fn shipped_harness_binary(&self) -> PathBuf {
        self.target.join("debug").join(SHIPPED_HARNESS)
    }

    /// Builds [`Workspace::shipped_harness_binary`].
    pub(crate) fn build_shipped_harness(&self) -> Result<()> {
        command::run(&mut self.debug_build_command(SHIPPED_HARNESS))
    }

    /// Returns the command that builds a binary with the profile and the features of the tests.
    pub(crate) fn debug_build_command(&self, binary: &str) -> Command {
        let mut cargo = self.cargo();
        cargo.args(["build", "--bin", binary]).args(TEST_FEATURES);
        cargo
    }

    /// Path of the optimized node binary, which is packaged and benchmarked.
    pub(crate) fn dist_binary(&self) -> PathBuf {
        self.target.join("dist").join("glimpse")
    }

    /// Builds [`Workspace::dist_binary`].
    pub(crate) fn build_dist(&self) -> Result<()> {
        self.build_dist_program("glimpse")
    }

    /// Builds the load harness with profile `dist`, and returns its path.
    pub(crate) fn build_dist_harness(&self) -> Result<PathBuf> {
        self.build_dist_program(SHIPPED_HARNESS)?;
        Ok(self.dist_binary().with_file_name(SHIPPED_HARNESS))
    }

    fn build_dist_program(&self, binary: &str) -> Result<()> {
        let mut cargo = self.cargo();
        cargo.args(["build", "--profile=dist", "--bin", binary]);
        // Both programs are built with the features of both, so that their shared dependencies are compiled once.
        cargo.args(["--package", "glimpse-node", "--package", SHIPPED_HARNESS]);
        command::run(&mut cargo)
    }

    /// Returns a directory under the target directory, creating it if necessary.
    pub(crate) fn folder(&self, name: &str) -> Result<PathBuf> {
        let folder = self.target.join(name);
        std::fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
        Ok(folder)
    }

    /// Returns an empty directory under the target directory, so that a stage finds nothing that another run has left.
    pub(crate) fn empty_folder(&self, name: &str) -> Result<PathBuf> {
        let folder = self.folder(name)?;
        std::fs::remove_dir_all(&folder).with_context(|| folder.display().to_string())?;
        self.folder(name)
    }

    /// Waits for the exclusive file lock called `name`. The lock is held until the returned file is closed.
    pub(crate) fn lock(&self, name: &str) -> Result<File> {
        let path = self.folder("locks")?.join(name);
        let locked = File::create(&path).and_then(|file| {
            if file.try_lock().is_err() {
                println!(
                    "Waiting for another `cargo xtask`, which holds {}",
                    path.display()
                );
                file.lock()?;
            }
            Ok(file)
        });
        locked.with_context(|| path.display().to_string())
    }

    /// Resolves a path relative to the workspace root.
    pub(crate) fn path(&self, relative: impl AsRef<Path>) -> PathBuf {
        self.root.join(relative)
    }
}

fn test_targets(metadata: &serde_json::Value) -> Vec<String> {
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

/// Returns a command for the same cargo that runs xtask, so that the selected toolchain is kept.
fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // Remove the variables that `cargo run` has set for the xtask package. The build script of AWS-LC watches them,
    // so it and its dependents would be rebuilt after every manual cargo run.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    cargo
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::Workspace;
    use crate::command;

    /// Writes a package whose program prints `name`.
    fn new_checkout(folder: &Path, name: &str) -> Workspace {
        let root = folder.join(name);
        fs::create_dir_all(root.join("src")).unwrap();
        let package = "name = \"example\"\nversion = \"0.1.0\"\n";
        let manifest = format!("[workspace]\n[package]\n{package}edition = \"2024\"\n");
        fs::write(root.join("Cargo.toml"), manifest).unwrap();
        let lock = format!("version = 4\n\n[[package]]\n{package}");
        fs::write(root.join("Cargo.lock"), lock).unwrap();
        let program = format!("fn main() {{ print!({name:?}) }}");
        fs::write(root.join("src/main.rs"), program).unwrap();
        Workspace {
            root,
            target: folder.join("target"),
            tests: Vec::new(),
        }
    }

    #[test]
    fn checkouts_that_share_a_target_directory_run_their_own_code() {
        let folder = tempfile::tempdir().unwrap();
        // Both exist before the first build, so their file times give cargo no reason to build again.
        let first = new_checkout(folder.path(), "first");
        let second = new_checkout(folder.path(), "second");
        let run = |workspace: &Workspace| {
            let was_reserved_at_once = workspace.reserve_target().unwrap().is_some();
            let mut cargo = workspace.cargo();
            cargo.args(["run", "--quiet", "--target-dir"]);
            let printed = command::output(cargo.arg(&workspace.target)).unwrap();
            (was_reserved_at_once, printed)
        };

        assert_eq!(run(&first), (false, "first".to_owned()));
        assert_eq!(run(&second), (false, "second".to_owned()));
        assert_eq!(run(&second), (true, "second".to_owned()));
    }

    /// Returns the keys of a table in the workspace's manifest.
    fn manifest_keys(header: &str) -> Vec<&'static str> {
        include_str!("../../../Cargo.toml")
            .lines()
            .skip_while(|line| *line != header)
            .skip(1)
            .take_while(|line| !line.starts_with('['))
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split_once(" = ").map(|(key, _)| key))
            .collect()
    }

    #[test]
    fn xtask_shares_its_dependencies_with_the_workspace() {
        let tree = |selection: &[&str]| {
            let mut cargo = super::cargo();
            cargo.args(["tree", "--locked", "--prefix=none", "--format={p} [{f}]"]);
            command::output(cargo.args(selection)).unwrap()
        };
        let workspace = tree(&["--workspace"]);
        for line in tree(&["--package=glimpse-xtask", "--edges=no-dev"]).lines() {
            let unit = line.trim_end_matches(" (*)");
            assert!(
                workspace.contains(unit),
                "{unit} is compiled twice; add the missing features to ops/xtask/Cargo.toml"
            );
        }
    }

    #[test]
    fn leaving_out_the_suites_changes_no_features() {
        let units = |selection: &str| -> BTreeSet<String> {
            let mut cargo = super::cargo();
            cargo.args(["tree", "--locked", "--prefix=none", "--format={p} [{f}]"]);
            let tree = command::output(cargo.args(selection.split(' '))).unwrap();
            tree.lines()
                .map(|line| line.trim_end_matches(" (*)").to_owned())
                .collect()
        };
        let without_suites = units("--workspace --exclude=glimpse-bench");
        let workspace = units("--workspace");
        let twice: Vec<_> = without_suites.difference(&workspace).collect();
        assert!(twice.is_empty(), "these are compiled twice: {twice:?}");
    }

    #[test]
    fn dist_profile_resets_every_release_override() {
        let lowered = manifest_keys("[profile.release.package]");
        assert!(!lowered.is_empty());
        assert_eq!(lowered, manifest_keys("[profile.dist.package]"));
    }
}
