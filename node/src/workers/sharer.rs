//! Tells stores that keep images with their projects who else may read them there (image-api 7.3).
//!
//! No request does that: the registry is compared with what the stores were told, so no change is lost, whatever made it
//! and whoever was away. One node does it for all, or an older list could overtake a newer one. It begins with all images,
//! and tells each again every `sweep_interval`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use glimpse_registry::{
    Error, View,
    image::{Image, ImageId, Location, Timestamp, Visibility},
    status::Status,
};
use glimpse_store::{
    StoreError,
    projects::{Projects, Readers},
};
use tokio::time::{Instant, sleep};

use super::{Progress, Report, StepError, Worker, backoff, duty::Duty};
use crate::{app::App, config::WorkersConfig, stores::projects::PAGE};

/// Requests at once.
const AT_ONCE: usize = 8;

/// After a look at all images the next one waits so many times as long as that took.
const REST: u32 = 9;

/// An image at one location.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Object {
    image: ImageId,
    store: String,
    url: String,
}

struct Wanted {
    readers: Readers,
    /// When its store is to be told; `None`: before all others, since it has changed.
    due: Option<Instant>,
    /// In a row.
    failures: u32,
    /// Since when its store may know otherwise.
    behind: Option<Timestamp>,
}

/// The worker.
pub struct Sharer {
    app: Arc<App>,
    duty: Duty,
    wanted: BTreeMap<Object, Wanted>,
    /// The entry of the log that this is as of.
    as_of: Option<u64>,
    next_look: Instant,
}

impl Sharer {
    /// `None`: there is no such store.
    pub fn new(app: Arc<App>) -> Option<Self> {
        let duty = Duty::on(&app.config, Self::NAME);
        app.stores.has_projects().then(|| Self {
            app,
            duty,
            wanted: BTreeMap::new(),
            as_of: None,
            next_look: Instant::now(),
        })
    }

    /// Takes up what has changed in the registry.
    async fn look(&mut self) -> Result<(), Error> {
        let (view, app) = (self.app.registry.read().await?, Arc::clone(&self.app));
        let index = Some(view.applied_index());
        let began = Instant::now();
        if index == self.as_of || began < self.next_look {
            return Ok(());
        }
        // An error: the runtime is stopping.
        let Ok(all) = tokio::task::spawn_blocking(move || objects(&app, &view)).await else {
            return Ok(());
        };
        let now = Some(self.app.registry.clock());
        let wanted = all?.into_iter().map(|(object, readers)| {
            let (due, failures, behind) = match self.wanted.get(&object) {
                _ if self.as_of.is_none() => (Some(began), 0, now),
                Some(before) if before.readers == readers => {
                    (before.due, before.failures, before.behind)
                }
                before => (None, 0, before.and_then(|before| before.behind).or(now)),
            };
            (
                object,
                Wanted {
                    readers,
                    due,
                    failures,
                    behind,
                },
            )
        });
        (self.wanted, self.as_of) = (wanted.collect(), index);
        self.next_look = Instant::now() + began.elapsed() * REST;
        Ok(())
    }
}

/// All in such stores, also what is deleted: its removal may take long.
fn objects(app: &App, view: &View) -> Result<BTreeMap<Object, Readers>, Error> {
    let object = |image, location: &Location| {
        app.stores.get(&location.store)?.store.projects()?;
        let (store, url) = (location.store.clone(), location.url.clone());
        Some(Object { image, store, url })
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
                all.insert(object, readers(view, &image)?);
            }
        }
    }
    Ok(all)
}

/// Those who could download it.
fn readers(view: &View, image: &Image) -> Result<Readers, Error> {
    let members = match (image.status, image.attributes.visibility) {
        (Status::Active, Visibility::Public | Visibility::Community) => return Ok(Readers::All),
        (Status::Active, Visibility::Shared) => view.members(image.id)?,
        _ => Vec::new(),
    };
    let projects = members.into_iter().map(|member| member.member_id);
    Ok(Readers::Projects(projects.collect()))
}

/// Tells the store of one, and notes when that is done again. It stays due while the store is away.
async fn tell(app: &App, object: &Object, wanted: &mut Wanted) {
    let Some(projects) = reachable(app, object) else {
        return;
    };
    let told = projects.share(&object.url, &wanted.readers).await;
    if let Err(error) = &told
        && !matches!(error, StoreError::NotFound)
    {
        tracing::warn!(image.id = %object.image, store = object.store, %error, "who may read an image in its store is not set yet");
    } else {
        wanted.behind = None;
    }
    wanted.due = Some(Instant::now() + pause(&app.config.workers, &told, &mut wanted.failures));
}

/// Until a store is told the same again.
fn pause(config: &WorkersConfig, told: &Result<(), StoreError>, failures: &mut u32) -> Duration {
    let before = std::mem::take(failures);
    let most = match told {
        Ok(()) => return config.reaper.sweep_interval,
        // It may be gone for good, but servers that stand in for others say so too.
        Err(StoreError::NotFound) => config.reaper.sweep_interval,
        Err(_) => config.max_backoff,
    };
    *failures = before.saturating_add(1);
    backoff(before, config.first_backoff, most)
}

fn reachable<'a>(app: &'a App, object: &Object) -> Option<&'a dyn Projects> {
    let named = app.stores.get(&object.store)?;
    named.health.check().ok().and(named.store.projects())
}

impl Worker for Sharer {
    const NAME: &'static str = "sharer";
    const CAN_PAUSE: bool = false;

    async fn step(&mut self) -> Result<Progress, StepError> {
        if !self.duty.is_held() {
            // Another node may have told them otherwise.
            (self.wanted, self.as_of) = Default::default();
        }
        if !self.duty.take(&self.app.registry).await? {
            return Ok(Progress::Idle);
        }
        self.look().await?;
        let (app, began) = (&self.app, Instant::now());
        let mut due = Vec::from_iter(&mut self.wanted);
        due.retain(|(object, wanted)| {
            wanted.due <= Some(began) && reachable(app, object).is_some()
        });
        due.sort_by_key(|(_, wanted)| wanted.due);
        for some in due.chunks_mut(AT_ONCE) {
            let telling = join_all(
                some.iter_mut()
                    .map(|(object, wanted)| tell(app, object, wanted)),
            );
            let told = self.duty.during(&app.registry, telling).await;
            // What has changed meanwhile goes before the rest.
            if told.is_none() || began.elapsed() > app.config.workers.reaper.interval {
                return Ok(Progress::Busy);
            }
        }
        Ok(Progress::Idle)
    }

    async fn wait(&mut self) {
        let config = &self.app.config.workers;
        sleep(config.reaper.interval.min(config.duty_lease / 8)).await;
    }

    fn report(&self) -> Report {
        let behind = self.wanted.values().filter_map(|wanted| wanted.behind);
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
    fn what_has_failed_or_found_no_container_is_soon_told_again() {
        let (config, mut failures) = (WorkersConfig::default(), 0);
        let mut after = |told| pause(&config, &told, &mut failures);
        assert_eq!(after(Err(StoreError::NotFound)), config.first_backoff);
        assert_eq!(after(Err(StoreError::Full)), config.first_backoff * 2);
        assert_eq!(after(Ok(())), config.reaper.sweep_interval);
        assert_eq!(after(Err(StoreError::Full)), config.first_backoff);
    }
}
