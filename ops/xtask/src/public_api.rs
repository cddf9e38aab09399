//! `cargo xtask public-api`, and the check in stage `released` that the lists of public items are up to date.
//!
//! This module has rustdoc describe the product's crates. The Python package `ops/public_api` does the rest.

use std::{fs, process::Command};

use anyhow::{Context as _, Result};
use clap::Args;

use crate::{command, tools, workspace::Workspace};

#[derive(Args)]
pub(crate) struct PublicApi {
    /// Instead, record this checkout's API as that of a release, in tests/released/COMMIT/public_api
    #[arg(long, value_name = "COMMIT")]
    release: Option<String>,
}

/// Rewrites the lists, or records a release.
pub(crate) fn write(options: &PublicApi) -> Result<()> {
    let workspace = Workspace::find()?;
    let Some(release) = &options.release else {
        return command::run(&mut prepare_generator(&workspace, "update")?);
    };
    let mut record = prepare_generator(&workspace, "record")?;
    let messages = command::output(cargo(&workspace, "check").arg("--message-format=json"))?;
    let artifacts = workspace.target.join("doc/artifacts.jsonl");
    fs::write(&artifacts, messages).with_context(|| artifacts.display().to_string())?;
    record.args(["--release", release, "--artifacts"]);
    command::run(record.arg(artifacts))
}

/// Fails if a public item was added, removed or changed without its list.
pub(crate) fn check(workspace: &Workspace) -> Result<()> {
    command::run_capturing_stderr(&mut prepare_generator(workspace, "check")?)
}

/// Writes rustdoc's JSON, and returns the command that runs `action` of the Python package on it.
fn prepare_generator(workspace: &Workspace, action: &str) -> Result<Command> {
    tools::ensure_program("python3", "python3")?;
    let mut doc = cargo(workspace, "doc");
    // Cargo ignores a change of RUSTDOC, so other flags must keep it from taking the HTML pages as up to date.
    doc.args(["--no-deps", "--quiet"])
        .env("RUSTDOC", workspace.path("ops/public_api/rustdoc.sh"))
        .env("RUSTDOCFLAGS", "--cap-lints allow");
    command::run(&mut doc)?;
    let json = |package: &String| format!("doc/{}.json", package.replace('-', "_"));
    let files = workspace.product_crates.iter().map(json);
    let mut python = Command::new("python3");
    python
        .current_dir(workspace.path("ops"))
        .args(["-B", "-m", "public_api", action])
        .args(files.map(|file| workspace.target.join(file)));
    Ok(python)
}

/// Returns a cargo command for the libraries of the product, with their default features.
fn cargo(workspace: &Workspace, subcommand: &str) -> Command {
    let mut cargo = workspace.cargo();
    cargo.args([subcommand, "--lib"]);
    for package in &workspace.product_crates {
        cargo.args(["--package", package]);
    }
    cargo
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_product_crate_documents_its_hidden_items() {
        let workspace = Workspace::find().unwrap();
        let manifest = fs::read_to_string(workspace.path("Cargo.toml")).unwrap();
        assert!(workspace.product_crates.len() >= 26);
        for package in &workspace.product_crates {
            let (_, rest) = manifest.split_once(&format!("\n{package} = ")).unwrap();
            let folder = workspace.path(rest.split('"').nth(1).unwrap());
            let source = fs::read_to_string(folder.join("src/lib.rs")).unwrap();
            let notice = "//! Items marked `#[doc(hidden)]` are for Glimpse's own crates.";
            assert!(source.contains(notice), "{package} lacks: {notice}");
        }
    }
}
