//! One image as an edge knows it: what its record says of the data, and the names of its chunks so far.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use glimpse_cache::{CHUNK_SIZE, ChunkName, ChunkRef, Manifest, ManifestName, chunk_len};
use glimpse_registry::image::ImageId;
use http::HeaderValue;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{proof::Proving, sweep::Sweep};
use crate::{
    data::{boot_set::BootSet, hashes::Algorithm},
    edge::{Failure, keeper, upstream::Priority},
};

/// Tells the data of an image from all that had, or will have, its id. All edges make the same of one record.
pub(in crate::edge) type Tag = [u8; 32];

/// In a saved manifest: a chunk that has not come yet.
const UNKNOWN: ChunkRef = ChunkRef::Data(ChunkName([0; 32]));

/// What a record says of the data.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(in crate::edge) struct Facts {
    pub(super) size: Option<u64>,
    pub(in crate::edge) checksum: Option<String>,
    os_hash_algo: Option<String>,
    os_hash_value: Option<String>,
    created_at: Option<String>,
    /// The upstream's tag, where the record has no hash.
    #[serde(default)]
    pub(super) etag: Option<String>,
}

impl Facts {
    /// The best hash that it has.
    pub(super) fn hash(&self) -> Option<(Algorithm, &str)> {
        let algorithm = self.os_hash_algo.as_deref().and_then(Algorithm::parse);
        let md5 = Some(Algorithm::Md5).zip(self.checksum.as_deref());
        algorithm.zip(self.os_hash_value.as_deref()).or(md5)
    }

    pub(super) fn tag(&self, id: ImageId) -> Tag {
        let said = serde_json::to_vec(&(id, self)).unwrap_or_default();
        blake3::derive_key("glimpse 2026 edge image v1", &said)
    }
}

/// How the upstream gives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::edge) enum Way {
    /// By the index of a chunk.
    Chunks,
    /// By ranges.
    Ranges,
    /// Only from its first byte to its last.
    Whole,
}

/// What vouches for the names of its chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::edge) enum Proof {
    /// The upstream's manifest.
    Chunks,
    /// `os_hash_value`
    Hash,
    /// MD5, which is weaker.
    Checksum,
}

impl Proof {
    /// The field `Glimpse-Verified`.
    pub(in crate::edge) fn field(proof: Option<Self>) -> HeaderValue {
        HeaderValue::from_static(match proof {
            Some(Self::Chunks) => "chunks",
            Some(Self::Hash) => "hash",
            Some(Self::Checksum) => "checksum",
            None => "no",
        })
    }
}

enum Names {
    Learning(HashMap<u32, ChunkRef>),
    Proved {
        manifest: Manifest,
        proof: Proof,
        etag: HeaderValue,
        /// The manifest as it is sent.
        body: bytes::Bytes,
    },
    /// They were not those of its hash.
    Wrong,
}

/// See the module.
pub(crate) struct Image {
    pub(crate) id: ImageId,
    pub(in crate::edge) tag: Tag,
    pub(in crate::edge) facts: Facts,
    way: Mutex<Way>,
    names: RwLock<Names>,
    /// How often its data was wrong, and until when none is fetched.
    pub(super) strikes: u32,
    pub(super) banned: Option<Instant>,
    pub(super) proving: Proving,
    pub(super) sweep: Sweep,
    /// Chunks that another edge of the site has been asked for, and as what.
    pub(super) at_site: Mutex<HashMap<u32, Priority>>,
    pub(in crate::edge) boot_set: Mutex<BootSet>,
    /// Seconds of the clock when it was last asked for; only orders images.
    used: AtomicU64,
    unsaved: AtomicBool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Saved {
    id: ImageId,
    facts: Facts,
    way: Way,
    proof: Option<Proof>,
    name: [u8; 32],
    manifest: String,
    boot_set: BootSet,
    used: u64,
}

impl Image {
    pub(super) fn new(id: ImageId, facts: Facts, way: Way) -> Self {
        Self {
            id,
            tag: facts.tag(id),
            facts,
            way: Mutex::new(way),
            names: RwLock::new(Names::Learning(HashMap::new())),
            strikes: 0,
            banned: None,
            proving: Proving::default(),
            sweep: Sweep::default(),
            at_site: Mutex::default(),
            boot_set: Mutex::default(),
            used: AtomicU64::new(keeper::now().0 / 1_000_000),
            unsaved: AtomicBool::new(true),
        }
    }

    /// Bytes.
    pub(crate) fn size(&self) -> u64 {
        self.facts.size.unwrap_or(0)
    }

    /// Chunks.
    pub(crate) fn count(&self) -> u32 {
        u32::try_from(self.size().div_ceil(CHUNK_SIZE.into())).unwrap_or(u32::MAX)
    }

    /// Bytes of a chunk.
    pub(in crate::edge) fn len(&self, index: u32) -> u32 {
        chunk_len(self.size(), index)
    }

    /// What lies at `index`, which is below the count, if that is known.
    pub(crate) fn chunk(&self, index: u32) -> Option<ChunkRef> {
        match &*self.names.read() {
            Names::Proved { manifest, .. } => Some(manifest.chunk(index)),
            Names::Learning(names) => names.get(&index).copied(),
            Names::Wrong => None,
        }
    }

    /// The same of one that is not zeros.
    pub(in crate::edge) fn name(&self, index: u32) -> Option<ChunkName> {
        match self.chunk(index)? {
            ChunkRef::Data(name) => Some(name),
            ChunkRef::Zero => None,
        }
    }

    pub(in crate::edge) fn way(&self) -> Way {
        *self.way.lock()
    }

    pub(in crate::edge) fn set_way(&self, way: Way) {
        *self.way.lock() = way;
        self.changed();
    }

    /// What vouches for it, and its entity tag then: the name of its manifest.
    pub(in crate::edge) fn proof(&self) -> Option<(Proof, HeaderValue)> {
        match &*self.names.read() {
            Names::Proved { proof, etag, .. } => Some((*proof, etag.clone())),
            Names::Learning(_) | Names::Wrong => None,
        }
    }

    /// The body of its manifest, once that is proved.
    pub(in crate::edge) fn manifest(&self) -> Option<bytes::Bytes> {
        match &*self.names.read() {
            Names::Proved { body, .. } => Some(body.clone()),
            Names::Learning(_) | Names::Wrong => None,
        }
    }

    /// Fails where its data was found wrong, now or lately.
    pub(in crate::edge) fn check(&self) -> Result<(), Failure> {
        let left = self
            .banned
            .map(|until| until - Instant::now())
            .filter(|left| !left.is_zero());
        match (&*self.names.read(), left) {
            (Names::Proved { .. }, _) | (Names::Learning(_), None) => Ok(()),
            (Names::Wrong, _) | (Names::Learning(_), Some(_)) => {
                Err(Failure::Mismatch(left.unwrap_or_default()))
            }
        }
    }

    /// Notes what came for `index`; the first word on it stands. Says whether that was the last one missing.
    pub(super) fn learn(&self, index: u32, chunk: ChunkRef) -> bool {
        let Names::Learning(names) = &mut *self.names.write() else {
            return false;
        };
        let before = names.len();
        names.entry(index).or_insert(chunk);
        self.changed();
        before < names.len() && names.len() == self.count() as usize
    }

    /// All that is known, as a manifest.
    pub(super) fn known(&self) -> Manifest {
        let mut manifest = Manifest::default();
        for index in 0..self.count() {
            manifest.append(self.chunk(index).unwrap_or(UNKNOWN), self.len(index));
        }
        manifest
    }

    /// These are its chunks. Says whether what was learned before, and may have been served, agrees.
    pub(super) fn prove(&self, manifest: Manifest, proof: Proof) -> bool {
        let mut names = self.names.write();
        match &*names {
            Names::Learning(known)
                if known
                    .iter()
                    .all(|(index, chunk)| manifest.chunk(*index) == *chunk) => {}
            Names::Learning(_) | Names::Wrong => return false,
            Names::Proved { .. } => return true,
        }
        let (name, body) = manifest.encode();
        let (etag, body) = (crate::data::manifests::etag(name), body.into());
        *names = Names::Proved {
            manifest,
            proof,
            etag,
            body,
        };
        self.changed();
        true
    }

    /// Ends it for all who read it, unless it is proved or has ended; the chunks that it had.
    pub(super) fn condemn(&self) -> Option<Vec<ChunkRef>> {
        let mut names = self.names.write();
        let Names::Learning(known) = &*names else {
            return None;
        };
        let had = known.values().copied().collect();
        *names = Names::Wrong;
        Some(had)
    }

    pub(in crate::edge) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    pub(in crate::edge) fn note_use(&self) {
        self.used
            .store(keeper::now().0 / 1_000_000, Ordering::Relaxed);
    }

    /// It is to be saved.
    pub(in crate::edge) fn changed(&self) {
        self.unsaved.store(true, Ordering::Relaxed);
    }

    pub(super) fn to_save(&self) -> Option<Saved> {
        if !self.unsaved.swap(false, Ordering::Relaxed) {
            return None;
        }
        // In this order: names that are proved do not change.
        let proof = self.proof().map(|(proof, _)| proof);
        let (name, body) = self.known().encode();
        Some(Saved {
            id: self.id,
            facts: self.facts.clone(),
            way: self.way(),
            proof,
            name: name.0,
            manifest: STANDARD.encode(body),
            boot_set: self.boot_set.lock().clone(),
            used: self.used(),
        })
    }

    pub(super) fn restore(saved: Saved) -> Option<Self> {
        let body = STANDARD.decode(saved.manifest).ok()?;
        let manifest = Manifest::decode(ManifestName(saved.name), &body).ok()?;
        let mut image = Self::new(saved.id, saved.facts, saved.way);
        if let Some(proof) = saved.proof {
            image.prove(manifest, proof);
        } else {
            for index in (0..image.count()).filter(|index| manifest.chunk(*index) != UNKNOWN) {
                image.learn(index, manifest.chunk(index));
            }
        }
        (image.boot_set, image.used, image.unsaved) =
            (saved.boot_set.into(), saved.used.into(), false.into());
        Some(image)
    }
}
