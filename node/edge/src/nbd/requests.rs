//! Parses the requests that an NBD client sends. One read from the socket can yield many requests.

use std::{
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Buf as _;
use tokio::io::{AsyncRead, ReadBuf};

use super::handshake::protocol_error;

const MAGIC: u32 = 0x2560_9513;
const REQUEST_BYTES: usize = 28;

/// The largest read or write that the protocol allows a client that has not negotiated block sizes.
pub(super) const MAX_PAYLOAD: u32 = 32 << 20;

/// The type of an NBD request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Command {
    Read,
    /// A write, trim or write-zeroes command.
    Modify,
    Disconnect,
    Cache,
    BlockStatus,
    Unknown,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    pub(super) command: Command,
    pub(super) flags: u16,
    pub(super) cookie: u64,
    pub(super) offset: u64,
    pub(super) length: u32,
}

/// A request parser, with the bytes that have been received but not parsed yet.
pub(super) struct RequestParser {
    buffer: Box<[u8]>,
    unread: Range<usize>,
    /// A parsed request, and the number of payload bytes to skip before it is returned. Only writes have a payload.
    next: Option<(Request, usize)>,
}

impl RequestParser {
    pub(super) fn new() -> Self {
        Self {
            buffer: vec![0; 8 << 10].into(),
            unread: 0..0,
            next: None,
        }
    }

    /// Polls for the next request. Returns `None` if the client has closed the connection.
    pub(super) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
        stream: &mut (impl AsyncRead + Unpin),
    ) -> Poll<io::Result<Option<Request>>> {
        loop {
            if self.next.is_none() && self.unread.len() >= REQUEST_BYTES {
                self.next = Some(parse_nbd_request_header(&self.buffer[self.unread.clone()])?);
                self.unread.start += REQUEST_BYTES;
            }
            if let Some((_, data)) = &mut self.next {
                let passed = self.unread.len().min(*data);
                self.unread.start += passed;
                *data -= passed;
            }
            if let Some((request, _)) = self.next.take_if(|(_, data)| *data == 0) {
                return Poll::Ready(Ok(Some(request)));
            }
            self.buffer.copy_within(self.unread.clone(), 0);
            self.unread = 0..self.unread.len();
            let mut free = ReadBuf::new(&mut self.buffer[self.unread.end..]);
            ready!(Pin::new(&mut *stream).poll_read(context, &mut free))?;
            match free.filled().len() {
                0 => return Poll::Ready(Ok(None)),
                count => self.unread.end += count,
            }
        }
    }
}

/// Parses a request header. Also returns the number of payload bytes that follow it.
fn parse_nbd_request_header(mut bytes: &[u8]) -> io::Result<(Request, usize)> {
    if bytes.get_u32() != MAGIC {
        return Err(protocol_error("a request with an invalid magic number"));
    }
    let (flags, kind) = (bytes.get_u16(), bytes.get_u16());
    let request = Request {
        command: match kind {
            0 => Command::Read,
            1 | 4 | 6 => Command::Modify,
            2 => Command::Disconnect,
            5 => Command::Cache,
            7 => Command::BlockStatus,
            _ => Command::Unknown,
        },
        flags,
        cookie: bytes.get_u64(),
        offset: bytes.get_u64(),
        length: bytes.get_u32(),
    };
    match (kind == 1, request.length) {
        (false, _) => Ok((request, 0)),
        (true, length @ ..=MAX_PAYLOAD) => Ok((request, length as usize)),
        (true, _) => Err(protocol_error("a write that is too long")),
    }
}
