//! Splits a stream of arbitrarily sized buffers into chunks.

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use glimpse_cache::ChunkBuffer;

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
        let mut chunk = ChunkBuffer::default();
        while !chunk.fill_from(&mut self.rest, len)
            && let Some(piece) = self.pieces.try_next().await?
        {
            self.rest = piece;
        }
        Ok(chunk.into_pieces().concat().into())
    }
}
