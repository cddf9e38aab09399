//! The wire format for sending a batch of chunks to an edge (`GET .../glimpse/v1/chunks?at=3,4,9`). The response has
//! one frame per chunk, in the order requested.
//!
//! ```text
//! index u32   coding u8 (0 plain, 1 zstd, 2 zeros, 3 block delta, 4 referrals, 5 parts)   length u32   bytes
//! ```
//!
//! Numbers are little-endian. A block delta ([`crate::blocks`]) is sent only if the request offers a base image
//! ([`crate::delta_base`]). Referrals to other hosts, one on each line, are sent only to a host that shares chunks.
//! [Parts](crate::parts) of a chunk are sent only if the request selects them.

mod parts_frame;

use std::{sync::Arc, thread::available_parallelism};

use bytes::{BufMut as _, Bytes, BytesMut};
use foyer_memory::{CacheBuilder, S3FifoConfig};
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::{Cache, ChunkName};
use http::{HeaderMap, HeaderName};
use tokio::{sync::Semaphore, task::JoinError};

pub use self::parts_frame::{MAX_INLINE_PARTS_BYTES, ask_for_whole_frame, decode_parts, is_parts};
use crate::{
    blocks::{BlockIndex, PartialChunk},
    delta_base::BaseOffer,
    parts::PartHashes,
    sharing::Referral,
};

/// Maximum number of chunks in one request.
pub const MAX_CHUNKS_PER_REQUEST: usize = 64;

/// Size of a frame header in bytes.
pub const HEADER_BYTES: usize = 9;

const PLAIN: u8 = 0;
const ZSTD: u8 = 1;
const ZEROS: u8 = 2;
const DELTA: u8 = 3;
const REFERRALS: u8 = 4;
const PARTS: u8 = 5;

/// The zstd level. At this level one core compresses faster than a 1 Gbit/s link can send.
const LEVEL: i32 = 1;

/// The request header with which a caller declines compression (`?0`), because its link is faster than the compressor.
pub const COMPRESS: HeaderName = HeaderName::from_static("glimpse-compress");

/// Number of samples, spread over a chunk, that are compressed first to decide whether compressing the chunk is
/// worthwhile.
const SAMPLES: usize = 8;
const SAMPLE_BYTES: usize = 2 << 10;

/// Approximate size in bytes of a cache entry, excluding its compressed data.
const ENTRY_OVERHEAD: usize = 256;

/// The frame is malformed or does not contain the requested chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the response does not contain the requested chunk")]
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
pub struct Encoder {
    permits: Arc<Semaphore>,
    /// Recently encoded frame payloads, by chunk digest. Frame headers are not cached, because they contain the chunk's
    /// index, which differs between images.
    payloads: Option<foyer_memory::Cache<ChunkName, Payload>>,
    /// The hashes from which proofs are made, for the chunks whose parts were requested lately.
    part_hashes: foyer_memory::Cache<ChunkName, Arc<PartHashes>>,
}

/// Creates an encoder without a cache.
impl Default for Encoder {
    fn default() -> Self {
        Self::new(0)
    }
}

impl Encoder {
    /// Creates an encoder that caches up to `cache_bytes` of compressed chunks. 0 disables the cache.
    pub fn new(cache_bytes: u64) -> Self {
        let payloads = (cache_bytes > 0).then(|| {
            // One shard is enough, because the cache is consulted only once per 1 MiB chunk sent.
            CacheBuilder::new(usize::try_from(cache_bytes).unwrap_or(usize::MAX))
                .with_shards(1)
                .with_eviction_config(S3FifoConfig::default())
                .with_weighter(|_: &ChunkName, payload: &Payload| match payload {
                    Payload::Zstd(bytes) => ENTRY_OVERHEAD + bytes.len(),
                    Payload::Plain | Payload::Zeros => ENTRY_OVERHEAD,
                })
                .build()
        });
        let cpus = available_parallelism().map_or(1, usize::from);
        let permits = Arc::new(Semaphore::new(cpus));
        let part_hashes = CacheBuilder::new(parts_frame::HASHED_CHUNKS)
            .with_shards(1)
            .build();
        Self {
            permits,
            payloads,
            part_hashes,
        }
    }

    /// Encodes a chunk and returns the header and payload of its frame.
    pub async fn frame(&self, index: u32, chunk: Bytes) -> Result<[Bytes; 2], JoinError> {
        self.run_with_permit(move || Payload::from_chunk(&chunk).frame(index, chunk))
            .await
    }

    /// Returns the same frame as [`Self::frame`], but reuses the cached payload of the chunk with this digest.
    pub async fn cached_frame(
        &self,
        index: u32,
        digest: ChunkName,
        chunk: Bytes,
    ) -> Result<[Bytes; 2], JoinError> {
        let Some(payloads) = self.payloads.clone() else {
            return self.frame(index, chunk).await;
        };
        if let Some(entry) = payloads.get(&digest) {
            return Ok(entry.value().frame(index, chunk));
        }
        let encode = move || {
            let payload = Payload::from_chunk(&chunk);
            // The payload of a corrupt chunk must not be cached, or it would still be sent after the chunk's repair.
            if matches!(payload, Payload::Plain) || ChunkName::of([&chunk]) == digest {
                payloads.insert(digest, payload.clone());
            }
            payload.frame(index, chunk)
        };
        self.run_with_permit(encode).await
    }

    /// Encodes a chunk as a block delta against the offered chunks of the indexed base image, and returns the header
    /// and payload of its frame. Returns `None` if the chunk should be sent whole.
    pub async fn delta_frame(
        &self,
        index: u32,
        chunk: Bytes,
        base: Arc<BlockIndex>,
        offer: Arc<BaseOffer>,
    ) -> Option<[Bytes; 2]> {
        let encode = move || base.encode_chunk_as_delta(&chunk, &offer);
        let delta = self.run_with_permit(encode).await.ok()??;
        Some(prepend_frame_header(index, DELTA, delta.into()))
    }

    async fn run_with_permit<T: Send + 'static>(
        &self,
        encode: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let frame = spawn_blocking(move || {
            let _permit = permit;
            encode()
        });
        frame.await
    }
}

/// The encoding of a chunk in a frame: uncompressed, compressed with zstd, or omitted because it is all zeros.
#[derive(Clone)]
enum Payload {
    /// The chunk is incompressible. Its bytes are not held here, because they would pin a slot of the chunk cache.
    Plain,
    Zstd(Bytes),
    Zeros,
}

impl Payload {
    /// Compresses a chunk if that saves a tenth of its size. Takes milliseconds.
    fn from_chunk(chunk: &Bytes) -> Self {
        if *chunk == Cache::zeros(chunk.len()) {
            return Self::Zeros;
        }
        // Convert to a boxed slice to free the `Vec`'s spare capacity, which the payload cache would not count.
        compress_if_worthwhile(chunk).map_or(Self::Plain, |bytes| {
            Self::Zstd(bytes.into_boxed_slice().into())
        })
    }

    /// Returns the header and payload of the frame for `chunk`.
    fn frame(&self, index: u32, chunk: Bytes) -> [Bytes; 2] {
        let (coding, bytes) = match self {
            Self::Plain => (PLAIN, chunk),
            Self::Zstd(bytes) => (ZSTD, bytes.clone()),
            Self::Zeros => (ZEROS, Bytes::new()),
        };
        prepend_frame_header(index, coding, bytes)
    }
}

fn prepend_frame_header(index: u32, coding: u8, payload: Bytes) -> [Bytes; 2] {
    [frame_header(index, coding, payload.len() as u32), payload]
}

fn frame_header(index: u32, coding: u8, payload_len: u32) -> Bytes {
    let mut head = BytesMut::with_capacity(HEADER_BYTES);
    head.put_u32_le(index);
    head.put_u8(coding);
    head.put_u32_le(payload_len);
    head.freeze()
}

/// Returns the header of a frame that holds the `len` bytes of the chunk at `index` as they are.
pub fn plain_frame_header(index: u32, len: u32) -> Bytes {
    frame_header(index, PLAIN, len)
}

/// Returns the header and payload of a frame that holds a chunk as it is.
pub fn plain_frame(index: u32, chunk: Bytes) -> [Bytes; 2] {
    prepend_frame_header(index, PLAIN, chunk)
}

/// Returns true unless the request with these headers declines compression.
pub fn wants_compression(headers: &HeaderMap) -> bool {
    headers.get(COMPRESS).is_none_or(|value| value != "?0")
}

/// Returns true if `bytes` begin a frame that [`decode`] accepts, so that it is of use to any host.
pub fn is_self_contained(bytes: &[u8]) -> bool {
    matches!(bytes.get(4), Some(&(PLAIN | ZSTD | ZEROS)))
}

/// Returns the header and payload of a frame that refers the caller to other hosts for the `len` bytes of the chunk at
/// `index`. Returns `None` if there are no referrals, or if the chunk is shorter than they are.
pub fn referrals_frame(index: u32, len: u32, referrals: &[Referral]) -> Option<[Bytes; 2]> {
    let payload = Vec::from_iter(referrals.iter().map(Referral::to_string)).join("\n");
    (!referrals.is_empty() && payload.len() <= len as usize)
        .then(|| prepend_frame_header(index, REFERRALS, payload.into()))
}

/// Returns the referrals in a frame, or `None` if it is of another kind. Malformed ones are left out.
pub fn decode_referrals(frame: &[u8]) -> Option<Vec<Referral>> {
    let (head, payload) = frame.split_first_chunk::<HEADER_BYTES>()?;
    if head[4] != REFERRALS {
        return None;
    }
    let text = String::from_utf8_lossy(payload);
    Some(text.lines().filter_map(Referral::parse).collect())
}

fn compress_if_worthwhile(chunk: &[u8]) -> Option<Vec<u8>> {
    let shrunk = |bytes: &[u8]| {
        let output = zstd::bulk::compress(bytes, LEVEL).ok()?;
        (output.len() < bytes.len() / 10 * 9).then_some(output)
    };
    let parts = chunk.chunks(chunk.len().div_ceil(SAMPLES).max(1));
    let samples: Vec<_> = parts
        .map(|part| &part[..part.len().min(SAMPLE_BYTES)])
        .collect();
    shrunk(&samples.concat()).and_then(|_| shrunk(chunk))
}

/// Returns the length, with its header, of the frame that `bytes` begin. Fails unless the frame is for the chunk at
/// `index`, and its payload is at most as long as that chunk's `len` bytes.
pub fn frame_len(bytes: &[u8], index: u32, len: u32) -> Result<usize, BadFrame> {
    let [a, b, c, d, _, payload @ ..] = *bytes.first_chunk::<HEADER_BYTES>().ok_or(BadFrame)?;
    let payload = u32::from_le_bytes(payload);
    let is_valid = u32::from_le_bytes([a, b, c, d]) == index && payload <= len;
    is_valid
        .then_some(HEADER_BYTES + payload as usize)
        .ok_or(BadFrame)
}

/// Returns the coding and the payload of exactly one frame.
fn frame_coding_and_payload(frame: &[u8], index: u32, len: u32) -> Result<(u8, &[u8]), BadFrame> {
    let (head, payload) = frame.split_first_chunk::<HEADER_BYTES>().ok_or(BadFrame)?;
    let is_whole = frame_len(head, index, len)? == frame.len();
    is_whole.then_some((head[4], payload)).ok_or(BadFrame)
}

/// Returns true if [`decode`] has to decompress the frame, which takes about a millisecond.
pub fn is_compressed(frame: &[u8]) -> bool {
    frame.get(4) == Some(&ZSTD)
}

/// Returns true if the frame holds a block delta, which needs [`rebuild`] instead of [`decode`].
pub fn is_delta(frame: &[u8]) -> bool {
    frame.get(4) == Some(&DELTA)
}

/// Decodes exactly one frame, which must hold a block delta for the `len` bytes of the chunk at `index`.
fn parse_delta_frame(frame: &[u8], index: u32, len: u32) -> Result<PartialChunk, BadFrame> {
    match frame_coding_and_payload(frame, index, len)? {
        (DELTA, delta) => PartialChunk::decode(delta, len as usize).ok_or(BadFrame),
        _ => Err(BadFrame),
    }
}

/// The reason why [`rebuild`] has failed.
#[derive(Debug)]
pub enum DeltaError<E> {
    /// The frame does not hold a valid block delta for the chunk.
    Malformed,
    /// A chunk of the base image could not be read.
    Base(E),
    /// The result does not match the chunk's digest.
    Mismatch,
}

/// Rebuilds and verifies the `len` bytes of the chunk at `index` from a frame with a block delta. `read_base` reads a
/// chunk of the base image by its index. Returns the chunk and the number of bytes that came from the base image.
pub async fn rebuild<E, F: Future<Output = Result<Bytes, E>>>(
    frame: Bytes,
    index: u32,
    len: u32,
    digest: ChunkName,
    mut read_base: impl FnMut(u32) -> F,
) -> Result<(Bytes, u64), DeltaError<E>> {
    let decoded = spawn_blocking(move || parse_delta_frame(&frame, index, len).ok()).await;
    let Ok(Some(mut partial)) = decoded else {
        return Err(DeltaError::Malformed);
    };
    let mut reused = 0;
    for source in partial.sources() {
        let chunk = read_base(source).await.map_err(DeltaError::Base)?;
        reused += partial.copy_from(source, &chunk);
    }
    let verified = spawn_blocking(move || partial.finish(digest)).await;
    let chunk = verified.ok().flatten().ok_or(DeltaError::Mismatch)?;
    Ok((chunk, reused))
}

/// Decodes exactly one frame, which must hold the `len` bytes of the chunk at `index`. The caller must still verify the
/// digest.
pub fn decode(frame: &Bytes, index: u32, len: u32) -> Result<Bytes, BadFrame> {
    let (coding, rest) = frame_coding_and_payload(frame, index, len)?;
    let len = len as usize;
    let bytes = match coding {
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

    fn encode(index: u32, chunk: Bytes) -> [Bytes; 2] {
        Payload::from_chunk(&chunk).frame(index, chunk)
    }

    async fn request(encoder: &Encoder, index: u32, chunk: &Bytes) -> [Bytes; 2] {
        let frame = encoder.cached_frame(index, ChunkName::of([chunk]), chunk.clone());
        frame.await.unwrap()
    }

    #[tokio::test]
    async fn compressed_payloads_are_cached() {
        let text = Bytes::from("an image ".repeat(10_000));
        for (cache_bytes, is_reused) in [(1 << 20, true), (0, false)] {
            let encoder = Encoder::new(cache_bytes);
            let first = request(&encoder, 3, &text).await;
            let second = request(&encoder, 4, &text).await;
            assert_eq!(first, encode(3, text.clone()));
            assert_eq!(second, encode(4, text.clone()));
            assert_eq!(first[1], second[1]);
            // Both payloads are alive, so compressing again would give another address.
            assert_eq!(first[1].as_ptr() == second[1].as_ptr(), is_reused);
        }
    }

    #[tokio::test]
    async fn incompressible_chunk_caches_only_marker() {
        let encoder = Encoder::new(1 << 20);
        let noise = Bytes::copy_from_slice(&glimpse_tests::random_bytes(100_000, 1));
        for index in 0..2 {
            assert_eq!(
                request(&encoder, index, &noise).await,
                encode(index, noise.clone())
            );
        }
        assert_eq!(encoder.payloads.as_ref().unwrap().usage(), ENTRY_OVERHEAD);
        assert!(noise.is_unique());
    }

    #[tokio::test]
    async fn corrupt_chunk_payload_is_not_cached() {
        let encoder = Encoder::new(1 << 20);
        let intact = Bytes::from(vec![1; 100_000]);
        let corrupt = Bytes::from(vec![2; 100_000]);
        let frame = encoder.cached_frame(0, ChunkName::of([&intact]), corrupt);
        frame.await.unwrap();
        assert_eq!(
            request(&encoder, 0, &intact).await,
            encode(0, intact.clone())
        );
    }

    #[test]
    fn chunks_round_trip_through_frames() {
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
    fn frame_decompressing_beyond_chunk_length_is_rejected() {
        let frame = Bytes::from(encode(0, vec![1; 1 << 20].into()).concat());
        assert_eq!(decode(&frame, 0, 1000), Err(BadFrame));
    }

    #[test]
    fn invalid_or_excessive_chunk_indexes_are_rejected() {
        assert_eq!(indexes(Some("x=1&at=3,0%2C4"), 5), Some(vec![3, 0, 4]));
        let many = format!("at={}0", "0,".repeat(MAX_CHUNKS_PER_REQUEST));
        for bad in ["at=5", "at=", "at=1,,2", "at=-1", "", &many] {
            assert_eq!(indexes(Some(bad), 5), None, "{bad}");
        }
    }
}
