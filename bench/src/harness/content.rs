//! Self-verifying test data. Every byte is derived from a key and its offset, so any range can be generated or verified
//! on its own, at several GB/s and without a reference file.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use glimpse_replication::random::Random;
use http_body::{Body, Frame, SizeHint};

/// The amount that [`Random`] adds to its state for each number. Knowing it allows seeking to any position in the
/// sequence.
const STEP: u64 = 0x9E37_79B9_7F4A_7C15;

/// Number of bytes compared at a time, small enough to stay in a core's L1 cache.
const COMPARE_BYTES: usize = 4 << 10;

/// Maximum size of one HTTP body frame, in bytes.
const MAX_FRAME_BYTES: u64 = 256 << 10;

/// An endless byte stream determined by a key: a pseudorandom sequence of 64-bit numbers in little-endian order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Content(pub(crate) u64);

impl Content {
    /// Fills `into` with the content that starts at `offset`.
    pub(crate) fn fill(self, offset: u64, into: &mut [u8]) {
        let mut numbers = Random::new(self.0.wrapping_add((offset / 8).wrapping_mul(STEP)));
        let skipped = (offset % 8) as usize;
        let (head, rest) = match skipped {
            0 => into.split_at_mut(0),
            _ => into.split_at_mut(into.len().min(8 - skipped)),
        };
        if skipped > 0 {
            let number = numbers.next_u64().to_le_bytes();
            head.copy_from_slice(&number[skipped..skipped + head.len()]);
        }
        let (whole, tail) = rest.as_chunks_mut::<8>();
        for number in whole {
            *number = numbers.next_u64().to_le_bytes();
        }
        let number = numbers.next_u64().to_le_bytes();
        tail.copy_from_slice(&number[..tail.len()]);
    }

    /// Counts the bytes of `data` that differ from the content that starts at `offset`.
    pub(crate) fn count_mismatches(self, offset: u64, data: &[u8]) -> u64 {
        let mut expected = [0; COMPARE_BYTES];
        let mut at = offset;
        let mut wrong = 0;
        for piece in data.chunks(COMPARE_BYTES) {
            let expected = &mut expected[..piece.len()];
            self.fill(at, expected);
            if expected != piece {
                wrong += piece.iter().zip(expected).filter(|(a, b)| a != b).count() as u64;
            }
            at += piece.len() as u64;
        }
        wrong
    }

    /// Returns a range of the content as a request or response body. The number of bytes sent is added to `sent`.
    pub(crate) fn body(self, part: std::ops::Range<u64>, sent: Arc<AtomicU64>) -> ContentBody {
        ContentBody {
            content: self,
            part,
            sent,
        }
    }
}

/// An HTTP body that generates its data as it is sent. Created by [`Content::body`].
pub(crate) struct ContentBody {
    content: Content,
    part: std::ops::Range<u64>,
    sent: Arc<AtomicU64>,
}

impl Body for ContentBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let length = (self.part.end - self.part.start).min(MAX_FRAME_BYTES);
        if length == 0 {
            return Poll::Ready(None);
        }
        let mut frame = BytesMut::zeroed(length as usize);
        self.content.fill(self.part.start, &mut frame);
        self.part.start += length;
        self.sent.fetch_add(length, Ordering::Relaxed);
        Poll::Ready(Some(Ok(Frame::data(frame.freeze()))))
    }

    fn is_end_stream(&self) -> bool {
        self.part.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.part.end - self.part.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_range_matches_whole_content() {
        let mut whole = vec![0; 3 * COMPARE_BYTES + 5];
        Content(7).fill(0, &mut whole);
        for (from, to) in [
            (0, 0),
            (0, 3),
            (3, 5),
            (5, 8),
            (7, 17),
            (8, 16),
            (4093, 9001),
        ] {
            let mut part = vec![0; to - from];
            Content(7).fill(from as u64, &mut part);
            assert_eq!(part, whole[from..to], "{from}..{to}");
            assert_eq!(
                Content(7).count_mismatches(from as u64, &whole[from..to]),
                0
            );
        }
    }

    #[test]
    fn content_check_counts_mismatched_bytes() {
        let mut data = vec![0; 3 * COMPARE_BYTES];
        Content(7).fill(11, &mut data);
        for at in [0, 1, COMPARE_BYTES, 3 * COMPARE_BYTES - 1] {
            data[at] ^= 0x10;
        }
        assert_eq!(Content(7).count_mismatches(11, &data), 4);
        // With the wrong key or offset, only about one byte in 256 matches by chance.
        assert!(Content(8).count_mismatches(11, &data) > 12_000);
        assert!(Content(7).count_mismatches(12, &data) > 12_000);
    }
}
