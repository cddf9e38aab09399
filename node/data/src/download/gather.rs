//! Collects the pieces of a chunk as they arrive from a store.
//!
//! Pieces are kept without copying, except that tiny ones are merged. The source decides the piece size, and the
//! bookkeeping for tiny pieces would use more memory than their data.

use bytes::{Bytes, BytesMut};

/// Pieces shorter than this many bytes are merged.
const MIN_PIECE_BYTES: usize = 4 << 10;

/// The pieces of one chunk received so far.
#[derive(Default)]
pub(crate) struct ChunkBuffer {
    pieces: Vec<Bytes>,
    /// The trailing tiny pieces, merged into one buffer.
    tail: BytesMut,
    len: usize,
}

impl ChunkBuffer {
    /// Returns the number of bytes received so far.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Appends a piece.
    pub(crate) fn push(&mut self, piece: Bytes) {
        self.len += piece.len();
        if piece.len() < MIN_PIECE_BYTES {
            self.tail.extend_from_slice(&piece);
        } else {
            self.flush_tail();
            self.pieces.push(piece);
        }
    }

    /// Returns all pieces in order.
    pub(crate) fn into_pieces(mut self) -> Vec<Bytes> {
        self.flush_tail();
        self.pieces
    }

    fn flush_tail(&mut self) {
        if !self.tail.is_empty() {
            self.pieces.push(self.tail.split().freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiny_pieces_are_put_together_and_all_stay_in_their_order() {
        let mut gather = ChunkBuffer::default();
        let mut all = Vec::new();
        for (byte, len) in [
            (1, 1),
            (2, MIN_PIECE_BYTES - 1),
            (3, MIN_PIECE_BYTES),
            (4, 1),
            (5, 9 * MIN_PIECE_BYTES),
            (6, 2),
        ] {
            let piece = vec![byte; len];
            all.extend_from_slice(&piece);
            gather.push(piece.into());
        }
        assert_eq!(gather.len(), all.len());
        let pieces = gather.into_pieces();
        assert_eq!((pieces.len(), pieces.concat()), (5, all));
    }
}
