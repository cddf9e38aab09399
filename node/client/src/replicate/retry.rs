//! Retries transient errors and reports their causes.
//!
//! Retries continue for as long as the operation makes progress or has been failing for less than a time limit.

use std::time::Duration;

use crate::transfer::{Attempts, Broken};

/// The dry-run and retry settings for copying an image.
#[derive(Clone, Copy)]
pub struct Manner {
    /// Whether to only report what would be changed.
    pub is_dry_run: bool,
    /// How long to keep retrying after a transient error first occurs.
    pub retry_for: Duration,
    /// Callback that receives a message about what is being retried and why.
    pub tell: fn(&str),
}

/// The retry state of one operation.
pub struct Tries {
    manner: Manner,
    subject: String,
    attempts: Attempts,
    told: String,
}

impl Tries {
    /// Creates the retry state for one operation, which `subject` names in messages.
    pub fn new(manner: Manner, subject: String) -> Self {
        Self {
            manner,
            subject,
            attempts: Attempts::within(manner.retry_for),
            told: String::new(),
        }
    }

    /// Records progress up to offset `at`. See [`Attempts::reached`].
    pub(super) fn reached(&mut self, at: u64) {
        self.attempts.reached(at);
    }

    /// Waits before the next attempt, or returns the error if there will be no further attempt.
    pub async fn again(&mut self, broken: Broken) -> Result<(), Broken> {
        let Manner {
            retry_for, tell, ..
        } = self.manner;
        if let Broken::Cut(cause) = &broken
            && !retry_for.is_zero()
            && *cause != self.told
        {
            let (subject, seconds) = (&self.subject, retry_for.as_secs());
            tell(&format!("{subject}: {cause}; trying again for {seconds} s"));
            self.told.clone_from(cause);
        }
        self.attempts.again(broken).await
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_try_that_gets_further_than_all_before_it_renews_the_patience() {
        let manner = Manner {
            is_dry_run: false,
            retry_for: Duration::from_secs(60),
            tell: |_| {},
        };
        let mut tries = Tries::new(manner, String::new());
        for (at, goes_on) in [(0, true), (10, true), (20, true), (20, false)] {
            tries.reached(at);
            sleep(Duration::from_secs(3600)).await;
            let again = tries.again(Broken::Cut("cut".to_owned())).await;
            assert_eq!(again.is_ok(), goes_on, "{at}");
        }
    }
}
