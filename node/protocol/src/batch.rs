//! The wire format for sending a batch of chunks to an edge (`GET .../glimpse/v1/chunks?at=3,4,9`). The response has
//! one frame per chunk, in the order requested.
//!
//! ```text
//! index u32   coding u8 (0 plain, 1 zstd, 2 zeros)   length u32   bytes      numbers are little-endian
//! ```

use std::{sync::Arc, thread::available_parallelism};

use bytes::{BufMut as _, Bytes, BytesMut};
use glimpse_cache::Cache;
use tokio::{sync::Semaphore, task::JoinError};

/// Maximum number of chunks in one request.
pub const MAX_CHUNKS_PER_REQUEST: usize = 64;

/// Size of a frame header in bytes.
pub const HEADER_BYTES: usize = 9;

const PLAIN: u8 = 0;
const ZSTD: u8 = 1;
const ZEROS: u8 = 2;

/// The zstd level. At this level one core compresses faster than a 1 Gbit/s link can send.
const LEVEL: i32 = 1;

/// Number of samples, spread over a chunk, that are compressed first to decide whether compressing the chunk is
/// worthwhile.
const SAMPLES: usize = 8;
const SAMPLE_BYTES: usize = 2 << 10;

/// The frame is malformed or does not contain the requested chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the answer is not the chunk that was asked for")]
pub struct BadFrame;

/// Parses the chunk indexes in a query string. Returns `None` if they are malformed, too many, or not all below
/// `count`.
pub fn indexes(query: Option<&str>, count: u32) -> Option<Vec<u32>> {
    let mut pairs = query?.split('&');
    let list = pairs.find_map(|pair| pair.strip_prefix("at="))?;
    let list = list.replace("%2C", ",");
    let parsed = list.split(',').map(|index| index.parse().ok());
    let all: Vec<u32> = parsed
        .take(MAX_CHUNKS_PER_REQUEST + 1)
        .collect::<Option<_>>()?;
    (all.len() <= MAX_CHUNKS_PER_REQUEST && all.iter().all(|index| *index < count)).then_some(all)
}

/// Encodes frames on the blocking pool. At most one frame per CPU is encoded at a time, because disk I/O needs that
/// pool too.
pub struct Encoder(Arc<Semaphore>);

impl Default for Encoder {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(
            available_parallelism().map_or(1, usize::from),
        )))
    }
}

impl Encoder {
    /// Encodes a chunk and returns the header and payload of its frame.
    pub async fn frame(&self, index: u32, chunk: Bytes) -> Result<[Bytes; 2], JoinError> {
        let place = Arc::clone(&self.0).acquire_owned().await;
        let frame = tokio::task::spawn_blocking(move || {
            let _place = place;
            encode(index, chunk)
        });
        frame.await
    }
}

/// Returns the header and payload of a chunk's frame, compressed if that saves a tenth of the size. Takes milliseconds.
fn encode(index: u32, chunk: Bytes) -> [Bytes; 2] {
    let (coding, bytes) = if chunk == Cache::zeros(chunk.len()) {
        (ZEROS, Bytes::new())
    } else {
        compressed(&chunk).map_or((PLAIN, chunk), |less| (ZSTD, less.into()))
    };
    let mut head = BytesMut::with_capacity(HEADER_BYTES);
    head.put_u32_le(index);
    head.put_u8(coding);
    head.put_u32_le(bytes.len() as u32);
    [head.freeze(), bytes]
}

fn compressed(chunk: &[u8]) -> Option<Vec<u8>> {
    let shrunk = |bytes: &[u8]| {
        let less = zstd::bulk::compress(bytes, LEVEL).ok()?;
        (less.len() < bytes.len() / 10 * 9).then_some(less)
    };
    let parts = chunk.chunks(chunk.len().div_ceil(SAMPLES).max(1));
    let samples: Vec<_> = parts
        .map(|part| &part[..part.len().min(SAMPLE_BYTES)])
        .collect();
    shrunk(&samples.concat()).and_then(|_| shrunk(chunk))
}

/// Decodes exactly one frame, which must hold the `len` bytes of the chunk at `index`. The caller must still verify the
/// digest.
pub fn decode(frame: &Bytes, index: u32, len: u32) -> Result<Bytes, BadFrame> {
    let (head, rest) = frame.split_first_chunk::<HEADER_BYTES>().ok_or(BadFrame)?;
    if head[..4] != index.to_le_bytes() || head[5..] != (rest.len() as u32).to_le_bytes() {
        return Err(BadFrame);
    }
    let len = len as usize;
    let bytes = match head[4] {
        PLAIN => frame.slice(HEADER_BYTES..),
        ZSTD => zstd::bulk::decompress(rest, len).or(Err(BadFrame))?.into(),
        ZEROS => Cache::zeros(len),
        _ => return Err(BadFrame),
    };
    (bytes.len() == len).then_some(bytes).ok_or(BadFrame)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunk_is_compressed_where_that_pays_and_comes_back_as_it_was() {
        let noise = glimpse_tests::random_bytes(100_000, 1);
        let text = Bytes::from("an image ".repeat(10_000));
        for (chunk, coding) in [(noise, PLAIN), (text, ZSTD), (Cache::zeros(7), ZEROS)] {
            let frame = Bytes::from(encode(3, chunk.clone()).concat());
            let len = chunk.len() as u32;
            assert_eq!(frame[4], coding);
            assert_eq!(decode(&frame, 3, len), Ok(chunk));
            assert_eq!(decode(&frame, 4, len), Err(BadFrame));
            assert_eq!(
                decode(&frame.slice(..frame.len() - 1), 3, len),
                Err(BadFrame)
            );
        }
    }

    #[test]
    fn a_frame_cannot_expand_beyond_its_chunk() {
        let frame = Bytes::from(encode(0, vec![1; 1 << 20].into()).concat());
        assert_eq!(decode(&frame, 0, 1000), Err(BadFrame));
    }

    #[test]
    fn only_few_indexes_of_the_image_may_be_asked_for() {
        assert_eq!(indexes(Some("x=1&at=3,0%2C4"), 5), Some(vec![3, 0, 4]));
        let many = format!("at={}0", "0,".repeat(MAX_CHUNKS_PER_REQUEST));
        for bad in ["at=5", "at=", "at=1,,2", "at=-1", "", &many] {
            assert_eq!(indexes(Some(bad), 5), None, "{bad}");
        }
    }
}
