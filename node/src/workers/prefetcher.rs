//! The prefetcher: fetches the images that wait in the cache's queue (`PUT /v2/cache/{id}`), one after
//! the other. It sees to it that pinned images stay.
//!
//! Chunks come by the way of every download: from each location of the image until one gives the
//! right bytes, verified, shared with whoever reads them meanwhile. A step fetches a bounded number of
//! them. An image in a store on a disk of this node stays there: it is read once past the cache, which proves the
//! file and leaves the room to others; is it lost or damaged, the next location is asked. What fails is tried again
//! behind the others; after `cache.prefetch_attempts` it is given up, and the listing says why.

mod sets;

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glimpse_cache::{CHUNK_SIZE, ChunkName, ChunkRef, Keep, Turn};
use glimpse_registry::{
    image::{Image, ImageId, Timestamp},
    status::Status,
};
use tokio::time::Instant;

use super::{
    Finding, Pace, Progress, Report, StepError, Work, Worker, notes, timetable::Timetable,
};
use crate::{
    app::App,
    data::{
        cached,
        locations::Locations,
        manifests::Known,
        places::{Class, Reader},
        source::ChunkSource,
    },
};

/// Chunks that one step fetches at most.
const FETCH_STEP: usize = 16;

/// Chunks that one step passes over at most because they are there or are zeros.
const LOOK_STEP: u32 = 64 << 10;

/// Chunks in flight. Few: downloads share `cache.max_fills` with them.
const AT_ONCE: usize = 2;

/// A dry run looks so often whether it is over.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The worker.
pub struct Prefetcher {
    app: Arc<App>,
    job: Option<Job>,
    /// Of the image that is tried again and again.
    attempts: Vec<(ImageId, u32)>,
    next_pinning: Instant,
    /// When the pinned sets are looked up.
    timetable: Timetable,
    /// The images in the queue, and since when they are seen there.
    waiting: HashMap<ImageId, Timestamp>,
    /// Images that were seen there, and those that were fetched.
    queued: u64,
    fetched: u64,
    /// In a dry run: the images that sets would have pinned.
    spared: Option<Vec<ImageId>>,
}

/// The image that is being fetched.
struct Job {
    image: Arc<Image>,
    known: Arc<Known>,
    locations: Arc<Locations>,
    /// It is to be verified there, on a disk of this node, and needs no fetching.
    near: Option<String>,
    /// The next chunk to look at.
    next: u32,
    /// What the last step has read.
    read: u64,
}

impl Prefetcher {
    /// One that has fetched nothing yet.
    pub fn new(app: Arc<App>) -> Self {
        if app.data.cached.pins().is_empty() {
            // What was pinned when the cache last stopped in order stays there until it is told otherwise, which
            // `pin` does only if there are any.
            app.cache.pin([]);
        }
        let mut timetable = Timetable::new(
            &app.config.workers.prefetcher.schedule,
            app.registry.clock(),
        );
        timetable.hurry();
        Self {
            app,
            timetable,
            waiting: HashMap::new(),
            queued: 0,
            fetched: 0,
            spared: None,
            job: None,
            attempts: Vec::new(),
            next_pinning: Instant::now(),
        }
    }

    /// Moves the first image of the queue on.
    async fn fetch(&mut self) -> Result<Progress, StepError> {
        let Some(id) = self.app.data.cached.next() else {
            self.job = None;
            self.attempts.clear();
            return Ok(Progress::Idle);
        };
        let advanced = self.advance(id).await?;
        let bytes = self.job.as_ref().map_or(0, |job| job.read);
        match advanced {
            Ok(false) => {}
            Ok(true) => {
                if let Some(Job { known, near, .. }) = self.job.take() {
                    let now = self.app.registry.clock();
                    let cached = &self.app.data.cached;
                    cached.note_fetched(id, known.name, near, now);
                }
                self.fetched += 1;
                self.app.metrics.cache_prefetched_images.inc();
                tracing::info!(image.id = %id, "fetched into the cache");
                self.save().await?;
            }
            Err(cause) => {
                self.job = None;
                return self.failed(id, cause).await;
            }
        }
        Ok(Progress::Did(Work { bytes, items: 0 }))
    }

    /// What a dry run leaves undone.
    fn would_fetch(&self) -> Vec<Finding> {
        let Some(spared) = &self.spared else {
            return Vec::new();
        };
        let queued = self.app.data.cached.queue().into_iter();
        let queued = queued.map(|id| (id, "waits in the queue", "the prefetcher fetches it"));
        let of_sets = spared.iter().map(|id| {
            let remedy = "the prefetcher pins and fetches it, if it fits";
            (*id, "is in a pinned set, and not pinned", remedy)
        });
        let all = queued.chain(of_sets).take(Report::MOST_FINDINGS);
        all.map(|(id, wrong, remedy)| Finding::new(format!("image {id}"), wrong, remedy))
            .collect()
    }

    /// Notes who has come into the queue, and who has left it.
    fn watch_queue(&mut self) {
        let (before, now) = (std::mem::take(&mut self.waiting), self.app.registry.clock());
        for id in self.app.data.cached.queue() {
            let since = before.get(&id).copied();
            self.queued += u64::from(since.is_none());
            self.waiting.insert(id, since.unwrap_or(now));
        }
    }

    /// Fetches the next chunks of an image. `true`: that was all of it. The inner error is of this
    /// image alone.
    async fn advance(&mut self, id: ImageId) -> Result<Result<bool, Failed>, StepError> {
        // Looked up each time: it may be gone, or its data elsewhere.
        let view = self.app.registry.read().await?;
        let image = view.image(id)?;
        let Some(image) = image.filter(|image| image.status == Status::Active) else {
            return Ok(Err(Failed::Final(
                "the image is not active any more".into(),
            )));
        };
        let mut job = match self.job.take() {
            Some(job) if job.image.version == image.version => job,
            _ => match self.begin(image).await {
                Ok(job) => job,
                Err(failed) => return Ok(Err(failed)),
            },
        };
        let mut done = job.step(&self.app).await;
        // The file on this node's disk is lost or damaged: what is elsewhere is fetched.
        if done.is_err()
            && let Some(near) = &job.near
            && job.image.locations.len() > 1
        {
            let mut others = Image::clone(&job.image);
            others.locations.retain(|location| location.url != *near);
            job = match self.begin(Arc::new(others)).await {
                Ok(job) => job,
                Err(failed) => return Ok(Err(failed)),
            };
            done = Ok(false);
        }
        self.job = Some(job);
        Ok(done)
    }

    async fn begin(&self, image: Arc<Image>) -> Result<Job, Failed> {
        let app = &self.app;
        let known = app.data.manifests.of(&image, app).await;
        let known = known.map_err(|error| Failed::ForNow(error.to_string()))?;
        let reader = Reader {
            class: Class::Prefetch,
            ..Reader::default()
        };
        let locations = Locations::of(&image, &app.stores, &[]).wanted_by(reader);
        let near = locations.near().map(|place| place.url.clone());
        let stats = app.cache.stats();
        let (slots, key) = match locations.keep() {
            Keep::Memory => (stats.memory_slots, "cache.memory"),
            Keep::Both | Keep::Again => (stats.slots, "cache.size"),
        };
        if app.data.cached.pins().contains(&image.id) {
            // Its chunks may have become known just now.
            self.pin()
                .await
                .map_err(|error| Failed::ForNow(error.to_string()))?;
        }
        if near.is_none() && known.manifest.names().len() as u64 > slots {
            let cause = format!("the image is larger than the cache ({key})");
            return Err(Failed::Final(cause));
        }
        let locations = match near {
            Some(_) => locations.first(),
            None => locations,
        };
        Ok(Job {
            image,
            known,
            locations: Arc::new(locations),
            near,
            next: 0,
            read: 0,
        })
    }

    /// Gives the image up, or puts it behind the others.
    async fn failed(&mut self, id: ImageId, failed: Failed) -> Result<Progress, StepError> {
        let cached = &self.app.data.cached;
        let at = self.attempts.iter().position(|(image, _)| *image == id);
        let tried = 1 + at.map_or(0, |at| self.attempts.swap_remove(at).1);
        match failed {
            Failed::ForNow(cause) if tried < self.app.config.cache.prefetch_attempts => {
                // Bounded as the queue is: those that left it are swept out.
                let waiting = cached.queue();
                self.attempts.retain(|(image, _)| waiting.contains(image));
                self.attempts.push((id, tried));
                cached.requeue(id);
                Err(StepError::Prefetch { image: id, cause })
            }
            Failed::ForNow(cause) | Failed::Final(cause) => {
                tracing::warn!(image.id = %id, cause, "not fetched into the cache: given up");
                cached.note_failed(id, cause, self.app.registry.clock());
                self.app.metrics.cache_prefetch_failures.inc();
                self.save().await?;
                Ok(Progress::Busy)
            }
        }
    }

    /// Has the cache keep what is pinned.
    async fn pin(&self) -> Result<(), StepError> {
        let app = Arc::clone(&self.app);
        let known = app.data.cached.pins();
        if known.is_empty() {
            return Ok(());
        }
        let view = app.registry.read().await?;
        let pinned = move || cached::apply_pins(&app, &view, &known);
        let pinned = tokio::task::spawn_blocking(pinned).await;
        let pinned = pinned.map_err(|died| StepError::CachedImages(died.to_string()))?;
        Ok(pinned?)
    }

    async fn save(&self) -> Result<(), StepError> {
        cached::save(&self.app)
            .await
            .map_err(StepError::CachedImages)
    }
}

/// Why an image is not fetched.
enum Failed {
    /// It may go well another time.
    ForNow(String),
    /// It will not.
    Final(String),
}

impl Job {
    async fn step(&mut self, app: &Arc<App>) -> Result<bool, Failed> {
        let manifest = &self.known.manifest;
        let end = manifest
            .chunk_count()
            .min(self.next.saturating_add(LOOK_STEP));
        let near = self.near.is_some();
        let mut wanted: Vec<(u32, ChunkName)> = Vec::new();
        while self.next < end && wanted.len() < FETCH_STEP {
            if let ChunkRef::Data(name) = manifest.chunk(self.next)
                && (near || app.cache.count_held(&[name]) == 0)
            {
                wanted.push((self.next, name));
            }
            self.next += 1;
        }
        let lengths = wanted.iter().map(|(index, _)| manifest.chunk_len(*index));
        self.read = lengths.map(u64::from).sum();
        let fetches = wanted.into_iter().map(|(index, name)| {
            let offset = u64::from(index) * u64::from(CHUNK_SIZE);
            let locations = Arc::clone(&self.locations);
            let source = ChunkSource::new(Arc::clone(app), locations, name, offset);
            let len = manifest.chunk_len(index);
            async move {
                if near {
                    return source.verify(len).await;
                }
                let fetched = app.cache.chunk(name, len, Arc::new(source), Turn::Ahead);
                fetched.await.map(drop).map_err(|error| error.to_string())
            }
        });
        let fetched = stream::iter(fetches)
            .buffer_unordered(AT_ONCE)
            .try_for_each(|_| std::future::ready(Ok(())));
        fetched.await.map_err(Failed::ForNow)?;
        let ended = self.next == manifest.chunk_count();
        let names = manifest.names();
        if ended && !near && app.cache.count_held(names) < names.len() {
            return Err(Failed::ForNow("the cache did not keep all of it".into()));
        }
        Ok(ended)
    }
}

impl Worker for Prefetcher {
    const NAME: &'static str = "prefetcher";
    /// What is pinned already stays so meanwhile.
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        if Instant::now() >= self.next_pinning {
            self.pin().await?;
            self.next_pinning = Instant::now() + self.app.config.cache.accounts_interval;
        }
        let is_dry = notes::settings(&self.app.registry, Self::NAME).dry_run;
        if is_dry != self.spared.is_some() {
            self.spared = is_dry.then(Vec::new);
            self.timetable.hurry();
        }
        if self.timetable.is_due(self.app.registry.clock()) {
            match &mut self.spared {
                Some(spared) => *spared = sets::unpinned(&self.app).await?,
                None => sets::follow(&self.app).await?,
            }
            self.timetable.passed(self.app.registry.clock());
        }
        self.watch_queue();
        if is_dry {
            return Ok(Progress::Idle);
        }
        let progress = self.fetch().await;
        self.watch_queue();
        progress
    }

    async fn wait(&mut self) {
        let mut rest = self.timetable.rest(self.app.registry.clock());
        if self.spared.is_some() {
            rest = rest.min(LOOK_EVERY);
        }
        let pass = Instant::now() + rest;
        drop(tokio::time::timeout_at(self.next_pinning.min(pass), self.woken()).await);
    }

    async fn woken(&mut self) {
        self.app.data.cached.wake.notified().await;
    }

    fn hurry(&mut self) {
        self.next_pinning = Instant::now();
        self.timetable.hurry();
    }

    fn pace(&self) -> Pace {
        let config = &self.app.config.workers.prefetcher;
        Pace {
            rate: Some(config.rate),
            window: config.window.clone(),
            ..Pace::default()
        }
    }

    fn report(&self) -> Report {
        let cursor = |job: &Job| {
            let (id, chunks) = (job.image.id, job.known.manifest.chunk_count());
            format!("image {id}: {} of {chunks} chunks", job.next)
        };
        let failures = self.app.data.cached.failures().into_iter();
        Report {
            cursor: self.job.as_ref().map(cursor),
            found: self.queued,
            healed: self.fetched,
            backlog: self.waiting.len() as u64,
            backlog_since: self.waiting.values().min().copied(),
            findings: failures.map(given_up).chain(self.would_fetch()).collect(),
            ..self.timetable.report()
        }
    }
}

/// For `glimpse doctor`: images that are pinned and could not be fetched.
pub(crate) fn examine(app: &App) -> Vec<Finding> {
    let (mut failures, pins) = (app.data.cached.failures(), app.data.cached.pins());
    failures.retain(|failure| pins.contains(&failure.image));
    failures.into_iter().map(given_up).collect()
}

fn given_up(failure: cached::Failure) -> Finding {
    Finding::new(
        format!("image {}", failure.image),
        format!("was not fetched into the cache: {}", failure.cause),
        "see to the cause, then queue it again",
    )
}
