//! Builds the reply to one NBD request as a list of buffers for the socket. Image data stays in the disk's own buffers,
//! and is neither copied nor inspected.

use std::ops::Range;

use bytes::{BufMut as _, Bytes};
use glimpse_cache::{CHUNK_SIZE, chunk_index};

use super::{
    Disk, DiskError,
    requests::{Command, MAX_PAYLOAD, Request},
    sanitize_nbd_message, split_range_by_chunk,
};

const SIMPLE_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_MAGIC: u32 = 0x668e_33ef;

// Request flags.
const DONT_FRAGMENT: u16 = 1 << 2;
const ONE_EXTENT: u16 = 1 << 3;

const TYPE_DATA: u16 = 1;
const TYPE_HOLE: u16 = 2;
const TYPE_BLOCK_STATUS: u16 = 5;
const TYPE_ERROR: u16 = (1 << 15) + 1;

const EPERM: u32 = 1;
const EIO: u32 = 5;
const EINVAL: u32 = 22;

/// The metadata context id that identifies `base:allocation` in replies.
pub(super) const ALLOCATION_ID: u32 = 1;
const HOLE_OF_ZEROS: u32 = 0b11;

/// An opened disk, with the options that were negotiated for it.
pub(super) struct Export<D> {
    pub(super) disk: D,
    /// True if the client negotiated structured replies.
    pub(super) structured: bool,
    /// True if the client negotiated `base:allocation`, and so may ask where the holes are.
    pub(super) allocation: bool,
}

/// The reason why an NBD request fails.
#[derive(Debug, thiserror::Error)]
pub(super) enum NbdError {
    #[error("the export is read-only")]
    ReadOnly,
    #[error("{0}")]
    Invalid(&'static str),
    #[error(transparent)]
    Refused(#[from] DiskError),
}

impl Request {
    /// Returns the number of chunks that stay in memory for this request's reply. It is at least 1.
    pub(super) fn buffered_chunk_count(&self) -> usize {
        if !matches!(self.command, Command::Read | Command::Cache) {
            return 1;
        }
        let start = (self.offset % u64::from(CHUNK_SIZE)) as u32;
        (start + self.length.clamp(1, MAX_PAYLOAD)).div_ceil(CHUNK_SIZE) as usize
    }
}

impl<D: Disk> Export<D> {
    /// Executes a request and returns its success reply.
    pub(super) async fn execute_request(&self, request: Request) -> Result<Vec<Bytes>, NbdError> {
        match request.command {
            Command::Read => {
                let flags = if self.structured { DONT_FRAGMENT } else { 0 };
                let range = self.validate_range(request, flags, MAX_PAYLOAD)?;
                Ok(self.data_reply(request, self.disk.read(range).await?))
            }
            Command::Cache => {
                self.disk
                    .read(self.validate_range(request, 0, MAX_PAYLOAD)?)
                    .await?;
                Ok(vec![encode_nbd_simple_reply(request, 0)])
            }
            Command::BlockStatus if self.allocation => {
                let range = self.validate_range(request, ONE_EXTENT, u32::MAX)?;
                self.disk.check().await?;
                Ok(vec![self.block_status_reply(request, range)])
            }
            Command::Modify => Err(NbdError::ReadOnly),
            Command::BlockStatus | Command::Disconnect | Command::Unknown => {
                Err(NbdError::Invalid("this command was not negotiated"))
            }
        }
    }

    /// Builds the error reply for a failed request.
    pub(super) fn error_reply(&self, request: Request, error: &NbdError) -> Bytes {
        let number = match error {
            NbdError::ReadOnly | NbdError::Refused(DiskError::Denied(_)) => EPERM,
            NbdError::Refused(DiskError::Failed(_)) => EIO,
            NbdError::Invalid(_) => EINVAL,
        };
        if !self.structured {
            return encode_nbd_simple_reply(request, number);
        }
        let message = sanitize_nbd_message(&error.to_string());
        let mut reply = encode_nbd_structured_header(request, TYPE_ERROR, true, 6 + message.len());
        reply.put_u32(number);
        reply.put_u16(message.len() as u16);
        reply.extend(message);
        reply.into()
    }

    /// Validates a request and returns its byte range. The request may use only the given `flags` and may be at most
    /// `max_len` bytes long.
    fn validate_range(
        &self,
        request: Request,
        flags: u16,
        max_len: u32,
    ) -> Result<Range<u64>, NbdError> {
        let end = request.offset.checked_add(request.length.into());
        match end.filter(|end| *end <= self.disk.size()) {
            _ if request.flags & !flags != 0 => Err(NbdError::Invalid("a flag was not negotiated")),
            _ if request.length > max_len => Err(NbdError::Invalid("the request is too long")),
            _ if request.length == 0 => Err(NbdError::Invalid("the request is empty")),
            None => Err(NbdError::Invalid(
                "the request goes past the end of the export",
            )),
            Some(end) => Ok(request.offset..end),
        }
    }

    fn data_reply(&self, request: Request, mut pieces: Vec<Bytes>) -> Vec<Bytes> {
        let data_head = |at: u64, length: usize, is_last| {
            let mut head = encode_nbd_structured_header(request, TYPE_DATA, is_last, 8 + length);
            head.put_u64(at);
            Bytes::from(head)
        };
        if !self.structured || request.flags & DONT_FRAGMENT != 0 {
            let head = if self.structured {
                data_head(request.offset, request.length as usize, true)
            } else {
                encode_nbd_simple_reply(request, 0)
            };
            pieces.insert(0, head);
            return pieces;
        }
        let mut reply = Vec::with_capacity(pieces.len() * 2);
        let (mut at, end) = (request.offset, request.offset + u64::from(request.length));
        for piece in pieces {
            let start = at;
            let length = piece.len();
            at += length as u64;
            if self.disk.is_zero(chunk_index(start)) {
                let mut hole = encode_nbd_structured_header(request, TYPE_HOLE, at == end, 12);
                hole.put_u64(start);
                hole.put_u32(length as u32);
                reply.push(hole.into());
            } else {
                reply.extend([data_head(start, length, at == end), piece]);
            }
        }
        reply
    }

    fn block_status_reply(&self, request: Request, range: Range<u64>) -> Bytes {
        let mut extents: Vec<(u32, bool)> = Vec::new();
        for (index, within) in split_range_by_chunk(range) {
            let length = within.len() as u32;
            let is_zero = self.disk.is_zero(index);
            match extents.last_mut() {
                Some((so_far, was_zero)) if *was_zero == is_zero => *so_far += length,
                Some(_) if request.flags & ONE_EXTENT != 0 => break,
                Some(_) | None => extents.push((length, is_zero)),
            }
        }
        let mut reply =
            encode_nbd_structured_header(request, TYPE_BLOCK_STATUS, true, 4 + 8 * extents.len());
        reply.put_u32(ALLOCATION_ID);
        for (length, is_zero) in extents {
            reply.put_u32(length);
            reply.put_u32(if is_zero { HOLE_OF_ZEROS } else { 0 });
        }
        reply.into()
    }
}

fn encode_nbd_simple_reply(request: Request, error: u32) -> Bytes {
    let mut reply = Vec::with_capacity(16);
    reply.put_u32(SIMPLE_MAGIC);
    reply.put_u32(error);
    reply.put_u64(request.cookie);
    reply.into()
}

/// Builds the header of one part of a structured reply, whose payload is `length` bytes long.
fn encode_nbd_structured_header(
    request: Request,
    kind: u16,
    is_last: bool,
    length: usize,
) -> Vec<u8> {
    // 28 bytes hold this header and the offset that follows it in a data reply. `Bytes` can take over an exactly full
    // `Vec` without another allocation.
    let mut head = Vec::with_capacity(28);
    head.put_u32(STRUCTURED_MAGIC);
    head.put_u16(is_last.into());
    head.put_u16(kind);
    head.put_u64(request.cookie);
    head.put_u32(length as u32);
    head
}
