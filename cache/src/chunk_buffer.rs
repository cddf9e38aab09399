//! Collects the pieces of a chunk as they arrive, and cuts a byte stream into chunks.
//!
//! Pieces are kept without copying, except that tiny ones are merged. The source decides the piece size, and the
//! bookkeeping for tiny pieces would use more memory than their data.

use bytes::{Bytes, BytesMut};

/// Pieces shorter than this many bytes are merged.
const MIN_PIECE_BYTES: usize = 4 << 10;

/// The pieces of one chunk received so far.
#[derive(Default)]
pub struct ChunkBuffer {
    pieces: Vec<Bytes>,
    /// The trailing tiny pieces, merged into one buffer.
    tail: BytesMut,
    len: usize,
}

impl ChunkBuffer {
    /// Returns the number of bytes received so far.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns true if no bytes have been received.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Moves bytes from the front of `data` until the chunk has `len` bytes. Returns true if the chunk is complete.
    pub fn fill_from(&mut self, data: &mut Bytes, len: u32) -> bool {
        let missing = (len as usize).saturating_sub(self.len);
        self.push(data.split_to(missing.min(data.len())));
        self.len >= len as usize
    }

    /// Appends a piece.
    pub fn push(&mut self, piece: Bytes) {
        self.len += piece.len();
        if piece.len() < MIN_PIECE_BYTES {
            self.tail.extend_from_slice(&piece);
        } else {
            self.flush_merged_small_pieces();
            self.pieces.push(piece);
        }
    }

    /// Returns all pieces in order.
    pub fn into_pieces(mut self) -> Vec<Bytes> {
        self.flush_merged_small_pieces();
        self.pieces
    }

    fn flush_merged_small_pieces(&mut self) {
        if !self.tail.is_empty() {
            self.pieces.push(self.tail.split().freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_buffer_takes_only_missing_bytes() {
        let mut buffer = ChunkBuffer::default();
        let mut rest = Bytes::from_static(b"cde");
        assert!(!buffer.fill_from(&mut Bytes::from_static(b"ab"), 4));
        assert!(buffer.fill_from(&mut rest, 4));
        assert_eq!(buffer.into_pieces().concat(), b"abcd");
        assert_eq!(rest, "e");
    }

    #[test]
    fn tiny_pieces_are_merged_in_order() {
        let mut buffer = ChunkBuffer::default();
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
            buffer.push(piece.into());
        }
        assert_eq!(buffer.len(), all.len());
        let pieces = buffer.into_pieces();
        assert_eq!((pieces.len(), pieces.concat()), (5, all));
    }
}
