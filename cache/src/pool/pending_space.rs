//! Counts the space that the pool has released, but that the file system does not report as free yet.

use std::time::{Duration, Instant};

/// How long released space may take to become free. Btrfs commits every 30 seconds, and ZFS every 5.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// Released space that is expected to become free.
#[derive(Default)]
pub(super) struct PendingSpace {
    bytes: u64,
    /// The free space just before the last release.
    free_before: u64,
    /// When the first of these bytes were released.
    since: Option<Instant>,
}

impl PendingSpace {
    /// Returns how much more must be released for the free space to grow from `free` to `wanted`.
    pub(super) fn bytes_to_release(&mut self, wanted: u64, free: u64, now: Instant) -> u64 {
        let waited = self
            .since
            .map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        self.observe(free);
        let lacking = wanted.saturating_sub(free);
        if lacking == 0 || waited < MAX_DELAY {
            return lacking.saturating_sub(self.bytes);
        }

        // The space has not become free: Btrfs frees an extent only as a whole, and a snapshot may hold it. Double the
        // amount while the shortage lasts, so that a large cache does not take days to make room.
        let ineffective = std::mem::take(self).bytes;
        if waited < 2 * MAX_DELAY {
            lacking.max(ineffective.saturating_mul(2))
        } else {
            lacking
        }
    }

    /// Counts `bytes` that were released while the file system reported `free`.
    pub(super) fn add(&mut self, bytes: u64, free: u64, now: Instant) {
        self.bytes = self.bytes.saturating_add(bytes);
        self.free_before = free;
        self.since.get_or_insert(now);
    }

    /// Stops counting once most of the space has become free. Other writers may have taken the rest.
    pub(super) fn observe(&mut self, free: u64) {
        if free.saturating_sub(self.free_before) >= self.bytes / 2 {
            *self = Self::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_space_counts_until_it_is_free() {
        let now = Instant::now();
        let mut pending = PendingSpace::default();
        assert_eq!(pending.bytes_to_release(100, 84, now), 16);
        pending.add(16, 84, now);
        assert_eq!(pending.bytes_to_release(100, 84, now), 0);
        assert_eq!(pending.bytes_to_release(100, 80, now), 4);
        assert_eq!(pending.bytes_to_release(100, 100, now), 0);
        assert_eq!(pending.bytes_to_release(100, 84, now), 16);
    }

    #[test]
    fn lasting_shortage_releases_more() {
        let now = Instant::now();
        for (waited, expected) in [(MAX_DELAY, 32), (10 * MAX_DELAY, 16)] {
            let mut pending = PendingSpace::default();
            pending.add(16, 84, now);
            assert_eq!(pending.bytes_to_release(100, 84, now + waited), expected);
        }
    }
}
