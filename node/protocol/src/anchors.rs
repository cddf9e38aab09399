//! Anchors, with which a sender finds the blocks of a base image at any byte offset ([`crate::blocks`]).
//!
//! Hashing 4 KiB at every offset of a chunk would be far too slow. An anchor is a position that is chosen by the eight
//! bytes there, so it moves with the data. The index remembers how far some blocks begin before their first anchor, and
//! the sender hashes a block only where an anchor suggests that one begins. Anchors are never sent or stored.

/// In random data, one in 2^8 positions is an anchor.
const SPACING_BITS: u32 = 8;

/// A block's anchor must lie in its first 2^10 bytes, which is the case for 98 % of blocks with random data.
const OFFSET_BITS: u32 = 10;

const OFFSET_MASK: u32 = (1 << OFFSET_BITS) - 1;

/// The first anchor of a block. The high bits are its key, and the low bits its offset in the block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Anchor(u32);

impl Anchor {
    /// Returns the block's first anchor, if it has one near its beginning.
    pub(crate) fn of_block(block: &[u8]) -> Option<Self> {
        let (offset, key) = first_anchor(block.get(..1 << OFFSET_BITS)?)?;
        Some(Self((key << OFFSET_BITS) | offset as u32))
    }

    /// Returns a hash of the bytes at the anchor.
    pub(crate) fn key(self) -> u32 {
        self.0 >> OFFSET_BITS
    }

    /// Returns the anchor's offset in its block.
    pub(crate) fn offset(self) -> usize {
        (self.0 & OFFSET_MASK) as usize
    }
}

/// Returns the position and the key of the first anchor in `bytes`.
pub(crate) fn first_anchor(bytes: &[u8]) -> Option<(usize, u32)> {
    let mut position = 0;
    let mut rest = bytes;
    while let Some(window) = rest.first_chunk::<8>() {
        let hash = u64::from_le_bytes(*window).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        // The value to compare with is not 0, or every position in a run of zeros would be an anchor.
        if hash >> (u64::BITS - SPACING_BITS) == 1 {
            let key = (hash << SPACING_BITS) >> (u32::BITS + OFFSET_BITS);
            return Some((position, key as u32));
        }
        position += 1;
        rest = &rest[1..];
    }
    None
}
