//! Finds the raw copies that have no record, because they were made after the backup that the registry was restored from.
//!
//! Such a copy is never used, since nothing says of which data it was made. It gets a record, so that its clones count
//! as a use of the image, and so that the worker removes it once they are gone.

use glimpse_base::ImageId;
use glimpse_data::{
    plane::DataPlane,
    stores::{fence, named::NamedStore},
};
use glimpse_store::{Store, rbd};

use super::{
    RawError,
    copies::{CopyState, RawCopy, record_note},
    eligibility::data_tag,
};

/// Records the stranded copies in the store's pool. Leaves those of other clusters that share the pool alone.
pub async fn record_stranded_copies(plane: &DataPlane, named: &NamedStore) -> Result<(), RawError> {
    let (registry, store) = (&plane.registry, named.store.as_ref());
    let keys = store.raw_copy_keys().await?;
    if keys.is_empty() {
        return Ok(());
    }

    // A record is written before its RBD image, so a read after the listing finds that of every new copy.
    let mut unrecorded = Vec::new();
    {
        let view = registry.read().await?;
        for key in keys {
            let (Some((image, id)), Some(url)) = (parse_key(&key), rbd::raw_copy_url(store, &key))
            else {
                continue;
            };
            if record_note(image, id).exists(&view)? {
                continue;
            }
            let now = registry.shared_clock();
            let copy = RawCopy {
                image,
                id,
                data: view
                    .image(image)?
                    .as_deref()
                    .map(data_tag)
                    .unwrap_or_default(),
                url,
                size: 0,
                used_bytes: 0,
                state: CopyState::Stranded,
                created_at: now,
                updated_at: now,
            };
            unrecorded.push((key, copy));
        }
    }

    for (key, mut copy) in unrecorded {
        if let Some(writer) = store.raw_copy_writer(&key).await?
            && fence::is_same_or_replaced_by(store, &writer, &named.health.cluster_id).await?
        {
            (copy.size, copy.used_bytes) = measure(store, &copy.url).await.unwrap_or_default();
            copy.save(registry, CopyState::Stranded).await?;
            tracing::info!(image.id = %copy.image, url = copy.url, "found a raw copy that had no record");
        }
    }
    Ok(())
}

/// Splits the key of a raw copy into the image's ID and the copy's.
pub fn parse_key(key: &str) -> Option<(ImageId, u64)> {
    let (image, id) = key.rsplit_once('-')?;
    Some((image.parse().ok()?, u64::from_str_radix(id, 16).ok()?))
}

/// Returns the size of a copy's disk and of its allocated parts, or `None` if it is unfinished or Ceph does not say.
async fn measure(store: &dyn Store, url: &str) -> Option<(u64, u64)> {
    let stat = store.stat(url).await.ok()?;
    let version = stat.parts?;
    let allocated = store
        .allocated_ranges(url, 0..stat.size, &version)
        .await
        .ok()?;
    let bytes = allocated.iter().map(|range| range.end - range.start).sum();
    Some((stat.size, bytes))
}
