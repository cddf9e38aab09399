//! Verifies one stored copy of an image, a limited number of bytes at a time. Reads bypass the cache, which would
//! otherwise hide the store's real content.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream::Fuse};
use glimpse_cache::{CHUNK_SIZE, Manifest};
use glimpse_data::manifests::{recorded_length, strongest_hash};
use glimpse_model::image::{Image, Location};
use glimpse_protocol::hashes::Hashers;
use glimpse_store::{Pieces, Stat, Store, StoreError};
use serde::{Deserialize, Serialize};

use crate::{copies::storage_context::StorageContext, framework::cpu_throttle};

/// Maximum number of chunks being hashed while the next one is read.
const MAX_CONCURRENT_HASHES: usize = 2;

/// What is wrong with a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Defect {
    /// The store has no such object, or the location is not valid for the store.
    Missing,
    /// The object is shorter than the image, or longer and the registry is not in a database.
    WrongSize,
    /// The object has the right size but the wrong content.
    Corrupt,
    /// The store responds, but fails or refuses to return this object.
    Unreadable,
}

impl Defect {
    /// Returns the defect's name, as used in image records and worker reports, and shown to image owners.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::WrongSize => "wrong_size",
            Self::Corrupt => "corrupt",
            Self::Unreadable => "unreadable",
        }
    }
}

/// The result of verifying a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum VerifyOutcome {
    /// Everything that was checked about the copy matches the image's record.
    Healthy,
    /// The copy is defective. The string describes the defect for the log.
    Defect(Defect, String),
}

impl VerifyOutcome {
    /// Converts the outcome into the form that [`glimpse_data::copies::proof::verify_intact_copy_remains`] needs.
    pub(crate) fn into_result(self) -> Result<(), StoreError> {
        match self {
            Self::Healthy => Ok(()),
            Self::Defect(Defect::Unreadable, cause) => Err(StoreError::unavailable(cause)),
            Self::Defect(_, cause) => Err(StoreError::Damaged(cause)),
        }
    }
}

/// A verification of one copy in progress.
pub(crate) struct CopyVerifier {
    pub(crate) image: Arc<Image>,
    pub(crate) copy: Location,
    /// The number of bytes read so far.
    pub(crate) offset: u64,
    /// What the store said about the object when the check began, unless that call failed.
    pub(crate) first_stat: Option<Stat>,
    store: Arc<dyn Store>,
    /// The object's metadata from the store and the digest of the data so far. `None` until the first read.
    reading: Option<(Stat, RunningDigest)>,
}

/// The running digest of the data read so far.
enum RunningDigest {
    /// A manifest (a list of chunk digests) built from the data. Comparing its digest with the image's record verifies
    /// every byte at a tenth of the cost of the Image API's hashes.
    Chunks(Manifest),
    /// The best available Image API hash and its expected value, for an image without a manifest.
    Hash(Hashers, String),
}

impl CopyVerifier {
    /// Prepares to verify the object that `store` has at the copy's URL.
    pub(crate) fn new(image: Arc<Image>, copy: Location, store: Arc<dyn Store>) -> Self {
        Self {
            image,
            copy,
            offset: 0,
            first_stat: None,
            store,
            reading: None,
        }
    }

    /// Asks the store about the object, and keeps the answer in `first_stat`.
    pub(crate) async fn stat(&mut self) -> Result<Stat, StoreError> {
        let stat = self.store.stat(&self.copy.url).await?;
        self.first_stat = Some(stat.clone());
        Ok(stat)
    }

    /// Checks only that the object exists and has the right size.
    pub(crate) async fn check_size(&mut self, storage: &StorageContext) -> VerifyOutcome {
        match self.stat().await {
            Ok(stat) => self
                .find_size_mismatch(storage, &stat)
                .unwrap_or(VerifyOutcome::Healthy),
            Err(error) => store_error_to_defect(&error),
        }
    }

    /// Reads and hashes about `slice` more bytes. Returns the result, or `None` if there is more to read.
    pub(crate) async fn verify_next_slice(
        &mut self,
        storage: &StorageContext,
        slice: u64,
    ) -> Option<VerifyOutcome> {
        let _permit = storage.acquire_read_permit(&self.copy).await;
        let slice = cpu_throttle::throttled_read_size(slice).next_multiple_of(CHUNK_SIZE.into());
        let read = self.hash_next_slice(storage, slice);
        read.await
            .unwrap_or_else(|error| Some(store_error_to_defect(&error)))
    }

    /// Returns true if the copy was not found, but is not known to belong in this node's store. Another site on the same
    /// database, or Glance, may then have it.
    pub(crate) async fn may_be_at_another_site(
        &self,
        storage: &StorageContext,
        outcome: &VerifyOutcome,
    ) -> bool {
        if !storage.machine.shares_database()
            || self.copy.holder().is_some()
            || !matches!(outcome, VerifyOutcome::Defect(Defect::Missing, _))
        {
            return false;
        }
        let Some(named) = storage.stores.for_location(self.image.id, &self.copy) else {
            return true;
        };
        storage.may_be_file_of_another_site(&named, &self.copy)
            || matches!(
                named.own().stat(&self.copy.url).await,
                Err(StoreError::BadLocation)
            )
    }

    /// Returns true if the check failed only because a peer did not answer, which says nothing about the copy. That is
    /// the case if a file store is unreadable, a peer is unreachable, and this node's own directory lacks the object.
    pub(crate) async fn failed_due_to_unreachable_peer(
        &self,
        storage: &StorageContext,
        outcome: &VerifyOutcome,
    ) -> bool {
        let Some(named) = storage.stores.get(&self.copy.store) else {
            return false;
        };
        let clustered = named.elsewhere.as_ref();
        clustered.is_some_and(|all| all.has_unreachable_peer())
            && matches!(outcome, VerifyOutcome::Defect(Defect::Unreadable, _))
            && self.copy.holder() != storage.node.as_deref()
            && matches!(
                named.own().stat(&self.copy.url).await,
                Err(StoreError::NotFound | StoreError::BadLocation)
            )
    }

    /// An object that Glance has stored may be longer than its image, and is served all the same. The record does not
    /// say who stored an object, so that is no defect for any image in a database.
    fn find_size_mismatch(&self, storage: &StorageContext, stat: &Stat) -> Option<VerifyOutcome> {
        let size = recorded_length(&self.image).filter(|size| *size != stat.size)?;
        if size > 0 && stat.size > size && storage.machine.shares_database() {
            return None;
        }
        let cause = format!("{} bytes instead of {size}", stat.size);
        Some(VerifyOutcome::Defect(Defect::WrongSize, cause))
    }

    async fn hash_next_slice(
        &mut self,
        storage: &StorageContext,
        slice: u64,
    ) -> Result<Option<VerifyOutcome>, StoreError> {
        let (stat, mut digest) = match self.reading.take() {
            Some(reading) => reading,
            None => {
                let stat = self.stat().await?;
                if let Some(outcome) = self.find_size_mismatch(storage, &stat) {
                    return Ok(Some(outcome));
                }
                let Some(digest) = RunningDigest::for_image(&self.image)? else {
                    return Ok(Some(VerifyOutcome::Healthy));
                };
                (stat, digest)
            }
        };
        let url = &self.copy.url;
        let length = recorded_length(&self.image).unwrap_or(stat.size);
        let end = length.min(self.offset.saturating_add(slice));
        let pieces = match &stat.parts {
            Some(data) => self.store.get_part(url, self.offset..end, data).await?,
            None => self.store.get(url, self.offset..end).await?,
        };
        self.offset += digest.update(storage, pieces).await?;
        if self.offset != end {
            // The object's size was correct, so a read of the wrong length is a failure of the store, not a defect.
            let cause = "the store returned a different length than requested";
            return Err(StoreError::unavailable(cause));
        }
        if end < length {
            self.reading = Some((stat, digest));
            return Ok(None);
        }
        let wrong = digest.find_mismatch(storage, &self.image).await?;
        let corrupt = |cause| VerifyOutcome::Defect(Defect::Corrupt, cause);
        Ok(Some(wrong.map_or(VerifyOutcome::Healthy, corrupt)))
    }
}

fn store_error_to_defect(error: &StoreError) -> VerifyOutcome {
    let defect = match error {
        StoreError::NotFound | StoreError::BadLocation => Defect::Missing,
        StoreError::Damaged(_) => Defect::Corrupt,
        StoreError::Unavailable(_)
        | StoreError::Denied(_)
        | StoreError::Unsupported(_)
        | StoreError::Exists
        | StoreError::InUse
        | StoreError::Full
        | StoreError::KeptFree
        | StoreError::StagingFull => Defect::Unreadable,
    };
    VerifyOutcome::Defect(defect, error.to_string())
}

impl RunningDigest {
    /// Chooses how to verify the image's data. Returns `None` if the record has neither a manifest nor a hash.
    fn for_image(image: &Image) -> Result<Option<Self>, StoreError> {
        if image.manifest.is_some() {
            return Ok(Some(Self::Chunks(Manifest::default())));
        }
        let Some((algorithm, hash)) = strongest_hash(image) else {
            return Ok(None);
        };
        let hashers = Hashers::start(Some(algorithm), None).map_err(StoreError::unavailable)?;
        Ok(Some(Self::Hash(hashers, hash.to_owned())))
    }

    /// Hashes the next part of the data, which must start at a chunk boundary. Returns its length in bytes.
    async fn update(
        &mut self,
        storage: &StorageContext,
        pieces: Pieces,
    ) -> Result<u64, StoreError> {
        let mut chunks = ChunkReader::new(pieces);
        let mut digests = VecDeque::new();
        let mut total = 0;
        loop {
            let (chunk, length) = chunks.next_chunk().await?;
            total += u64::from(length);
            match self {
                Self::Hash(hashers, _) => {
                    for piece in &chunk {
                        let hashed = hashers.update(piece).await;
                        hashed.map_err(StoreError::unavailable)?;
                    }
                }
                Self::Chunks(manifest) => {
                    if length > 0 {
                        digests.push_back((storage.machine.chunk_digest(chunk), length));
                    }
                    while (length == 0 || digests.len() > MAX_CONCURRENT_HASHES)
                        && let Some((name, length)) = digests.pop_front()
                    {
                        let counted = manifest.append(name.await?, length);
                        counted.ok_or(StoreError::Unsupported("too many chunks"))?;
                    }
                }
            }
            if length == 0 {
                return Ok(total);
            }
        }
    }

    /// Compares the final digest with the record. Returns a description of the mismatch, if any.
    async fn find_mismatch(
        self,
        storage: &StorageContext,
        image: &Image,
    ) -> Result<Option<String>, StoreError> {
        let what = match self {
            Self::Chunks(found) => {
                if image.manifest.map(|reference| reference.name) == Some(found.encode().0.0) {
                    return Ok(None);
                }
                let expected = storage.machine.local_manifest(image).await;
                let chunks =
                    expected.and_then(|expected| describe_corrupt_chunks(&found, &expected));
                chunks.unwrap_or_else(|| "manifest".to_owned())
            }
            Self::Hash(hashers, hash) => {
                let digests = hashers.finish().await.map_err(StoreError::unavailable)?;
                if hash.eq_ignore_ascii_case(&digests.hash) {
                    return Ok(None);
                }
                "hash".to_owned()
            }
        };
        let mismatch = format!("the data does not match the image's {what}");
        Ok(Some(mismatch))
    }
}

fn describe_corrupt_chunks(found: &Manifest, expected: &Manifest) -> Option<String> {
    let count = found.chunk_count().min(expected.chunk_count());
    let mut wrong = (0..count).filter(|index| found.chunk(*index) != expected.chunk(*index));
    let offset = u64::from(wrong.next()?) * u64::from(CHUNK_SIZE);
    let wrong = wrong.count() + 1;
    Some(format!(
        "manifest in {wrong} of {count} chunks, the first at byte {offset}"
    ))
}

/// Regroups a stream of arbitrarily sized pieces into chunks.
pub(crate) struct ChunkReader {
    pieces: Fuse<Pieces>,
    rest: Bytes,
}

impl ChunkReader {
    pub(crate) fn new(pieces: Pieces) -> Self {
        let pieces = pieces.fuse();
        let rest = Bytes::new();
        Self { pieces, rest }
    }

    /// Returns the next chunk and its length. The length is 0 at the end of the data.
    pub(crate) async fn next_chunk(&mut self) -> Result<(Vec<Bytes>, u32), StoreError> {
        let mut chunk = Vec::new();
        let mut length = 0;
        while length < CHUNK_SIZE {
            if !self.rest.is_empty() {
                let remaining = (CHUNK_SIZE - length) as usize;
                let piece = self.rest.split_to(remaining.min(self.rest.len()));
                length += piece.len() as u32;
                chunk.push(piece);
            } else if let Some(piece) = self.pieces.try_next().await? {
                self.rest = piece;
            } else {
                break;
            }
        }
        Ok((chunk, length))
    }
}
