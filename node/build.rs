//! Passes the checked-out commit to the binary as `BUILD_COMMIT`. A build without git or its repository has none.

use std::{path::Path, process::Command};

/// The number of hexadecimal digits by which Glimpse names a commit.
const DIGITS: usize = 8;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Without this check, unpacked sources would get the commit of a repository around them.
    if !Path::new("../.git").exists() {
        return;
    }
    // Git appends to the log of HEAD with every commit, checkout and reset. Cargo takes a missing file as changed.
    for file in ["HEAD", "logs/HEAD"] {
        if let Some(path) = rev_parse(&["--git-path", file]) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    if let Some(commit) = rev_parse(&["HEAD"])
        .as_ref()
        .and_then(|hash| hash.get(..DIGITS))
    {
        println!("cargo::rustc-env=BUILD_COMMIT={commit}");
    }
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    let output = git.arg("rev-parse").args(arguments).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| text.trim().to_owned())
}
