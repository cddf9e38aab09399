//! A range of the source's data. It goes on at the byte where it was cut, and the target sees only a pause.

use bytes::Bytes;
use futures_util::TryStreamExt as _;

use super::{
    Pieces, Source,
    record::Record,
    tries::{Manner, Tries},
};
use crate::client::transfer::Broken;

pub(super) struct Reading<'a> {
    source: &'a dyn Source,
    image: &'a Record,
    tries: Tries,
    /// Where the source is.
    at: u64,
    end: Option<u64>,
    pieces: Option<Pieces>,
    /// Has come, and is not taken yet.
    unread: Bytes,
}

impl<'a> Reading<'a> {
    /// From a byte on; those from `end` on are not wanted.
    pub(super) fn new(
        source: &'a dyn Source,
        image: &'a Record,
        manner: Manner,
        at: u64,
        end: Option<u64>,
    ) -> Self {
        Self {
            source,
            image,
            tries: Tries::new(manner, format!("reading image {}", image.id)),
            at,
            end,
            pieces: None,
            unread: Bytes::new(),
        }
    }

    /// One byte or more, `most` at most; `None`: the end.
    pub(super) async fn next(&mut self, most: u64) -> Result<Option<Bytes>, Broken> {
        while self.unread.is_empty() {
            match self.attempt().await {
                Ok(Some(piece)) => self.unread = piece,
                Ok(None) => return Ok(None),
                Err(broken) => self.tries.again(broken).await?,
            }
        }
        let length = most.min(self.unread.len() as u64);
        Ok(Some(self.unread.split_to(length as usize)))
    }

    async fn attempt(&mut self) -> Result<Option<Bytes>, Broken> {
        let mut pieces = match self.pieces.take() {
            Some(pieces) => pieces,
            None => self.source.read(self.image, self.at, self.end).await?,
        };
        let piece = pieces.try_next().await?;
        self.at += piece.as_ref().map_or(0, Bytes::len) as u64;
        self.tries.reached(self.at);
        self.pieces = Some(pieces);
        Ok(piece)
    }
}
