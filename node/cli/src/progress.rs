//! Progress bars and spinners, shown on standard error if it is a terminal.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

/// The interval for polling an operation and for redrawing the spinner.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long polls may keep failing before the command gives up.
const POLL_FAILURE_TIMEOUT: Duration = Duration::from_secs(300);

/// Creates a progress bar for a transfer of `total` bytes, or a plain byte counter if the total is unknown.
pub(crate) fn bytes_bar(total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            "{percent:>3}% [{bar:40}] {binary_bytes} of {binary_total_bytes}, {binary_bytes_per_sec}, {eta} left {msg}",
        ),
        None => (
            ProgressBar::no_length(),
            "{spinner} {binary_bytes}, {binary_bytes_per_sec} {msg}",
        ),
    };
    with_template(bar, template)
}

/// Creates a spinner for work that reports its progress only as a message.
pub fn spinner() -> ProgressBar {
    let bar = with_template(ProgressBar::no_length(), "{spinner} {elapsed} {msg}");
    bar.enable_steady_tick(POLL_INTERVAL);
    bar
}

/// Polls a server-side operation until the callback returns a result. Failed polls are retried for a while, because the
/// operation continues even if the server does not respond.
pub(crate) async fn poll_until_done<T>(
    poll: impl AsyncFn(&ProgressBar) -> Result<Option<T>, String>,
) -> Result<T, String> {
    let bar = spinner();
    let mut answered = Instant::now();
    loop {
        match poll(&bar).await {
            Ok(Some(end)) => return Ok(end),
            Ok(None) => answered = Instant::now(),
            Err(cause) if answered.elapsed() > POLL_FAILURE_TIMEOUT => return Err(cause),
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn with_template(bar: ProgressBar, template: &str) -> ProgressBar {
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style.progress_chars("=> ")),
        Err(_) => bar,
    }
}
