//! Forwards the log output of raft-rs, which uses slog, to tracing.

use std::fmt::Write;

use slog::{Drain, Key, Level, Logger, Never, OwnedKVList, Record, Serializer};

/// Returns a logger for raft-rs. Its info level maps to debug, because one election logs a dozen lines.
pub(crate) fn raft_logger() -> Logger {
    Logger::root(TracingDrain, slog::o!())
}

struct TracingDrain;

/// Appends slog fields to the message as ` key=value`.
struct Fields(String);

impl Serializer for Fields {
    fn emit_arguments(&mut self, key: Key, value: &std::fmt::Arguments<'_>) -> slog::Result {
        Ok(write!(self.0, " {key}={value}")?)
    }
}

macro_rules! emit {
    ($level:ident, $record:expr, $values:expr) => {
        if tracing::enabled!(target: "raft", tracing::Level::$level) {
            let line = format_slog_record($record, $values);
            tracing::event!(target: "raft", tracing::Level::$level, "{line}");
        }
    };
}

fn format_slog_record(record: &Record<'_>, values: &OwnedKVList) -> String {
    let mut fields = Fields(record.msg().to_string());
    // Omit a field that cannot be formatted. There is nowhere to report the error.
    let _ = slog::KV::serialize(&record.kv(), record, &mut fields);
    let _ = slog::KV::serialize(values, record, &mut fields);
    fields.0
}

impl Drain for TracingDrain {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        match record.level() {
            Level::Critical | Level::Error => emit!(ERROR, record, values),
            Level::Warning => emit!(WARN, record, values),
            Level::Info => emit!(DEBUG, record, values),
            Level::Debug | Level::Trace => emit!(TRACE, record, values),
        }
        Ok(())
    }
}
