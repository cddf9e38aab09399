//! Cuts bytes that come in pieces of any size into chunks.

use bytes::{Bytes, BytesMut};
use futures_util::{Stream, TryStreamExt as _};

/// See the module.
pub(super) struct Cutter<S> {
    pieces: S,
    /// What the last chunk has left of a piece.
    rest: Bytes,
}

impl<E, S: Stream<Item = Result<Bytes, E>> + Unpin> Cutter<S> {
    pub(super) fn new(pieces: S) -> Self {
        Self {
            pieces,
            rest: Bytes::new(),
        }
    }

    /// The next `len` bytes; fewer where the pieces end.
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
