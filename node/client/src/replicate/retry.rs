//! Retries transient errors and reports their causes.
//!
//! Retries continue for as long as the operation makes progress or has been failing for less than a time limit.

use std::time::Duration;

use crate::transfer::{Attempts, TransferError};

/// The dry-run and retry settings for copying an image.
#[derive(Clone, Copy)]
pub struct RunOptions {
    /// Whether to only report what would be changed.
    pub is_dry_run: bool,
    /// How long to keep retrying after a transient error first occurs.
    pub retry_for: Duration,
    /// Callback that receives a message about what is being retried and why.
    pub on_retry: fn(&str),
}

/// The retry state of one operation.
pub struct RetryState {
    options: RunOptions,
    subject: String,
    attempts: Attempts,
    last_reported: String,
}

impl RetryState {
    /// Creates the retry state for one operation, which `subject` names in messages.
    pub fn new(options: RunOptions, subject: String) -> Self {
        Self {
            options,
            subject,
            attempts: Attempts::new(options.retry_for),
            last_reported: String::new(),
        }
    }

    /// Records that the transfer has reached byte offset `at`. A new highest offset restarts the time limit for
    /// retries.
    pub(super) fn record_offset(&mut self, at: u64) {
        self.attempts.record_offset(at);
    }

    /// Waits before the next attempt, or returns the error if there will be no further attempt.
    pub async fn wait_for_retry(&mut self, error: TransferError) -> Result<(), TransferError> {
        let retry_for = self.options.retry_for;
        if let TransferError::Cut(cause) = &error
            && !retry_for.is_zero()
            && *cause != self.last_reported
        {
            let seconds = retry_for.as_secs();
            let message = format!("{}: {cause}; retrying for up to {seconds} s", self.subject);
            (self.options.on_retry)(&message);
            self.last_reported.clone_from(cause);
        }
        self.attempts.wait_for_retry(error).await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_new_progress_resets_retry_timeout() {
        let manner = RunOptions {
            is_dry_run: false,
            retry_for: Duration::from_secs(60),
            on_retry: |_| {},
        };
        let mut tries = RetryState::new(manner, String::new());
        for (at, goes_on) in [(0, true), (10, true), (20, true), (20, false)] {
            tries.record_offset(at);
            sleep(Duration::from_secs(3600)).await;
            let again = tries
                .wait_for_retry(TransferError::Cut("cut".to_owned()))
                .await;
            assert_eq!(again.is_ok(), goes_on, "{at}");
        }
    }
}
