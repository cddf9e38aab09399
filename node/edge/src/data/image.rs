//! An edge's state for one image: what the image record says about the data, and the chunk digests that are known so
//! far.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use base64::{Engine as _, display::Base64Display, engine::general_purpose::STANDARD};
use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, ChunkName, ChunkRef, Manifest, chunk_len};
use glimpse_protocol::{
    boot_set::BootSet, chunk_runs::ChunkRuns, delta_base::Lineage, hashes::Algorithm,
};
use http::HeaderValue;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    delta::DeltaState, description::Description, sweep::Sweep, verification::VerificationTask,
};
use crate::{caller::Caller, clock, error::EdgeError, upstream::Priority};

/// A hash of an image's id and `DataAttributes`. It tells the image's data from that of an earlier or later image with
/// the same id, and is the same on all edges.
pub(crate) type DataTag = [u8; 32];

/// What the saved manifest of an unverified image has for each chunk.
const UNKNOWN: ChunkRef = ChunkRef::Data(ChunkName([0; 32]));

/// The fields of an image record that describe its data.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DataAttributes {
    pub(super) size: Option<u64>,
    pub(crate) checksum: Option<String>,
    os_hash_algo: Option<String>,
    os_hash_value: Option<String>,
    created_at: Option<String>,
    /// The upstream's `ETag`. It is set only if the record has no hash.
    #[serde(default)]
    pub(super) etag: Option<String>,
}

impl DataAttributes {
    /// Returns the tag of an image from its record alone. Without a hash, the tag depends on a download's `ETag`.
    pub fn identity_hash_if_checksummed(mut self, id: ImageId) -> Option<DataTag> {
        self.etag = None;
        self.strongest_checksum()
            .is_some()
            .then(|| self.identity_hash(id))
    }

    /// Returns the record's best hash: `os_hash_value` if usable, otherwise the MD5 checksum.
    pub fn strongest_checksum(&self) -> Option<(Algorithm, &str)> {
        let algorithm = self.os_hash_algo.as_deref().and_then(Algorithm::parse);
        let md5 = Some(Algorithm::Md5).zip(self.checksum.as_deref());
        algorithm.zip(self.os_hash_value.as_deref()).or(md5)
    }

    pub(super) fn identity_hash(&self, id: ImageId) -> DataTag {
        let json = serde_json::to_vec(&(id, self)).unwrap_or_default();
        blake3::derive_key("glimpse 2026 edge image v1", &json)
    }
}

/// How an image's data can be fetched from the upstream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FetchMethod {
    /// By chunk index.
    Chunks,
    /// With range requests.
    Ranges,
    /// Only as a full download, from the first byte to the last.
    Whole,
}

/// What an image's chunk digests were verified against.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VerifiedBy {
    /// The upstream's manifest.
    Chunks,
    /// The record's `os_hash_value`.
    Hash,
    /// The record's MD5 checksum, which is weaker.
    Checksum,
}

impl VerifiedBy {
    /// Returns the value of the `Glimpse-Verified` header.
    pub(crate) fn header_value(proof: Option<Self>) -> HeaderValue {
        HeaderValue::from_static(match proof {
            Some(Self::Chunks) => "chunks",
            Some(Self::Hash) => "hash",
            Some(Self::Checksum) => "checksum",
            None => "no",
        })
    }
}

enum ChunkDigests {
    Partial(HashMap<u32, ChunkRef>),
    Verified {
        manifest: Manifest,
        proof: VerifiedBy,
        etag: HeaderValue,
    },
    /// The fetched chunks did not match the image's hash.
    Corrupt,
}

/// An image that the edge knows, with its chunk digests, verification state and boot set.
pub struct Image {
    /// The upstream's ID of the image.
    pub id: ImageId,
    /// Tells this data from other data that had the same ID.
    pub tag: DataTag,
    /// What the upstream's record says about the data.
    pub attributes: DataAttributes,
    fetch_method: Mutex<FetchMethod>,
    digests: RwLock<ChunkDigests>,
    /// How many times the image's data failed verification.
    pub(super) mismatches: u32,
    /// The time until which no data is fetched after a failed verification.
    pub(super) backoff_until: Option<Instant>,
    pub(super) verification: VerificationTask,
    pub(super) sweep: Sweep,
    /// The chunks that have been requested from another edge, with the priority of each request.
    pub(super) requested_from_peers: Mutex<HashMap<u32, Priority>>,
    /// The prefetched chunks that are queued behind others in a batch, each with a token that a boot may cancel.
    pub(super) queued_in_batches: Mutex<HashMap<u32, CancellationToken>>,
    /// True once the upstream has answered a request for parts with a whole chunk, as another edge does.
    pub(super) is_sent_in_whole_chunks: AtomicBool,
    /// True if the upstream was still verifying the image at the last authorization, so that its ranges wait.
    pub(crate) upstream_delays_ranges: AtomicBool,
    pub(super) delta: DeltaState,
    lineage: Mutex<Lineage>,
    /// The hash of the record from which `lineage` was last updated.
    record_hash: Mutex<Option<blake3::Hash>>,
    pub(crate) boot_set: Mutex<BootSet>,
    pub(super) description: Mutex<Description>,
    /// The first project that has requested the image since the edge started.
    pub(crate) project: std::sync::OnceLock<crate::caller::Project>,
    /// When the image was last requested, in Unix seconds. It is used only to sort images by most recent use.
    last_used: AtomicU64,
    /// The latest client, if the upstream has not been told of its use yet.
    pub(super) unreported_user: Mutex<Option<Arc<Caller>>>,
    /// The number of readers that exist for the image.
    pub(super) transfers: AtomicU64,
    unsaved: AtomicBool,
}

/// What is kept of an [`Image`] across restarts.
#[derive(Clone, Serialize, Deserialize)]
pub struct SavedImage {
    id: ImageId,
    facts: DataAttributes,
    way: FetchMethod,
    proof: Option<VerifiedBy>,
    name: [u8; 32],
    #[serde(
        serialize_with = "serialize_manifest",
        deserialize_with = "deserialize_manifest"
    )]
    manifest: Manifest,
    boot_set: BootSet,
    used: u64,
    #[serde(default)]
    lineage: Lineage,
    #[serde(default)]
    description: Description,
}

fn serialize_manifest<S: Serializer>(
    manifest: &Manifest,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&Base64Display::new(manifest.as_ref(), &STANDARD))
}

fn deserialize_manifest<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Manifest, D::Error> {
    let body = STANDARD.decode(String::deserialize(deserializer)?);
    let manifest = body.ok().and_then(Manifest::parse);
    manifest.ok_or_else(|| de::Error::custom("the manifest is malformed"))
}

impl Image {
    pub(super) fn new(id: ImageId, attributes: DataAttributes, method: FetchMethod) -> Self {
        Self {
            id,
            tag: attributes.identity_hash(id),
            attributes,
            fetch_method: Mutex::new(method),
            digests: RwLock::new(ChunkDigests::Partial(HashMap::new())),
            mismatches: 0,
            backoff_until: None,
            verification: VerificationTask::default(),
            sweep: Sweep::default(),
            requested_from_peers: Mutex::default(),
            queued_in_batches: Mutex::default(),
            is_sent_in_whole_chunks: AtomicBool::new(false),
            upstream_delays_ranges: AtomicBool::new(false),
            delta: DeltaState::default(),
            lineage: Mutex::default(),
            record_hash: Mutex::default(),
            boot_set: Mutex::default(),
            description: Mutex::default(),
            project: std::sync::OnceLock::new(),
            last_used: AtomicU64::new(clock::unix_seconds()),
            unreported_user: Mutex::default(),
            transfers: AtomicU64::new(0),
            unsaved: AtomicBool::new(true),
        }
    }

    /// Returns the image's size in bytes.
    pub fn size(&self) -> u64 {
        self.attributes.size.unwrap_or(0)
    }

    /// Returns the number of chunks in the image.
    pub fn chunk_count(&self) -> u32 {
        u32::try_from(self.size().div_ceil(CHUNK_SIZE.into())).unwrap_or(u32::MAX)
    }

    /// Returns the length in bytes of the chunk at `index`.
    pub fn chunk_len(&self, index: u32) -> u32 {
        chunk_len(self.size(), index)
    }

    /// Returns the digest or all-zeros marker of the chunk at `index`, if known. `index` must be below the chunk count.
    pub(crate) fn known_chunk_entry(&self, index: u32) -> Option<ChunkRef> {
        match &*self.digests.read() {
            ChunkDigests::Verified { manifest, .. } => Some(manifest.chunk(index)),
            ChunkDigests::Partial(names) => names.get(&index).copied(),
            ChunkDigests::Corrupt => None,
        }
    }

    /// Returns the digest of the chunk at `index`, or `None` if the chunk is unknown or all zeros.
    pub fn chunk_digest(&self, index: u32) -> Option<ChunkName> {
        self.known_chunk_entry(index)?.name()
    }

    /// Returns true if the chunk at `index` is known to be all zeros.
    pub fn is_zero_chunk(&self, index: u32) -> bool {
        self.known_chunk_entry(index) == Some(ChunkRef::Zero)
    }

    /// Returns the chunks that are not known to be zeros.
    pub fn data_chunks(&self) -> ChunkRuns {
        let mut zeros = Vec::new();
        match &*self.digests.read() {
            ChunkDigests::Verified { manifest, .. } => return manifest.data_runs().collect(),
            ChunkDigests::Partial(names) => {
                let found = names.iter().filter(|(_, chunk)| **chunk == ChunkRef::Zero);
                zeros.extend(found.map(|(index, _)| *index..*index + 1));
            }
            ChunkDigests::Corrupt => {}
        }
        zeros.sort_by_key(|run| run.start);
        ChunkRuns::from_iter(zeros).holes(self.chunk_count())
    }

    /// Returns the disk space that a sparse copy needs, which is the size without the chunks known to be zeros.
    pub fn nonzero_chunk_bytes(&self) -> u64 {
        self.data_chunks().bytes(self.size())
    }

    /// Returns how chunks are fetched from the upstream.
    pub fn fetch_method(&self) -> FetchMethod {
        *self.fetch_method.lock()
    }

    /// Changes how chunks are fetched from the upstream.
    pub fn set_fetch_method(&self, method: FetchMethod) {
        if std::mem::replace(&mut *self.fetch_method.lock(), method) != method {
            self.mark_dirty();
        }
    }

    /// Returns what the image was verified against and its `ETag`, which is the manifest's digest. Returns `None` if it
    /// is not verified.
    pub fn verification_and_etag(&self) -> Option<(VerifiedBy, HeaderValue)> {
        match &*self.digests.read() {
            ChunkDigests::Verified { proof, etag, .. } => Some((*proof, etag.clone())),
            ChunkDigests::Partial(_) | ChunkDigests::Corrupt => None,
        }
    }

    /// Returns true if the image has the upstream's manifest, against which any part of it can be verified.
    pub fn has_verified_chunks(&self) -> bool {
        matches!(self.verification_and_etag(), Some((VerifiedBy::Chunks, _)))
    }

    /// Returns true if the image has a manifest from the upstream, or has matched the hash in its record.
    pub(crate) fn is_verified(&self) -> bool {
        matches!(*self.digests.read(), ChunkDigests::Verified { .. })
    }

    /// Returns the encoded manifest once the image is verified.
    pub fn manifest(&self) -> Option<Bytes> {
        match &*self.digests.read() {
            ChunkDigests::Verified { manifest, .. } => Some(manifest.encode().1),
            ChunkDigests::Partial(_) | ChunkDigests::Corrupt => None,
        }
    }

    /// Fails if the image's data has failed verification, or is still in backoff after such a failure.
    pub(crate) fn check_not_corrupt(&self) -> Result<(), EdgeError> {
        let left = self.backoff_until.map(|until| until - Instant::now());
        let left = left.filter(|left| !left.is_zero());
        match (&*self.digests.read(), left) {
            (ChunkDigests::Verified { .. }, _) | (ChunkDigests::Partial(_), None) => Ok(()),
            (ChunkDigests::Corrupt, _) | (ChunkDigests::Partial(_), Some(_)) => {
                Err(EdgeError::Mismatch(left.unwrap_or_default()))
            }
        }
    }

    /// Records the digest of the chunk at `index`, unless it is already known. Returns true if this call supplied the
    /// image's last missing digest.
    pub(super) fn record_chunk_digest(&self, index: u32, chunk: ChunkRef) -> bool {
        let ChunkDigests::Partial(names) = &mut *self.digests.write() else {
            return false;
        };
        let before = names.len();
        names.entry(index).or_insert(chunk);
        before < names.len() && names.len() == self.chunk_count() as usize
    }

    /// Marks the image as verified with `manifest`. Returns false, and changes nothing, if the image has failed
    /// verification or the manifest contradicts a chunk that was fetched earlier and may already have been served.
    pub(super) fn mark_verified(&self, manifest: Manifest, proof: VerifiedBy) -> bool {
        let mut names = self.digests.write();
        let agrees = |(index, chunk): (&u32, &ChunkRef)| manifest.chunk(*index) == *chunk;
        match &*names {
            ChunkDigests::Partial(known) if known.iter().all(agrees) => {}
            ChunkDigests::Partial(_) | ChunkDigests::Corrupt => return false,
            ChunkDigests::Verified { .. } => return true,
        }
        let etag = glimpse_protocol::etag::etag(manifest.encode().0);
        *names = ChunkDigests::Verified {
            manifest,
            proof,
            etag,
        };
        self.mark_dirty();
        true
    }

    /// Marks the image as corrupt, which fails all its readers, and returns the chunks fetched so far. Returns `None`
    /// if it is already verified or already marked.
    pub(super) fn mark_corrupt(&self) -> Option<Vec<ChunkRef>> {
        let mut names = self.digests.write();
        let ChunkDigests::Partial(known) = &*names else {
            return None;
        };
        let fetched = known.values().copied().collect();
        *names = ChunkDigests::Corrupt;
        Some(fetched)
    }

    /// Returns the fields of the image record by which the edge finds a base image for block deltas.
    pub(super) fn lineage(&self) -> Lineage {
        self.lineage.lock().clone()
    }

    /// Updates the lineage from the image's JSON record, unless the record is the same as last time.
    pub(super) fn update_lineage(&self, record: &[u8]) {
        let hash = blake3::hash(record);
        let mut last_hash = self.record_hash.lock();
        if last_hash.replace(hash) == Some(hash) {
            return;
        }
        let record: Value = serde_json::from_slice(record).unwrap_or_default();
        let mut lineage = self.lineage.lock();
        let before = lineage.clone();
        lineage.update(&record);
        if *lineage != before {
            self.mark_dirty();
        }
    }

    pub(crate) fn last_used(&self) -> u64 {
        self.last_used.load(Ordering::Relaxed)
    }

    /// Records that the image was used just now.
    pub fn touch(&self) {
        self.last_used
            .store(clock::unix_seconds(), Ordering::Relaxed);
    }

    /// Marks the image as needing to be saved.
    pub(crate) fn mark_dirty(&self) {
        self.unsaved.store(true, Ordering::Relaxed);
    }

    pub(super) fn take_unsaved_state(&self) -> Option<SavedImage> {
        let is_unsaved = self.unsaved.swap(false, Ordering::Relaxed);
        is_unsaved.then(|| self.to_saved_state())
    }

    /// Returns what is kept across restarts. Unverified digests are not, because the upstream's data may be repaired.
    pub fn to_saved_state(&self) -> SavedImage {
        let verified = match &*self.digests.read() {
            ChunkDigests::Verified {
                manifest, proof, ..
            } => Some((manifest.clone(), Some(*proof))),
            ChunkDigests::Partial(_) | ChunkDigests::Corrupt => None,
        };
        let (manifest, proof) = verified.unwrap_or_else(|| (self.placeholder_manifest(), None));
        SavedImage {
            id: self.id,
            facts: self.attributes.clone(),
            way: self.fetch_method(),
            proof,
            name: manifest.encode().0.0,
            manifest,
            boot_set: self.boot_set.lock().clone(),
            used: self.last_used(),
            lineage: self.lineage(),
            description: self.description(),
        }
    }

    fn placeholder_manifest(&self) -> Manifest {
        let mut manifest = Manifest::default();
        for index in 0..self.chunk_count() {
            manifest.append(UNKNOWN, self.chunk_len(index));
        }
        manifest
    }

    /// Restores a saved image, or returns `None` if its manifest is damaged.
    pub fn from_saved_state(saved: SavedImage) -> Option<Self> {
        if saved.manifest.encode().0.0 != saved.name {
            return None;
        }
        let mut image = Self::new(saved.id, saved.facts, saved.way);
        if let Some(proof) = saved.proof {
            image.mark_verified(saved.manifest, proof);
        }
        (image.boot_set, image.last_used, image.unsaved) =
            (saved.boot_set.into(), saved.used.into(), false.into());
        image.lineage = saved.lineage.into();
        image.description = saved.description.into();
        Some(image)
    }
}
