//! Helpers that run other programs. A failure becomes an error that names the command. Commands that write to the
//! terminal are printed before they start.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader},
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail};
use rustix::process::Pid;

use crate::leaks;

/// Runs the command to completion with its output on the terminal. A non-zero exit status is an error.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    println!("+ {}", format_command_line(command));
    let status = leaks::mark(command)
        .stdin(Stdio::null())
        .status()
        .with_context(|| format!("cannot start {}", program_name(command)))?;
    if status.success() {
        Ok(())
    } else {
        Err(anyhow!(
            "{} ended with {status}",
            format_command_line(command)
        ))
    }
}

/// Runs a short command and captures its standard error. On failure that text is part of the error, so it appears in
/// the final table.
pub(crate) fn run_capturing_stderr(command: &mut Command) -> Result<()> {
    println!("+ {}", format_command_line(command));
    output(command.stdout(Stdio::inherit())).map(drop)
}

/// How much output of failed tests is repeated in the error: the number of lines, and the characters per line. This
/// makes a failure visible at the end of a long log.
const MAX_FAILURE_EXCERPT: (usize, usize) = (60, 300);

/// Runs a `cargo test` command. Also fails if fewer than `at_least` tests passed, or if one of `parts` occurs in no
/// test's name. Otherwise a name filter that matches nothing would pass unnoticed.
pub(crate) fn run_tests(command: &mut Command, at_least: usize, parts: &[&str]) -> Result<()> {
    run_tests_with_timeout(command, at_least, parts, Duration::MAX)
}

/// Like [`run_tests`], but kills the tests if some are running and none ends for `timeout`. The error names them.
pub(crate) fn run_tests_with_timeout(
    command: &mut Command,
    at_least: usize,
    parts: &[&str],
    timeout: Duration,
) -> Result<()> {
    println!("+ {}", format_command_line(command));
    let mut child = leaks::mark(command)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .with_context(|| format!("cannot start {}", program_name(command)))?;
    let lines = read_lines(&mut child);

    let mut passed = 0;
    let mut unseen = parts.to_vec();
    let mut slow = BTreeSet::new();
    let mut failures: Option<Vec<String>> = None;
    loop {
        let text = match lines.recv_timeout(timeout) {
            Ok(text) => text,
            Err(RecvTimeoutError::Disconnected) => break,
            // The build prints nothing to the standard output.
            Err(RecvTimeoutError::Timeout) if slow.is_empty() => continue,
            Err(RecvTimeoutError::Timeout) => {
                leaks::kill_with_descendants(Pid::from_child(&child));
                child.wait().with_context(|| program_name(command))?;
                bail!("these tests hang: {}", Vec::from_iter(slow).join(", "));
            }
        };
        println!("{text}");

        passed += passed_count(&text);
        if text == "failures:" {
            failures.get_or_insert_default();
        }
        if let Some(lines) = failures
            .as_mut()
            .filter(|lines| lines.len() < MAX_FAILURE_EXCERPT.0)
            && !is_backtrace_line(&text)
        {
            lines.push(text.chars().take(MAX_FAILURE_EXCERPT.1).collect());
        }
        if let Some((name, state)) = text
            .strip_prefix("test ")
            .and_then(|rest| rest.split_once(' '))
        {
            unseen.retain(|part| !text.contains(part));
            if state.starts_with("has been running") {
                slow.insert(name.to_owned());
            } else {
                slow.remove(name);
            }
        }
    }

    let status = child.wait().with_context(|| program_name(command))?;
    if !status.success() {
        let words = failures.unwrap_or_default().join("\n");
        bail!(
            "{} ended with {status}\n{words}",
            format_command_line(command)
        );
    }
    if passed < at_least {
        bail!("{passed} tests ran where at least {at_least} should");
    }
    if !unseen.is_empty() {
        bail!("no test is named after {}", unseen.join(", "));
    }
    Ok(())
}

/// Reads the child's standard output on another thread.
fn read_lines(child: &mut Child) -> Receiver<String> {
    let (sender, receiver) = mpsc::sync_channel(64);
    if let Some(stdout) = child.stdout.take() {
        let mut lines = BufReader::new(stdout).lines().map_while(Result::ok);
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
    }
    receiver
}

/// Returns true for a line of a backtrace. Error messages omit these lines to leave room for the node's log, which
/// follows them.
fn is_backtrace_line(text: &str) -> bool {
    let first = text.split([' ', ':']).find(|word| !word.is_empty());
    text.starts_with("  ") && first.is_some_and(|word| word == "at" || word.parse::<u32>().is_ok())
}

/// Returns the number of passed tests in a line such as `test result: ok. 5 passed; 0 failed; ...`, or 0 for any other
/// line.
fn passed_count(text: &str) -> usize {
    let Some((before, _)) = text.split_once(" passed;") else {
        return 0;
    };
    if !text.starts_with("test result:") {
        return 0;
    }
    before
        .rsplit(' ')
        .next()
        .and_then(|count| count.parse().ok())
        .unwrap_or(0)
}

/// Runs the command to completion and returns its standard output. A non-zero exit status is an error that includes the
/// standard error output.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = leaks::mark(command)
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("cannot start {}", program_name(command)))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let words = String::from_utf8_lossy(&output.stderr);
    Err(anyhow!(
        "{} ended with {}: {}",
        format_command_line(command),
        output.status,
        words.trim()
    ))
}

/// Whether the program starts and exits with 0.
pub(crate) fn succeeds(command: &mut Command) -> bool {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

fn program_name(command: &Command) -> String {
    command.get_program().to_string_lossy().into_owned()
}

/// Returns the command line, preceded by the environment variables that the command sets.
pub(crate) fn format_with_variables(command: &Command) -> String {
    let mut words: Vec<String> = command
        .get_envs()
        .filter_map(|(name, value)| Some(format!("{}={}", name.to_str()?, value?.to_str()?)))
        .collect();
    words.push(format_command_line(command));
    words.join(" ")
}

fn format_command_line(command: &Command) -> String {
    let mut line = program_name(command);
    for argument in command.get_args() {
        line.push(' ');
        line.push_str(&argument.to_string_lossy());
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_test_is_killed_and_named() {
        let report = "test slow has been running for over 60 seconds\n\
            test hung has been running for over 60 seconds\ntest slow ... ok";
        // A shell would be killed by the test of leaked processes.
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{report}\n")).unwrap();
        let mut tests = Command::new("tail");
        tests.arg("-f").arg(file.path());

        let error = run_tests_with_timeout(&mut tests, 1, &[], Duration::from_secs(3));
        assert_eq!(error.unwrap_err().to_string(), "these tests hang: hung");
    }

    #[test]
    fn passed_count_is_parsed_from_summary() {
        assert_eq!(
            passed_count("test result: ok. 57 passed; 0 failed; 2 ignored; 0 measured"),
            57
        );
        assert_eq!(passed_count("test result: FAILED. 3 passed; 1 failed;"), 3);
        assert_eq!(passed_count("test a_test ... ok"), 0);
        assert_eq!(passed_count("7 passed; somewhere else"), 0);
    }
}
