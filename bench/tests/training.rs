//! Runs the short form of the workload of `cargo xtask pgo`. `GLIMPSE_BIN` must point to the node binary;
//! `cargo xtask test --stage harness` builds it and sets the variable.

// Clippy's exemption for tests covers only the test functions, not their helpers.
#![allow(clippy::expect_used)]

use std::{fs::Permissions, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

/// Runs the workload against `binary`, and returns the exit code and all output.
fn train(binary: &str, folder: &Path) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_glimpse-bench"));
    command.args(["train", "--quick", "--glimpse", binary, "--dir"]);
    let output = command.arg(folder).output().expect("the program starts");
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.code(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

#[test]
fn pgo_training_succeeds_without_leftover_files() {
    let folder = tempfile::tempdir().unwrap();
    let (code, output) = train(&std::env::var("GLIMPSE_BIN").unwrap(), folder.path());
    assert_eq!(code, Some(0), "{output}");
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
}

#[test]
fn pgo_training_fails_on_abnormal_node_exit() {
    let folder = tempfile::tempdir().unwrap();
    let wrapper = folder.path().join("glimpse");
    let binary = std::env::var("GLIMPSE_BIN").unwrap();
    let script = format!("#!/bin/sh\ntrap : TERM\n'{binary}' \"$@\"\nexit 7\n");
    std::fs::write(&wrapper, script).unwrap();
    std::fs::set_permissions(&wrapper, Permissions::from_mode(0o755)).unwrap();
    let (code, output) = train(wrapper.to_str().unwrap(), folder.path());
    assert_eq!(code, Some(1), "{output}");
    assert!(output.contains("exit status: 7"), "{output}");
}
