//! Gives human-readable log lines the prefix of oslo.log. Kolla's Fluentd discards lines without it.

use std::io::{self, Write};

use jiff::{Timestamp, tz::TimeZone};

/// Rewrites whole lines, and passes them to another destination.
pub(super) struct OsloSink {
    destination: Box<dyn Write + Send>,
    zone: TimeZone,
}

impl OsloSink {
    pub(super) fn new(destination: Box<dyn Write + Send>) -> Self {
        // The prefix names no zone, so its readers assume local time: that of `TZ`, or else of /etc/localtime.
        let zone = TimeZone::system();
        Self { destination, zone }
    }
}

impl Write for OsloSink {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let pid = std::process::id();
        let mut text = String::new();
        for line in String::from_utf8_lossy(lines).split_inclusive('\n') {
            text.push_str(
                replace_prefix(line, &self.zone, pid)
                    .as_deref()
                    .unwrap_or(line),
            );
        }
        self.destination.write_all(text.as_bytes())?;
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.destination.flush()
    }
}

/// Turns `TIMESTAMP LEVEL TARGET: MESSAGE` into `DATE TIME PID LEVEL TARGET [-] MESSAGE`.
fn replace_prefix(line: &str, zone: &TimeZone, pid: u32) -> Option<String> {
    let (time, rest) = line.split_once(' ')?;
    let (level, rest) = rest.trim_start().split_once(' ')?;
    let (target, message) = rest.split_once(' ')?;

    let time = zone.to_datetime(time.parse::<Timestamp>().ok()?);
    let level = if level == "WARN" { "WARNING" } else { level };
    let target = target.trim_end_matches(':');
    Some(format!(
        "{} {:.3} {pid} {level} {target} [-] {message}",
        time.date(),
        time.time()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_has_local_time_and_python_level() {
        let zone = TimeZone::fixed(jiff::tz::offset(2));
        let line = "2026-01-31T23:04:05.000900Z  WARN glimpse_node::node: a: b\n";
        assert_eq!(
            replace_prefix(line, &zone, 7).unwrap(),
            "2026-02-01 01:04:05.000 7 WARNING glimpse_node::node [-] a: b\n"
        );
        assert_eq!(replace_prefix("not a log line\n", &zone, 7), None);
    }
}
