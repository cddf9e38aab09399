//! Progress on standard error: bars on a terminal, and plain lines elsewhere.

use std::{io::Write as _, time::Duration};

use glimpse_base::text::terminal::escape_inline;
use indicatif::{ProgressBar, ProgressStyle};

/// Prints a line. Unlike `eprintln!` it ignores errors, so a run still cleans up after its SSH connection has dropped.
pub(crate) fn say(line: &str) {
    drop(writeln!(std::io::stderr(), "{}", escape_inline(line)));
}

/// Returns a progress bar for `count` steps.
pub(crate) fn step_bar(what: &'static str, count: u64) -> ProgressBar {
    let bar = ProgressBar::new(count).with_message(what);
    if bar.is_hidden() {
        say(&format!("{what}: {count}"));
    }
    apply_style(bar, "{msg} [{bar:30}] {pos} of {len}, {eta} left")
}

/// Returns a progress bar that shows the elapsed time of a run and a status message.
pub(crate) fn elapsed_bar(duration: Duration) -> ProgressBar {
    apply_style(
        ProgressBar::new(duration.as_secs()),
        "{elapsed} [{bar:20}] {len} s  {wide_msg}",
    )
}

fn apply_style(bar: ProgressBar, template: &str) -> ProgressBar {
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style.progress_chars("=> ")),
        Err(_) => bar,
    }
}
