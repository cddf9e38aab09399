//! Marks warnings and errors on standard error for systemd's journal, so that `journalctl -p warning` finds them. The
//! journal removes the mark from the line.

use std::{io, sync::LazyLock};

use tracing::Level;

/// A process can inherit `JOURNAL_STREAM` while its standard error is redirected, so the two are compared.
static STDERR_IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    rustix::fs::fstat(io::stderr())
        .is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
});

/// Returns the text with which a line of this level must begin on standard error.
pub(super) fn stderr_prefix(level: Level) -> &'static str {
    if level > Level::WARN || !*STDERR_IS_JOURNAL {
        ""
    } else if level == Level::WARN {
        "<4>"
    } else {
        "<3>"
    }
}

/// Returns that text for the message with which a command fails.
pub fn error_prefix() -> &'static str {
    stderr_prefix(Level::ERROR)
}
