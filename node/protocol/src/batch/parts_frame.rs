//! The frame with selected [parts](crate::parts) of a chunk. Its payload is:
//!
//! ```text
//! proof   coding u8 (0 plain, 1 zstd)   the parts, joined
//! ```
//!
//! The request's mask gives the lengths of the proof and of the parts.

use std::sync::Arc;

use bytes::Bytes;
use glimpse_cache::ChunkName;

use super::{
    BadFrame, Encoder, HEADER_BYTES, PARTS, PLAIN, REFERRALS, ZSTD, compress_if_worthwhile,
    frame_coding_and_payload, prepend_frame_header,
};
use crate::parts::{PartHashes, Selection};

/// The number of chunks whose parts' hashes an encoder keeps, at 2 KiB each.
pub(super) const HASHED_CHUNKS: usize = 1024;

/// Parts of up to this many bytes are encoded and decoded in place, because a change of threads would take as long.
pub const MAX_INLINE_PARTS_BYTES: usize = 128 << 10;

impl Encoder {
    /// Encodes parts of the chunk with this digest, and returns the header and payload of their frame. Returns `None` if
    /// the chunk should be sent whole.
    pub async fn parts_frame(
        &self,
        index: u32,
        digest: ChunkName,
        chunk: Bytes,
        selection: Selection,
    ) -> Option<[Bytes; 2]> {
        if !selection.is_smaller_than_chunk() {
            return None;
        }
        let cache = self.part_hashes.clone();
        let cached = cache.get(&digest).map(|entry| Arc::clone(entry.value()));
        let is_quick = cached.is_some() && selection.size() <= MAX_INLINE_PARTS_BYTES;

        let encode = move || {
            let hashes = cached.unwrap_or_else(|| {
                let hashes = Arc::new(PartHashes::of(&chunk));
                // The hashes of a corrupt chunk must not outlast its repair.
                if hashes.digest() == Some(digest) {
                    cache.insert(digest, Arc::clone(&hashes));
                }
                hashes
            });
            let mut payload = selection.prove(&hashes)?;
            let data = selection.extract(&chunk);
            let compressed = compress_if_worthwhile(&data);
            payload.push(if compressed.is_some() { ZSTD } else { PLAIN });
            payload.extend_from_slice(compressed.as_deref().unwrap_or(&data[..]));
            Some(prepend_frame_header(index, PARTS, payload.into()))
        };
        if is_quick {
            return encode();
        }
        self.run_with_permit(encode).await.ok()?
    }
}

/// Returns the frame that tells a host of a group to ask for the whole chunk instead of parts: a list of no referrals.
pub fn ask_for_whole_frame(index: u32) -> [Bytes; 2] {
    prepend_frame_header(index, REFERRALS, Bytes::new())
}

/// Returns true if the frame holds parts, which need [`decode_parts`].
pub fn is_parts(frame: &[u8]) -> bool {
    frame.get(4) == Some(&PARTS)
}

/// Decodes exactly one frame with the selected parts of the `len` bytes of the chunk at `index`, and verifies them against
/// the chunk's digest. Returns the parts, joined.
pub fn decode_parts(
    frame: &Bytes,
    index: u32,
    len: u32,
    selection: Selection,
    digest: ChunkName,
) -> Result<Bytes, BadFrame> {
    let (PARTS, payload) = frame_coding_and_payload(frame, index, len)? else {
        return Err(BadFrame);
    };
    let (proof, rest) = payload
        .split_at_checked(selection.proof_len())
        .ok_or(BadFrame)?;
    let data: Bytes = match rest {
        [PLAIN, ..] => frame.slice(HEADER_BYTES + proof.len() + 1..),
        [ZSTD, compressed @ ..] => zstd::bulk::decompress(compressed, selection.size())
            .or(Err(BadFrame))?
            .into(),
        _ => return Err(BadFrame),
    };
    let is_right = selection.verify(&data, proof, digest);
    is_right.then_some(data).ok_or(BadFrame)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn parts_round_trip_and_shortened_frames_are_rejected() {
        let noise = glimpse_tests::random_bytes(100_000, 1);
        let text = Bytes::from("an image. ".repeat(10_000));
        let selection = Selection::new(0b100_0010, 100_000).unwrap();
        let encoder = Encoder::default();

        for (chunk, is_compressed) in [(noise, false), (text, true)] {
            let digest = ChunkName::of([&chunk]);
            let decode = |frame: [Bytes; 2]| {
                decode_parts(&frame.concat().into(), 3, 100_000, selection, digest)
            };
            let corrupt = encoder.parts_frame(3, digest, vec![1; 100_000].into(), selection);
            assert_eq!(decode(corrupt.await.unwrap()), Err(BadFrame));

            // The second frame is made from cached hashes.
            let encode = || encoder.parts_frame(3, digest, chunk.clone(), selection);
            let frame = encode().await.unwrap();
            assert_eq!(encode().await.as_ref(), Some(&frame));
            assert_eq!(frame[1].len() < selection.size(), is_compressed);
            assert_eq!(decode(frame.clone()), Ok(selection.extract(&chunk)));

            for len in 0..frame[1].len().min(300) {
                let shortened = prepend_frame_header(3, PARTS, frame[1].slice(..len));
                assert_eq!(decode(shortened), Err(BadFrame));
            }
        }
    }
}
