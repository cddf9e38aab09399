//! Remembers the uploads that a store has refused. No probe writes to a server, so only they show that its quota is
//! used up, or that its credentials allow only reads.
//!
//! They are only reported. A tenant can cause them, so they never take a node out of the load balancer.

use std::time::{Duration, Instant};

use glimpse_store::StoreError;

use super::Health;

/// For how long refusals are reported after the last one. Their cause may have ended without another upload.
const MEMORY: Duration = Duration::from_secs(60);

/// After this many refusals in a row, the store is taken to refuse every upload, and not only a large one.
const TOTAL_REFUSALS: u32 = 3;

/// The uploads that a store has refused on this node since it last accepted one.
#[derive(Debug, Clone)]
pub struct Refusals {
    /// Their number.
    pub count: u32,
    /// The error of the last one.
    pub error: StoreError,
    last_at: Instant,
}

impl Refusals {
    /// Returns true if the store seems to refuse every upload.
    pub fn is_total(&self) -> bool {
        self.count >= TOTAL_REFUSALS
    }
}

impl Health {
    pub(crate) fn record_accepted_upload(&self) {
        *self.refusals.lock() = None;
    }

    pub(crate) fn record_refused_upload(&self, error: &StoreError) {
        // This concerns only the image's own key.
        if matches!(error, StoreError::Exists) {
            return;
        }
        let mut refusals = self.refusals.lock();
        let earlier = refusals.as_ref().map_or(0, |earlier| earlier.count);
        *refusals = Some(Refusals {
            count: earlier.saturating_add(1),
            error: error.clone(),
            last_at: Instant::now(),
        });
    }

    /// Returns the refusals in a row, if the last one is recent.
    pub fn recent_refusals(&self) -> Option<Refusals> {
        let refusals = self.refusals.lock().clone()?;
        (refusals.last_at.elapsed() < MEMORY).then_some(refusals)
    }
}
