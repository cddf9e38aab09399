//! The spans that the trusted time has skipped. Nothing proves that they have really passed.

use std::time::Duration;

use glimpse_base::Timestamp;
use serde::{Deserialize, Serialize};

/// Beyond this number, the two closest gaps are merged. That can only delay an expiry.
const MAX_GAPS: usize = 64;

/// The start and end of each gap, oldest first. Gaps do not overlap.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Gaps(Vec<(Timestamp, Timestamp)>);

impl Gaps {
    /// Records a step of the time. A step back removes the gaps that it undoes.
    pub(super) fn record_step(&mut self, from: Timestamp, to: Timestamp) {
        let gaps = &mut self.0;
        gaps.push((from, to));
        gaps.retain_mut(|(start, end)| {
            *end = to.min(*end);
            *start < *end
        });

        if gaps.len() > MAX_GAPS
            && let Some(at) = (1..gaps.len()).min_by_key(|&at| gaps[at].0.since(gaps[at - 1].1))
        {
            let (_, end) = gaps.remove(at);
            gaps[at - 1].1 = end;
        }
    }

    /// Returns how much time was skipped while the last `period` before `now` elapsed.
    pub(super) fn skipped_within(&self, period: Duration, now: Timestamp) -> Duration {
        let mut skipped = Duration::ZERO;
        for (start, end) in self.0.iter().rev() {
            if now.minus(skipped).since(*end) >= period {
                break;
            }
            skipped = skipped.saturating_add(end.since(*start));
        }
        skipped
    }
}
