//! Self-verifying test data. Every byte is derived from a key and its offset, so any range can be generated or verified
//! on its own, at several GB/s and without a reference file.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use glimpse_base::random::Random;
use http_body::{Body, Frame, SizeHint};

/// The amount that [`Random`] adds to its state for each number. Knowing it allows seeking to any position in the
/// sequence.
const STEP: u64 = 0x9E37_79B9_7F4A_7C15;

/// Number of bytes compared at a time, small enough to stay in a core's L1 cache.
const COMPARE_BYTES: usize = 4 << 10;

/// Maximum size of one HTTP body frame, in bytes.
const MAX_FRAME_BYTES: u64 = 256 << 10;

/// In data like a disk's, the unit that is either used or empty.
const EXTENT_BYTES: u64 = 1 << 20;
/// In data like a disk's, the unit that is either compressible or not.
const BLOCK_BYTES: u64 = 4 << 10;
/// A compressible block repeats this many bytes.
const REPEATED_BYTES: u64 = 1 << 10;

/// An endless byte stream determined by a key: a pseudorandom sequence of 64-bit numbers in little-endian order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Content(pub u64);

impl Content {
    /// Fills `into` with the content that starts at `offset`.
    pub fn fill(self, offset: u64, into: &mut [u8]) {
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
    pub fn count_mismatches(self, offset: u64, data: &[u8]) -> u64 {
        ImageData::random(self.0).count_mismatches(offset, data)
    }
}

/// The kinds of data that the harness generates.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum DataKind {
    /// Incompressible, like a compressed or encrypted image
    Random,
    /// Half empty, and the rest compresses to less than half, like a raw disk
    Disk,
}

impl DataKind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Random => "random",
            Self::Disk => "disk",
        }
    }
}

/// The data of one generated image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ImageData {
    pub(crate) key: u64,
    pub(crate) kind: DataKind,
}

/// Returns a pseudorandom number that depends on both arguments.
pub(crate) fn derive_key(key: u64, number: u64) -> u64 {
    Random::new(Random::new(key).next_u64() ^ number).next_u64()
}

impl ImageData {
    pub(crate) fn random(key: u64) -> Self {
        Self {
            key,
            kind: DataKind::Random,
        }
    }

    /// Fills `into` with the data that starts at `offset`.
    fn fill(self, offset: u64, into: &mut [u8]) {
        match self.kind {
            DataKind::Random => Content(self.key).fill(offset, into),
            DataKind::Disk => self.fill_like_disk(offset, into),
        }
    }

    fn fill_like_disk(self, mut offset: u64, mut into: &mut [u8]) {
        let content = Content(self.key);
        while !into.is_empty() {
            let within = offset % REPEATED_BYTES;
            let length = into.len().min((REPEATED_BYTES - within) as usize);
            let (piece, rest) = std::mem::take(&mut into).split_at_mut(length);

            // The first extent is always used, so that no two images are equal.
            let (extent, block) = (offset / EXTENT_BYTES, offset / BLOCK_BYTES);
            if extent > 0 && derive_key(self.key, !extent).is_multiple_of(2) {
                piece.fill(0);
            } else if derive_key(self.key, block).is_multiple_of(4) {
                content.fill(offset, piece);
            } else {
                content.fill(block * BLOCK_BYTES + within, piece);
            }

            offset += length as u64;
            into = rest;
        }
    }

    /// Counts the bytes of `data` that differ from the data that starts at `offset`.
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
            data: self,
            part,
            sent,
        }
    }
}

/// An HTTP body that generates its data as it is sent. Created by [`ImageData::body`].
pub(crate) struct ContentBody {
    data: ImageData,
    part: std::ops::Range<u64>,
    sent: Arc<AtomicU64>,
}

impl Body for ContentBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let length = (self.part.end - self.part.start).min(MAX_FRAME_BYTES);
        if length == 0 {
            return Poll::Ready(None);
        }
        let mut frame = BytesMut::zeroed(length as usize);
        self.data.fill(self.part.start, &mut frame);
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
    fn disk_data_is_sparse_and_compressible() {
        let data = ImageData {
            key: 7,
            kind: DataKind::Disk,
        };
        let mut whole = vec![1; 32 << 20];
        data.fill(0, &mut whole);
        let used: Vec<&[u8]> = whole
            .chunks(1 << 20)
            .filter(|extent| extent[..64] != [0; 64])
            .collect();
        assert!((10..=22).contains(&used.len()), "{}", used.len());

        let compressed = zstd::bulk::compress(used[0], 3).unwrap().len();
        assert!((400_000..520_000).contains(&compressed), "{compressed}");
        for from in [1, 1023, 4097, (1 << 20) - 5] {
            assert_eq!(
                data.count_mismatches(from as u64, &whole[from..from + 9000]),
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
