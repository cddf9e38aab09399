//! Manifests: the list of chunks that make up an image, and its encoding.
//!
//! The list is run-length encoded, both in memory and in the encoded body, so a terabyte of zeros costs one run. The
//! body has this layout, with all numbers little-endian:
//!
//! ```text
//! "GLMF"  version u8 = 1   chunk size u32   image length u64
//! runs:   0   count u32                     count chunks of zeros
//!         1   count u32   count * name      count different chunks
//!         2   count u32   name              one chunk count times
//! ```
//!
//! The encoding is canonical: every run is as long as possible, and consecutive equal chunks always use a repeat run.
//! [`Manifest::decode`] rejects any other encoding.

use std::{fmt, ops::Range};

use crate::{
    chunk::{CHUNK_SIZE, ChunkName, ChunkRef, chunk_len},
    errors::Error,
};
use glimpse_base::formats::MANIFEST_FORMAT;

/// The digest that identifies a manifest: the BLAKE3 hash of its body, in a dedicated context.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ManifestName(pub [u8; 32]);

/// BLAKE3 context for manifest digests, so that a chunk can never be mistaken for a manifest.
const DIGEST_CONTEXT: &str = "glimpse 2026 manifest v1";
const MAGIC: [u8; 4] = *b"GLMF";
const ZERO_RUN: u8 = 0;
const EACH_RUN: u8 = 1;
const REPEAT_RUN: u8 = 2;

/// The chunk digests of one image, in order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Manifest {
    length: u64,
    runs: Vec<Run>,
    names: Vec<ChunkName>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Run {
    /// Index of the first chunk after this run of consecutive chunks.
    end: u32,
    kind: RunKind,
}

/// What a run of consecutive chunks holds: zeros, different chunks, or one repeated chunk. The numbers index `names`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RunKind {
    Zero,
    Each { first: usize },
    Repeat { name: usize },
}

impl Manifest {
    /// Returns the length of the image in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Returns the number of chunks in the image.
    pub fn chunk_count(&self) -> u32 {
        self.runs.last().map_or(0, |run| run.end)
    }

    /// Returns the entry for the chunk at `index`, which must be below the chunk count.
    pub fn chunk(&self, index: u32) -> ChunkRef {
        let at = self.runs.partition_point(|run| run.end <= index);
        let start = self.first_chunk_of_run(at);
        let name = match self.runs.get(at).map(|run| run.kind) {
            None | Some(RunKind::Zero) => None,
            Some(RunKind::Each { first }) => Some(first + (index - start) as usize),
            Some(RunKind::Repeat { name }) => Some(name),
        };
        match name.and_then(|name| self.names.get(name)) {
            Some(name) => ChunkRef::Data(*name),
            None => ChunkRef::Zero,
        }
    }

    /// Returns the ranges of the nonzero chunks, in order. They may touch.
    pub fn data_runs(&self) -> impl Iterator<Item = Range<u32>> + '_ {
        let runs = self.runs.iter().enumerate();
        runs.filter(|(_, run)| run.kind != RunKind::Zero)
            .map(|(at, run)| self.first_chunk_of_run(at)..run.end)
    }

    /// Returns the digests of the nonzero chunks, in order. Consecutive repeats of a chunk appear once.
    pub fn names(&self) -> &[ChunkName] {
        &self.names
    }

    /// Returns the length of the chunk at `index`, or 0 past the end.
    pub fn chunk_len(&self, index: u32) -> u32 {
        chunk_len(self.length, index)
    }

    /// Encodes the manifest and returns its digest and body.
    pub fn encode(&self) -> (ManifestName, Vec<u8>) {
        let mut body = Vec::with_capacity(17 + self.runs.len() * 5 + self.names.len() * 32);
        body.extend(MAGIC);
        body.push(MANIFEST_FORMAT);
        body.extend(CHUNK_SIZE.to_le_bytes());
        body.extend(self.length.to_le_bytes());
        for (at, run) in self.runs.iter().enumerate() {
            let count = run.end - self.first_chunk_of_run(at);
            let (tag, names) = match run.kind {
                RunKind::Zero => (ZERO_RUN, 0..0),
                RunKind::Each { first } => (EACH_RUN, first..first + count as usize),
                RunKind::Repeat { name } => (REPEAT_RUN, name..name + 1),
            };
            body.push(tag);
            body.extend(count.to_le_bytes());
            for name in self.names.get(names).unwrap_or_default() {
                body.extend(name.0);
            }
        }
        (ManifestName::from_body(&body), body)
    }

    /// Decodes a manifest body. Fails if the body does not match the digest `name` or is malformed. Memory use is at
    /// most a small multiple of the body's size, whatever counts it contains.
    pub fn decode(name: ManifestName, body: &[u8]) -> Result<Self, Error> {
        if ManifestName::from_body(body) != name {
            return Err(Error::BadManifest);
        }
        Self::parse(body).ok_or(Error::BadManifest)
    }

    fn parse(body: &[u8]) -> Option<Self> {
        let mut rest = body;
        let head = take_array(&mut rest)? == MAGIC
            && take_array(&mut rest)? == [MANIFEST_FORMAT]
            && take_array(&mut rest)? == CHUNK_SIZE.to_le_bytes();
        if !head {
            return None;
        }
        let mut manifest = Self::default();
        let length = u64::from_le_bytes(take_array(&mut rest)?);
        while !rest.is_empty() {
            let [tag] = take_array(&mut rest)?;
            let count = u32::from_le_bytes(take_array(&mut rest)?);
            match tag {
                ZERO_RUN => manifest.push(ChunkRef::Zero, count)?,
                EACH_RUN => {
                    for _ in 0..count {
                        let name = ChunkName(take_array(&mut rest)?);
                        manifest.push(ChunkRef::Data(name), 1)?;
                    }
                }
                REPEAT_RUN => {
                    let name = ChunkName(take_array(&mut rest)?);
                    manifest.push(ChunkRef::Data(name), count)?;
                }
                _ => return None,
            }
        }
        let complete = u64::from(manifest.chunk_count()) == length.div_ceil(CHUNK_SIZE.into());
        manifest.length = length;
        // Accept only the canonical encoding.
        (complete && manifest.encode().1 == body).then_some(manifest)
    }

    /// Appends the next chunk. Its length `len` must be [`CHUNK_SIZE`] unless it is the last. Returns `None` if the
    /// chunk count would overflow.
    pub fn append(&mut self, chunk: ChunkRef, len: u32) -> Option<()> {
        self.push(chunk, 1)?;
        self.length += u64::from(len);
        Some(())
    }

    /// Appends a chunk `count` times. Returns `None` if the chunk count would overflow.
    fn push(&mut self, chunk: ChunkRef, count: u32) -> Option<()> {
        let end = self.chunk_count().checked_add(count)?;
        if count == 0 {
            return Some(());
        }
        let kind = match chunk {
            ChunkRef::Zero => self.run_kind_for_zeros(),
            ChunkRef::Data(name) => self.push_data_digest(name, count),
        };
        match kind {
            Some(kind) => self.runs.push(Run { end, kind }),
            None => self.runs.last_mut()?.end = end,
        }
        Some(())
    }

    /// Returns the kind of run that a chunk of zeros starts, or `None` if it extends the manifest's last run.
    fn run_kind_for_zeros(&self) -> Option<RunKind> {
        let kind = self.runs.last().map(|run| run.kind);
        (kind != Some(RunKind::Zero)).then_some(RunKind::Zero)
    }

    /// Returns the kind of run that a data chunk starts, or `None` if it extends the manifest's last run. If it equals
    /// the last chunk of an `Each` run, that earlier chunk moves into the new `Repeat` run.
    fn push_data_digest(&mut self, name: ChunkName, count: u32) -> Option<RunKind> {
        let last = self.runs.last().map(|run| run.kind);
        let same = self.names.last() == Some(&name);
        match last {
            Some(RunKind::Repeat { .. }) if same => return None,
            Some(RunKind::Each { first }) if same => {
                let repeat = RunKind::Repeat {
                    name: self.names.len() - 1,
                };
                if first == self.names.len() - 1 {
                    if let Some(run) = self.runs.last_mut() {
                        run.kind = repeat;
                    }
                    return None;
                }
                if let Some(run) = self.runs.last_mut() {
                    run.end -= 1;
                }
                return Some(repeat);
            }
            Some(RunKind::Each { .. }) if count == 1 => {
                self.names.push(name);
                return None;
            }
            None | Some(RunKind::Zero | RunKind::Each { .. } | RunKind::Repeat { .. }) => {}
        }
        self.names.push(name);
        let name = self.names.len() - 1;
        match count {
            1 => Some(RunKind::Each { first: name }),
            _ => Some(RunKind::Repeat { name }),
        }
    }

    fn first_chunk_of_run(&self, run: usize) -> u32 {
        let before = run.checked_sub(1).and_then(|before| self.runs.get(before));
        before.map_or(0, |run| run.end)
    }
}

impl ManifestName {
    fn from_body(body: &[u8]) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key(DIGEST_CONTEXT);
        hasher.update(body);
        Self(*hasher.finalize().as_bytes())
    }
}

impl fmt::Debug for ManifestName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", blake3::Hash::from_bytes(self.0).to_hex())
    }
}

fn take_array<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (taken, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(*taken)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MIB: u64 = CHUNK_SIZE as u64;

    fn name(byte: u8) -> ChunkName {
        ChunkName([byte; 32])
    }

    fn build_manifest(chunks: &[ChunkRef], length: u64) -> Manifest {
        let mut manifest = Manifest::default();
        for chunk in chunks {
            manifest.push(*chunk, 1).unwrap();
        }
        manifest.length = length;
        manifest
    }

    fn chunk() -> impl Strategy<Value = ChunkRef> {
        prop_oneof![
            Just(ChunkRef::Zero),
            (1..4_u8).prop_map(|byte| ChunkRef::Data(name(byte))),
        ]
    }

    proptest! {
        #[test]
        fn manifest_encoding_round_trips(
            chunks in prop::collection::vec(chunk(), 0..60),
            short in 0..MIB,
        ) {
            let length = (chunks.len() as u64 * MIB).saturating_sub(short);
            let manifest = build_manifest(&chunks, length);
            let (name, body) = manifest.encode();
            let decoded = Manifest::decode(name, &body).unwrap();
            prop_assert_eq!(&decoded, &manifest);
            prop_assert_eq!(decoded.length(), length);
            prop_assert_eq!(decoded.chunk_count() as usize, chunks.len());
            let mut total = 0;
            for (index, chunk) in (0..).zip(&chunks) {
                prop_assert_eq!(decoded.chunk(index), *chunk);
                total += u64::from(decoded.chunk_len(index));
            }
            prop_assert_eq!(total, length);
            prop_assert_eq!(decoded.chunk_len(chunks.len() as u32), 0);
        }

        #[test]
        fn only_canonical_manifest_encodings_decode(
            tail in prop::collection::vec(prop_oneof![Just(0_u8), Just(1), Just(2), any::<u8>()], 0..120),
            length in prop_oneof![0..10 * MIB, any::<u64>()],
        ) {
            let mut body = b"GLMF\x01\x00\x00\x10\x00".to_vec();
            body.extend(length.to_le_bytes());
            body.extend(tail);
            if let Ok(manifest) = Manifest::decode(ManifestName::from_body(&body), &body) {
                prop_assert_eq!(manifest.encode().1, body);
            }
        }

        #[test]
        fn modified_manifest_body_is_rejected(at in any::<prop::sample::Index>(), bit in 0..8_u8) {
            let chunks = [ChunkRef::Zero, ChunkRef::Data(name(1)), ChunkRef::Data(name(2))];
            let (name, mut body) = build_manifest(&chunks, 3 * MIB).encode();
            let at = at.index(body.len());
            body[at] ^= 1 << bit;
            prop_assert_eq!(Manifest::decode(name, &body), Err(Error::BadManifest));
        }
    }

    #[test]
    fn repeated_chunks_encode_as_one_run() {
        let mut manifest = Manifest::default();
        manifest.push(ChunkRef::Zero, u32::MAX - 3).unwrap();
        manifest.push(ChunkRef::Data(name(1)), 3).unwrap();
        manifest.length = u64::from(u32::MAX) * MIB;
        let (name, body) = manifest.encode();
        assert!(body.len() < 100);
        assert_eq!(Manifest::decode(name, &body).unwrap(), manifest);
        assert_eq!(manifest.push(ChunkRef::Zero, 1), None);
    }

    #[test]
    fn noncanonical_manifest_encoding_is_rejected() {
        let zeros = |counts: &[u32]| {
            let mut body = b"GLMF\x01\x00\x00\x10\x00".to_vec();
            body.extend((2 * MIB).to_le_bytes());
            for count in counts {
                body.push(ZERO_RUN);
                body.extend(count.to_le_bytes());
            }
            Manifest::decode(ManifestName::from_body(&body), &body)
        };
        assert!(zeros(&[2]).is_ok());
        for counts in [&[1, 1][..], &[2, 0], &[0, 2], &[1], &[3], &[u32::MAX, 3]] {
            assert_eq!(zeros(counts), Err(Error::BadManifest), "{counts:?}");
        }
    }

    #[test]
    fn manifest_digest_differs_from_chunk_digest() {
        let (_, body) = build_manifest(&[ChunkRef::Data(name(1))], 5).encode();
        let as_chunk = ManifestName(ChunkName::of([&body]).0);
        assert_eq!(Manifest::decode(as_chunk, &body), Err(Error::BadManifest));
    }

    #[test]
    fn manifest_encoding_matches_documented_layout() {
        let chunks = [
            ChunkRef::Data(name(7)),
            ChunkRef::Zero,
            ChunkRef::Data(name(9)),
            ChunkRef::Data(name(9)),
        ];
        let (_, body) = build_manifest(&chunks, 3 * MIB + 5).encode();
        let expected = [
            b"GLMF\x01\x00\x00\x10\x00".as_slice(),
            &(3 * MIB + 5).to_le_bytes(),
            b"\x01\x01\x00\x00\x00",
            &[7; 32],
            b"\x00\x01\x00\x00\x00",
            b"\x02\x02\x00\x00\x00",
            &[9; 32],
        ];
        assert_eq!(body, expected.concat());
    }
}
