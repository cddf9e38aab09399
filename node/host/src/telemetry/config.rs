//! `[log]`: the level, format and destination of the log.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::values;

/// The `[log]` section of the configuration: the level, format and destination of the log.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct LogConfig {
    /// A level from `error` to `trace`, or a list of `target=level` directives.
    pub level: String,
    /// The log format: `human`, `json` or `auto`.
    pub format: LogFormat,
    /// Whether to log one line per request.
    pub access: bool,
    /// Bytes of log lines to buffer while the destination is slow. When the buffer is full, lines are dropped and
    /// counted.
    #[serde(with = "values::size")]
    pub buffer: usize,
    /// A file that the log is appended to, instead of standard error.
    #[serde(with = "values::optional_path")]
    pub file: Option<PathBuf>,
    /// Whether to log to systemd's journal instead of standard error.
    pub journal: bool,
    /// The socket of the journal's native protocol.
    pub journal_socket: PathBuf,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            level: "info".to_owned(),
            format: LogFormat::Auto,
            access: true,
            buffer: 4 << 20,
            file: None,
            journal: false,
            journal_socket: "/run/systemd/journal/socket".into(),
        }
    }
}

/// The format of log lines (`log.format`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Human-readable on a terminal, JSON otherwise.
    #[default]
    Auto,
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}
