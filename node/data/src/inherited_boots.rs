//! Derives the boot set of an image that has never been booted from that of a relative, such as the image that it is a
//! snapshot of. The caller chooses the relative.
//!
//! A rebuild moves its files, so the set is mapped by content (`matching`), for which the new image's disk is read once
//! (`disk`). The result is cached for the pair of images, and kept in the registry for the other nodes.

mod disk;
mod matching;

use std::{sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture};
use glimpse_base::{
    ImageId,
    concurrency::{single_flight::SingleFlight, spawn_blocking},
};
use glimpse_model::image::{Image, Visibility};
use glimpse_protocol::boot_set::Boot;
use glimpse_registry::note::Note;
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::timeout};

use self::{disk::GuestDisk, matching::Matcher};
use crate::{plane::DataPlane, records};

/// How many sets are derived at once, and how many may be derived or wait.
const MAX_RUNNING: usize = 2;
const MAX_FLIGHTS: usize = 32;

/// How many sets are cached. One takes at most about 64 KiB.
const MAX_CACHED: u64 = 256;

/// How long a failed derivation is not repeated. It may have read most of the image, and booting hosts keep asking.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Identifies an image's data, its relative's, and roughly the relative's boot set.
type Key = [u8; 32];

/// An image that has been booted.
pub struct Relative {
    /// Its record.
    pub image: Arc<Image>,
    /// What its boots read.
    pub reads: Boot,
    /// Whether `reads` will be replaced when an exact boot finishes.
    pub is_provisional: bool,
    /// The project whose boots `reads` is limited to, if those of others were left out.
    pub only_project: Option<String>,
}

/// The inherited sets that this node has cached or is deriving.
pub(crate) struct InheritedBoots {
    cached: moka::sync::Cache<Key, Arc<Boot>>,
    failed: moka::sync::Cache<Key, ()>,
    flights: SingleFlight<Option<Arc<Boot>>>,
    permits: Semaphore,
}

impl Default for InheritedBoots {
    fn default() -> Self {
        Self {
            cached: moka::sync::Cache::new(MAX_CACHED),
            failed: moka::sync::Cache::builder()
                .max_capacity(MAX_CACHED)
                .time_to_live(RETRY_DELAY)
                .build(),
            flights: SingleFlight::new(MAX_FLIGHTS),
            permits: Semaphore::new(MAX_RUNNING),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredInheritance {
    key: Key,
    reads: Boot,
}

pub(crate) fn inheritance_note(image: ImageId) -> Note<StoredInheritance> {
    Note::new(format!("inherited-boots/{image}"))
}

impl DataPlane {
    /// Returns what a boot of `image` is expected to read, judging by `relative`. If that is not known yet, starts to
    /// derive it in the background, and waits for at most `wait`. Both images must be in writable stores.
    pub async fn inherit_boot_set(
        self: &Arc<Self>,
        image: Arc<Image>,
        relative: Relative,
        wait: Duration,
    ) -> Option<Arc<Boot>> {
        let key = key_of(&image, &relative)?;
        let state = &self.data.inherited_boots;
        if let Some(reads) = state.cached.get(&key) {
            return Some(reads);
        }
        let stored = inheritance_note(image.id).get(&self.registry.read_local());
        if let Some(stored) = stored.ok().flatten().filter(|stored| stored.key == key) {
            return Some(Arc::new(stored.reads));
        }
        if state.failed.contains_key(&key) {
            return None;
        }

        let cached = || state.cached.get(&key).map(Some);
        let start = || derive_and_keep(Arc::clone(self), image, relative, key);
        let derived = timeout(wait, state.flights.run(key, cached, start)).await;
        derived.ok()?.ok()?
    }
}

/// The key changes only when the relative's set becomes exact or doubles, so that not each of its boots causes a scan.
fn key_of(image: &Image, relative: &Relative) -> Option<Key> {
    let mut hasher = blake3::Hasher::new();
    for one in [image, &*relative.image] {
        hasher.update(&one.id.0).update(&one.manifest?.name);
    }
    hasher.update(&relative.reads.bytes().checked_ilog2()?.to_le_bytes());
    hasher.update(&[u8::from(relative.is_provisional)]);
    if let Some(project) = &relative.only_project {
        hasher.update(b"project ").update(project.as_bytes());
    }
    Some(hasher.finalize().into())
}

fn derive_and_keep(
    plane: Arc<DataPlane>,
    image: Arc<Image>,
    relative: Relative,
    key: Key,
) -> BoxFuture<'static, Option<Arc<Boot>>> {
    // An image has one record. It is written only if all callers see the same relatives, so that no caller can tell
    // from a replaced record that another one sees more.
    let is_for_all_callers = relative.only_project.is_none()
        && (relative.image.attributes.visibility == Visibility::Public
            || image.attributes.visibility == Visibility::Private);

    let work = async move {
        let state = &plane.data.inherited_boots;
        let _permit = state.permits.acquire().await.ok()?;
        let Some(reads) = derive(&plane, &image, relative).await else {
            tracing::warn!(image.id = %image.id, "cannot read an image or its relative to derive a boot set");
            state.failed.insert(key, ());
            return None;
        };
        let shared = Arc::new(reads.clone());
        state.cached.insert(key, Arc::clone(&shared));

        let (note, stored) = (inheritance_note(image.id), StoredInheritance { key, reads });
        if is_for_all_callers && note.put(&plane.registry, &stored).await.is_ok() {
            // If the image was deleted and reaped meanwhile, nothing else would remove the new record.
            drop(records::forget_image_without_data(&plane.registry, image.id).await);
        }
        Some(shared)
    };
    work.boxed()
}

/// Returns `None` if a read fails.
async fn derive(plane: &Arc<DataPlane>, image: &Arc<Image>, relative: Relative) -> Option<Boot> {
    let old = GuestDisk::open(plane, &relative.image).await?;
    let new = GuestDisk::open(plane, image).await?;

    let (disk, reads) = (old.clone(), relative.reads);
    let matcher = spawn_blocking(move || Matcher::new(disk.blocks_covered_by(&reads)));
    let mut matcher = matcher.await.ok()?;
    let mut chunks = old.fingerprints(matcher.chunks());
    while let Some(blocks) = chunks.next().await {
        matcher.add_old_blocks(&blocks?);
    }

    let mut chunks = new.fingerprints(new.data_chunks());
    while let Some(blocks) = chunks.next().await {
        matcher.add_new_blocks(&blocks?);
    }
    let reads = spawn_blocking(move || new.reads_of(&matcher.finish()));
    reads.await.ok()
}
