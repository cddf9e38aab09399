//! Keeps the read permissions in stores with per-project accounts in line with each image's visibility and members.
//!
//! API requests do not update the stores. This worker compares the registry with what it last sent, so no change is
//! lost, whatever caused it and whatever was unavailable at the time. Only one node does this, because otherwise an
//! older list of readers could overwrite a newer one. It first sends the permissions of all images, and sends each
//! again every `sweep_interval`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use glimpse_base::{ImageId, Timestamp, concurrency::retries::backoff};
use glimpse_config::WorkersConfig;
use glimpse_data::{services::Services, stores::projects::PAGE};
use glimpse_model::{
    image::{Image, Location, Visibility},
    status::Status,
};
use glimpse_registry::{Error, View};
use glimpse_store::{
    StoreError,
    projects::{Projects, Readers},
};
use tokio::time::{Instant, sleep};

use crate::{
    Progress, Report, StepError, Worker,
    framework::{member_faults::Needs, singleton_lease::SingletonLease},
};

/// Maximum number of concurrent requests to the stores.
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// After a scan of all images, the next scan waits for this multiple of the time that the scan took.
const SCAN_DELAY_FACTOR: u32 = 9;

/// An image's object in a store with per-project accounts, whose read permissions this worker maintains.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SharedObject {
    image: ImageId,
    store: String,
    url: String,
}

struct DesiredReaders {
    readers: Readers,
    /// When to next send the read permissions to the store. `None` means that they have changed and are sent first.
    due: Option<Instant>,
    /// The number of consecutive failed updates.
    failures: u32,
    /// Since when the store's permissions may be out of date.
    stale_since: Option<Timestamp>,
}

/// The worker that updates read permissions in stores.
pub struct Sharer {
    services: Arc<Services>,
    lease: SingletonLease,
    desired: BTreeMap<SharedObject, DesiredReaders>,
    /// The index in the registry's log of the state from which `desired` was computed.
    as_of: Option<u64>,
    next_scan: Instant,
}

impl Sharer {
    /// Creates the worker. Returns `None` if no store uses per-project accounts.
    pub fn from_services(services: Arc<Services>) -> Option<Self> {
        let lease = SingletonLease::for_work(&services, Self::NAME, Needs::AllStores);
        services.stores.has_multi_tenant().then(|| Self {
            services,
            lease,
            desired: BTreeMap::new(),
            as_of: None,
            next_scan: Instant::now(),
        })
    }

    /// Recomputes the wanted permissions if the registry has changed.
    async fn recompute_desired_acls(&mut self) -> Result<(), Error> {
        let view = self.services.registry.read().await?;
        let services = Arc::clone(&self.services);
        let index = Some(view.applied_index());
        let began = Instant::now();
        if index == self.as_of || began < self.next_scan {
            return Ok(());
        }
        // The blocking task can fail if the runtime is shutting down. Leave the permissions as they are then.
        let Ok(all) = glimpse_base::concurrency::spawn_blocking(move || {
            compute_object_read_acls(&services, &view)
        })
        .await
        else {
            return Ok(());
        };
        let now = Some(self.services.registry.clock());
        let wanted = all?.into_iter().map(|(object, readers)| {
            let (due, failures, stale_since) = match self.desired.get(&object) {
                _ if self.as_of.is_none() => (Some(began), 0, now),
                Some(before) if before.readers == readers => {
                    (before.due, before.failures, before.stale_since)
                }
                Some(before) => (None, 0, before.stale_since.or(now)),
                None => (None, 0, now),
            };
            let desired = DesiredReaders {
                readers,
                due,
                failures,
                stale_since,
            };
            (object, desired)
        });
        (self.desired, self.as_of) = (wanted.collect(), index);
        self.next_scan = Instant::now() + began.elapsed() * SCAN_DELAY_FACTOR;
        Ok(())
    }
}

/// Returns who may read each object in the stores with per-project accounts. Objects queued for deletion are included
/// with nobody allowed to read them, because their removal may take a long time.
fn compute_object_read_acls(
    services: &Services,
    view: &View,
) -> Result<BTreeMap<SharedObject, Readers>, Error> {
    let object = |image, location: &Location| {
        let named = services.stores.for_location(image, location)?;
        named.store.projects()?;
        let (store, url) = (named.name.clone(), location.url.clone());
        Some(SharedObject { image, store, url })
    };
    let mut all = BTreeMap::new();
    let mut queue = view.pending_deletes(0, PAGE)?;
    while let Some(last) = queue.last() {
        let deleted = queue
            .iter()
            .filter_map(|one| object(one.image_id, &one.location));
        all.extend(deleted.map(|object| (object, Readers::Projects(Vec::new()))));
        queue = view.pending_deletes(last.sequence, PAGE)?;
    }
    for page in view.pages(PAGE) {
        for image in page? {
            for object in image.locations.iter().filter_map(|at| object(image.id, at)) {
                all.insert(object, projects_allowed_to_download(view, &image)?);
            }
        }
    }
    Ok(all)
}

/// Returns who may download the image besides its owner: everyone, or a list of projects.
fn projects_allowed_to_download(view: &View, image: &Image) -> Result<Readers, Error> {
    let members = match (image.status, image.attributes.visibility) {
        (Status::Active, Visibility::Public | Visibility::Community) => return Ok(Readers::All),
        (Status::Active, Visibility::Shared) => view.members(image.id)?,
        _ => Vec::new(),
    };
    let projects = members.into_iter().map(|member| member.member_id);
    Ok(Readers::Projects(projects.collect()))
}

/// Sends an object's read permissions to its store and schedules the next update. If the store is unavailable, does
/// nothing, so that the update stays due.
async fn update_object_acl(
    services: &Services,
    object: &SharedObject,
    wanted: &mut DesiredReaders,
) {
    let Some(projects) = multi_tenant_store_if_healthy(services, object) else {
        return;
    };
    let result = projects.share(&object.url, &wanted.readers).await;
    if let Err(error) = &result
        && !matches!(error, StoreError::NotFound)
    {
        tracing::warn!(
            image.id = %object.image,
            store = object.store,
            %error,
            "cannot set the ACL of an image in its store yet"
        );
    } else {
        wanted.stale_since = None;
    }
    wanted.due = Some(
        Instant::now()
            + next_acl_update_delay(&services.config.workers, &result, &mut wanted.failures),
    );
}

/// Returns the delay until an object's read permissions are sent to its store again, and updates `failures`.
fn next_acl_update_delay(
    config: &WorkersConfig,
    result: &Result<(), StoreError>,
    failures: &mut u32,
) -> Duration {
    let before = std::mem::take(failures);
    let max_delay = match result {
        Ok(()) => return config.reaper.sweep_interval,
        // The object may be gone for good, but Swift also answers "not found" when a stand-in (handoff) server replies
        // for one that is down, so keep retrying.
        Err(StoreError::NotFound) => config.reaper.sweep_interval,
        Err(_) => config.max_backoff,
    };
    *failures = before.saturating_add(1);
    backoff(before, config.first_backoff, max_delay)
}

fn multi_tenant_store_if_healthy<'a>(
    services: &'a Services,
    object: &SharedObject,
) -> Option<&'a dyn Projects> {
    let named = services.stores.get(&object.store)?;
    named.health.check().ok().and(named.store.projects())
}

impl Worker for Sharer {
    const NAME: &'static str = "sharer";
    const CAN_PAUSE: bool = false;

    async fn step(&mut self) -> Result<Progress, StepError> {
        if !self.lease.is_held() {
            // Without the lease, another node may have changed the stores' permissions, so forget what this node sent.
            (self.desired, self.as_of) = Default::default();
        }
        if !self.lease.acquire_or_renew(&self.services.registry).await? {
            return Ok(Progress::Idle);
        }
        self.recompute_desired_acls().await?;
        let services = &self.services;
        let began = Instant::now();
        let mut due = Vec::from_iter(&mut self.desired);
        due.retain(|(object, wanted)| {
            wanted.due <= Some(began) && multi_tenant_store_if_healthy(services, object).is_some()
        });
        due.sort_by_key(|(_, wanted)| wanted.due);
        for batch in due.chunks_mut(MAX_CONCURRENT_REQUESTS) {
            let updates = join_all(
                batch
                    .iter_mut()
                    .map(|(object, wanted)| update_object_acl(services, object, wanted)),
            );
            let result = self
                .lease
                .run_with_renewal(&services.registry, updates)
                .await;
            // End the step, so that recent changes are handled before the remaining updates.
            if result.is_none() || began.elapsed() > services.config.workers.reaper.interval {
                return Ok(Progress::Busy);
            }
        }
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        let config = &self.services.config.workers;
        sleep(config.reaper.interval.min(config.singleton_lease / 8)).await;
    }

    fn report(&self) -> Report {
        let behind = self.desired.values().filter_map(|one| one.stale_since);
        Report {
            backlog: behind.clone().count() as u64,
            backlog_since: behind.min(),
            ..Report::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_acl_updates_use_backoff() {
        let config = WorkersConfig::default();
        let mut failures = 0;
        let mut after = |outcome| next_acl_update_delay(&config, &outcome, &mut failures);
        assert_eq!(after(Err(StoreError::NotFound)), config.first_backoff);
        assert_eq!(after(Err(StoreError::Full)), config.first_backoff * 2);
        assert_eq!(after(Ok(())), config.reaper.sweep_interval);
        assert_eq!(after(Err(StoreError::Full)), config.first_backoff);
    }
}
