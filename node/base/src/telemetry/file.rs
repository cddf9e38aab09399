//! Appends the log to `log.file`, and opens that path again after logrotate has renamed the file.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use anyhow::anyhow;
use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::FailureReporter;

/// The log file of this process, if it has one.
static LOG_FILE: OnceLock<Arc<LogFile>> = OnceLock::new();

struct LogFile {
    path: PathBuf,
    /// The open file. The lock is not held during writes, so a slow write does not delay a reload.
    current: Mutex<Arc<File>>,
}

fn open_for_append(path: &Path) -> anyhow::Result<Arc<File>> {
    let mut options = File::options();
    options.append(true).create(true).mode(0o640);
    // Without this flag, opening a named pipe would wait for a reader.
    options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    let file = options.open(path).map(Arc::new);
    file.map_err(|cause| anyhow!("log.file: cannot open {}: {cause}", path.display()))
}

/// Opens `log.file` again, if it is set. If that fails, the log continues in the previous file. Blocks on disk I/O.
pub fn reopen_file() {
    let Some(log) = LOG_FILE.get() else {
        return;
    };
    match open_for_append(&log.path) {
        Ok(file) => *log.current.lock() = file,
        Err(cause) => {
            tracing::error!(%cause, "cannot reopen the log file; the log continues in the previous file")
        }
    }
}

/// The log thread's writer for the log file.
pub(super) struct FileSink {
    log: Arc<LogFile>,
    failures: FailureReporter,
    /// Whether the last successful write ended within a line.
    is_within_line: bool,
}

impl FileSink {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let log = Arc::new(LogFile {
            path: path.to_owned(),
            current: Mutex::new(open_for_append(path)?),
        });
        LOG_FILE.get_or_init(|| Arc::clone(&log));
        Ok(Self {
            log,
            failures: FailureReporter::new("log.file", path),
            is_within_line: false,
        })
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<usize> {
        let file = Arc::clone(&self.log.current.lock());
        // End the line that a full disk has cut off, so that it does not spoil the next one.
        if self.failures.is_failing && self.is_within_line {
            file.as_ref().write_all(b"\n")?;
            self.is_within_line = false;
        }
        let count = file.as_ref().write(lines)?;
        if let Some(last) = lines.get(..count).and_then(<[u8]>::last) {
            self.is_within_line = *last != b'\n';
        }
        Ok(count)
    }
}

impl Write for FileSink {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        let result = self.append(lines);
        self.failures.report_first_failure(&result);
        result
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
