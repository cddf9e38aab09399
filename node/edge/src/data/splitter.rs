//! Splits a stream of arbitrarily sized buffers into chunks.

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, TryStreamExt as _};

/// Reads chunks of a requested length from a stream of buffers.
pub(super) struct ChunkSplitter<S> {
    pieces: S,
    /// The part of the current buffer that the previous chunk did not use.
    rest: Bytes,
}

impl<E, S: Stream<Item = Result<Bytes, E>> + Unpin> ChunkSplitter<S> {
    pub(super) fn new(pieces: S) -> Self {
        Self {
            pieces,
            rest: Bytes::new(),
        }
    }

    /// Returns the next `len` bytes, or fewer if the stream ends first.
    pub(super) async fn next(&mut self, len: u32) -> Result<Bytes, E> {
        let (mut chunk, len) = (BytesMut::new(), len as usize);
        while chunk.len() < len {
            if self.rest.is_empty() {
                let Some(piece) = self.pieces.try_next().await? else {
                    break;
                };
                self.rest = piece;
            }
            let missing = len - chunk.len();
            chunk.reserve(missing);
            chunk.extend_from_slice(&self.rest.split_to(self.rest.len().min(missing)));
        }
        Ok(chunk.freeze())
    }
}
