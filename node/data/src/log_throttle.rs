//! Throttles log messages about corrupt data to one a minute per image and event, so that a client that keeps
//! requesting such an image cannot flood the log.

use std::time::Duration;

use glimpse_base::ImageId;
use moka::sync::Cache;

/// Minimum interval between identical messages.
const MIN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of (image, event) pairs remembered. Beyond it, messages are dropped; metrics still count the events.
const MAX_ENTRIES: u64 = 1024;

/// The events that were logged for each image within the last minute.
#[derive(Debug)]
pub struct LogThrottle(Cache<(ImageId, &'static str), ()>);

impl Default for LogThrottle {
    fn default() -> Self {
        // Set no capacity, because an evicted event would be logged again too early. `should_log` limits the size.
        Self(Cache::builder().time_to_live(MIN_INTERVAL).build())
    }
}

impl LogThrottle {
    /// Returns whether to log this event for the image, which is true at most once a minute.
    pub fn should_log(&self, image: ImageId, event: &'static str) -> bool {
        if self.0.contains_key(&(image, event)) {
            return false;
        }
        // Bring the entry count up to date.
        self.0.run_pending_tasks();
        self.0.entry_count() < MAX_ENTRIES && self.0.entry((image, event)).or_default().is_fresh()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_events_are_suppressed() {
        let throttle = LogThrottle::default();
        let image = |number: u64| ImageId(u128::from(number).to_be_bytes());
        assert!(throttle.should_log(image(1), "a"));
        assert!(!throttle.should_log(image(1), "a"));
        assert!(throttle.should_log(image(1), "b") && throttle.should_log(image(2), "a"));
        for number in 3..2 * MAX_ENTRIES {
            throttle.should_log(image(number), "a");
        }
        assert_eq!(throttle.0.entry_count(), MAX_ENTRIES);
        assert!(!throttle.should_log(image(2 * MAX_ENTRIES), "a"));
    }
}
