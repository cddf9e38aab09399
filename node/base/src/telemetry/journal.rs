//! Sends the log to systemd's journal, in its native protocol (<https://systemd.io/JOURNAL_NATIVE_PROTOCOL/>).
//!
//! The log buffer holds JSON lines, and the log thread turns each into one datagram. A slow journal blocks only that
//! thread.

use std::{
    io::{self, Write},
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
    sync::atomic::Ordering,
};

use anyhow::anyhow;
use serde_json::{Map, Value};

use super::{DROPPED, FailureReporter};
use crate::text::terminal::escape_inline;

/// Longer values are truncated, so that an entry fits into a datagram.
const MAX_VALUE_CHARS: usize = 4096;

/// The log thread's writer for the journal.
pub(super) struct JournalSink {
    /// An unconnected socket, which keeps working after the journal has restarted.
    socket: UnixDatagram,
    path: PathBuf,
    failures: FailureReporter,
}

impl JournalSink {
    /// Fails if no journal listens at `path`.
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let socket = UnixDatagram::unbound()
            .and_then(|probe| probe.connect(path))
            .and_then(|()| UnixDatagram::unbound())
            .map_err(|cause| {
                anyhow!("log.journal: cannot connect to {}: {cause}", path.display())
            })?;
        Ok(Self {
            socket,
            path: path.to_owned(),
            failures: FailureReporter::new("log.journal", path),
        })
    }

    fn send(&self, line: &[u8]) -> io::Result<usize> {
        let entry = encode_journal_entry(serde_json::from_slice(line)?);
        loop {
            match self.socket.send_to(entry.as_bytes(), &self.path) {
                Err(cause) if cause.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

impl Write for JournalSink {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            let result = self.send(line);
            self.failures.report_first_failure(&result);
            DROPPED.fetch_add(result.is_err().into(), Ordering::Relaxed);
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Encodes the fields of a log line. `MESSAGE` repeats them, because `journalctl` shows nothing else by default.
fn encode_journal_entry(mut fields: Map<String, Value>) -> String {
    let priority = match fields.remove("level").as_ref().and_then(Value::as_str) {
        Some("ERROR") => 3,
        Some("WARN") => 4,
        Some("DEBUG" | "TRACE") => 7,
        _ => 6,
    };
    fields.remove("timestamp");
    let message = fields.remove("message");
    let mut message = message
        .as_ref()
        .map(escape_and_truncate_journal_value)
        .unwrap_or_default();
    let mut entry = format!("PRIORITY={priority}\nSYSLOG_IDENTIFIER=glimpse\n");
    for (key, value) in &fields {
        let name = key.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        let name = name.to_ascii_uppercase();
        let value = escape_and_truncate_journal_value(value);
        entry.extend(["GLIMPSE_", name.as_str(), "=", value.as_str(), "\n"]);
        if key != "target" {
            message.extend([" ", key.as_str(), "=", value.as_str()]);
        }
    }
    entry.extend(["MESSAGE=", message.as_str(), "\n"]);
    entry
}

/// Escapes control characters, so that a user's text cannot begin another field.
fn escape_and_truncate_journal_value(value: &Value) -> String {
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), escape_inline);
    text.chars().take(MAX_VALUE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn encode(line: Value) -> String {
        encode_journal_entry(serde_json::from_value(line).unwrap())
    }

    #[test]
    fn value_cannot_inject_journal_field() {
        let line = json!({"level": "WARN", "message": "failed", "image.name": "a\nPRIORITY=0"});
        assert_eq!(
            encode(line),
            "PRIORITY=4\nSYSLOG_IDENTIFIER=glimpse\nGLIMPSE_IMAGE_NAME=a\\nPRIORITY=0\n\
             MESSAGE=failed image.name=a\\nPRIORITY=0\n"
        );
    }

    #[test]
    fn long_journal_value_is_truncated() {
        let entry = encode(json!({"message": "é".repeat(1 << 20)}));
        assert_eq!(entry.matches('é').count(), MAX_VALUE_CHARS);
    }
}
