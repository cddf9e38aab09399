//! Runs `glimpse` commands to completion and captures their output.

use std::{path::Path, process::Stdio};

use serde_json::Value;
use tokio::process::Command;

use crate::{
    assert_contains,
    executable::{binary, clean_environment},
};

/// The output and exit status of a command.
#[derive(Debug)]
pub struct Output {
    /// The exit code, or `None` if a signal killed the process.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Output {
    /// Parses standard output as one JSON document.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts that the command ended with `code` and wrote `text` to standard error.
    #[track_caller]
    pub fn assert_stderr(&self, code: i32, text: &str) {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert_contains(&self.stderr, text);
    }

    /// Asserts that the command ended with `code` and wrote `text` to either stream.
    #[track_caller]
    pub fn assert_printed(&self, code: i32, text: &str) {
        assert_eq!(self.code, Some(code), "{self:?}");
        let is_printed = self.stdout.contains(text) || self.stderr.contains(text);
        assert!(is_printed, "{text:?} is not in {self:?}");
    }

    /// Asserts that the command ended with `code` and wrote `text` to standard output.
    #[track_caller]
    pub fn assert_stdout(&self, code: i32, text: &str) {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert_contains(&self.stdout, text);
    }
}

/// Runs `glimpse` in `folder` with the given arguments and environment variables, and waits for it to exit.
pub async fn glimpse(folder: &Path, args: &[&str], environment: &[(&str, &str)]) -> Output {
    glimpse_into(Stdio::piped(), folder, args, environment).await
}

/// Like [`glimpse`], but redirects standard output to `stdout`.
pub async fn glimpse_into(
    stdout: impl Into<Stdio>,
    folder: &Path,
    args: &[&str],
    environment: &[(&str, &str)],
) -> Output {
    let output = command(folder, args, environment)
        .stdout(stdout)
        .spawn()
        .expect("the program starts")
        .wait_with_output();
    let output = output.await.expect("the program runs");
    Output {
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

/// Builds a `glimpse` command without starting it. Once spawned, the process is killed when its handle is dropped.
pub fn command(folder: &Path, args: &[&str], environment: &[(&str, &str)]) -> Command {
    command_with_binary(&binary(), folder, args, environment)
}

/// Like [`command`], with another `glimpse` binary than the one under test.
pub fn command_with_binary(
    binary: &Path,
    folder: &Path,
    args: &[&str],
    environment: &[(&str, &str)],
) -> Command {
    let mut command = Command::from(clean_environment(std::process::Command::new(binary)));
    command
        .args(args)
        .envs(environment.iter().copied())
        .current_dir(folder)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}
