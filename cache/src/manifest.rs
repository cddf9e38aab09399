//! Manifests: the list of chunks that make up an image, and its encoding.
//!
//! The list is run-length encoded, so a terabyte of zeros costs one run, and a terabyte of data 32 MiB. A [`Manifest`] is
//! therefore the encoded body itself with an index of its runs, and is never copied to be shared, stored or sent. The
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

use std::{
    fmt,
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use glimpse_base::formats::MANIFEST_FORMAT;

use crate::{
    chunk::{CHUNK_SIZE, ChunkName, ChunkRef, chunk_len},
    errors::Error,
};

/// The digest that identifies a manifest: the BLAKE3 hash of its body, in a dedicated context.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ManifestName(pub [u8; 32]);

/// BLAKE3 context for manifest digests, so that a chunk can never be mistaken for a manifest.
const DIGEST_CONTEXT: &str = "glimpse 2026 manifest v1";
const MAGIC: [u8; 4] = *b"GLMF";
/// Where the image's length is in the body.
const LENGTH_FIELD: Range<usize> = 9..17;
const RUN_HEADER_BYTES: usize = 5;
const NAME_BYTES: usize = 32;

/// The chunk digests of one image, in order. Clones share their memory until one of them is changed.
#[derive(Clone, Default)]
pub struct Manifest(Arc<Content>);

#[derive(Clone)]
struct Content {
    length: u64,
    body: Vec<u8>,
    runs: Vec<Run>,
    /// The digest of `body`, once it has been needed.
    name: OnceLock<ManifestName>,
}

/// Consecutive chunks of one kind.
#[derive(Clone, Copy)]
struct Run {
    kind: RunKind,
    /// Index of the first chunk.
    start: u32,
    /// Index of the first chunk after this run.
    end: u32,
    /// Where the run's header is in the body.
    offset: usize,
}

/// What a run consists of: zeros, different chunks, or one repeated chunk. The numbers are those in the body.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunKind {
    Zero = 0,
    Each = 1,
    Repeat = 2,
}

impl Run {
    /// Returns where the run's digests are in the body.
    fn name_bytes(&self) -> Range<usize> {
        let count = match self.kind {
            RunKind::Zero => 0,
            RunKind::Each => (self.end - self.start) as usize,
            RunKind::Repeat => 1,
        };
        let first = self.offset + RUN_HEADER_BYTES;
        first..first + count * NAME_BYTES
    }
}

impl Manifest {
    /// Returns a size in bytes that the body for an image of `length` bytes cannot exceed.
    pub fn max_body_bytes(length: u64) -> usize {
        let chunks = length.div_ceil(CHUNK_SIZE.into()) as usize;
        LENGTH_FIELD.end + chunks * (RUN_HEADER_BYTES + NAME_BYTES)
    }

    /// Returns the length of the image in bytes.
    pub fn length(&self) -> u64 {
        self.0.length
    }

    /// Returns the number of chunks in the image.
    pub fn chunk_count(&self) -> u32 {
        self.0.chunk_count()
    }

    /// Returns the entry for the chunk at `index`, which must be below the chunk count.
    pub fn chunk(&self, index: u32) -> ChunkRef {
        let runs = &self.0.runs;
        let Some(run) = runs.get(runs.partition_point(|run| run.end <= index)) else {
            return ChunkRef::Zero;
        };
        let position = match run.kind {
            RunKind::Each => (index - run.start) as usize,
            RunKind::Zero | RunKind::Repeat => 0,
        };
        match self.0.names_of(run).get(position) {
            Some(name) => ChunkRef::Data(ChunkName(*name)),
            None => ChunkRef::Zero,
        }
    }

    /// Returns the digests of the nonzero chunks, in order. Consecutive repeats of a chunk appear once.
    pub fn names(&self) -> impl Iterator<Item = ChunkName> {
        let names = self.0.runs.iter().flat_map(|run| self.0.names_of(run));
        names.copied().map(ChunkName)
    }

    /// Returns the indexes of the nonzero chunks as ranges, in order. One range may begin where another ends.
    pub fn data_runs(&self) -> impl Iterator<Item = Range<u32>> {
        let runs = self.0.runs.iter().filter(|run| run.kind != RunKind::Zero);
        runs.map(|run| run.start..run.end)
    }

    /// Returns the length of the chunk at `index`, or 0 past the end.
    pub fn chunk_len(&self, index: u32) -> u32 {
        chunk_len(self.0.length, index)
    }

    /// Returns the memory that the manifest and all its clones take together.
    pub fn memory_bytes(&self) -> usize {
        self.0.body.len() + size_of_val(self.0.runs.as_slice())
    }

    /// Returns the manifest's digest and body. The digest is computed only once, and the body is not copied.
    pub fn encode(&self) -> (ManifestName, Bytes) {
        let Content { name, body, .. } = &*self.0;
        let name = name.get_or_init(|| ManifestName::from_body(body));
        (*name, Bytes::from_owner(self.clone()))
    }

    /// Decodes a manifest body. Fails if the body does not match the digest `name` or is malformed.
    pub fn decode(name: ManifestName, body: Vec<u8>) -> Result<Self, Error> {
        match Self::parse(body) {
            Some(manifest) if manifest.encode().0 == name => Ok(manifest),
            Some(_) | None => Err(Error::BadManifest),
        }
    }

    /// Like [`Self::decode`], for a caller that compares the digest later. Memory use is at most a small multiple of the
    /// body's size, whatever counts it contains.
    pub fn parse(mut body: Vec<u8>) -> Option<Self> {
        body.shrink_to_fit();
        let mut content = Content {
            length: parse_header(&body)?,
            body,
            runs: Vec::new(),
            name: OnceLock::new(),
        };

        let mut offset = LENGTH_FIELD.end;
        while offset < content.body.len() {
            let run = content.parse_next_run(offset)?;
            offset = run.name_bytes().end;
            content.runs.push(run);
        }

        let chunks = content.length.div_ceil(CHUNK_SIZE.into());
        let is_complete =
            offset == content.body.len() && chunks == u64::from(content.chunk_count());
        is_complete.then(|| Self(Arc::new(content)))
    }

    /// Appends the next chunk. Its length `len` must be [`CHUNK_SIZE`] unless it is the last. Returns `None` if the
    /// chunk count would overflow.
    pub fn append(&mut self, chunk: ChunkRef, len: u32) -> Option<()> {
        let content = Arc::make_mut(&mut self.0);
        content.push(chunk)?;
        content.length += u64::from(len);
        content.body[LENGTH_FIELD].copy_from_slice(&content.length.to_le_bytes());
        content.name = OnceLock::new();
        Some(())
    }
}

impl Content {
    fn chunk_count(&self) -> u32 {
        self.runs.last().map_or(0, |run| run.end)
    }

    fn names_of(&self, run: &Run) -> &[[u8; NAME_BYTES]] {
        let bytes = self.body.get(run.name_bytes()).unwrap_or_default();
        bytes.as_chunks().0
    }

    /// Returns the digest of the last chunk, unless that is all zeros.
    fn last_name(&self) -> Option<&[u8; NAME_BYTES]> {
        self.names_of(self.runs.last()?).last()
    }

    /// Parses the run at `offset`, which follows the last one. Returns `None` unless its encoding is canonical.
    fn parse_next_run(&self, offset: usize) -> Option<Run> {
        let mut rest = self.body.get(offset..)?;
        let kind = match take_array::<1>(&mut rest)? {
            [0] => RunKind::Zero,
            [1] => RunKind::Each,
            [2] => RunKind::Repeat,
            _ => return None,
        };
        let count = u32::from_le_bytes(take_array(&mut rest)?);
        let start = self.chunk_count();
        let run = Run {
            kind,
            start,
            end: start.checked_add(count)?,
            offset,
        };

        let is_needed = match kind {
            RunKind::Repeat => count > 1,
            RunKind::Zero | RunKind::Each => {
                count > 0 && self.runs.last().is_none_or(|last| last.kind != kind)
            }
        };
        let names = self.names_of(&run);
        let has_repeats = (!names.is_empty() && names.first() == self.last_name())
            || names.array_windows().any(|[name, next]| name == next);
        (is_needed && !has_repeats).then_some(run)
    }

    /// Appends a chunk, and keeps the encoding canonical. Returns `None` if the chunk count would overflow.
    fn push(&mut self, chunk: ChunkRef) -> Option<()> {
        let index = self.chunk_count();
        let end = index.checked_add(1)?;
        let last_kind = self.runs.last().map(|run| run.kind);
        match chunk {
            ChunkRef::Zero if last_kind == Some(RunKind::Zero) => {}
            ChunkRef::Zero => self.start_run(RunKind::Zero),
            ChunkRef::Data(name) if self.last_name() != Some(&name.0) => {
                if last_kind != Some(RunKind::Each) {
                    self.start_run(RunKind::Each);
                }
                self.body.extend(name.0);
            }
            ChunkRef::Data(_) if last_kind == Some(RunKind::Repeat) => {}
            ChunkRef::Data(name) => {
                // The equal chunk before this one moves into the new run.
                self.body.truncate(self.body.len() - NAME_BYTES);
                self.end_last_run_at(index - 1);
                if let Some(empty) = self.runs.pop_if(|run| run.start == run.end) {
                    self.body.truncate(empty.offset);
                }
                self.start_run(RunKind::Repeat);
                self.body.extend(name.0);
            }
        }
        self.end_last_run_at(end);
        Some(())
    }

    /// Adds a run that has no chunks yet.
    fn start_run(&mut self, kind: RunKind) {
        let start = self.chunk_count();
        self.runs.push(Run {
            kind,
            start,
            end: start,
            offset: self.body.len(),
        });
        self.body.extend([kind as u8, 0, 0, 0, 0]);
    }

    fn end_last_run_at(&mut self, end: u32) {
        if let Some(run) = self.runs.last_mut() {
            run.end = end;
            let count = &mut self.body[run.offset + 1..run.offset + RUN_HEADER_BYTES];
            count.copy_from_slice(&(end - run.start).to_le_bytes());
        }
    }
}

impl Default for Content {
    fn default() -> Self {
        let mut body = Vec::from(MAGIC);
        body.push(MANIFEST_FORMAT);
        body.extend(CHUNK_SIZE.to_le_bytes());
        body.extend(0_u64.to_le_bytes());
        Self {
            length: 0,
            body,
            runs: Vec::new(),
            name: OnceLock::new(),
        }
    }
}

/// Returns the image's length, if the body has this format.
fn parse_header(mut body: &[u8]) -> Option<u64> {
    let is_known = take_array(&mut body)? == MAGIC
        && take_array(&mut body)? == [MANIFEST_FORMAT]
        && take_array(&mut body)? == CHUNK_SIZE.to_le_bytes();
    is_known.then_some(u64::from_le_bytes(take_array(&mut body)?))
}

/// The encoded body.
impl AsRef<[u8]> for Manifest {
    fn as_ref(&self) -> &[u8] {
        &self.0.body
    }
}

impl PartialEq for Manifest {
    fn eq(&self, other: &Self) -> bool {
        self.0.body == other.0.body
    }
}

impl Eq for Manifest {}

impl fmt::Debug for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Manifest({:?}, {} bytes)",
            self.encode().0,
            self.length()
        )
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
mod tests;
