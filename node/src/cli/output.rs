//! Standard output and standard error. Either may be closed, or a disk that is full: that ends a
//! command, but must not look like a fault of the program.

use std::{
    fmt::Display,
    io::{self, Write},
    process::ExitCode,
};

use serde::Serialize;
use serde_json::Value;

use super::status;
pub(super) use crate::terminal::plain;
use crate::{
    client::{NoClient, cloud::Cloud},
    terminal::escape_output,
};

/// How an answer is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Output {
    /// For people
    Table,
    /// For programs
    Json,
}

/// Why a command fails.
#[derive(Debug)]
pub(super) enum Failure {
    /// What was asked for makes no sense; exit code 2.
    Usage(String),
    /// It did not work; exit code 1.
    Failed(String),
}

impl From<String> for Failure {
    fn from(cause: String) -> Self {
        Self::Failed(cause)
    }
}

impl From<NoClient> for Failure {
    fn from(error: NoClient) -> Self {
        match error {
            NoClient::Settings(cause) => Self::Usage(cause),
            NoClient::Login(cause) => Self::Failed(cause),
        }
    }
}

/// Does the same with each of several things, and says what became of it: `done` or `failed`, which
/// keeps no other waiting. Exit code 1 if any failed.
pub(super) async fn each(
    asked: &[String],
    done: &'static str,
    output: Output,
    work: impl AsyncFn(&str) -> Result<(), String>,
) -> ExitCode {
    #[derive(Serialize)]
    struct Line<'a> {
        asked: &'a str,
        result: &'static str,
        #[serde(skip_serializing_if = "String::is_empty")]
        cause: String,
    }
    let mut lines = Vec::new();
    for asked in asked {
        let (result, cause) = match work(asked).await {
            Ok(()) => (done, String::new()),
            Err(cause) => ("failed", cause),
        };
        lines.push(Line {
            asked,
            result,
            cause,
        });
    }
    let code = u8::from(lines.iter().any(|line| line.result == "failed"));
    match output {
        Output::Json => print_json(&lines, code),
        Output::Table => {
            let lines = lines.iter().map(|line| match line.cause.as_str() {
                "" => format!("{:9}  {}\n", line.result, plain(line.asked)),
                cause => format!(
                    "{:9}  {}: {}\n",
                    line.result,
                    plain(line.asked),
                    plain(cause)
                ),
            });
            print(lines.collect::<String>().as_bytes(), code)
        }
    }
}

/// Shows one thing as the server says it.
pub(super) fn show(thing: &Value, output: Output) -> ExitCode {
    match output {
        Output::Json => print_json(thing, 0),
        Output::Table => print(status::table(thing).as_bytes(), 0),
    }
}

/// Rows below each other in columns, the first one being their names. What others have written
/// cannot steer the terminal.
pub(super) fn columns(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> = rows
        .iter()
        .map(|row| row.iter().map(|cell| plain(cell)).collect())
        .collect();
    let wide = |cell: &String| cell.chars().count();
    let mut widths = vec![0; rows.first().map_or(0, Vec::len)];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            // `format!` panics at a width above `u16::MAX`.
            *width = wide(cell).min(u16::MAX.into()).max(*width);
        }
    }
    let mut text = String::new();
    for row in &rows {
        let mut line = String::new();
        for (width, cell) in widths.iter().zip(row) {
            line.push_str(&format!("{cell:width$}  "));
        }
        text.push_str(line.trim_end());
        text.push('\n');
    }
    text
}

/// Writes to standard output and gives the exit code: `code`, or 1 where it cannot be written.
pub(super) fn print(text: &[u8], code: u8) -> ExitCode {
    finish(write(&mut io::stdout().lock(), text), code)
}

/// As [`print()`], as JSON.
pub(super) fn print_json(value: &impl Serialize, code: u8) -> ExitCode {
    match serde_json::to_string_pretty(value) {
        Ok(text) => print(format!("{text}\n").as_bytes(), code),
        Err(cause) => fail(1, &cause),
    }
}

/// All text that a command prints passes here, so no command can forget to escape it.
fn write(out: &mut impl Write, text: &[u8]) -> io::Result<()> {
    out.write_all(escape_output(&String::from_utf8_lossy(text)).as_bytes())?;
    out.flush()
}

fn finish(written: io::Result<()>, code: u8) -> ExitCode {
    match written {
        Ok(()) => ExitCode::from(code),
        // Who reads has enough of it.
        Err(cause) if cause.kind() == io::ErrorKind::BrokenPipe => ExitCode::from(code),
        Err(cause) => fail(1, &format!("stdout: {cause}")),
    }
}

/// Says why on standard error and gives the exit code.
pub(super) fn fail(code: u8, error: &dyn Display) -> ExitCode {
    say(&error.to_string());
    ExitCode::from(code)
}

/// Says something on standard error.
pub(super) fn say(lines: &str) {
    let mut text = String::new();
    for line in lines.lines() {
        text.push_str(&format!("glimpse: {line}\n"));
    }
    // Without a standard error there is nobody to tell.
    let _ = write(&mut io::stderr().lock(), text.as_bytes());
}

/// Names the settings of a cloud that have no effect, on standard error.
pub(super) fn warn_of_cloud(cloud: &Cloud) {
    for warning in &cloud.warnings {
        say(&format!("warning: {}", plain(warning)));
    }
}
