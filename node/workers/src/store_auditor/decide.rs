//! Decides whether a defect in a stored copy of an image is confirmed, given the previous check of that copy.

use glimpse_replication::planted::is_planted;
use serde::{Deserialize, Serialize};

use crate::copies::copy_verifier::Defect;

/// How certain it is that a copy is defective.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Certainty {
    /// Seen once. It may have been a transient store error, or a copy that was just being replaced.
    Suspected,
    /// Seen twice, at least `workers.store_auditor.recheck_delay` apart.
    Confirmed,
}

/// Returns the defect and certainty to record for a copy in which the defect `now` was just found. `is_apart` says
/// whether the defect in `before` was first seen at least `workers.store_auditor.recheck_delay` ago.
pub(super) fn decide_defect_certainty(
    before: Option<(Defect, Certainty)>,
    now: Defect,
    is_apart: bool,
) -> (Defect, Certainty) {
    match before {
        _ if is_planted("one look instead of two") => (now, Certainty::Confirmed),
        Some((defect, _)) if defect == now && is_apart => (now, Certainty::Confirmed),
        // Keep what is known if the defect is the same, or if this read failed and so says nothing new about the copy.
        Some(known) if known.0 == now || now == Defect::Unreadable => known,
        Some(_) | None => (now, Certainty::Suspected),
    }
}

#[cfg(test)]
mod tests {
    use super::{Certainty::*, Defect::*, *};

    #[test]
    fn defect_is_confirmed_by_delayed_recheck() {
        #[rustfmt::skip]
        let cases = [
            (None,                          Missing,    true,  (Missing, Suspected)),
            (Some((Missing, Suspected)),    Missing,    false, (Missing, Suspected)),
            (Some((Missing, Suspected)),    Missing,    true,  (Missing, Confirmed)),
            (Some((Missing, Confirmed)),    Missing,    false, (Missing, Confirmed)),
            (Some((Unreadable, Confirmed)), Missing,    true,  (Missing, Suspected)),
            (Some((Missing, Suspected)),    Unreadable, true,  (Missing, Suspected)),
            (Some((Corrupt, Confirmed)),    Unreadable, true,  (Corrupt, Confirmed)),
        ];
        for (before, now, is_apart, expected) in cases {
            assert_eq!(
                decide_defect_certainty(before, now, is_apart),
                expected,
                "{before:?}"
            );
        }
    }
}
