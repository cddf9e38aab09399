//! Keeps the reaper from deleting the last whole copy of an image that still exists.
//!
//! A copy can wait in the deletion queue for long, and the copies that were to replace it can be lost meanwhile.

use std::sync::Arc;

use glimpse_data::{
    copies::proof::{Loss, Unproven, check_stored_copy_size, verify_intact_copy_remains},
    stores::named::NamedStore,
};
use glimpse_model::{
    image::{Image, Location, PendingDelete},
    status::Status,
};
use glimpse_replication::planted::is_planted;
use glimpse_store::{Store, StoreError};

use crate::copies::{copy_verifier::CopyVerifier, storage_context::StorageContext};

/// The defect with which the replicator queues a defective object because another copy is whole. With any other defect,
/// the whole image is in a node's spool.
pub(crate) const REDUNDANT: &str = "redundant";

/// Returns true if the queued object may be deleted, and false if it must only leave the queue. A last whole copy is
/// put back into the image's record. Fails while the other copies cannot be checked.
pub(super) async fn allow_deletion_unless_last_copy(
    storage: &StorageContext,
    named: &NamedStore,
    pending: &PendingDelete,
) -> Result<bool, StoreError> {
    let queued = &pending.location;
    let image = storage.registry.image_local(pending.image_id);
    let Some(image) = image.map_err(StoreError::unavailable)? else {
        return Ok(true);
    };
    let has_data = matches!(image.status, Status::Active | Status::Deactivated)
        || image.is_deleted()
            && !image.locations.is_empty()
            && storage.maintains_soft_deleted_images();
    let is_defective =
        queued.defect().is_some() || image.copies().any(|copy| copy.is_same_copy(queued));
    let is_spooled = is_defective && queued.defect() != Some(REDUNDANT);
    if !has_data || is_spooled || !named.store.capabilities().writable {
        return Ok(true);
    }

    // Read another copy now, even if the replicator did so before it queued this one.
    let check = |copy, store| verify_copy(storage, &image, copy, store);
    let copies = image.copies().collect();
    let Err(unproven) =
        verify_intact_copy_remains(&storage.stores, copies, Loss::Copy(queued), check).await
    else {
        return Ok(true);
    };

    if is_defective {
        // The object may have the last intact version of some chunks. The replicator decides about it again.
        tracing::warn!(image.id = %image.id, cause = %unproven, "kept a defective copy, because it may be needed for a repair");
        return Ok(false);
    }
    match check_stored_copy_size(image.size, queued.clone(), named.driver_for(queued)).await {
        Ok(()) | Err(StoreError::Damaged(_)) => {}
        // There is nothing to delete, unless this answer is wrong.
        Err(StoreError::NotFound | StoreError::BadLocation) => return Ok(false),
        Err(error) => return Err(error),
    }

    // An image has one copy in each store, or on each node.
    let is_in_another_place = |copy: Location| {
        copy.store != queued.store
            || queued
                .holder()
                .is_some_and(|node| copy.holder() != Some(node))
    };
    // A damaged object stays queued too, because some of its chunks may be the last intact ones.
    if matches!(unproven, Unproven::Unknown(_))
        || !image.copies().all(is_in_another_place)
        || check(queued.clone(), named.driver_for(queued))
            .await
            .is_err()
    {
        tracing::warn!(image.id = %image.id, cause = %unproven, "kept a removed copy, because it may be the last one");
        // This error keeps the object queued, without counting as an outage of its store.
        return Err(StoreError::InUse);
    }

    let locations = image.locations_with(None, Some(queued.clone()));
    let restored = storage.registry.set_copies(&image, locations, None).await;
    restored.map_err(StoreError::unavailable)?;
    tracing::warn!(
        image.id = %image.id,
        store = queued.store,
        "restored a removed copy, because no other copy of the image is whole"
    );
    Ok(false)
}

async fn verify_copy(
    storage: &StorageContext,
    image: &Arc<Image>,
    copy: Location,
    store: Arc<dyn Store>,
) -> Result<(), StoreError> {
    if is_planted("other copies are trusted unread") {
        return check_stored_copy_size(image.size, copy, store).await;
    }
    let mut verifier = CopyVerifier::new(Arc::clone(image), copy, store);
    loop {
        let slice = storage.config.replicator.read_size;
        if let Some(outcome) = verifier.verify_next_slice(storage, slice).await {
            return outcome.into_result();
        }
    }
}
