//! Tracks which chunks the target site has, and in which of its images, so that only missing chunks are sent.
//!
//! The information comes from the manifests that the target lets this user read. Each takes a request, so for each
//! image that is sent, only those of the most promising images are read, and only such images are listed.

use std::collections::{HashMap, HashSet};

use futures_util::future::join_all;
use glimpse_base::ImageId;
use glimpse_cache::{ChunkName, ChunkRef, Manifest};
use glimpse_protocol::{
    delta::{ChunkAddress, DeltaEntry},
    delta_base::{Lineage, Search},
};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{Client, Record, transfer::TransferError};

/// Maximum number of concurrent manifest requests.
const MAX_CONCURRENT_MANIFESTS: usize = 8;

/// The number of further manifests that may be read for an image of any size.
const BASE_MANIFESTS: usize = 16;

/// One more manifest may be read for this many chunks of an image, because more data is worth a longer search.
const CHUNKS_PER_MANIFEST: usize = 8;

/// The number of records that one search asks for, among the hidden images and again among the others.
const RECORDS_PER_SEARCH: usize = 100;

/// The number of unread images at which the older searches are forgotten, so that a long run cannot exhaust memory.
const MAX_UNREAD_IMAGES: usize = 16_384;

/// If other transfers are already sending more than `1 / WAIT_DIVISOR` of the chunks that the target lacks for an
/// image, that image's transfer waits for them, to avoid sending the chunks twice.
const WAIT_DIVISOR: usize = 8;

pub(super) struct ChunkCatalog {
    /// Maximum number of chunks to remember. Chunks of the newest images take priority.
    max_chunks: usize,
    /// Held while the catalog is refreshed from the target.
    refresh_lock: tokio::sync::Mutex<()>,
    state: Mutex<CatalogState>,
    arrived: Notify,
}

#[derive(Default)]
struct CatalogState {
    is_fresh: bool,
    images: HashMap<ImageId, Lineage>,
    /// The searches since the last refresh, and the images that they have found.
    searches: HashSet<Search>,
    listed: HashSet<ImageId>,
    /// Whether the target has so few images that the last refresh has listed them all.
    has_listed_all: bool,
    /// The listed images whose manifests have not been requested. The target's newest images come first.
    unread: Vec<UnreadImage>,
    holders: HashMap<ChunkName, ChunkAddress>,
    /// The chunks that each running transfer is sending.
    in_flight: HashMap<ImageId, HashSet<ChunkName>>,
}

struct UnreadImage {
    id: ImageId,
    size: u64,
    lineage: Lineage,
    checksum: Option<String>,
}

/// Says for each chunk of one image whether to send it or to refer to a copy at the target. Until this value is
/// dropped, other transfers treat the chunks to be sent as in flight.
pub(super) struct Delta<'c> {
    catalog: &'c ChunkCatalog,
    image: ImageId,
    pub(super) entries: Vec<DeltaEntry>,
}

impl ChunkCatalog {
    pub(super) fn new(limit: usize) -> Self {
        Self {
            max_chunks: limit,
            refresh_lock: tokio::sync::Mutex::new(()),
            state: Mutex::default(),
            arrived: Notify::new(),
        }
    }

    /// Marks the catalog as stale, so that it is refreshed from the target before the next delta is built.
    pub(super) fn mark_stale(&self) {
        self.state.lock().is_fresh = false;
    }

    /// Records that the target has `image` with the chunks in `manifest`.
    pub(super) fn add_image(&self, record: &Record, manifest: &Manifest) {
        let lineage = Lineage::from_record(&record.image);
        self.add_chunks(record.id, lineage, manifest);
    }

    fn add_chunks(&self, image: ImageId, lineage: Lineage, manifest: &Manifest) {
        let mut state = self.state.lock();
        state.images.insert(image, lineage);
        for index in 0..manifest.chunk_count() {
            if state.holders.len() >= self.max_chunks {
                break;
            }
            if let ChunkRef::Data(name) = manifest.chunk(index) {
                let address = ChunkAddress { image, index };
                state.holders.entry(name).or_insert(address);
            }
        }
    }

    /// Returns the target's images that may be the predecessor of `image`, best first.
    pub(super) fn rank_delta_bases(&self, image: &Record) -> Vec<ImageId> {
        let state = self.state.lock();
        let others = state.images.iter().filter(|(id, _)| **id != image.id);
        Lineage::from_record(&image.image).rank_bases(others.map(|(id, lineage)| (*id, lineage)))
    }

    /// Computes which chunks of an image must be sent. Waits first if other transfers are sending many of them.
    pub(super) async fn plan_delta(
        &self,
        target: &Client,
        record: &Record,
        manifest: &Manifest,
    ) -> Result<Delta<'_>, TransferError> {
        let guard = self.refresh_lock.lock().await;
        self.refresh(target).await?;
        self.list_related_images(target, record).await;
        self.search_for_chunks(target, record, manifest).await;
        drop(guard);

        let image = record.id;
        let entries = loop {
            let arrived = self.arrived.notified();
            let claimed = self.state.lock().claim_missing_chunks(image, manifest);
            match claimed {
                Some(entries) => break entries,
                None => arrived.await,
            }
        };
        Ok(Delta {
            catalog: self,
            image,
            entries,
        })
    }

    /// Checks the known images and lists the newest ones, if the catalog is stale.
    async fn refresh(&self, target: &Client) -> Result<(), TransferError> {
        let known = {
            let state = self.state.lock();
            if state.is_fresh && state.unread.len() < MAX_UNREAD_IMAGES {
                return Ok(());
            }
            Vec::from_iter(state.images.keys().copied())
        };
        let listed = target.list_images_by_id(&known).await?;
        let newest = target
            .list_newest_images_with_data(&Search::All, RECORDS_PER_SEARCH)
            .await?;

        let mut state = self.state.lock();
        // If the target no longer lists a known image, rebuild the whole catalog. Removing only that image's chunks
        // would be wrong: the catalog records one image per chunk, and other images may contain the chunk too.
        if known.iter().any(|id| !listed.contains_key(id)) {
            (state.images, state.holders) = Default::default();
        }
        for (id, lineage) in &mut state.images {
            if let Some(record) = listed.get(id) {
                lineage.update(&record.image);
            }
        }

        (state.unread, state.listed, state.searches) = Default::default();
        state.has_listed_all = newest.len() < RECORDS_PER_SEARCH;
        state.add_unread(&newest);
        state.is_fresh = true;
        Ok(())
    }

    /// Lists the older images that have the data of `record` or may be its predecessors.
    async fn list_related_images(&self, target: &Client, record: &Record) {
        let mut searches = Lineage::from_record(&record.image).searches_for_bases();
        let checksum = record.text("checksum");
        searches.extend(checksum.map(|checksum| Search::Field("checksum", checksum.to_owned())));
        {
            let mut state = self.state.lock();
            searches
                .retain(|search| !state.has_listed_all && state.searches.insert(search.clone()));
        }

        let requests = Vec::from_iter(
            searches
                .iter()
                .map(|search| target.list_newest_images_with_data(search, RECORDS_PER_SEARCH)),
        );
        // Ignore failures: a missing image only means that more data is sent.
        for found in join_all(requests).await.into_iter().flatten() {
            self.state.lock().add_unread(&found);
        }
    }

    /// Reads the manifests of the target's images that most likely have chunks of `record`, until none is missing.
    async fn search_for_chunks(&self, target: &Client, record: &Record, manifest: &Manifest) {
        let limit = BASE_MANIFESTS + manifest.names().count() / CHUNKS_PER_MANIFEST;
        for _ in 0..limit.div_ceil(MAX_CONCURRENT_MANIFESTS) {
            let batch = {
                let mut state = self.state.lock();
                let is_known = |name: ChunkName| state.holders.contains_key(&name);
                if state.holders.len() >= self.max_chunks || manifest.names().all(is_known) {
                    return;
                }
                state.take_likely_holders(record, MAX_CONCURRENT_MANIFESTS)
            };
            if batch.is_empty() {
                return;
            }

            let requests = Vec::from_iter(
                batch
                    .iter()
                    .map(|image| target.fetch_manifest(image.id, image.size)),
            );
            let found = join_all(requests).await;
            for (image, found) in batch.into_iter().zip(found) {
                // Ignore failures: a missing manifest only means that more data is sent.
                if let Ok(Some(found)) = found {
                    self.add_chunks(image.id, image.lineage, &found);
                }
            }
        }
    }
}

impl CatalogState {
    /// Adds those `records` that are neither known nor listed yet to the unread images, newest first.
    fn add_unread(&mut self, records: &[Record]) {
        let mut records = Vec::from_iter(records);
        records.sort_by(|a, b| b.text("created_at").cmp(&a.text("created_at")));
        for record in records {
            if !self.images.contains_key(&record.id) && self.listed.insert(record.id) {
                self.unread.push(UnreadImage {
                    id: record.id,
                    size: record.size().unwrap_or(0),
                    lineage: Lineage::from_record(&record.image),
                    checksum: record.text("checksum").map(str::to_owned),
                });
            }
        }
    }

    /// Takes up to `count` unread images: those with the data of `record`, then its predecessors, then the newest.
    fn take_likely_holders(&mut self, record: &Record, count: usize) -> Vec<UnreadImage> {
        let checksum = record.text("checksum");
        let twins = self
            .unread
            .iter()
            .filter(|candidate| checksum.is_some() && candidate.checksum.as_deref() == checksum);
        let lineages = self
            .unread
            .iter()
            .map(|candidate| (candidate.id, &candidate.lineage));
        let bases = Lineage::from_record(&record.image).rank_bases(lineages);
        let newest = self.unread.iter().map(|candidate| candidate.id);

        let mut chosen = HashSet::new();
        for id in twins
            .map(|candidate| candidate.id)
            .chain(bases)
            .chain(newest)
        {
            if chosen.len() >= count {
                break;
            }
            chosen.insert(id);
        }
        self.unread
            .extract_if(.., |candidate| chosen.contains(&candidate.id))
            .collect()
    }

    /// Decides which chunks of an image to send, and marks them as in flight. Returns `None` if the caller should first
    /// wait for other transfers that are sending many of them. A transfer never waits once it has claimed chunks.
    fn claim_missing_chunks(
        &mut self,
        image: ImageId,
        manifest: &Manifest,
    ) -> Option<Vec<DeltaEntry>> {
        let missing: HashSet<_> = manifest
            .names()
            .filter(|name| !self.holders.contains_key(name))
            .collect();
        let is_in_flight =
            |name: &&ChunkName| self.in_flight.values().any(|names| names.contains(*name));
        if missing.iter().filter(is_in_flight).count() * WAIT_DIVISOR > missing.len() {
            return None;
        }
        self.in_flight.insert(image, missing);
        let entry = |index| match manifest.chunk(index) {
            ChunkRef::Zero => DeltaEntry::Zeros,
            ChunkRef::Data(name) => match self.holders.get(&name) {
                Some(holder) => DeltaEntry::Reference(name, *holder),
                None => DeltaEntry::Inline(name),
            },
        };
        Some((0..manifest.chunk_count()).map(entry).collect())
    }
}

impl Delta<'_> {
    /// Removes from the catalog the chunks of the images that the target's error message names. The target could not
    /// read a chunk from such an image, so the image is deleted or damaged, and later deltas must refer to other
    /// images.
    pub(super) fn forget_unreadable_images(&self, refusal: &str) {
        let mut named = HashSet::new();
        for entry in &self.entries {
            if let DeltaEntry::Reference(_, holder) = entry {
                named.insert(holder.image);
            }
        }
        named.retain(|image| refusal.contains(&image.to_string()));
        if !named.is_empty() {
            let mut state = self.catalog.state.lock();
            state
                .holders
                .retain(|_, holder| !named.contains(&holder.image));
            state.is_fresh = false;
        }
    }
}

impl Drop for Delta<'_> {
    fn drop(&mut self) {
        self.catalog.state.lock().in_flight.remove(&self.image);
        self.catalog.arrived.notify_waiters();
    }
}
