//! What keeps a running member from doing its work, and the measurement that finds a slow one.
//!
//! The Raft thread checks at fixed moments whether it is on time. A slow disk and a lack of CPU time both make it late.

use std::{fmt, time::Duration};

/// A member is stalled when one iteration of its Raft loop takes this long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time between two samples. It is no multiple of the 100 ms over which Linux enforces a CPU limit.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(137);
/// The delay from which a sample counts as late.
const LATE: Duration = Duration::from_millis(25);
/// The most samples that one delay counts for, so that a single pause does not make a member slow.
const MAX_SAMPLES_PER_DELAY: u32 = 8;
/// A member is slow when this many of its last 64 samples were late.
const SLOW_SAMPLES: u32 = 32;
/// A member is fast when at most this many were late.
const FAST_SAMPLES: u32 = 12;
/// How long a member still counts as slow. It may be on time only because others have taken over its work.
const SLOW_FOR: Duration = Duration::from_secs(30);

/// A condition that keeps a running member from doing its work. Each ends by itself when its cause does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Impairment {
    /// The Raft thread makes no progress.
    Stalled,
    /// The disk is so full that the member may stop following the log.
    Full,
    /// The Raft thread is late most of the time.
    Slow,
    /// The disk is nearly full, but the member still follows the log.
    NearlyFull,
}

impl Impairment {
    /// Returns true if the member can still be counted on for a quorum.
    pub fn can_commit(self) -> bool {
        matches!(self, Self::Slow | Self::NearlyFull)
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Stalled => "the registry makes no progress: its disk may be hung",
            Self::Full => "the registry's disk is full",
            Self::Slow => "the registry is slow: its disk is slow, or the node lacks CPU time",
            Self::NearlyFull => "the registry's disk is nearly full",
        })
    }
}

/// How well the Raft thread keeps time. A slow leader hands over only to a fast member, so that a load which all
/// members share does not move the leadership.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Speed {
    #[default]
    Fast,
    Medium,
    Slow,
}

/// Samples the delay of the Raft thread.
#[derive(Default)]
pub(crate) struct DelaySampler {
    next_sample: Duration,
    /// One bit for each of the last 64 samples, set if it was late.
    late: u64,
    slow_until: Duration,
}

impl DelaySampler {
    /// Returns how long the thread may sleep before the next sample.
    pub(crate) fn time_until_sample(&self, now: Duration) -> Duration {
        self.next_sample.saturating_sub(now)
    }

    /// Takes the samples that are due at the monotonic time `now`.
    pub(crate) fn sample(&mut self, now: Duration) -> Speed {
        let oldest = now.saturating_sub(SAMPLE_INTERVAL * MAX_SAMPLES_PER_DELAY);
        self.next_sample = self.next_sample.max(oldest);
        while self.next_sample <= now {
            self.late = (self.late << 1) | u64::from(self.next_sample + LATE <= now);
            self.next_sample += SAMPLE_INTERVAL;
        }

        if self.late.count_ones() >= SLOW_SAMPLES {
            self.slow_until = now + SLOW_FOR;
        }
        if now < self.slow_until {
            Speed::Slow
        } else if self.late.count_ones() > FAST_SAMPLES {
            Speed::Medium
        } else {
            Speed::Fast
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_delays_make_a_member_slow() {
        let mut sampler = DelaySampler::default();
        let mut now = Duration::ZERO;
        let mut run = |iterations, each_ms| {
            for _ in 0..iterations {
                now += Duration::from_millis(each_ms);
                sampler.sample(now);
            }
            sampler.sample(now)
        };
        assert_eq!(run(1000, 10), Speed::Fast);
        assert_eq!(run(1, 60_000), Speed::Fast);
        assert_eq!(run(100, 100), Speed::Slow);
        assert_eq!(run(2000, 10), Speed::Slow);
        assert_eq!(run(2000, 10), Speed::Fast);
        assert_eq!(run(5, 3000), Speed::Slow);
    }
}
