//! What a host remembers of its recent fetches: how long they took, and which peers have failed.

use std::{collections::VecDeque, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::failover::Fault;

/// How many durations of each kind are remembered. The longest counts as the usual one.
const MAX_DURATIONS: usize = 8;

/// The bounds of the interval at which a fetch is checked, and its value before any chunk has arrived.
const MIN_URGENT_INTERVAL: Duration = Duration::from_millis(200);
const MIN_BACKGROUND_INTERVAL: Duration = Duration::from_secs(2);
pub(crate) const MAX_INTERVAL: Duration = Duration::from_secs(5);
const FIRST_INTERVAL: Duration = Duration::from_millis(500);

/// How long a peer is avoided after it has failed, and how many are.
pub const AVOIDANCE: Duration = Duration::from_secs(30);
const MAX_AVOIDED_PEERS: usize = 32;

/// The recent fetches of one host.
#[derive(Default)]
pub struct History {
    /// The latest durations of background fetches, and of urgent ones.
    durations: [Mutex<VecDeque<Duration>>; 2],
    /// The URLs of the peers that have failed, latest first.
    failures: Mutex<VecDeque<(String, Instant)>>,
    /// The URLs of the peers whose last transfer was slow, latest first.
    slow_once: Mutex<VecDeque<String>>,
}

impl History {
    /// Notes how long a chunk has taken.
    pub fn record_duration(&self, is_urgent: bool, took: Duration) {
        let mut durations = self.durations[usize::from(is_urgent)].lock();
        durations.push_front(took);
        durations.truncate(MAX_DURATIONS);
    }

    /// Returns how long a chunk usually takes, within bounds.
    pub fn check_interval(&self, is_urgent: bool) -> Duration {
        let durations = self.durations[usize::from(is_urgent)].lock();
        let usual = durations.iter().max().copied().unwrap_or(FIRST_INTERVAL);
        let min = if is_urgent {
            MIN_URGENT_INTERVAL
        } else {
            MIN_BACKGROUND_INTERVAL
        };
        usual.clamp(min, MAX_INTERVAL)
    }

    /// Notes a fault of a transfer from a peer, and returns true if the peer is to blame for it.
    ///
    /// A slow transfer counts only if the one before it was slow too. On a full link, single transfers of healthy peers
    /// are slow as well. Avoiding such a peer gives the host before it a second follower, which halves the rate of the
    /// rest of the chain.
    pub fn record_fault(&self, url: &str, fault: Fault) -> bool {
        if fault != Fault::Slow {
            return true;
        }

        let mut slow_once = self.slow_once.lock();
        if slow_once.iter().any(|other| other == url) {
            return true;
        }
        slow_once.push_front(url.to_owned());
        slow_once.truncate(MAX_AVOIDED_PEERS);
        false
    }

    /// Notes that a peer has sent a whole chunk.
    pub fn record_completed_transfer(&self, url: &str) {
        self.slow_once.lock().retain(|other| other != url);
    }

    /// Avoids a peer for a while. Returns false if it was avoided already.
    pub fn avoid(&self, url: &str) -> bool {
        let is_new = !self.is_avoided(url);
        let mut failures = self.failures.lock();
        failures.retain(|(other, _)| other != url);
        failures.push_front((url.to_owned(), Instant::now()));
        failures.truncate(MAX_AVOIDED_PEERS);
        is_new
    }

    /// Returns true if a peer has failed lately.
    pub fn is_avoided(&self, url: &str) -> bool {
        let failures = self.failures.lock();
        let mut failures = failures.iter();
        failures.any(|(other, at)| other == url && at.elapsed() < AVOIDANCE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_slow_after_two_slow_transfers_in_a_row() {
        let history = History::default();
        assert!(!history.record_fault("first", Fault::Slow));
        assert!(!history.record_fault("second", Fault::Slow));
        history.record_completed_transfer("second");

        assert!(history.record_fault("first", Fault::Slow));
        assert!(!history.record_fault("second", Fault::Slow));
    }

    #[test]
    fn other_faults_count_the_first_time() {
        let history = History::default();
        assert!(history.record_fault("first", Fault::Unreachable));
        assert!(history.record_fault("second", Fault::WrongData));
    }
}
