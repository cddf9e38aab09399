//! Writes command output to standard output and standard error. Either may be closed or point to a full disk, which may
//! fail the command but must not cause a panic.

use std::{
    fmt::Display,
    io::{self, Write},
    process::ExitCode,
};

use glimpse_base::{
    section::join_dotted_key,
    text::terminal::{escape_inline, escape_output},
};
use glimpse_client::{ClientSetupError, transfer::TransferError};
use glimpse_config::ConfigError;
use glimpse_keystone::cloud::Cloud;
use serde::Serialize;
use serde_json::Value;

use crate::{arguments::EXIT_USAGE, hints};

/// The format of a command's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Output {
    /// Human-readable text
    Table,
    /// One JSON document
    Json,
}

impl Output {
    /// Prints `value` as JSON, or else the text that `table` builds. Returns the exit code as [`print()`] does.
    pub fn print(
        self,
        value: &impl Serialize,
        code: u8,
        table: impl FnOnce() -> String,
    ) -> ExitCode {
        match self {
            Self::Json => print_json(value, code),
            Self::Table => print(&table(), code),
        }
    }
}

/// The exit code of a command that has printed its result, or an error that is not printed yet.
pub type CommandResult = Result<ExitCode, CommandError>;

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    /// The arguments or settings are invalid (exit code 2).
    #[error("{0}")]
    Usage(String),
    /// The operation failed (exit code 1).
    #[error("{0}")]
    Failed(String),
}

impl CommandError {
    /// Returns the exit code for this error.
    pub fn code(&self) -> u8 {
        match self {
            Self::Usage(_) => EXIT_USAGE,
            Self::Failed(_) => 1,
        }
    }
}

impl From<ConfigError> for CommandError {
    fn from(error: ConfigError) -> Self {
        Self::Usage(error.to_string())
    }
}

impl From<String> for CommandError {
    fn from(cause: String) -> Self {
        Self::Failed(cause)
    }
}

impl From<&str> for CommandError {
    fn from(cause: &str) -> Self {
        Self::Failed(cause.to_owned())
    }
}

impl From<TransferError> for CommandError {
    fn from(error: TransferError) -> Self {
        Self::Failed(error.cause())
    }
}

impl From<ClientSetupError> for CommandError {
    fn from(error: ClientSetupError) -> Self {
        match error {
            ClientSetupError::Settings(cause) => Self::Usage(cause),
            ClientSetupError::Login(cause) => Self::Failed(cause),
        }
    }
}

/// Runs `work` on each item and prints each result, as the `done` label or as "failed". A failure does not stop the
/// other items, but makes the exit code 1.
pub(crate) async fn run_and_report_each<T, E: Display>(
    items: &[String],
    done: &'static str,
    output: Output,
    work: impl AsyncFn(&str) -> Result<T, E>,
) -> CommandResult {
    let mut results = Vec::new();
    for asked in items {
        results.push(work(asked).await);
    }
    Ok(report_each(items, results, done, output))
}

/// Prints the result of each item, as [`run_and_report_each`] does.
pub(crate) fn report_each<T, E: Display>(
    items: &[String],
    results: Vec<Result<T, E>>,
    done: &'static str,
    output: Output,
) -> ExitCode {
    #[derive(Serialize)]
    struct Line<'a> {
        asked: &'a str,
        result: &'static str,
        #[serde(skip_serializing_if = "String::is_empty")]
        cause: String,
    }
    let mut lines = Vec::new();
    for (asked, result) in items.iter().zip(results) {
        let (result, cause) = match result {
            Ok(_) => (done, String::new()),
            Err(cause) => ("failed", cause.to_string()),
        };
        lines.push(Line {
            asked,
            result,
            cause,
        });
    }
    let code = u8::from(lines.iter().any(|line| line.result == "failed"));
    let width = done.len().max(9);
    let row = |line: &Line<'_>| {
        let subject = append_cause(line.asked, &line.cause);
        format!("{:width$}  {}\n", line.result, escape_inline(&subject))
    };
    output.print(&lines, code, || lines.iter().map(row).collect())
}

/// Appends `: cause` to `subject`, unless the cause is empty.
pub(crate) fn append_cause(subject: &str, cause: &str) -> String {
    match cause {
        "" => subject.to_owned(),
        cause => format!("{subject}: {cause}"),
    }
}

/// Prints a JSON object from the server in the selected output format.
pub fn show(value: &Value, output: Output) -> ExitCode {
    output.print(value, 0, || table(value))
}

/// Formats a JSON value as `key  value` lines, joining nested keys with dots.
pub fn table(status: &Value) -> String {
    let mut rows = Vec::new();
    flatten_json("", status, &mut rows);
    let rows = Vec::from_iter(
        rows.iter()
            .map(|(key, value)| (escape_inline(key), escape_inline(value))),
    );
    let widths = rows.iter().map(|(key, _)| key.chars().count());
    // Cap the width, because `format!` panics at a width above `u16::MAX`.
    let width = widths.max().unwrap_or(0).min(u16::MAX.into());
    rows.iter()
        .map(|(key, value)| format!("{key:width$}  {value}\n"))
        .collect()
}

fn flatten_json(prefix: &str, value: &Value, rows: &mut Vec<(String, String)>) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                flatten_json(&join_dotted_key(prefix, key), value, rows);
            }
        }
        Value::Array(items) => {
            if items.is_empty() {
                rows.push((prefix.to_owned(), "-".to_owned()));
            }
            for item in items {
                // Print a warning's key and message on a single line.
                match (item.get("key"), item.get("message")) {
                    (Some(Value::String(key)), Some(Value::String(message))) => {
                        rows.push((prefix.to_owned(), format!("{key}: {message}")));
                    }
                    _ => flatten_json(prefix, item, rows),
                }
            }
        }
        Value::String(text) => rows.push((prefix.to_owned(), text.clone())),
        Value::Null | Value::Bool(_) | Value::Number(_) => {
            rows.push((prefix.to_owned(), value.to_string()));
        }
    }
}

/// Formats rows as aligned columns below `header`, which has the column names separated by spaces.
pub fn columns_with_header(header: &str, rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let header: Vec<String> = header.split(' ').map(str::to_owned).collect();
    format_columns(&Vec::from_iter([header].into_iter().chain(rows)))
}

/// Formats rows as aligned columns. Cells are escaped so that untrusted text cannot control the terminal.
pub(crate) fn format_columns(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> = rows
        .iter()
        .map(|row| row.iter().map(|cell| escape_inline(cell)).collect())
        .collect();
    let mut widths = vec![0; rows.first().map_or(0, Vec::len)];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            // Cap the width, because `format!` panics at a width above `u16::MAX`.
            *width = cell.chars().count().min(u16::MAX.into()).max(*width);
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

/// Writes to standard output. Returns `code`, or exit code 1 if the write fails for a reason other than a broken pipe.
pub fn print(text: &str, code: u8) -> ExitCode {
    match write_escaped(&mut io::stdout().lock(), text) {
        Ok(()) => ExitCode::from(code),
        // A broken pipe is not a failure: the receiving program, such as `head`, has read all it wants.
        Err(cause) if cause.kind() == io::ErrorKind::BrokenPipe => ExitCode::from(code),
        Err(cause) => fail(1, &format!("stdout: {cause}")),
    }
}

/// Writes a value to standard output as JSON. Returns the exit code as [`print()`] does.
pub(crate) fn print_json(value: &impl Serialize, code: u8) -> ExitCode {
    match serde_json::to_string_pretty(value) {
        Ok(text) => print(&format!("{text}\n"), code),
        Err(cause) => fail(1, &cause),
    }
}

/// Escapes and writes text. All command output goes through here, so no command can forget to escape it.
fn write_escaped(out: &mut impl Write, text: &str) -> io::Result<()> {
    out.write_all(escape_output(text).as_bytes())?;
    out.flush()
}

/// Prints an error to standard error and returns `code` as the exit code.
pub fn fail(code: u8, error: &dyn Display) -> ExitCode {
    let prefix = glimpse_base::telemetry::priority::error_prefix();
    print_lines(prefix, &hints::with_config(&error.to_string()));
    ExitCode::from(code)
}

/// Prints a message to standard error, with `glimpse:` before each line.
pub fn print_message(lines: &str) {
    print_lines("", lines);
}

fn print_lines(prefix: &str, lines: &str) {
    let mut text = String::new();
    for line in lines.lines() {
        text.push_str(&format!("{prefix}glimpse: {line}\n"));
    }
    // If standard error is unwritable, there is nowhere to report that.
    let _ = write_escaped(&mut io::stderr().lock(), &text);
}

/// Warns on standard error about cloud settings that have no effect.
pub fn print_cloud_warnings(cloud: &Cloud) {
    for warning in &cloud.warnings {
        print_message(&format!("warning: {}", escape_inline(warning)));
    }
}
