//! `[log]`: the level and format of the log.

use serde::{Deserialize, Serialize};

use crate::values;

/// The `[log]` section of the configuration: the level and format of the log.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct LogConfig {
    /// A level from `error` to `trace`, or a list of `target=level` directives.
    pub level: String,
    /// The log format: `human`, `json` or `auto`.
    pub format: LogFormat,
    /// Whether to log one line per request.
    pub access: bool,
    /// Bytes of log lines to buffer while standard error is slow. When the buffer is full, lines are dropped and
    /// counted.
    #[serde(with = "values::size")]
    pub buffer: usize,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            level: "info".to_owned(),
            format: LogFormat::Auto,
            access: true,
            buffer: 4 << 20,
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
