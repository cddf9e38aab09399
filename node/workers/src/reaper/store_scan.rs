//! Finds orphans by listing everything in a store and looking each item up in the registry. The store auditor works the
//! other way round: it starts from the image records.
//!
//! The scan changes nothing, and its memory use does not grow with the size of the store.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glimpse_base::{ImageId, Timestamp};
use glimpse_config::ReaperConfig;
use glimpse_data::{
    copies::roster::Roster,
    records::holds,
    stores::{
        named::{NamedStore, Stores},
        quarantine::Quarantined,
    },
};
use glimpse_model::{image::Location, status::Status};
use glimpse_registry::{Error, View};
use glimpse_replication::planted::is_planted;
use glimpse_store::{Attempt, Listed};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    decide::{self, ObjectClass, OrphanAction},
    quarantined::describe_quarantined_object,
    recovery::UnusedObject,
};
use crate::{Finding, Report, StepError, copies::storage_context::StorageContext};

/// An object or an unfinished upload found in a store.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StoreItem {
    Object {
        key: String,
        url: String,
    },
    /// An unfinished upload: multipart parts, segments, or an RBD image without its snapshot.
    Attempt(Attempt),
}

impl StoreItem {
    pub(super) fn key(&self) -> &str {
        match self {
            Self::Object { key, .. } | Self::Attempt(Attempt { key, .. }) => key,
        }
    }

    /// Classifies this item according to the registry. An unfinished upload of an image with data is never classified
    /// as `Stray`, because a lagging server may list the parts of the image's complete object as unfinished.
    pub(super) fn classify(
        &self,
        view: &View,
        roster: &Roster,
        stores: &Stores,
        store: &str,
        now: Timestamp,
    ) -> Result<ObjectClass, Error> {
        let is_object = matches!(self, Self::Object { .. });
        if !is_object && is_planted("parts are discarded whatever their upload") {
            return Ok(ObjectClass::Leftover);
        }
        let Ok(id) = self.key().parse::<ImageId>() else {
            return Ok(ObjectClass::Unknown);
        };

        let uploading = || {
            let before = ImageId((u128::from_be_bytes(id.0).wrapping_sub(1)).to_be_bytes());
            let after = (id.0 != [0; 16]).then_some(before);
            view.uploads(after, 1)
                .map(|rows| rows.first().is_some_and(|row| row.image_id == id))
        };

        Ok(match view.image(id)? {
            // A running import may have written objects that the image does not list yet.
            Some(image) if image.import.as_ref().is_some_and(|i| i.task.is_some()) => {
                ObjectClass::Uploading
            }
            Some(image) if image.is_in(store) => {
                let mut here = image.copies().filter(|copy| copy.store == store);
                // A node that was removed or replaced cannot tell which of the recorded copies are its own.
                let me = roster.me.as_deref().and_then(|name| roster.member(name));
                let is_others = is_object
                    && me.is_some()
                    && here.all(|copy| copy.holder().is_some() && !roster.is_me(copy.holder()))
                    && roster.is_per_node_store(store);
                // If all holders have left the cluster, this object may be the last copy. The replicator records it.
                let is_held =
                    |copy: Location| copy.store == store && !roster.has_holder_left(&copy);
                if is_others && image.copies().any(is_held) && !image.is_deleted() {
                    ObjectClass::Stray
                } else {
                    ObjectClass::ImageHasData
                }
            }
            // The image has data only in other stores. Keep the object: this store may have been renamed or moved, and
            // the object may be the only copy, recorded under the old name.
            Some(image) if !image.locations.is_empty() => {
                if stores.has_location_in(&image, store) || view.is_leaving(id, store)? {
                    ObjectClass::ImageHasData
                } else {
                    ObjectClass::Unrecorded
                }
            }
            _ if uploading()? => ObjectClass::Uploading,
            // Another service on the same database is uploading the data.
            Some(image) if image.status == Status::Saving => ObjectClass::Uploading,
            Some(image) if is_object && image.is_deleted() => ObjectClass::Retained,
            // The registry has gone back to a time before the upload, but guests run on the data.
            Some(_) if is_object && !holds::valid_at(view, id, now)?.is_empty() => {
                ObjectClass::ImageHasData
            }
            Some(_) => ObjectClass::Leftover,
            // The object is already in the deletion queue, so do not also treat it as an orphan.
            None if view.is_leaving(id, store)? => ObjectClass::ImageHasData,
            // A restore empties the deletion queue, but keeps the holds.
            None if holds::keeps_deleted_data(view, id, now)? => ObjectClass::ImageHasData,
            None if view.id_taken(id)? => ObjectClass::Leftover,
            None => ObjectClass::Unknown,
        })
    }
}

/// The state of a suspected orphan.
#[derive(Debug, Clone, Copy)]
pub(super) struct SuspectedOrphan {
    /// When a scan first found the item to be a possible orphan.
    pub(super) since: Instant,
    /// Whether the orphan may be removed: it was found again after the grace period, and no removal was tried since.
    pub(super) is_removable: bool,
    /// Whether the item is a copy of an image whose recorded copies are on other nodes.
    is_stray: bool,
}

/// The result of one scan of one store.
#[derive(Debug, Default)]
pub(super) struct StoreScan {
    pub(super) objects: u64,
    pub(super) orphans: u64,
    /// The keys of the orphans that are unfinished uploads.
    attempted: BTreeSet<String>,
    /// The number of orphans whose key was already counted for an unfinished upload. A project can create many of
    /// these, so they do not count towards the orphan limit that stops the reaper.
    repeated: u64,
    /// How many of the items counted in `objects` are unfinished uploads ([`StoreItem::Attempt`]).
    unfinished: u64,
    /// Why the unfinished uploads could not be listed.
    pub(super) listing_error: Option<String>,
    /// The number of temporary objects that the store uses for writes in progress.
    temporary: u64,
    /// The number of objects whose key is not the ID of any image that this registry ever had
    /// ([`ObjectClass::Unknown`]).
    unknown: u64,
    /// The objects whose key is an image ID that this registry never had. They may belong to another service.
    foreign: ObjectCount,
    /// The objects of images whose records list only other stores ([`ObjectClass::Unrecorded`]).
    unrecorded: ObjectCount,
    /// The keys and URLs of up to [`Report::MOST_FINDINGS`] objects stored under image IDs unknown to the registry.
    unknown_images: Vec<(String, String)>,
    /// The keys and URLs of up to [`Report::MOST_FINDINGS`] objects of the class [`ObjectClass::Retained`].
    retained: Vec<(String, String)>,
    /// Up to `max_suspects` quarantined objects. No other field counts them.
    pub(super) quarantined: Vec<Listed>,
    /// See [`StorageContext::keeps_complete_orphans`].
    keeps_complete_orphans: bool,
    /// Up to `max_suspects` suspected orphans.
    pub(super) suspects: BTreeMap<StoreItem, SuspectedOrphan>,
}

/// A count of objects, and the key of the first as an example.
#[derive(Debug, Default)]
struct ObjectCount(u64, String);

impl ObjectCount {
    fn add(&mut self, key: &str) {
        if self.0 == 0 {
            key.clone_into(&mut self.1);
        }
        self.0 += 1;
    }
}

impl StoreScan {
    /// Scans a store for orphans, leaving out the directories of other nodes. `before` is the previous scan's result.
    pub(super) async fn scan_for_orphans(
        storage: &StorageContext,
        named: &NamedStore,
        before: Option<&Self>,
        config: &ReaperConfig,
    ) -> Result<Self, StepError> {
        let failed = |error| StepError::store(&named.name, error);
        let roster = storage.roster(&storage.registry.read_local())?;

        let mut scan = Self {
            keeps_complete_orphans: storage.keeps_complete_orphans,
            ..Self::default()
        };
        let attempts = named.own().attempts(None).await.unwrap_or_else(|error| {
            // Do not fail the scan, because the permission to list unfinished uploads may be missing permanently.
            tracing::warn!(store = named.name, %error, "unfinished uploads cannot be listed");
            scan.listing_error = Some(error.to_string());
            before
                .map(Self::orphaned_unfinished_uploads)
                .unwrap_or_default()
        });
        scan.unfinished = attempts.len() as u64;
        let attempts = stream::iter(attempts).map(|attempt| Ok(StoreItem::Attempt(attempt)));

        let objects = named.own().list().await.map_err(failed)?;
        let mut quarantined = Vec::new();
        let objects = objects.try_filter(|object| {
            let is_quarantined = Quarantined::from_key(&object.key).is_some();
            if is_quarantined && quarantined.len() < config.max_suspects {
                quarantined.push(object.clone());
            }
            std::future::ready(!is_quarantined)
        });
        let objects = objects.map_ok(|Listed { key, url, .. }| StoreItem::Object { key, url });

        let mut items = attempts.chain(objects);
        while let Some(item) = items.try_next().await.map_err(failed)? {
            if item.key().is_empty() {
                scan.temporary += 1;
                continue;
            }
            let now = storage.registry.expiry_clock(storage.hold_ttl);
            let class = item.classify(
                &storage.registry.read_local(),
                &roster,
                &storage.stores,
                &named.name,
                now,
            )?;
            let since = before.and_then(|before| Some(before.suspects.get(&item)?.since));
            scan.count_item(item, class, since, config);
            tokio::task::coop::consume_budget().await;
        }
        drop(items);
        scan.quarantined = quarantined;

        // If the last scan found suspiciously many orphans and this one does not, the store's listing may be
        // incomplete. Restart the grace period, so that nothing is removed on the strength of it.
        if before.is_some_and(|before| before.exceeds_orphan_limit(config))
            && !scan.exceeds_orphan_limit(config)
            && !is_planted("a listing is trusted when it is empty")
        {
            let now = Instant::now();
            for suspect in scan.suspects.values_mut() {
                suspect.since = now;
                suspect.is_removable = false;
            }
        }
        Ok(scan)
    }

    /// Adds one listed item to the scan's counts. `since` is when a scan first suspected it of being an orphan.
    fn count_item(
        &mut self,
        item: StoreItem,
        class: ObjectClass,
        since: Option<Instant>,
        config: &ReaperConfig,
    ) {
        self.objects += 1;
        let seen = since.map(|since| since.elapsed());

        match decide::decide_orphan_removal(&class, seen, config.orphan_grace) {
            OrphanAction::Keep if class == ObjectClass::Unknown => {
                self.unknown += 1;
                if item.key().parse::<ImageId>().is_ok() {
                    self.foreign.add(item.key());
                    if let StoreItem::Object { key, url } = item
                        && self.unknown_images.len() < Report::MOST_FINDINGS
                    {
                        self.unknown_images.push((key, url));
                    }
                }
            }
            OrphanAction::Keep if class == ObjectClass::Retained => {
                if let StoreItem::Object { key, url } = item
                    && self.retained.len() < Report::MOST_FINDINGS
                {
                    self.retained.push((key, url));
                }
            }
            // Count only complete objects as unrecorded: the replicator may still be writing an unfinished one.
            OrphanAction::Keep => {
                if class == ObjectClass::Unrecorded && matches!(item, StoreItem::Object { .. }) {
                    self.unrecorded.add(item.key());
                }
            }
            action @ (OrphanAction::Suspect | OrphanAction::Remove) => {
                self.orphans += 1;
                self.repeated += u64::from(match &item {
                    StoreItem::Attempt(attempt) => !self.attempted.insert(attempt.key.clone()),
                    StoreItem::Object { key, .. } => self.attempted.contains(key),
                });
                let is_kept =
                    self.keeps_complete_orphans && matches!(item, StoreItem::Object { .. });
                let suspect = SuspectedOrphan {
                    since: since.unwrap_or_else(Instant::now),
                    is_removable: action == OrphanAction::Remove && !is_kept,
                    is_stray: class == ObjectClass::Stray,
                };
                let has_capacity = self.suspects.len() < config.max_suspects;
                self.suspects
                    .extend(has_capacity.then_some((item, suspect)));
            }
        }
    }

    fn orphaned_unfinished_uploads(&self) -> Vec<Attempt> {
        let attempt = |item: &StoreItem| match item {
            StoreItem::Attempt(attempt) => Some(attempt.clone()),
            StoreItem::Object { .. } => None,
        };
        self.suspects.keys().filter_map(attempt).collect()
    }

    /// Drops a suspected orphan from the results after it has been dealt with.
    pub(super) fn forget_suspected_orphan(&mut self, item: &StoreItem) {
        if self.suspects.remove(item).is_some() {
            (self.orphans, self.objects) = (self.orphans - 1, self.objects - 1);
            self.unfinished -= u64::from(matches!(item, StoreItem::Attempt(_)));
        }
    }

    pub(super) fn exceeds_orphan_limit(&self, config: &ReaperConfig) -> bool {
        let orphans = self.orphans.saturating_sub(self.repeated);
        decide::exceeds_orphan_limit(orphans, self.objects, config)
    }

    pub(super) fn counts(&self) -> Value {
        json!({
            "objects": self.objects,
            "orphans": self.orphans,
            "unfinished": self.unfinished,
            "temporary": self.temporary,
            "unknown": self.unknown,
            "unrecorded": self.unrecorded.0,
            "quarantined": self.quarantined.len(),
        })
    }

    pub(super) fn findings(&self, view: &View, store: &str, config: &ReaperConfig) -> Vec<Finding> {
        let mut findings = Vec::new();
        let subject = format!("store {store}");
        let mut remedy = "the reaper removes it after workers.reaper.orphan_grace. If it is complete and its image \
            exists, the reaper quarantines it or leaves it in place. Data from before a restore stays until you \
            remove it";
        // Only a full read of the other copies shows whether this one is needed, and a scan reads none.
        let mut stray_remedy = "leave it in place, because it may be the only intact copy. After \
            workers.reaper.orphan_grace, the replicator removes it if the others pass verification, and records it \
            if they are known to be defective";

        if self.exceeds_orphan_limit(config) {
            findings.push(Finding::new(
                &subject,
                format!("too many objects look orphaned: {} of {}", self.orphans, self.objects),
                "check that the store uses the right directory, bucket or pool; then on each node run \
                 `glimpse worker run reaper`, and `glimpse worker confirm reaper` if `glimpse worker show reaper` \
                 lists the objects",
            ));
            remedy = "it is kept until you run `glimpse worker confirm reaper`";
            stray_remedy = remedy;
        }

        let mut object_remedy = remedy;
        if self.keeps_complete_orphans {
            object_remedy =
                "it is kept, as Glance would keep it; remove it manually if nobody needs it";
            stray_remedy = "it is kept, as Glance would keep it. Leave it in place, because it may be the only intact copy";
        }

        if let ObjectCount(count @ 1.., key) = &self.unrecorded {
            findings.push(Finding::new(
                &subject,
                format!("{count} objects, such as {key}, belong to images whose records list only other stores"),
                "they are kept, because two stores may refer to the same storage; if that is not the case, remove \
                 them manually",
            ));
        }
        let ObjectCount(count, key) = &self.foreign;
        if decide::exceeds_orphan_limit(*count, self.objects, config) {
            findings.push(Finding::new(
                &subject,
                format!("{count} objects, such as {key}, belong to images that this registry has never had"),
                "they are kept. Unless another service shares the store, either the wrong store is configured or the \
                 store is newer than the registry",
            ));
        }
        findings.extend(self.unknown_images.iter().map(|(key, url)| {
            Finding::new(
                format!("object {key} in store {store}"),
                "the registry has no image with that ID",
                format!("it is never deleted. Unless it belongs to another service, recover it: `glimpse store get \
                    {url} FILE`, move the object out of the store, then `openstack image create --id {key} --file \
                    FILE NAME` with the image's former formats, project and visibility"),
            )
        }));

        for (key, url) in &self.retained {
            findings.push(Finding::new(
                format!("object {key} in store {store}"),
                "is the data of a deleted image that is still retained, but has no location and cannot be restored",
                format!("keep it until the retention ends. To recover it: `glimpse store get {url} FILE`, then \
                    `openstack image create --file FILE NAME` with the image's former formats, project and visibility"),
            ));
        }

        let orphan = |(item, suspect): (&StoreItem, &SuspectedOrphan)| {
            if suspect.is_stray
                && let Ok(image) = item.key().parse()
            {
                return Finding::for_copy(
                    image,
                    store,
                    "has an unrecorded copy on this node; its recorded copies are on other nodes",
                    stray_remedy,
                );
            }
            let (what, remedy) = match (item, item.key().parse()) {
                (StoreItem::Object { url, .. }, Ok(image)) => {
                    let unused = UnusedObject {
                        image,
                        store,
                        url,
                        blocks_uploads: true,
                    };
                    let steps = unused.recovery_steps(view);
                    ("object", format!("{object_remedy}. To recover it: {steps}"))
                }
                (StoreItem::Object { .. }, Err(_)) => ("object", object_remedy.to_owned()),
                (StoreItem::Attempt(_), _) => ("unfinished upload", remedy.to_owned()),
            };
            let subject = format!("{what} {} in store {store}", item.key());
            Finding::new(subject, "is an orphan: no image refers to it", remedy)
        };
        for object in self.quarantined.iter().take(Report::MOST_FINDINGS) {
            findings.extend(describe_quarantined_object(view, store, object, config));
        }
        findings.extend(self.suspects.iter().take(Report::MOST_FINDINGS).map(orphan));
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphan_limit_counts_each_key_once() {
        let config = ReaperConfig::default();
        for (keys, exceeds_limit) in [(config.max_orphans, false), (config.max_orphans + 1, true)] {
            let mut result = StoreScan::default();
            for number in 0..3 * keys {
                let key = (number % keys).to_string();
                let id = number.to_string();
                let listed = if number < 2 * keys {
                    StoreItem::Attempt(Attempt { key, id })
                } else {
                    StoreItem::Object { key, url: id }
                };
                result.count_item(listed, ObjectClass::Leftover, None, &config);
            }
            assert_eq!(result.exceeds_orphan_limit(&config), exceeds_limit);
        }
    }
}
