//! Reads a byte range of an image from the replication source, and resumes at the same byte after an interruption. The
//! upload that consumes the data only pauses meanwhile.

use bytes::Bytes;
use futures_util::TryStreamExt as _;

use super::{DataStream, Source, retry::RetryState, send::Transfer};
use crate::{Record, transfer::TransferError};

pub(super) struct RangeReader<'a> {
    source: &'a dyn Source,
    image: &'a Record,
    retries: RetryState,
    /// Offset of the next byte to fetch from the source.
    offset: u64,
    end: Option<u64>,
    pieces: Option<DataStream>,
    /// Data that has been received but not yet returned.
    unread: Bytes,
}

impl<'a> RangeReader<'a> {
    /// Creates a reader that starts at offset `at`. Data from `end` onwards is not needed.
    pub(super) fn new(transfer: &Transfer<'a>, at: u64, end: Option<u64>) -> Self {
        let image = transfer.image;
        Self {
            source: transfer.source,
            image,
            retries: RetryState::new(transfer.options, format!("reading image {}", image.id)),
            offset: at,
            end,
            pieces: None,
            unread: Bytes::new(),
        }
    }

    /// Returns between one and `limit` bytes, or `None` at the end of the data.
    pub(super) async fn next(&mut self, limit: u64) -> Result<Option<Bytes>, TransferError> {
        while self.unread.is_empty() {
            match self.read_from_source().await {
                Ok(Some(piece)) => self.unread = piece,
                Ok(None) => return Ok(None),
                Err(error) => self.retries.wait_for_retry(error).await?,
            }
        }
        let length = limit.min(self.unread.len() as u64);
        Ok(Some(self.unread.split_to(length as usize)))
    }

    async fn read_from_source(&mut self) -> Result<Option<Bytes>, TransferError> {
        let mut pieces = match self.pieces.take() {
            Some(pieces) => pieces,
            None => self.source.read(self.image, self.offset, self.end).await?,
        };
        let piece = pieces.try_next().await?;
        self.offset += piece.as_ref().map_or(0, Bytes::len) as u64;
        self.retries.record_offset(self.offset);
        self.pieces = Some(pieces);
        Ok(piece)
    }
}
