//! Detects QEMU's QED only in order to reject it. It can have a backing file, and nothing supports it.

use crate::{Format, Found, Violation, header::Header};

pub(crate) fn format() -> Box<dyn Format> {
    Header::boxed("qed", 0, 512, b"QED\0", |_| {
        Some(
            Found::of_unknown_size()
                .checked(Err(Violation::new("banned", "this format is not allowed"))),
        )
    })
}
