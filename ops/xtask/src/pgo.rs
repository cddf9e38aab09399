//! `cargo xtask pgo`: a build with profile-guided optimization. It builds an instrumented binary, runs the workload in
//! `bench/src/rows/training.rs` against it, and builds again with the recorded counts.
//!
//! Both builds must have the same profile, target and features. Those determine the symbol names, by which the compiler
//! finds a function's counts.
//!
//! To measure the gain, pass the result to `cargo xtask bench headline --baseline`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, anyhow};
use clap::Args;

use crate::{command, tools, workspace::Workspace};

#[derive(Args)]
pub(crate) struct Pgo {
    /// The cargo profile of both builds. The other profiles build faster, and are for trying this command
    #[arg(long, value_name = "NAME", default_value = "dist", value_parser = ["dist", "release", "dev"])]
    profile: String,
}

/// Builds `pgo/PROFILE/glimpse` under the target directory, and prints its path.
pub(crate) fn build(options: &Pgo) -> Result<()> {
    let workspace = Workspace::find()?;
    let _lock = workspace.lock("pgo")?;
    let version = rustc(&workspace, "-vV")?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.context("`rustc -vV` names no host")?;
    let llvm = llvm_major_version(&version).context("`rustc -vV` names no LLVM version")?;
    let profdata = find_profdata(&workspace, host, llvm)?;
    workspace.build_harness()?;

    // Start from an empty directory, so that a failed run leaves no earlier binary and no earlier counts are merged.
    let name = format!("pgo/{}", options.profile);
    let folder = workspace.folder(&name)?;
    fs::remove_dir_all(&folder).with_context(|| folder.display().to_string())?;
    let raw = workspace.folder(&format!("{name}/raw"))?;
    let build_node = |flag: &str, output: &Path| {
        let built = build_with_flag(&workspace, &options.profile, host, flag)?;
        fs::rename(&built, output).with_context(|| built.display().to_string())
    };

    let instrumented = folder.join("glimpse-instrumented");
    build_node("-Cprofile-generate", &instrumented)?;
    let mut workload = Command::new(workspace.harness_binary());
    workload.arg("train").arg("--glimpse").arg(&instrumented);
    workload.arg("--dir").arg(&folder);
    // With `%m`, every process adds its counts to the same file when it exits.
    workload.env("LLVM_PROFILE_FILE", raw.join("%m.profraw"));
    command::run(&mut workload)?;

    let merged = folder.join("glimpse.profdata");
    let mut merge = Command::new(profdata);
    merge.args(["merge", "-o"]).arg(&merged);
    command::run(merge.args(raw_profiles(&raw)?))?;

    let optimized = folder.join("glimpse");
    build_node(&format!("-Cprofile-use={}", merged.display()), &optimized)?;
    println!("{}", optimized.display());
    Ok(())
}

/// Builds the node with `flag` added to the compiler flags of the environment, and returns the binary's path.
fn build_with_flag(
    workspace: &Workspace,
    profile: &str,
    host: &str,
    flag: &str,
) -> Result<PathBuf> {
    let mut flags = Vec::new();
    if let Ok(encoded) = std::env::var("CARGO_ENCODED_RUSTFLAGS") {
        flags.extend(encoded.split_terminator('\x1f').map(str::to_owned));
    } else if let Ok(words) = std::env::var("RUSTFLAGS") {
        flags.extend(words.split_whitespace().map(str::to_owned));
    }
    flags.push(flag.to_owned());
    // A separate target directory keeps the ordinary builds valid.
    let target = workspace.folder("pgo/build")?;
    let mut cargo = workspace.cargo();
    cargo.args(["build", "--package", "glimpse-node", "--profile", profile]);
    // With an explicit target, cargo does not apply the flags to build scripts and procedural macros.
    cargo.args(["--target", host, "--target-dir"]).arg(&target);
    command::run(cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")))?;
    let directory = if profile == "dev" { "debug" } else { profile };
    Ok(target.join(host).join(directory).join("glimpse"))
}

/// Runs the compiler that cargo uses with one argument, and returns its output.
fn rustc(workspace: &Workspace, argument: &str) -> Result<String> {
    let mut rustc = Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    command::output(rustc.current_dir(&workspace.root).arg(argument))
}

/// Returns an `llvm-profdata` of the major version `llvm`, installing Debian's if there is none. The format of profiles
/// changes between major versions.
fn find_profdata(workspace: &Workspace, host: &str, llvm: u32) -> Result<PathBuf> {
    let sysroot = rustc(workspace, "--print=sysroot")?;
    let versioned = format!("llvm-profdata-{llvm}");
    let candidates = [
        Path::new(sysroot.trim()).join(format!("lib/rustlib/{host}/bin/llvm-profdata")),
        PathBuf::from(&versioned),
        PathBuf::from("llvm-profdata"),
    ];
    let is_matching = |tool: &&PathBuf| {
        let version = command::output(Command::new(tool).arg("--version"));
        version.is_ok_and(|text| llvm_major_version(&text) == Some(llvm))
    };
    let find = || candidates.iter().find(is_matching).cloned();
    if let Some(tool) = find() {
        return Ok(tool);
    }
    tools::ensure_program(&versioned, &format!("llvm-{llvm}"))
        .and_then(|()| find().with_context(|| format!("{versioned} does not report that version")))
        .map_err(|error| {
            anyhow!(
                "rustc needs the llvm-profdata of LLVM {llvm}. Run `rustup component add llvm-tools`, or install \
                 the package llvm-{llvm} if your distribution has it: {error:#}"
            )
        })
}

/// Reads LLVM's major version from the output of `rustc -vV` or `llvm-profdata --version`.
fn llvm_major_version(text: &str) -> Option<u32> {
    let (_, rest) = text.split_once("LLVM version")?;
    let (major, _) = rest.trim_start_matches([':', ' ']).split_once('.')?;
    major.parse().ok()
}

/// Returns the profiles that the instrumented binary has written into `folder`. Fails if there is none.
fn raw_profiles(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder).with_context(|| folder.display().to_string())?;
    let profiles: Vec<PathBuf> = entries
        .flatten()
        .filter(|entry| entry.metadata().is_ok_and(|file| file.len() > 0))
        .map(|entry| entry.path())
        .collect();
    if profiles.is_empty() {
        Err(anyhow!(
            "the instrumented binary wrote no profile into {}",
            folder.display()
        ))
    } else {
        Ok(profiles)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn llvm_version_is_parsed() {
        for (text, expected) in [
            ("release: 1.100.1\nLLVM version: 23.1.5\n", Some(23)),
            ("Debian LLVM version 14.0.6\n  Optimized build.\n", Some(14)),
            ("release: 1.100.1\n", None),
        ] {
            assert_eq!(llvm_major_version(text), expected, "{text}");
        }
    }

    #[test]
    fn missing_or_empty_pgo_profile_is_error() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("1.profraw");
        assert!(raw_profiles(folder.path()).is_err());
        fs::write(&file, "").unwrap();
        assert!(raw_profiles(folder.path()).is_err());
        fs::write(&file, "counts").unwrap();
        assert_eq!(raw_profiles(folder.path()).unwrap(), [file]);
    }
}
