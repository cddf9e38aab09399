//! Throttles log messages about corrupt data to one a minute per image and event, so that a client that keeps
//! requesting such an image cannot flood the log.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use glimpse_registry::image::ImageId;
use parking_lot::Mutex;

/// Minimum interval between identical messages. It is not configurable, since a line a minute is neither noisy nor slow
/// to appear.
const MIN_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of entries. While all of them are recent, further messages are dropped; the metrics still count the
/// events.
const MAX_ENTRIES: usize = 1024;

/// When each event was last logged for each image.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<HashMap<(ImageId, &'static str), Instant>>);

impl LogThrottle {
    /// Returns whether to log this event for the image, which is true at most once a minute.
    pub fn first(&self, image: ImageId, what: &'static str) -> bool {
        let mut said = self.0.lock();
        if said
            .get(&(image, what))
            .is_some_and(|at| at.elapsed() < MIN_INTERVAL)
        {
            return false;
        }
        if said.len() >= MAX_ENTRIES {
            said.retain(|_, at| at.elapsed() < MIN_INTERVAL);
        }
        if said.len() >= MAX_ENTRIES {
            return false;
        }
        said.insert((image, what), Instant::now());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_is_said_once_and_no_more_than_fits_is_remembered() {
        let said = LogThrottle::default();
        let image = |number: usize| ImageId((number as u128).to_be_bytes());
        assert!(said.first(image(1), "a"));
        assert!(!said.first(image(1), "a"));
        assert!(said.first(image(1), "b") && said.first(image(2), "a"));
        for number in 3..2 * MAX_ENTRIES {
            said.first(image(number), "a");
        }
        assert_eq!(said.0.lock().len(), MAX_ENTRIES);
        assert!(!said.first(image(2 * MAX_ENTRIES), "a"));
    }
}
