//! The encoding of a copy's data that leaves out runs of zeros.
//!
//! The body is a sequence of records. Each has two little-endian `u64`: a number of zeros, and the number of bytes of
//! data that follow them. The data comes next.
//!
//! The sender offers the encoding with [`HEADER`], and uses it only if the response has that header too.

use std::io;

use axum::body::{Body, BodyDataStream};
use bytes::{Buf as _, Bytes};
use futures_util::{TryStreamExt as _, stream};
use glimpse_base::sparse::{nonzero_ranges, zeros};

/// The header that offers and accepts the encoding.
pub(super) const HEADER: &str = "sparse-body";

const RECORD_HEAD_BYTES: usize = 16;

/// Returns the records for `piece`, in parts that share its memory.
pub(super) fn encode(piece: &Bytes) -> Vec<Bytes> {
    let mut parts = Vec::new();
    let mut position = 0;
    for range in nonzero_ranges(piece) {
        parts.push(record_head(range.start - position, range.len()));
        position = range.end;
        parts.push(piece.slice(range));
    }
    if position < piece.len() {
        parts.push(record_head(piece.len() - position, 0));
    }
    parts
}

fn record_head(zeros: usize, data: usize) -> Bytes {
    Bytes::from([(zeros as u64).to_le_bytes(), (data as u64).to_le_bytes()].concat())
}

/// Returns the data of an encoded body. It fails if the body ends within a record.
pub(super) fn decode(body: Body) -> Body {
    let decoder = Decoder {
        input: body.into_data_stream(),
        unread: Bytes::new(),
        zeros_left: 0,
        data_left: 0,
    };
    Body::from_stream(stream::try_unfold(decoder, |mut decoder| async move {
        let piece = decoder.next_piece().await;
        piece.map(|piece| piece.map(|piece| (piece, decoder)))
    }))
}

struct Decoder {
    input: BodyDataStream,
    unread: Bytes,
    zeros_left: u64,
    data_left: u64,
}

impl Decoder {
    async fn next_piece(&mut self) -> io::Result<Option<Bytes>> {
        while self.zeros_left == 0 && self.data_left == 0 {
            if !self.has_input().await? {
                return Ok(None);
            }
            let mut head = Vec::new();
            while head.len() < RECORD_HEAD_BYTES {
                let part = self.read((RECORD_HEAD_BYTES - head.len()) as u64).await?;
                head.extend_from_slice(&part);
            }
            let mut numbers = head.as_slice();
            self.zeros_left = numbers.get_u64_le();
            self.data_left = numbers.get_u64_le();
        }

        if self.zeros_left > 0 {
            let piece = zeros(usize::try_from(self.zeros_left).unwrap_or(usize::MAX));
            self.zeros_left -= piece.len() as u64;
            return Ok(Some(piece));
        }
        let piece = self.read(self.data_left).await?;
        self.data_left -= piece.len() as u64;
        Ok(Some(piece))
    }

    /// Reads between 1 and `max` bytes.
    async fn read(&mut self, max: u64) -> io::Result<Bytes> {
        if !self.has_input().await? {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let count = max.min(self.unread.len() as u64);
        Ok(self.unread.split_to(count as usize))
    }

    async fn has_input(&mut self) -> io::Result<bool> {
        while self.unread.is_empty() {
            match self.input.try_next().await.map_err(io::Error::other)? {
                Some(piece) => self.unread = piece,
                None => return Ok(false),
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn decode_in_frames(encoded: &[u8], frame_bytes: usize) -> Option<Bytes> {
        let frames = encoded.chunks(frame_bytes).map(Bytes::copy_from_slice);
        let frames: Vec<io::Result<Bytes>> = frames.map(Ok).collect();
        let body = decode(Body::from_stream(stream::iter(frames)));
        axum::body::to_bytes(body, usize::MAX).await.ok()
    }

    #[tokio::test]
    async fn zeros_are_left_out_and_restored() {
        let mut data = vec![0_u8; (3 << 20) + 5];
        data[2 << 20] = 1;
        let encoded = encode(&Bytes::from(data.clone())).concat();
        assert_eq!(encoded.len(), (64 << 10) + 2 * RECORD_HEAD_BYTES);
        for frame_bytes in [7, 1 << 20] {
            assert!(decode_in_frames(&encoded, frame_bytes).await.unwrap() == data);
        }
    }

    #[tokio::test]
    async fn only_whole_records_are_accepted() {
        let record = b"\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0abc";
        assert_eq!(decode_in_frames(record, 5).await.unwrap(), "\0\0abc");
        for length in 1..record.len() {
            assert!(decode_in_frames(&record[..length], 5).await.is_none());
        }
    }
}
