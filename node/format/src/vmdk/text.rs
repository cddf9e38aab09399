//! Detects standalone VMDK descriptors, which are text files that name other files, at any path, as the disk's data.
//!
//! QEMU's format probe recognizes one by its first line that is not a comment, whatever bytes the comments contain. Its
//! reader then searches for keywords anywhere before the first NUL, at any position in a line. A program that opens the
//! file as a VMDK without probing needs only the keywords. This module therefore treats either sign as a descriptor, so
//! that nothing QEMU would read as one gets through. No such descriptor is safe.

use crate::capture::MAX_REGION;

/// The keyword, in lower case, that a descriptor must contain for QEMU to act on it. [`KeywordScanner::scan`] does not
/// backtrack, which is correct only because the first letter occurs once in the keyword.
const KEYWORD: &[u8] = b"createtype";

/// Returns true if, in the file's first sector, the first line that is neither blank nor a comment starts with
/// `version=`. QEMU's format probe recognizes a descriptor this way, but is stricter about version and whitespace.
pub(super) fn starts_like_vmdk_descriptor(sector: &[u8]) -> bool {
    sector
        .split(|byte| *byte == b'\n')
        .map(<[u8]>::trim_ascii)
        .find(|line| !line.is_empty() && !line.starts_with(b"#"))
        .and_then(|line| line.get(..8))
        .is_some_and(|start| start.eq_ignore_ascii_case(b"version="))
}

/// Searches the text at the start of a stream for the keyword `createType`, without buffering it.
pub(super) struct KeywordScanner {
    /// Number of bytes examined so far.
    position: u64,
    /// How many leading bytes of the keyword match the end of the text examined so far.
    matched: usize,
}

/// The result of the search so far.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ScanResult {
    /// The keyword has not been found, and the text continues.
    NeedMore,
    /// The text contains the keyword.
    Found,
    /// The text has ended without the keyword, or continues beyond what QEMU reads.
    Ended,
}

impl KeywordScanner {
    pub(super) const fn new() -> Self {
        Self {
            position: 0,
            matched: 0,
        }
    }

    /// Searches the piece that starts at offset `at`. Pieces must arrive in order, but bytes that were already examined
    /// may be passed again.
    pub(super) fn scan(&mut self, at: u64, piece: &[u8]) -> ScanResult {
        let seen = usize::try_from(self.position.saturating_sub(at)).unwrap_or(usize::MAX);
        for byte in piece.get(seen..).unwrap_or_default() {
            if *byte == 0 || self.position == MAX_REGION as u64 {
                return ScanResult::Ended;
            }
            self.position += 1;
            let byte = byte.to_ascii_lowercase();
            self.matched = match KEYWORD.get(self.matched) {
                Some(next) if *next == byte => self.matched + 1,
                Some(_) | None => usize::from(KEYWORD.first() == Some(&byte)),
            };
            if self.matched == KEYWORD.len() {
                return ScanResult::Found;
            }
        }
        ScanResult::NeedMore
    }
}
