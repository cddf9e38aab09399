//! The methods of [`Registry`] that concern the trusted time.

use std::{sync::Arc, time::Duration};

use glimpse_base::Timestamp;
use glimpse_replication::Unavailable;
use tokio::time::{Instant, sleep};

use super::Registry;
use crate::{
    Result,
    clock::{MAX_SKEW, TrustedClock},
    command::Command,
};

/// How often a write checks whether the node has compared its clock with its peers'.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Registry {
    /// Attaches the clock with which this registry was opened.
    pub fn with_trusted_clock(self, clock: Arc<TrustedClock>) -> Self {
        clock.default_to(self.time());
        self.proposer.trusted_clock.get_or_init(|| clock);
        self
    }

    /// Returns the node's clock. A registry that a command opens for itself has none.
    pub fn trusted_clock(&self) -> Option<&Arc<TrustedClock>> {
        self.proposer.trusted_clock.get()
    }

    /// Returns the time with which to compare the end of a lease, hold or retention that lasts for `period`. It is
    /// [`Self::clock`] without the time that was skipped during such a period.
    pub fn expiry_clock(&self, period: Duration) -> Timestamp {
        match self.trusted_clock() {
            Some(clock) => clock.expiry_time(period),
            None => self.clock(),
        }
    }

    /// Returns the time from which to count a period that another node may end. It is never before the registry's
    /// latest write, so the period is not shortened if this node's time is behind.
    pub fn shared_clock(&self) -> Timestamp {
        self.clock().max(self.time())
    }

    /// Returns how far the registry's time is ahead of this node's, unless ordinary skew explains it.
    pub fn time_ahead(&self) -> Option<Duration> {
        // Two members that each agree with the majority can differ by twice the skew.
        Some(self.time().since(self.clock())).filter(|ahead| *ahead > 2 * MAX_SKEW)
    }

    /// Sets a registry that is in the future back to this node's time. The caller must limit the wait, and may call
    /// this again to continue.
    pub async fn rewind_time(&self) -> Result<()> {
        self.confirm().await?;
        let to = self.clock();
        while self.time_ahead().is_some() {
            self.propose(Command::Rewind { to }).await?;
        }
        Ok(())
    }

    /// Returns the time for a log entry. After a start, this waits until the node has a trusted time.
    pub(super) async fn command_time(&self, command: &Command) -> Result<Timestamp> {
        if let Some(clock) = self.trusted_clock().filter(|clock| !clock.is_set()) {
            // A node must register before it can ask its peers. Such a command leaves the time as it is.
            if matches!(command, Command::Cluster(_)) {
                return Ok(Timestamp(0));
            }
            let began = Instant::now();
            while !clock.is_set() {
                if began.elapsed() > self.proposer.timeout {
                    return Err(Unavailable::NoLeader.into());
                }
                // Boxed, because the timer would enlarge the future of every write.
                Box::pin(sleep(POLL_INTERVAL)).await;
            }
        }
        Ok(self.clock())
    }
}
