//! Derives the boot set of an image that has never been booted from that of a relative, such as the image that it is a
//! snapshot of. The caller chooses the relative.
//!
//! A rebuild moves its files, so the set is mapped by content (`matching`), for which the new image's disk is read once
//! (`disk`). The result is cached for the pair of images, and kept in the registry for the other nodes.

mod disk;
mod matching;

use std::{sync::Arc, time::Duration};

use futures_util::StreamExt as _;
use glimpse_base::{
    ImageId,
    concurrency::{
        jobs::{JobError, Kind, Turn},
        spawn_blocking,
    },
};
use glimpse_data::plane::DataPlane;
use glimpse_model::image::{Image, Visibility};
use glimpse_protocol::boot_set::Boot;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use self::{disk::GuestDisk, matching::Matcher};
use crate::records::INHERITED_BOOTS;

/// A failed derivation may have read most of the image, and booting hosts keep asking, so it is not repeated at once.
const DERIVATION: Kind =
    Kind::new("inherited boot set", 2, 64).with_retry_delay(Duration::from_secs(60));

/// How many sets are cached. One takes at most about 64 KiB.
const MAX_CACHED: u64 = 256;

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

/// The inherited sets that this node has cached.
#[derive(Clone)]
pub struct InheritedBoots {
    cached: moka::sync::Cache<Key, Arc<Boot>>,
}

impl Default for InheritedBoots {
    fn default() -> Self {
        Self {
            cached: moka::sync::Cache::new(MAX_CACHED),
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct StoredInheritance {
    key: Key,
    reads: Boot,
}

/// Returns what a boot of `image` is expected to read, judging by `relative`. If that is not known yet, starts to derive
/// it in the background, and waits for at most `wait`. Both images must be in writable stores.
pub async fn inherit_boot_set(
    sets: &InheritedBoots,
    plane: &Arc<DataPlane>,
    image: Arc<Image>,
    relative: Relative,
    wait: Duration,
) -> Option<Arc<Boot>> {
    let key = key_of(&image, &relative)?;
    if let Some(reads) = known_set(sets, plane, image.id, key) {
        return Some(reads);
    }

    let job = plane.job_on(&image, DERIVATION, hex::encode(key));
    let work = |turn| derive_and_keep(sets.clone(), Arc::clone(plane), image, relative, key, turn);
    timeout(wait, plane.data.jobs.run(job, work))
        .await
        .ok()?
        .ok()
}

fn known_set(
    sets: &InheritedBoots,
    plane: &DataPlane,
    image: ImageId,
    key: Key,
) -> Option<Arc<Boot>> {
    if let Some(reads) = sets.cached.get(&key) {
        return Some(reads);
    }
    let stored = INHERITED_BOOTS
        .note(image)
        .get(&plane.registry.read_local())
        .ok()??;
    (stored.key == key).then(|| Arc::new(stored.reads))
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

async fn derive_and_keep(
    sets: InheritedBoots,
    plane: Arc<DataPlane>,
    image: Arc<Image>,
    relative: Relative,
    key: Key,
    turn: Arc<Turn>,
) -> Result<Arc<Boot>, JobError> {
    turn.acquire().await;
    if let Some(reads) = known_set(&sets, &plane, image.id, key) {
        return Ok(reads);
    }

    // An image has one record. It is written only if all callers see the same relatives, so that no caller can tell
    // from a replaced record that another one sees more.
    let is_for_all_callers = relative.only_project.is_none()
        && (relative.image.attributes.visibility == Visibility::Public
            || image.attributes.visibility == Visibility::Private);

    let Some(reads) = derive(&plane, &image, relative).await else {
        tracing::warn!(image.id = %image.id, "cannot read an image or its relative to derive a boot set");
        return Err(JobError::Failed);
    };
    let shared = Arc::new(reads.clone());
    sets.cached.insert(key, Arc::clone(&shared));

    let (note, stored) = (
        INHERITED_BOOTS.note(image.id),
        StoredInheritance { key, reads },
    );
    if is_for_all_callers {
        drop(note.put(&plane.registry, &stored).await);
    }
    Ok(shared)
}

/// Returns `None` if a read fails.
async fn derive(plane: &Arc<DataPlane>, image: &Arc<Image>, relative: Relative) -> Option<Boot> {
    let old = GuestDisk::open(plane, &relative.image).await?;
    let new = GuestDisk::open(plane, image).await?;

    let covered = old.blocks_covered_by(&relative.reads).await?;
    let mut matcher = spawn_blocking(move || Matcher::new(covered)).await.ok()?;
    let mut chunks = old.fingerprints(Some(matcher.chunks()));
    while let Some(blocks) = chunks.next().await {
        matcher.add_old_blocks(&blocks?);
    }

    let mut chunks = new.fingerprints(None);
    while let Some(blocks) = chunks.next().await {
        matcher.add_new_blocks(&blocks?);
    }
    let blocks = spawn_blocking(move || matcher.finish()).await.ok()?;
    new.reads_of(&blocks).await
}
