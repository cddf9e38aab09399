//! Treats a download by a Python client as HTTP/1.1, even if a proxy has passed it on as HTTP/1.0.
//!
//! nginx does that by default. HTTP/1.0 has no chunks, and without them Nova and Cinder may not notice that a download
//! was cut off (see [`crate::delivery`]). These clients always speak HTTP/1.1, and nginx reads a chunked response whatever
//! it has asked for. hyper sends no chunks to HTTP/1.0, so the version must change before hyper parses the request.
//!
//! Only the first request of a connection is examined, because such a proxy opens a new one for each. A later one is
//! refused if it needs chunks, by [`crate::delivery::reject_python_over_http_1_0`]. Any other client of HTTP/1.0
//! gets the length instead, so an edge passes its version on to the upstream.

use std::{
    io,
    task::{Poll, ready},
};

use bytes::Bytes;
use tokio::io::ReadBuf;

use crate::delivery::uses_python_requests;

/// A longer request head is passed on without waiting for its end.
const MAX_HEAD_BYTES: usize = 64 << 10;

/// How far a connection's first request has been read.
pub(super) enum FirstRequest {
    Unread,
    /// The start of a download with HTTP/1.0, which is kept back until all of its headers have arrived.
    Incomplete(Vec<u8>),
    /// The request has been examined. These bytes have yet to be passed on.
    Examined(Bytes),
}

impl FirstRequest {
    /// The state in which all data is passed on as it comes.
    pub(super) const fn passed() -> Self {
        Self::Examined(Bytes::new())
    }

    /// Fills `buffer` with the connection's next bytes, which come from `read`.
    pub(super) fn poll_read(
        &mut self,
        buffer: &mut ReadBuf<'_>,
        mut read: impl FnMut(&mut ReadBuf<'_>) -> Poll<io::Result<()>>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        loop {
            let mut head = match self {
                Self::Examined(rest) if rest.is_empty() => return read(buffer),
                Self::Examined(rest) => {
                    let count = rest.len().min(buffer.remaining());
                    buffer.put_slice(&rest.split_to(count));
                    return Poll::Ready(Ok(()));
                }
                Self::Unread => {
                    ready!(read(buffer))?;
                    if find_minor_version(&buffer.filled()[before..]).is_none() {
                        *self = Self::passed();
                        return Poll::Ready(Ok(()));
                    }
                    Vec::new()
                }
                Self::Incomplete(head) => {
                    ready!(read(buffer))?;
                    std::mem::take(head)
                }
            };

            let is_closed = buffer.filled().len() == before;
            // The empty line may begin in the last two bytes that were searched before.
            let searched = head.len().saturating_sub(2);
            head.extend_from_slice(&buffer.filled()[before..]);
            buffer.set_filled(before);

            let is_complete = lines(&head[searched..]).skip(1).any(<[u8]>::is_empty);
            *self = if is_complete || is_closed || head.len() > MAX_HEAD_BYTES {
                restore_version(&mut head);
                Self::Examined(head.into())
            } else {
                Self::Incomplete(head)
            };
        }
    }
}

/// Returns the complete lines, without their line breaks.
fn lines(head: &[u8]) -> impl Iterator<Item = &[u8]> {
    let pieces = head.split_inclusive(|byte| *byte == b'\n');
    pieces.filter_map(|line| line.strip_suffix(b"\n").map(<[u8]>::trim_ascii_end))
}

/// Returns the position of the version's last digit, if `head` starts with a download of image data in HTTP/1.0.
fn find_minor_version(head: &[u8]) -> Option<usize> {
    let line = lines(head).next()?;
    let target = line.strip_prefix(b"GET ")?.strip_suffix(b" HTTP/1.0")?;
    let path = target.split(|byte| *byte == b'?').next()?;
    path.ends_with(b"/file").then(|| line.len() - 1)
}

/// Changes the version to HTTP/1.1 if the client is `python-glanceclient`, or another one that uses `python-requests`.
fn restore_version(head: &mut [u8]) {
    let headers = lines(head).take_while(|line| !line.is_empty());
    let headers =
        Vec::from_iter(headers.map(|line| String::from_utf8_lossy(line).to_ascii_lowercase()));
    let is_from_python = headers.iter().any(|line| {
        line.strip_prefix("user-agent:")
            .is_some_and(uses_python_requests)
    });
    // hyper refuses this header in HTTP/1.0, because the proxy may have framed the body differently.
    let has_encoding = headers
        .iter()
        .any(|line| line.starts_with("transfer-encoding"));

    if is_from_python
        && !has_encoding
        && let Some(digit) = find_minor_version(head)
    {
        head[digit] = b'1';
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what the server reads if the request arrives in these pieces.
    fn read_all(pieces: &[&str]) -> String {
        let (mut state, mut pieces) = (FirstRequest::Unread, pieces.iter());
        let mut all = Vec::new();
        loop {
            let mut space = [0; 64];
            let mut buffer = ReadBuf::new(&mut space);
            let read = state.poll_read(&mut buffer, |buffer| {
                buffer.put_slice(pieces.next().unwrap_or(&"").as_bytes());
                Poll::Ready(Ok(()))
            });
            assert!(matches!(read, Poll::Ready(Ok(()))));
            if buffer.filled().is_empty() {
                return String::from_utf8(all).unwrap();
            }
            all.extend_from_slice(buffer.filled());
        }
    }

    #[test]
    fn download_by_python_changes_its_version_even_if_it_arrives_in_pieces() {
        let pieces = [
            "GET /v2/images/a/file?prefer=b HTTP/1.0\r\nHost: a\r\nUser-Ag",
            "ent: python-glanceclient\r\n",
            "\r\n",
            "more",
        ];
        assert_eq!(read_all(&pieces), pieces.concat().replace("1.0", "1.1"));
    }

    #[test]
    fn other_requests_are_unchanged() {
        for request in [
            "GET /a/file HTTP/1.0\r\nUser-Agent: curl\r\n\r\n",
            "GET /a/file HTTP/1.0\r\n\r\nUser-Agent: python-requests\r\n",
            "GET /a/file HTTP/1.0\r\nUser-Ag",
            "GET /a/file HTTP/1.0\r\nUser-Agent: Python-urllib/2.7\r\n\r\n",
            "GET /a HTTP/1.0\r\nUser-Agent: python-requests\r\n\r\n",
            "PUT /a/file HTTP/1.0\r\nUser-Agent: python-requests\r\n\r\n",
        ] {
            assert_eq!(read_all(&[request]), request);
        }
    }
}
