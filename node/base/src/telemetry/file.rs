//! Appends the log to `log.file`, and opens that path again after logrotate has renamed or deleted the file. Glance
//! needs no signal for that, so a host's rule for its log may send none.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use anyhow::anyhow;
use rustix::fs::OFlags;

use super::FailureReporter;

fn open_for_append(path: &Path) -> anyhow::Result<File> {
    let mut options = File::options();
    options.append(true).create(true).mode(0o640);
    // Without this flag, opening a named pipe would wait for a reader.
    options.custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    let file = options.open(path);
    file.map_err(|cause| anyhow!("log.file: cannot open {}: {cause}", path.display()))
}

/// The log thread's writer for the log file.
pub(super) struct FileSink {
    path: PathBuf,
    file: File,
    failures: FailureReporter,
    /// Whether the last attempt to open `path` again has failed.
    has_reopen_failed: bool,
    /// Whether the last successful write ended within a line.
    is_within_line: bool,
}

impl FileSink {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            file: open_for_append(path)?,
            failures: FailureReporter::new("log.file", path),
            has_reopen_failed: false,
            is_within_line: false,
        })
    }

    /// Opens `path` again if it no longer names the open file. Until that succeeds, the log continues in the open file.
    fn follow_rotation(&mut self) {
        if let (Ok(named), Ok(open)) = (fs::metadata(&self.path), self.file.metadata())
            && (named.dev(), named.ino()) == (open.dev(), open.ino())
        {
            return;
        }

        match open_for_append(&self.path) {
            Ok(file) => {
                self.file = file;
                self.has_reopen_failed = false;
                self.is_within_line = false;
            }
            // Log only the first failure, because writing that line causes the next attempt.
            Err(_) if self.has_reopen_failed => {}
            Err(cause) => {
                self.has_reopen_failed = true;
                tracing::error!(%cause, "cannot reopen the log file; the log continues in the previous file");
            }
        }
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<usize> {
        // The log thread writes lines in batches, so this check is not made for each request.
        self.follow_rotation();

        // End the line that a full disk has cut off, so that it does not spoil the next one.
        if self.failures.is_failing && self.is_within_line {
            self.file.write_all(b"\n")?;
            self.is_within_line = false;
        }
        let count = self.file.write(lines)?;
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
