//! Progress on standard error, where that is a terminal.

use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

/// What is followed is looked at so often.
const LOOK: Duration = Duration::from_millis(500);
/// It is followed no longer where no answer comes for so long.
const PATIENCE: Duration = Duration::from_secs(300);

/// Bytes of a transfer; without a total where nobody knows it.
pub(super) fn bytes(total: Option<u64>) -> ProgressBar {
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
    styled(bar, template)
}

/// For work of which only its message tells how far it is.
pub(super) fn spinner() -> ProgressBar {
    let bar = styled(ProgressBar::no_length(), "{spinner} {elapsed} {msg}");
    bar.enable_steady_tick(LOOK);
    bar
}

/// Follows what a server works on until `look` gives its end. The work goes on whether the server answers or not.
pub(super) async fn follow<T>(
    look: impl AsyncFn(&ProgressBar) -> Result<Option<T>, String>,
) -> Result<T, String> {
    let bar = spinner();
    let mut answered = Instant::now();
    loop {
        match look(&bar).await {
            Ok(Some(end)) => return Ok(end),
            Ok(None) => answered = Instant::now(),
            Err(cause) if answered.elapsed() > PATIENCE => return Err(cause),
            Err(_) => {}
        }
        tokio::time::sleep(LOOK).await;
    }
}

fn styled(bar: ProgressBar, template: &str) -> ProgressBar {
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style.progress_chars("=> ")),
        Err(_) => bar,
    }
}
