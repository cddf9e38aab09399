//! Message framing for slow responses between nodes. Each message is prefixed with its length (32 bits, little endian).
//! An empty message is a keepalive, which lets the receiver tell a busy peer from a dead one.

use std::{future::ready, io, time::Duration};

use axum::body::{Body, BodyDataStream};
use bytes::{Buf as _, Bytes};
use futures_util::{Stream, StreamExt as _, stream};
use tokio::time::timeout;

/// A keepalive is sent after this long without a message. `cache.peer_timeout` must be several times longer, and may
/// differ between nodes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(100);

/// Builds a response body that carries `messages`, with keepalives between them.
pub fn body(messages: impl Stream<Item = Bytes> + Send + 'static) -> Body {
    let messages = stream::unfold(Box::pin(messages), move |mut messages| async move {
        let message = match timeout(KEEPALIVE_INTERVAL, messages.next()).await {
            Ok(message) => message?,
            Err(_) => Bytes::new(),
        };
        Some((message, messages))
    });
    let pieces = messages.flat_map(|message| {
        let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
        stream::iter([Bytes::copy_from_slice(&length.to_le_bytes()), message])
    });
    let pieces = pieces.filter(|piece| ready(!piece.is_empty()));
    Body::from_stream(pieces.map(Ok::<_, !>))
}

/// Reads length-prefixed messages from a peer's response body.
pub struct MessageReader {
    data: BodyDataStream,
    rest: Bytes,
    timeout: Duration,
}

impl MessageReader {
    /// Creates a reader that fails if the peer sends nothing for `timeout`.
    pub fn new(body: Body, timeout: Duration) -> Self {
        Self {
            data: body.into_data_stream(),
            rest: Bytes::new(),
            timeout,
        }
    }

    /// Returns the next message as a list of buffers, or `None` at the end of the body. Fails if the message is longer
    /// than `max_bytes` bytes.
    pub async fn next(&mut self, max_bytes: usize) -> io::Result<Option<Vec<Bytes>>> {
        while self.fill_buffer().await? {
            let prefix = self.read_exact(size_of::<u32>()).await?.concat();
            let length = prefix.as_slice().get_u32_le() as usize;
            if length > max_bytes {
                return Err(io::ErrorKind::InvalidData.into());
            }
            if length > 0 {
                return self.read_exact(length).await.map(Some);
            }
        }
        Ok(None)
    }

    /// Reads the end of the body, and fails if another message follows. The connection can be reused only after this.
    pub async fn end(mut self) -> io::Result<()> {
        self.next(0).await.map(drop)
    }

    /// Reads exactly `length` bytes.
    async fn read_exact(&mut self, length: usize) -> io::Result<Vec<Bytes>> {
        let mut pieces = Vec::new();
        let mut left = length;
        while left > 0 {
            if !self.fill_buffer().await? {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let piece = self.rest.split_to(left.min(self.rest.len()));
            left -= piece.len();
            pieces.push(piece);
        }
        Ok(pieces)
    }

    /// Waits until at least one byte is buffered. Returns false at the end of the body.
    async fn fill_buffer(&mut self) -> io::Result<bool> {
        while self.rest.is_empty() {
            match timeout(self.timeout, self.data.next()).await? {
                Some(piece) => self.rest = piece.map_err(io::Error::other)?,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn reader_from(pieces: Vec<&'static [u8]>) -> MessageReader {
        let pieces = stream::iter(pieces).map(|piece| Ok::<_, !>(Bytes::from(piece)));
        MessageReader::new(Body::from_stream(pieces), SECOND)
    }

    #[tokio::test(start_paused = true)]
    async fn keepalives_prevent_read_timeout() {
        let sent = stream::iter([&b"first"[..], b"second"]).then(|text| async move {
            sleep(60 * SECOND).await;
            Bytes::from(text)
        });
        let mut messages = MessageReader::new(body(sent), SECOND);
        for text in [&b"first"[..], b"second"] {
            assert_eq!(messages.next(6).await.unwrap().unwrap().concat(), text);
        }
        assert_eq!(messages.next(6).await.unwrap(), None);
        let silent = Body::from_stream(stream::pending::<Result<Bytes, !>>());
        let ended = MessageReader::new(silent, SECOND).next(6).await;
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn fragmented_messages_are_reassembled() {
        let mut messages = reader_from(vec![b"\x03", b"\0\0", b"\0ab", b"c\0\0\0\0\x01\0\0\0d"]);
        assert_eq!(messages.next(3).await.unwrap().unwrap().concat(), b"abc");
        assert_eq!(messages.next(3).await.unwrap().unwrap().concat(), b"d");
        assert_eq!(messages.next(3).await.unwrap(), None);
        let longer = reader_from(vec![b"\x04\0\0\0abcd"]).next(3).await;
        assert_eq!(longer.unwrap_err().kind(), io::ErrorKind::InvalidData);
        for cut in [&b"\x03\0"[..], b"\x03\0\0\0ab"] {
            let cut = reader_from(vec![cut]).next(3).await;
            assert_eq!(cut.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
    }
}
