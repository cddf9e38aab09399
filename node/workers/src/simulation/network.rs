//! The simulated network between the nodes. It loses, delays, reorders and duplicates messages, and cuts links.

use std::collections::BTreeSet;

use glimpse_replication::{testing::SimTransport, transport::Message};
use rand::{RngExt as _, rngs::StdRng};

/// The messages in flight and the current network faults.
#[derive(Default)]
pub(super) struct Network {
    pub(super) wire: SimTransport,
    in_flight: Vec<(u64, Message)>,
    /// Probability that a message is lost.
    pub(super) loss: f64,
    /// Probability that a message arrives twice.
    pub(super) duplication: f64,
    /// Maximum extra delay in milliseconds, on top of the minimum of one.
    pub(super) delay: u64,
    /// The cut links, as (from, to) pairs.
    pub(super) cut_links: BTreeSet<(u64, u64)>,
}

impl Network {
    /// Clears all network faults.
    pub(super) fn heal(&mut self) {
        self.cut_links.clear();
        self.loss = 0.0;
        self.duplication = 0.0;
        self.delay = 0;
    }

    /// Collects the messages that were sent and schedules their delivery.
    pub(super) fn schedule_sent(&mut self, now: u64, rng: &mut StdRng) {
        for message in self.wire.take() {
            if rng.random_bool(self.loss) {
                continue;
            }
            if rng.random_bool(self.duplication) {
                let again = now + 1 + rng.random_range(0..=2 * self.delay);
                self.in_flight.push((again, message.clone()));
            }
            let due = now + 1 + rng.random_range(0..=self.delay);
            self.in_flight.push((due, message));
        }
    }

    /// Returns the messages that are due by `now`, dropping those on cut links.
    pub(super) fn take_due(&mut self, now: u64) -> Vec<Message> {
        let due = self.in_flight.extract_if(.., |(due, _)| *due <= now);
        let cut = &self.cut_links;
        let passes = |message: &Message| !cut.contains(&(message.from, message.to));
        due.map(|(_, message)| message).filter(passes).collect()
    }
}
