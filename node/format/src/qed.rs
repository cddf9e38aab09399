//! Detects QEMU's QED only in order to reject it. It can have a backing file, and nothing supports it.

use crate::{Detection, Detector, Violation, header::HeaderDetector};

pub(crate) fn qed_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("qed", 0, 512, b"QED\0", |_| {
        let violation = Violation::new("banned", "this format is not allowed");
        Some(Detection::rejected(violation))
    })
}
