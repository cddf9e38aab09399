//! Tells stores that keep images with their projects who else may read them there (image-api 7.3).
//!
//! No request does that: the registry is compared with what the stores were told, so no change is lost, whatever made it
//! and whoever was away. One node does it for all, or an older list could overtake a newer one. It begins with all images,
//! and tells each again every `sweep_interval`.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::future::join_all;
use glimpse_registry::{
    Error, View,
    image::{Image, ImageId, Visibility},
    status::Status,
};
use glimpse_store::{
    StoreError,
    projects::{Projects, Readers},
};
use tokio::time::{Instant, sleep};

use super::{Progress, StepError, Worker, duty::Duty};
use crate::{app::App, stores::projects::PAGE};

/// Requests at once.
const AT_ONCE: usize = 8;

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
}

/// The worker.
pub struct Sharer {
    app: Arc<App>,
    duty: Duty,
    wanted: BTreeMap<Object, Wanted>,
    /// The entry of the log that this is as of.
    as_of: Option<u64>,
}

impl Sharer {
    /// `None`: there is no such store.
    pub fn new(app: Arc<App>) -> Option<Self> {
        let config = &app.config;
        let lease = (!config.cluster.listen.is_empty()).then_some(config.workers.duty_lease);
        app.stores.has_projects().then(|| Self {
            app,
            duty: Duty::new(Self::NAME, lease),
            wanted: BTreeMap::new(),
            as_of: None,
        })
    }

    /// Takes up what has changed in the registry.
    async fn look(&mut self) -> Result<(), Error> {
        let (view, app) = (self.app.registry.read().await?, Arc::clone(&self.app));
        let index = Some(view.applied_index());
        if index == self.as_of {
            return Ok(());
        }
        // An error: the runtime is stopping.
        let Ok(all) = tokio::task::spawn_blocking(move || objects(&app, &view)).await else {
            return Ok(());
        };
        let wanted = all?.into_iter().map(|(object, readers)| {
            let due = match self.wanted.get(&object) {
                _ if self.as_of.is_none() => Some(Instant::now()),
                Some(before) if before.readers == readers => before.due,
                _ => None,
            };
            (object, Wanted { readers, due })
        });
        (self.wanted, self.as_of) = (wanted.collect(), index);
        Ok(())
    }
}

/// All in such stores.
fn objects(app: &App, view: &View) -> Result<Vec<(Object, Readers)>, Error> {
    let mut all = Vec::new();
    for page in view.pages(PAGE) {
        for image in page? {
            for location in &image.locations {
                let named = app.stores.get(&location.store);
                if named.is_some_and(|named| named.store.projects().is_some()) {
                    let object = Object {
                        image: image.id,
                        store: location.store.clone(),
                        url: location.url.clone(),
                    };
                    all.push((object, readers(view, &image)?));
                }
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
    let config = &app.config.workers;
    let pause = match projects.share(&object.url, &wanted.readers).await {
        Ok(()) | Err(StoreError::NotFound) => config.reaper.sweep_interval,
        Err(error) => {
            tracing::warn!(image.id = %object.image, store = object.store, %error, "who may read an image in its store is not set yet");
            config.max_backoff
        }
    };
    wanted.due = Some(Instant::now() + pause);
}

fn reachable<'a>(app: &'a App, object: &Object) -> Option<&'a dyn Projects> {
    let named = app.stores.get(&object.store)?;
    named.health.check().ok().and(named.store.projects())
}

impl Worker for Sharer {
    const NAME: &'static str = "sharer";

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

    async fn woken(&mut self) {
        std::future::pending().await
    }
}
