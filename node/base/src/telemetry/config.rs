//! `[log]`: the level, format and destination of the log.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::values;

crate::section! {
    /// The `[log]` section of the configuration.
    pub struct LogConfig {
        /// "off", "error", "warn", "info", "debug" or "trace", optionally per target: "info,glimpse_registry=debug".
        pub level: String = "info".to_owned() => common, node_reloads, edge_reloads;
        /// "human", "json", or "auto" ("human" only on a terminal).
        pub format: LogFormat = LogFormat::Auto => common;
        /// Log one line per request.
        pub access: bool = true => node_reloads, edge_reloads;
        /// Output buffered for a slow reader. Further lines are dropped and counted.
        pub buffer: usize = 4 << 20, with "values::size" => min_size(64 << 10);
        /// Append to this file instead of standard error. It is reopened after a rotation.
        pub file: Option<PathBuf>, with "values::optional_path" => common;
        /// Log to systemd's journal, with priorities and fields, instead of standard error. Ignores `format`.
        pub journal: bool = false;
        /// The journal's native socket.
        pub journal_socket: PathBuf = "/run/systemd/journal/socket".into();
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
