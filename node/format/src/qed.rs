//! Detects QEMU's QED only in order to reject it. It can have a backing file, and nothing supports it.

use crate::{Detection, Detector, Violation, capture::le64, header::HeaderDetector};

const FEATURES: usize = 16;
/// The only known feature that has nothing to do with a backing file.
const NEEDS_CHECK_FEATURE: u64 = 0b10;

pub(crate) fn qed_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("qed", 0, 512, b"QED\0", |header| {
        let is_self_contained = le64(header, FEATURES)? & !NEEDS_CHECK_FEATURE == 0;
        let violation = Violation::new("banned", "this format is not allowed");
        Some(Detection::rejected(
            violation.harmless_if(is_self_contained),
        ))
    })
}
