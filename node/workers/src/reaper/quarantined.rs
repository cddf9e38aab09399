//! Lists quarantined objects (`glimpse_data::stores::quarantine`) for the operator, and deletes them when they expire.

use futures_util::TryStreamExt as _;
use glimpse_base::timestamp;
use glimpse_config::ReaperConfig;
use glimpse_data::stores::{
    named::NamedStore, objects, quarantine::Quarantined, references::References,
};
use glimpse_registry::lost_changes;
use glimpse_store::{Listed, Stat, StoreError};

use super::Collector;
use crate::{Finding, StepError};

pub(super) fn describe_quarantined_object(
    store: &str,
    object: &Listed,
    config: &ReaperConfig,
) -> Option<Finding> {
    let quarantined = Quarantined::from_key(&object.key)?;
    let image = quarantined.image;
    let expiry = quarantined.expiry(config.orphan_quarantine);
    Some(Finding::new(
        format!("object {} in store {store}", object.key),
        format!(
            "quarantined until {}: {} bytes were stored under the ID of image {image}, but its record does not refer \
             to them",
            timestamp::text(expiry),
            object.size
        ),
        format!(
            "to recover it: `glimpse store get {} FILE`, then `glimpse image upload FILE --image {image}` \
             (without --image if that image is gone or has other data). Once nobody needs it, delete it from the \
             store or shorten workers.reaper.orphan_quarantine",
            object.url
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
    /// Deletes those of `objects` whose quarantine is over, and removes them from the list.
    pub(super) async fn delete_expired_quarantined(
        &mut self,
        named: &NamedStore,
        objects: &mut Vec<Listed>,
    ) -> Result<(), StepError> {
        let period = self.config.orphan_quarantine;
        let now = self.storage.registry.expiry_clock(period);
        let mut scanned: Option<References> = None;
        for at in (0..objects.len()).rev() {
            let Listed { key, url, .. } = &objects[at];
            let Some(expired) = Quarantined::from_key(key).filter(|it| it.expiry(period) < now)
            else {
                continue;
            };
            if !self.may_remove_more() || self.storage.any_node_has_torn_write().await? {
                break;
            }

            let view = self.storage.registry.read_from_primary().await?;
            if lost_changes::keeps_data(&view, expired.image)? {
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
