//! What the uploads of all drivers share: the check of the declared size, and the search for holes.

use std::ops::Range;

use crate::{Result, StoreError};

/// With thin provisioning, zero blocks of this many bytes are not written.
const HOLE_BYTES: usize = 64 << 10;

/// Counts the bytes of an upload and checks them against the declared size.
pub(crate) struct SizeCheck {
    pub(crate) declared: Option<u64>,
    pub(crate) written: u64,
}

impl SizeCheck {
    pub(crate) fn new(declared: Option<u64>) -> Self {
        let written = 0;
        Self { declared, written }
    }

    /// Adds `bytes` to the count. Fails with `Damaged` if that exceeds the declared size.
    pub(crate) fn add(&mut self, bytes: usize) -> Result<()> {
        self.written += bytes as u64;
        match self.declared {
            Some(declared) if self.written > declared => self.finish().map(drop),
            _ => Ok(()),
        }
    }

    /// Returns the total, or `Damaged` if it differs from the declared size.
    pub(crate) fn finish(&self) -> Result<u64> {
        match (self.declared, self.written) {
            (Some(declared), written) if written != declared => Err(StoreError::Damaged(format!(
                "received {written} bytes, but {declared} were declared"
            ))),
            (_, written) => Ok(written),
        }
    }
}

/// Returns the ranges of `piece` that remain after leaving out its zero blocks.
pub(crate) fn nonzero_ranges(piece: &[u8]) -> Vec<Range<usize>> {
    static ZEROS: [u8; HOLE_BYTES] = [0; HOLE_BYTES];
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (start, block) in (0..).step_by(HOLE_BYTES).zip(piece.chunks(HOLE_BYTES)) {
        match runs.last_mut() {
            _ if ZEROS.starts_with(block) => {}
            Some(run) if run.end == start => run.end += block.len(),
            _ => runs.push(start..start + block.len()),
        }
    }
    runs
}
