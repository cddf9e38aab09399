//! Progress bars and spinners, shown on standard error if it is a terminal, and the lines in which a command says what
//! it is waiting for.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressStyle};

use crate::output::{CommandError, append_cause, print_message};

/// How long a command waits before it says for what.
const FIRST_NOTICE: Duration = Duration::from_secs(2);
/// How often a waiting command repeats that.
const NOTICE_INTERVAL: Duration = Duration::from_secs(30);
/// The first wait between two polls of an operation. It doubles, so that a quick operation is seen to end quickly.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The longest wait between two polls, and the interval for redrawing the spinner.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long polls may keep failing before the command gives up.
const POLL_FAILURE_TIMEOUT: Duration = Duration::from_secs(300);

/// Creates a progress bar for a transfer of `total` bytes, or a plain byte counter if the total is unknown.
pub(crate) fn byte_progress_bar(total: Option<u64>) -> ProgressBar {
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
    style_progress_bar(bar, template)
}

/// Says on standard error what a command is waiting for, if that takes more than a moment. Dropping it ends the wait.
#[must_use]
pub struct WaitNotice {
    _ends: mpsc::Sender<()>,
}

impl WaitNotice {
    /// Starts a wait. `subject` follows the words "waiting for".
    pub fn start(subject: impl Into<String>) -> Self {
        let subject = subject.into();
        let (sender, receiver) = mpsc::channel::<()>();
        spawn_waiting_message_thread(move |delay| {
            let is_waiting = receiver.recv_timeout(delay) == Err(RecvTimeoutError::Timeout);
            is_waiting.then(|| subject.clone())
        });
        Self { _ends: sender }
    }
}

/// Prints notices from a new thread. `wait` blocks for the given time, and returns the subject if the wait goes on.
fn spawn_waiting_message_thread(wait: impl Fn(Duration) -> Option<String> + Send + 'static) {
    let started = Instant::now();
    // If no thread can be started, the command works without notices.
    drop(thread::Builder::new().spawn(move || {
        let mut delay = FIRST_NOTICE;
        while let Some(subject) = wait(delay) {
            let seconds = started.elapsed().as_secs();
            print_message(&format!("waiting for {subject} ({seconds} s)"));
            delay = NOTICE_INTERVAL;
        }
    }));
}

/// Creates a spinner for work that reports its progress only as a message. Without a terminal, it prints lines like
/// those of a [`WaitNotice`] for `subject`.
pub fn spinner(subject: &'static str) -> ProgressBar {
    let template = format!("{{spinner}} {{elapsed}} waiting for {subject} {{msg}}");
    let bar = style_progress_bar(ProgressBar::no_length(), &template);
    bar.enable_steady_tick(POLL_INTERVAL);
    if bar.is_hidden() {
        let weak = bar.downgrade();
        spawn_waiting_message_thread(move |delay| {
            thread::sleep(delay);
            let bar = weak.upgrade().filter(|bar| !bar.is_finished())?;
            Some(append_cause(subject, &bar.message()))
        });
    }
    bar
}

/// Polls a server-side operation until the callback returns a result. Failed polls are retried for a while, because the
/// operation continues even if the server does not respond.
pub(crate) async fn poll_until_done<T>(
    mut poll: impl AsyncFnMut(&ProgressBar) -> Result<Option<T>, CommandError>,
) -> Result<T, CommandError> {
    let bar = spinner("the server to finish");
    let mut last_response_at = Instant::now();
    let mut interval = FIRST_POLL_INTERVAL;
    loop {
        match poll(&bar).await {
            Ok(Some(end)) => return Ok(end),
            Ok(None) => last_response_at = Instant::now(),
            Err(cause) if last_response_at.elapsed() > POLL_FAILURE_TIMEOUT => return Err(cause),
            Err(_) => {}
        }
        tokio::time::sleep(interval).await;
        interval = POLL_INTERVAL.min(interval * 2);
    }
}

fn style_progress_bar(bar: ProgressBar, template: &str) -> ProgressBar {
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style.progress_chars("=> ")),
        Err(_) => bar,
    }
}
