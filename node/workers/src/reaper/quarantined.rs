//! Lists quarantined objects (`glimpse_data::stores::quarantine`) for the operator, and deletes them when they expire or
//! their image is deleted.

use futures_util::TryStreamExt as _;
use glimpse_base::timestamp;
use glimpse_config::ReaperConfig;
use glimpse_data::{
    records::holds,
    stores::{named::NamedStore, objects, quarantine::Quarantined, references::References},
};
use glimpse_registry::{Error, View, lost_changes, restoring};
use glimpse_store::{Listed, Stat, StoreError};

use super::{Collector, recovery::UnusedObject};
use crate::{Finding, StepError};

pub(super) fn describe_quarantined_object(
    view: &View,
    store: &str,
    object: &Listed,
    config: &ReaperConfig,
) -> Option<Finding> {
    let quarantined = Quarantined::from_key(&object.key)?;
    let image = quarantined.image;
    let expiry = quarantined.expiry(config.orphan_quarantine);
    let unused = UnusedObject {
        image,
        store,
        url: &object.url,
        blocks_uploads: false,
    };
    Some(Finding::new(
        format!("object {} in store {store}", object.key),
        format!(
            "quarantined until {}: {} bytes were stored under the ID of image {image}, but its record does not refer \
             to them",
            timestamp::text(expiry),
            object.size
        ),
        format!(
            "to recover it: {}. The reaper deletes the object once image {image} is deleted. If nobody needs it \
             before that, delete it from the store",
            unused.recovery_steps(view)
        ),
    ))
}

/// Returns the quarantined objects in staging, which the store scans do not cover.
pub(super) async fn list_quarantined_in_staging(
    staging: &NamedStore,
) -> Result<Vec<Listed>, StepError> {
    let is_quarantined =
        |object: &Listed| std::future::ready(Quarantined::from_key(&object.key).is_some());
    let failed = |error| StepError::store(&staging.name, error);
    let objects = staging.store.list().await.map_err(failed)?;
    let quarantined = objects.try_filter(is_quarantined);
    quarantined.try_collect().await.map_err(failed)
}

impl Collector {
    /// Returns true if the object's period has ended, or if its image is deleted and nothing keeps that image's data.
    fn is_quarantine_over(&self, view: &View, object: Quarantined) -> Result<bool, Error> {
        let registry = &self.storage.registry;
        let id = object.image;
        if lost_changes::keeps_data(view, id)? {
            return Ok(false);
        }
        let period = self.config.orphan_quarantine;
        if object.expiry(period) < registry.expiry_clock(period) {
            return Ok(true);
        }

        // An image gets its time of deletion only when its retention has ended. An unknown ID proves nothing.
        let now = registry.expiry_clock(self.storage.hold_ttl);
        Ok(view.deleted_at(id)?.is_some()
            && !holds::keeps_deleted_data(view, id, now)?
            && view.note(&restoring::image_key(id))?.is_none())
    }

    /// Deletes those of `objects` whose quarantine is over, and removes them from the list.
    pub(super) async fn delete_expired_quarantined(
        &mut self,
        named: &NamedStore,
        objects: &mut Vec<Listed>,
    ) -> Result<(), StepError> {
        let mut scanned: Option<References> = None;
        for at in (0..objects.len()).rev() {
            let Listed { key, url, .. } = &objects[at];
            let Some(expired) = Quarantined::from_key(key) else {
                continue;
            };
            if !self.is_quarantine_over(&self.storage.registry.read_local(), expired)? {
                continue;
            }
            if !self.may_remove_more() || self.storage.any_node_has_torn_write().await? {
                break;
            }

            // This node's own state may be behind, so ask again with a linearizable read.
            let view = self.storage.registry.read_from_primary().await?;
            if !self.is_quarantine_over(&view, expired)? {
                continue;
            }

            // Keep the object if an admin has added it as a location of its image, or of another one.
            let image = view.image(expired.image)?;
            if image.is_some_and(|image| image.copies().any(|copy| copy.url.contains(key))) {
                continue;
            }
            if scanned.is_none() {
                scanned = Some(References::scan(&view, named).await?);
            }
            let references = scanned.get_or_insert_default();
            if references
                .other_image(&view, named, url, expired.image)?
                .is_some()
            {
                continue;
            }
            drop(view);

            self.step_removals += 1;
            let failed = |error| StepError::store(&named.name, error);
            match named.own().stat(url).await {
                Ok(Stat { foreign: true, .. }) => continue,
                Ok(Stat { foreign: false, .. }) => {
                    let removed = objects::remove(named.own().as_ref(), url).await;
                    removed.map_err(failed)?;
                    tracing::warn!(
                        store = named.name,
                        key,
                        "deleted an object at the end of its quarantine"
                    );
                }
                Err(StoreError::NotFound) => {}
                Err(error) => return Err(failed(error)),
            }
            objects.remove(at);
        }
        Ok(())
    }
}
