//! Logging. By default, output is human-readable on a terminal and JSON otherwise.
//!
//! Logging only appends a line to a memory buffer, which a dedicated thread writes to standard error, a file or the
//! journal. A slow log reader therefore never delays requests. When the buffer (`log.buffer`) is full, lines are
//! dropped and counted in `log_dropped_lines_total`. Its last eighth is only for warnings and errors.

mod access;
pub mod config;
mod file;
mod journal;
mod oslo;
pub mod priority;

use std::{
    io::{self, IsTerminal as _, Write},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

pub use access::{Access, AccessLog, access_log};
use parking_lot::{Condvar, Mutex};
use tracing::{Level, Metadata, level_filters::LevelFilter};
use tracing_subscriber::{
    field::RecordFields,
    filter::Targets,
    fmt::{
        FormatFields, MakeWriter,
        format::{DefaultFields, Writer},
    },
    layer::SubscriberExt as _,
    reload,
};

use crate::{
    telemetry::config::{LogConfig, LogFormat},
    text::terminal::escape_inline,
};

/// The log target of access log lines.
pub const ACCESS: &str = "glimpse::access";

/// How long a line may wait in the buffer.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// The number of lines in this process that were dropped or failed to be written.
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of log lines lost since the process started.
pub fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Parses `log.level`: a level, or a list of `target=level` directives with an optional default level.
pub fn parse_level(text: &str) -> Result<Targets, String> {
    if text.trim().is_empty() {
        return Err("must not be empty".to_owned());
    }
    // Validate the levels first. `Targets` would read a misspelled level as the name of a log target, and enable all
    // levels for that target instead of failing.
    for part in text.split(',') {
        let level = part
            .rsplit_once('=')
            .map_or(part, |(_, level)| level)
            .trim();
        let word = !level.is_empty() && level.bytes().all(|c| c.is_ascii_alphabetic());
        if !word || level.parse::<LevelFilter>().is_err() {
            return Err(format!(
                "{level:?} is not a log level: use off, error, warn, info, debug or trace"
            ));
        }
    }
    text.parse()
        .map_err(|_| format!("{text:?} is not a valid log filter"))
}

/// Sets up logging for the process. Dropping the returned guard flushes the buffer. A second call leaves the first
/// setup in place. An error begins with the configuration key that caused it.
pub fn start(config: &LogConfig) -> Result<FlushGuard, String> {
    start_logging(config, false)
}

/// Like [`start`], for a node that writes to Glance's log file. Unless `log.format` is set, the file's lines begin like
/// Glance's.
pub fn start_like_glance(config: &LogConfig) -> Result<FlushGuard, String> {
    start_logging(
        config,
        config.file.is_some() && config.format == LogFormat::Auto,
    )
}

fn start_logging(config: &LogConfig, has_oslo_prefix: bool) -> Result<FlushGuard, String> {
    let is_stderr = !config.journal && config.file.is_none();
    let is_terminal = is_stderr && io::stderr().is_terminal();
    let human = match config.format {
        // The journal's fields are made from JSON lines.
        LogFormat::Human => !config.journal,
        LogFormat::Json => false,
        LogFormat::Auto => is_terminal || has_oslo_prefix,
    };
    let filter = build_log_filter(config).map_err(|cause| format!("log.level: {cause}"))?;
    let logs_access = filter.would_enable(ACCESS, &Level::INFO);

    let mut sink = open_log_sink(config).map_err(|error| error.to_string())?;
    if has_oslo_prefix {
        sink = Box::new(oslo::OsloSink::new(sink));
    }
    let (mut writer, guard) = LogWriter::start(config.buffer, sink);
    writer.is_stderr = is_stderr;
    let shared = Arc::clone(&writer.shared);
    let layer = tracing_subscriber::fmt::layer().with_writer(writer);
    let (filter, handle) = reload::Layer::new(filter);
    let registry = tracing_subscriber::registry().with(filter);
    let set = if human {
        let layer = layer.with_ansi(is_terminal);
        let layer = layer.fmt_fields(EscapedFields);
        tracing::subscriber::set_global_default(registry.with(layer))
    } else {
        let layer = layer.json().flatten_event(true).with_current_span(false);
        tracing::subscriber::set_global_default(registry.with(layer))
    };
    if set.is_err() {
        tracing::debug!("logging is already set up");
    } else {
        access::install_access_log(shared, human, logs_access);
        let _: Result<(), _> = FILTER.set(handle);
    }
    Ok(guard)
}

/// Formats the fields of the human-readable log with [`escape_inline`].
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'w>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_inline(&text))
    }
}

/// Opens the destination of the log.
fn open_log_sink(config: &LogConfig) -> anyhow::Result<Box<dyn Write + Send>> {
    Ok(match &config.file {
        Some(path) => Box::new(file::FileSink::open(path)?),
        None if config.journal => Box::new(journal::JournalSink::open(&config.journal_socket)?),
        None => Box::new(io::stderr()),
    })
}

/// Reports on standard error when a destination starts to fail, because the log itself cannot show that.
struct FailureReporter {
    /// The configuration key and the path of the destination.
    destination: String,
    is_failing: bool,
}

impl FailureReporter {
    fn new(key: &str, path: &std::path::Path) -> Self {
        Self {
            destination: format!("{key} ({})", path.display()),
            is_failing: false,
        }
    }

    fn report_first_failure(&mut self, result: &io::Result<usize>) {
        if let Err(cause) = result
            && !self.is_failing
        {
            let destination = &self.destination;
            let _ = writeln!(
                io::stderr(),
                "{destination}: {cause}; log lines are dropped until a write succeeds"
            );
        }
        self.is_failing = result.is_err();
    }
}

/// Builds the event filter from `log.level` and `log.access`.
fn build_log_filter(config: &LogConfig) -> anyhow::Result<Targets> {
    let filter = parse_level(&config.level).map_err(anyhow::Error::msg)?;
    Ok(if config.access {
        filter
    } else {
        filter.with_target(ACCESS, LevelFilter::OFF)
    })
}

/// The handle for replacing the process's log filter at runtime.
static FILTER: OnceLock<reload::Handle<Targets, tracing_subscriber::Registry>> = OnceLock::new();

/// Applies new values of `log.level` and `log.access`. Does nothing if they are invalid.
pub fn update_filter(config: &LogConfig) {
    if let (Ok(filter), Some(handle)) = (build_log_filter(config), FILTER.get()) {
        access_log().set_enabled(filter.would_enable(ACCESS, &Level::INFO));
        // This fails only if the subscriber is gone.
        let _ = handle.reload(filter);
    }
}

#[derive(Default)]
struct LogBuffer {
    lines: Vec<u8>,
    /// Whether the buffer must be written without waiting for the flush interval.
    urgent: bool,
    stopping: bool,
    /// Whether the writer thread is writing lines that it took from the buffer.
    writing: bool,
}

struct SharedLog {
    buffer: Mutex<LogBuffer>,
    /// Wakes the writer thread for urgent lines, and wakes waiting flushes after a write.
    changed: Condvar,
    capacity: usize,
}

impl SharedLog {
    fn new(capacity: usize) -> Self {
        Self {
            buffer: Mutex::default(),
            changed: Condvar::new(),
            capacity,
        }
    }

    /// Appends a line, or drops it if it does not fit.
    fn append(&self, line: &[u8], is_warning: bool) {
        let reserved = if is_warning { 0 } else { self.capacity / 8 };
        let mut buffer = self.buffer.lock();
        if buffer.lines.len() + line.len() > self.capacity - reserved {
            DROPPED.fetch_add(1, Ordering::Relaxed);
            return;
        }
        buffer.lines.extend_from_slice(line);

        // A busy node can fill the buffer before the flush interval ends.
        if !buffer.urgent && (is_warning || buffer.lines.len() >= self.capacity / 2) {
            buffer.urgent = true;
            self.changed.notify_all();
        }
    }
}

/// The log writer, which appends formatted lines to the shared buffer.
#[derive(Clone)]
struct LogWriter {
    shared: Arc<SharedLog>,
    is_stderr: bool,
}

impl LogWriter {
    fn start(capacity: usize, sink: impl Write + Send + 'static) -> (Self, FlushGuard) {
        let shared = Arc::new(SharedLog::new(capacity));
        let thread = std::thread::Builder::new().name("log".to_owned()).spawn({
            let shared = Arc::clone(&shared);
            move || run_log_writer_thread(&shared, sink)
        });
        let guard = FlushGuard {
            shared: Arc::clone(&shared),
            // If the thread cannot be spawned, nothing is ever logged.
            thread: thread.ok(),
        };
        let writer = Self {
            shared,
            is_stderr: false,
        };
        (writer, guard)
    }
}

fn run_log_writer_thread(shared: &SharedLog, mut sink: impl Write) {
    let mut lines = Vec::new();
    loop {
        let stopping = {
            let mut buffer = shared.buffer.lock();
            if !buffer.urgent && !buffer.stopping {
                shared.changed.wait_for(&mut buffer, FLUSH_INTERVAL);
            }
            std::mem::swap(&mut lines, &mut buffer.lines);
            buffer.urgent = false;
            buffer.writing = !lines.is_empty();
            buffer.stopping
        };
        if !lines.is_empty() {
            // Count the lines that could not be written, since the loss cannot be logged if standard error is broken.
            let lost = write_and_count_lost_lines(&mut sink, &lines);
            DROPPED.fetch_add(lost, Ordering::Relaxed);
            lines.clear();
            shared.buffer.lock().writing = false;
            shared.changed.notify_all();
        } else if stopping {
            return;
        }
    }
}

/// Writes the lines to `sink`, and returns how many could not be written completely.
fn write_and_count_lost_lines(sink: &mut impl Write, mut lines: &[u8]) -> u64 {
    while !lines.is_empty() {
        match sink.write(lines) {
            Ok(count) if count > 0 => lines = lines.get(count..).unwrap_or_default(),
            Err(cause) if cause.kind() == io::ErrorKind::Interrupted => {}
            Ok(_) | Err(_) => break,
        }
    }
    // Ignore a flush error: it does not tell which lines were lost, and standard error is unbuffered anyway.
    let _ = sink.flush();
    lines.iter().filter(|byte| **byte == b'\n').count() as u64
}

/// The writer for a single log event.
struct EventWriter<'a> {
    shared: &'a SharedLog,
    prefix: &'static str,
    is_warning: bool,
}

impl Write for EventWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let marked = [self.prefix.as_bytes(), line].concat();
        self.shared.append(&marked, self.is_warning);
        Ok(line.len())
    }
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> EventWriter<'a> {
        EventWriter {
            shared: &self.shared,
            is_warning: false,
            prefix: "",
        }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> EventWriter<'a> {
        EventWriter {
            shared: &self.shared,
            prefix: if self.is_stderr {
                priority::stderr_prefix(*metadata.level())
            } else {
                ""
            },
            is_warning: *metadata.level() <= Level::WARN,
        }
    }
}

/// Flushes the log buffer when dropped.
pub struct FlushGuard {
    shared: Arc<SharedLog>,
    thread: Option<JoinHandle<()>>,
}

impl FlushGuard {
    /// Waits until everything logged so far has been written, or until the timeout expires.
    pub fn flush(&self, timeout: Duration) {
        if self.thread.is_none() {
            return;
        }
        let mut buffer = self.shared.buffer.lock();
        buffer.urgent = true;
        self.shared.changed.notify_all();
        let is_pending = |buffer: &mut LogBuffer| buffer.writing || !buffer.lines.is_empty();
        let changed = &self.shared.changed;
        changed.wait_while_for(&mut buffer, is_pending, timeout);
    }
}

impl Drop for FlushGuard {
    fn drop(&mut self) {
        self.flush(Duration::from_secs(5));
        self.shared.buffer.lock().stopping = true;
        self.shared.changed.notify_all();
        // Do not join a thread that is blocked on a full pipe, because that would keep the process from exiting.
        if let Some(thread) = self.thread.take()
            && !self.shared.buffer.lock().writing
        {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Locked by each test that drops lines, because the process has only one count of them.
    pub(super) static DROPPING_LINES: Mutex<()> = Mutex::new(());

    /// A sink that records its input, and blocks while a test holds its second mutex.
    #[derive(Clone, Default)]
    struct Sink(Arc<(Mutex<Vec<u8>>, Mutex<()>)>);

    impl Write for Sink {
        fn write(&mut self, data: &[u8]) -> io::Result<usize> {
            let _gate = self.0.1.lock();
            self.0.0.lock().extend_from_slice(data);
            Ok(data.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn dropping_guard_flushes_log() {
        let sink = Sink::default();
        let (writer, guard) = LogWriter::start(1 << 20, sink.clone());
        for number in 0..1000 {
            writer
                .shared
                .append(format!("{number}\n").as_bytes(), false);
        }
        drop(guard);
        let written = String::from_utf8(sink.0.0.lock().clone()).unwrap();
        assert_eq!(written.lines().count(), 1000);
        assert!(written.starts_with("0\n1\n") && written.ends_with("999\n"));
    }

    #[test]
    fn blocked_log_sink_drops_and_counts_lines() {
        let _turn = DROPPING_LINES.lock();
        let sink = Sink::default();
        let (writer, guard) = LogWriter::start(1000, sink.clone());
        let before = dropped_lines();
        let gate = sink.0.1.lock();
        for _ in 0..1000 {
            writer.shared.append(b"0123456789\n", true);
            assert!(writer.shared.buffer.lock().lines.len() <= 1000);
        }
        let dropped = dropped_lines() - before;
        drop(gate);
        drop(guard);
        let written = sink.0.0.lock().len() as u64 / 11;
        assert!(dropped > 0);
        assert_eq!(written + dropped, 1000);
    }

    #[test]
    fn half_full_buffer_is_written_at_once_and_keeps_room_for_warnings() {
        let _turn = DROPPING_LINES.lock();
        let log = SharedLog::new(800);
        log.append(&[b'i'; 399], false);
        assert!(!log.buffer.lock().urgent);
        log.append(b"i", false);
        assert!(log.buffer.lock().urgent);

        for (line, is_warning) in [
            (&[b'i'; 300][..], false),
            (b"x", false),
            (&[b'w'; 100], true),
        ] {
            log.append(line, is_warning);
        }
        assert_eq!(
            log.buffer.lock().lines,
            [&[b'i'; 700][..], &[b'w'; 100]].concat()
        );
    }

    /// A sink that accepts a fixed number of bytes and then reports a broken pipe.
    struct ClosingSink(usize);

    impl Write for ClosingSink {
        fn write(&mut self, data: &[u8]) -> io::Result<usize> {
            if self.0 == 0 {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            let count = data.len().min(self.0);
            self.0 -= count;
            Ok(count)
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn log_lines_lost_to_write_error_are_counted() {
        for (taken, lost) in [(0, 3), (3, 2), (4, 2), (9, 0), (99, 0)] {
            assert_eq!(
                write_and_count_lost_lines(&mut ClosingSink(taken), b"a1\nb2\nc3\n"),
                lost,
                "{taken}"
            );
        }
    }

    #[test]
    fn misspelled_log_levels_are_rejected() {
        for good in ["info", "warn,glimpse_registry=debug", "off", "TRACE"] {
            assert!(parse_level(good).is_ok(), "{good}");
        }
        for bad in ["", "inof", "info,glimpse=loud", "3", "glimpse="] {
            assert!(parse_level(bad).is_err(), "{bad}");
        }
    }
}
