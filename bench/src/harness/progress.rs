//! Progress bars, shown on standard error if it is a terminal.

use std::{borrow::Cow, time::Duration};

use indicatif::{ProgressBar, ProgressStyle};

/// Returns a progress bar for `count` steps.
pub(crate) fn step_bar(what: impl Into<Cow<'static, str>>, count: u64) -> ProgressBar {
    let bar = ProgressBar::new(count).with_message(what);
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
