//! Inspects a file that is already stored, by reading only the ranges that the checks need.
//!
//! The ranges are read in order, so the detectors see the same stream as in an upload, without the parts that they would
//! ignore. A raw disk takes one range, whatever its size.

use std::ops::Range;

use crate::{FormatError, Inspector, length::LengthCheck};

/// The size of a range. The first one covers the header of every format, and the last one every footer.
const RANGE_BYTES: u64 = 256 << 10;

impl Inspector {
    /// Skips ahead in a file of `length` bytes, and returns the range to pass to [`Self::update`] next. Returns `None`
    /// if no further bytes can change the result.
    pub fn skip_to_next_range(&mut self, length: u64) -> Option<Range<u64>> {
        if self.rejection.is_some() || self.position >= length {
            return None;
        }
        if self.position > 0 {
            self.position = self.next_needed_offset(length)?;
        }
        Some(self.position..self.position.saturating_add(RANGE_BYTES).min(length))
    }

    /// Like [`Self::finish`], for a file of `length` bytes that was read in ranges. If the caller has stopped early, the
    /// file is rejected only for what the ranges so far prove.
    pub fn finish_ranges(mut self, length: u64) -> Result<(), FormatError> {
        if self.position < length.min(RANGE_BYTES) {
            return self.rejection.map_or(Ok(()), Err);
        }
        if self.position < length && !self.undecided.is_empty() {
            // These detectors would take the bytes that were not read for a cut. Without them, the format is unknown.
            self.undecided.clear();
            self.rules.require_match = false;
        }
        self.position = length;
        self.finish().map(drop)
    }

    /// Returns the offset of the first unread byte that a detector or the length check needs.
    fn next_needed_offset(&self, length: u64) -> Option<u64> {
        let table = self.length.as_ref().and_then(LengthCheck::next_offset);
        // A detector that has not decided yet may be waiting for a footer.
        let last_range = length.saturating_sub(RANGE_BYTES).max(self.position);
        let footer = (!self.undecided.is_empty()).then_some(last_range);
        self.undecided
            .iter()
            .filter_map(|detector| detector.next_offset(self.position))
            .chain(table)
            .chain(footer)
            .filter(|offset| (self.position..length).contains(offset))
            .min()
    }
}
