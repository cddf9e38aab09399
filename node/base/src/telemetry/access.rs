//! The access log, with one line per request. Lines are formatted here and appended to the log buffer, because going through
//! `tracing` would be a large part of the cost of a small request.

use std::{
    cell::Cell,
    io::Write as _,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use super::{ACCESS, SharedLog};
use crate::{ImageId, Timestamp, timestamp};

/// The access log of this process.
static LOG: OnceLock<AccessLog> = OnceLock::new();

thread_local! {
    /// The memory in which this thread formats a line, before it takes the log's lock.
    static LINE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The destination of access log lines, if logging has been set up.
pub struct AccessLog(Option<AccessSink>);

struct AccessSink {
    shared: Arc<SharedLog>,
    human: bool,
    /// Whether access logging is currently enabled.
    enabled: AtomicBool,
}

/// The fields of an access log line. `docs/reference/telemetry.md` documents their names and values.
#[derive(Debug)]
pub struct Access<'a> {
    /// The request ID (`X-Openstack-Request-Id`).
    pub id: &'a str,
    /// The request method.
    pub method: &'a str,
    /// The route template.
    pub route: &'static str,
    /// The response status, or 0 if there was no response.
    pub status: u16,
    /// The number of response body bytes that the connection accepted.
    pub bytes: u64,
    /// The time from receiving the request headers to the end of the response.
    pub duration: Duration,
    /// How the response ended.
    pub outcome: &'static str,
    /// The client's address.
    pub client: Option<&'a str>,
    /// The caller's project.
    pub project: Option<&'a str>,
    /// The image ID in the path, if any.
    pub image: Option<ImageId>,
    /// For a download with cache misses: the most severe reason for a miss, and the number of chunks missed.
    pub cache: Option<(&'static str, u32)>,
    /// The trace ID, if the request is sampled.
    pub trace: Option<u128>,
}

/// Returns the access log that [`super::start`] set up, or a disabled one before that.
pub fn access_log() -> &'static AccessLog {
    static OFF: AccessLog = AccessLog(None);
    LOG.get().unwrap_or(&OFF)
}

/// Installs the process's access log. Later calls have no effect.
pub(super) fn install_access_log(shared: Arc<SharedLog>, human: bool, on: bool) {
    let sink = AccessSink {
        shared,
        human,
        enabled: AtomicBool::new(on),
    };
    let _: Result<(), AccessLog> = LOG.set(AccessLog(Some(sink)));
}

impl AccessLog {
    /// Returns true if access logging is enabled.
    pub fn is_on(&self) -> bool {
        let sink = self.0.as_ref();
        sink.is_some_and(|sink| sink.enabled.load(Ordering::Relaxed))
    }

    /// Enables or disables access logging.
    pub(super) fn set_enabled(&self, on: bool) {
        if let Some(sink) = &self.0 {
            sink.enabled.store(on, Ordering::Relaxed);
        }
    }

    /// Writes one line.
    pub fn write(&self, access: &Access<'_>) {
        self.write_with(access, &[]);
    }

    /// Writes one line with further fields. Those without a value are omitted.
    pub fn write_with(&self, access: &Access<'_>, fields: &[(&'static str, Option<&str>)]) {
        let Some(AccessSink { shared, human, .. }) = &self.0 else {
            return;
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.unwrap_or_default();
        // A request may be dropped while its thread exits, and `LINE` is then gone.
        let mut line = LINE.try_with(Cell::take).unwrap_or_default();
        line.clear();
        // Writing to a vector does not fail.
        let _ = if *human {
            write_human_access_line(&mut line, now, access, fields)
        } else {
            write_json_access_line(&mut line, now, access, fields)
        };
        shared.append(&line, false);
        let _ = LINE.try_with(|kept| kept.set(line));
    }

    /// Creates an access log for tests, and a function that returns what was written to it.
    #[cfg(any(test, feature = "testing"))]
    pub fn capturing(human: bool) -> (&'static Self, impl Fn() -> String) {
        let shared = Arc::new(SharedLog::new(1 << 20));
        let sink = AccessSink {
            shared: Arc::clone(&shared),
            human,
            enabled: AtomicBool::new(true),
        };
        let text = move || String::from_utf8_lossy(&shared.buffer.lock().lines).into_owned();
        (Box::leak(Box::new(Self(Some(sink)))), text)
    }
}

/// Writes an RFC 3339 timestamp with microseconds, matching the other log lines.
fn write_log_timestamp(out: &mut Vec<u8>, now: Duration) -> std::io::Result<()> {
    timestamp::write(out, Timestamp(now.as_secs().saturating_mul(1_000_000)));
    out.pop();
    write!(out, ".{:06}Z", now.subsec_micros())
}

/// Writes an access log line as JSON, field by field. Generic formatting would cost as much as the metadata lookup of a
/// small request.
fn write_json_access_line(
    out: &mut Vec<u8>,
    now: Duration,
    access: &Access<'_>,
    fields: &[(&'static str, Option<&str>)],
) -> std::io::Result<()> {
    fn append_text(out: &mut Vec<u8>, before: &str, text: &str) {
        out.extend_from_slice(before.as_bytes());
        out.extend_from_slice(text.as_bytes());
    }

    fn append_number(out: &mut Vec<u8>, before: &str, number: u64) -> serde_json::Result<()> {
        out.extend_from_slice(before.as_bytes());
        serde_json::to_writer(out, &number)
    }

    out.extend_from_slice(b"{\"timestamp\":\"");
    write_log_timestamp(out, now)?;
    out.extend_from_slice(b"\",\"level\":\"INFO\",\"message\":\"request\",\"request.id\":");
    serde_json::to_writer(&mut *out, access.id)?;
    // Methods and routes contain no characters that JSON escapes.
    append_text(out, ",\"http.method\":\"", access.method);
    append_text(out, "\",\"http.route\":\"", access.route);
    append_number(out, "\",\"http.status\":", access.status.into())?;
    append_number(out, ",\"http.bytes\":", access.bytes)?;
    let micros = u64::try_from(access.duration.as_micros()).unwrap_or(u64::MAX);
    append_number(out, ",\"duration_us\":", micros)?;
    append_text(out, ",\"outcome\":\"", access.outcome);
    out.push(b'"');

    if let Some(client) = access.client {
        append_text(out, ",\"client.address\":\"", client);
        out.push(b'"');
    }
    for (name, value) in fields {
        if let Some(value) = value {
            write!(out, ",\"{name}\":")?;
            serde_json::to_writer(&mut *out, value)?;
        }
    }
    if let Some(project) = access.project {
        out.extend_from_slice(b",\"project.id\":");
        serde_json::to_writer(&mut *out, project)?;
    }
    if let Some(image) = access.image {
        write!(out, ",\"image.id\":\"{image}\"")?;
    }
    if let Some((cache, missed)) = access.cache {
        append_text(out, ",\"cache\":\"", cache);
        append_number(out, "\",\"cache.missed\":", missed.into())?;
    }
    if let Some(trace) = access.trace {
        write!(out, ",\"trace.id\":\"{trace:032x}\"")?;
    }

    append_text(out, ",\"target\":\"", ACCESS);
    out.extend_from_slice(b"\"}\n");
    Ok(())
}

fn write_human_access_line(
    out: &mut Vec<u8>,
    now: Duration,
    access: &Access<'_>,
    fields: &[(&'static str, Option<&str>)],
) -> std::io::Result<()> {
    write_log_timestamp(out, now)?;
    write!(
        out,
        "  INFO {ACCESS}: request request.id={:?} http.method={} http.route={} http.status={} \
         http.bytes={} duration_us={} outcome={}",
        access.id,
        access.method,
        access.route,
        access.status,
        access.bytes,
        access.duration.as_micros(),
        access.outcome,
    )?;

    if let Some(client) = access.client {
        write!(out, " client.address={client}")?;
    }
    for (name, value) in fields {
        if let Some(value) = value {
            write!(out, " {name}={value:?}")?;
        }
    }
    if let Some(project) = access.project {
        write!(out, " project.id={project:?}")?;
    }
    if let Some(image) = access.image {
        write!(out, " image.id={image}")?;
    }
    if let Some((cache, missed)) = access.cache {
        write!(out, " cache={cache} cache.missed={missed}")?;
    }
    if let Some(trace) = access.trace {
        write!(out, " trace.id={trace:032x}")?;
    }

    writeln!(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCESSED: Access<'static> = Access {
        id: "req-a\"\\b",
        method: "GET",
        route: "/v2/images/{id}/file",
        status: 206,
        bytes: 7,
        duration: Duration::from_micros(1234),
        outcome: "broken",
        client: Some("127.0.0.1"),
        project: Some("a\"b"),
        image: Some(ImageId([7; 16])),
        cache: Some(("absent", 3)),
        trace: Some(0xab),
    };

    #[test]
    fn json_access_log_line_has_every_field() {
        let (log, text) = AccessLog::capturing(false);
        log.write(&ACCESSED);
        log.write(&Access {
            client: None,
            project: None,
            image: None,
            cache: None,
            trace: None,
            ..ACCESSED
        });
        let text = text();
        let lines: Vec<serde_json::Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let [first, second] = lines.as_slice() else {
            panic!("{text}");
        };
        let mut first = first.clone();
        let time = first["timestamp"].take();
        assert_eq!(
            time.as_str().unwrap().len(),
            "2026-01-31T23:59:59.123456Z".len()
        );
        assert_eq!(
            first,
            serde_json::json!({
                "timestamp": null, "level": "INFO", "message": "request",
                "target": "glimpse::access", "request.id": "req-a\"\\b", "http.method": "GET",
                "http.route": "/v2/images/{id}/file", "http.status": 206, "http.bytes": 7,
                "duration_us": 1234, "outcome": "broken", "client.address": "127.0.0.1",
                "project.id": "a\"b", "image.id": "07070707-0707-0707-0707-070707070707",
                "cache": "absent", "cache.missed": 3,
                "trace.id": "000000000000000000000000000000ab",
            })
        );
        for left_out in [
            "client.address",
            "project.id",
            "image.id",
            "cache",
            "trace.id",
        ] {
            assert_eq!(second.get(left_out), None, "{left_out}");
        }
    }

    #[test]
    fn client_input_cannot_split_log_line() {
        let (log, text) = AccessLog::capturing(true);
        log.write(&Access {
            id: "a\nb",
            ..ACCESSED
        });
        let text = text();
        assert_eq!(text.lines().count(), 1, "{text}");
        let wanted = "request.id=\"a\\nb\" http.method=GET http.route=/v2/images/{id}/file \
             http.status=206 http.bytes=7 duration_us=1234 outcome=broken client.address=127.0.0.1 \
             project.id=\"a\\\"b\" image.id=07070707-0707-0707-0707-070707070707 \
             cache=absent cache.missed=3 trace.id=000000000000000000000000000000ab\n";
        assert!(text.ends_with(wanted), "{text}");
    }

    #[test]
    fn full_log_buffer_drops_whole_lines() {
        let _turn = crate::telemetry::tests::DROPPING_LINES.lock();
        let shared = Arc::new(SharedLog::new(600));
        let log = AccessLog(Some(AccessSink {
            shared: Arc::clone(&shared),
            human: false,
            enabled: AtomicBool::new(true),
        }));
        for _ in 0..5 {
            log.write(&ACCESSED);
        }
        let lines = shared.buffer.lock().lines.clone();
        assert!(!lines.is_empty() && lines.len() <= 600 && lines.ends_with(b"}\n"));
    }
}
