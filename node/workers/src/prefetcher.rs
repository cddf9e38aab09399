//! The prefetcher fetches the images in the cache's queue (`PUT /v2/cache/{id}`) one at a time, and keeps pinned images
//! in the cache.
//!
//! Chunks take the same path as in a download: each location of the image is tried until one returns verified data, and
//! concurrent readers share the fetch. Each step fetches a bounded number of chunks.
//!
//! An image that is stored on one of this node's disks is not cached. It is read once, bypassing the cache, which
//! verifies the file and leaves cache space for other images. If the file is missing or damaged, the other locations
//! are used.
//!
//! A failed image moves to the back of the queue. After `cache.prefetch_attempts` failures it is abandoned, and the
//! cache listing shows the reason.

mod sets;

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glimpse_base::{ImageId, Timestamp};
use glimpse_cache::{ChunkName, ChunkRef, Keep};
use glimpse_data::{
    cached, download::ImageReader, services::Services, stores::read_limiter::Reader,
};
use glimpse_model::{image::Image, status::Status};
use tokio::time::Instant;

use crate::{
    Finding, Progress, RateLimit, Report, StepError, Work, Worker,
    cleaner::run_blocking,
    framework::{notes, pass_schedule::PassSchedule},
    metrics::WorkerMetrics,
};

/// Maximum number of chunks fetched in one step.
const MAX_FETCHES_PER_STEP: usize = 16;

/// Maximum number of chunks examined in one step, including those skipped because they are cached or all zeros.
const MAX_SCANNED_PER_STEP: u32 = 64 << 10;

/// Maximum number of concurrent chunk fetches. It is small because downloads share `cache.max_fills` with the
/// prefetcher.
const MAX_CONCURRENT_FETCHES: usize = 2;

/// How often to check whether a dry run has been turned off.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The worker that fetches queued and pinned images into the cache.
pub struct Prefetcher {
    services: Arc<Services>,
    job: Option<PrefetchJob>,
    /// The number of failed attempts for each image that is being retried.
    attempts: HashMap<ImageId, u32>,
    next_pinning: Instant,
    /// When to run the queries in `workers.prefetcher.pinned_sets`, which select images to keep in the cache.
    schedule: PassSchedule,
    /// The images in the queue, and when each was first seen there.
    waiting: HashMap<ImageId, Timestamp>,
    /// The total number of images seen in the queue.
    queued: u64,
    /// The total number of images fetched.
    fetched: u64,
    /// During a dry run, the images that match `workers.prefetcher.pinned_sets` and would be pinned. Otherwise `None`.
    would_pin: Option<Vec<ImageId>>,
}

/// The image that is being fetched.
struct PrefetchJob {
    image: Arc<Image>,
    reader: ImageReader,
    /// The URL of a copy on this node's disk, if there is one. That copy is verified instead of being cached.
    local_url: Option<String>,
    /// The index of the next chunk to examine.
    next: u32,
    /// The number of bytes read by the last step.
    read: u64,
}

impl Prefetcher {
    /// Creates the prefetcher. Its first step pins the images that match `workers.prefetcher.pinned_sets`.
    pub fn from_services(services: Arc<Services>) -> Self {
        if services.data.cached.pins().is_empty() {
            // The cache restores the pinned chunks from its last clean shutdown. `Self::pin_chunks_of_pinned_images` does nothing when
            // no image is pinned and would never release them, so release them here.
            services.cache.pin([]);
        }
        let config = &services.config.workers.prefetcher;
        let mut schedule = PassSchedule::new(&config.schedule, services.registry.clock());
        schedule.request_pass();
        Self {
            services,
            schedule,
            waiting: HashMap::new(),
            queued: 0,
            fetched: 0,
            would_pin: None,
            job: None,
            attempts: HashMap::new(),
            next_pinning: Instant::now(),
        }
    }

    /// Does one step of work on the first image in the queue.
    async fn continue_prefetching_next_image(&mut self) -> Result<Progress, StepError> {
        let Some(id) = self.services.data.cached.next() else {
            self.job = None;
            self.attempts.clear();
            return Ok(Progress::Idle);
        };
        // Read the record on every step, because the image may have been deleted or its data moved.
        let image = self.services.registry.read().await?.image(id)?;
        let advanced = self.fetch_next_chunks(image).await;
        let bytes = self.job.as_ref().map_or(0, |job| job.read);
        match advanced {
            Ok(false) => {}
            Ok(true) => {
                if let Some(job) = self.job.take() {
                    let now = self.services.registry.clock();
                    let cached = &self.services.data.cached;
                    cached.note_fetched(id, job.reader.digests.name, job.local_url, now);
                }
                self.fetched += 1;
                let metrics = self.services.metrics.group::<WorkerMetrics>();
                metrics.cache_prefetched_images.inc();
                tracing::info!(image.id = %id, "fetched into the cache");
                self.save_cache_state().await?;
            }
            Err(cause) => {
                self.job = None;
                return self.requeue_or_abandon_image(id, cause).await;
            }
        }
        Ok(Progress::Did(Work { bytes, items: 0 }))
    }

    /// During a dry run, returns a finding for each image that the prefetcher would have fetched or pinned.
    fn dry_run_findings(&self) -> Vec<Finding> {
        let Some(unpinned) = &self.would_pin else {
            return Vec::new();
        };
        let queued = self.services.data.cached.queue().into_iter();
        let queued = queued.map(|id| {
            let remedy = "the prefetcher would fetch it";
            Finding::for_image(id, "is queued for prefetching", remedy)
        });
        let of_sets = unpinned.iter().map(|id| {
            let remedy = "the prefetcher would pin and fetch it, if it fits";
            Finding::for_image(*id, "is in a pinned set, but is not pinned", remedy)
        });
        queued.chain(of_sets).take(Report::MOST_FINDINGS).collect()
    }

    /// Brings `waiting` up to date with the cache's prefetch queue, and counts the images that are new in it.
    fn update_backlog(&mut self) {
        let before = std::mem::take(&mut self.waiting);
        let now = self.services.registry.clock();
        for id in self.services.data.cached.queue() {
            let since = before.get(&id).copied();
            self.queued += u64::from(since.is_none());
            self.waiting.insert(id, since.unwrap_or(now));
        }
    }

    /// Fetches the next chunks of an image. Returns true once the image is complete.
    async fn fetch_next_chunks(
        &mut self,
        image: Option<Arc<Image>>,
    ) -> Result<bool, PrefetchError> {
        let Some(image) = image.filter(|image| image.status == Status::Active) else {
            let cause = "the image is no longer active";
            return Err(PrefetchError::Permanent(cause.to_owned()));
        };
        let mut job = match self.job.take() {
            Some(job) if job.image.version == image.version => job,
            _ => self.open_prefetch_job(image).await?,
        };
        let mut done = job.fetch_chunk_batch(&self.services).await;
        // The file on this node's disk is missing or damaged, so fetch from the other locations.
        if done.is_err()
            && let Some(local) = &job.local_url
            && job.image.locations.len() > 1
        {
            let mut others = Image::clone(&job.image);
            others.locations.retain(|location| location.url != *local);
            job = self.open_prefetch_job(Arc::new(others)).await?;
            done = Ok(false);
        }
        self.job = Some(job);
        done
    }

    async fn open_prefetch_job(&self, image: Arc<Image>) -> Result<PrefetchJob, PrefetchError> {
        let services = &self.services;
        let reader = ImageReader::open(services, &image, Reader::BACKGROUND).await;
        let mut reader = reader.map_err(transient_prefetch_error)?;
        let local_url = reader.locations.near().map(|place| place.url.clone());
        let stats = services.cache.stats();
        let (slots, key) = match reader.locations.keep() {
            Keep::Memory => (stats.memory_slots, "cache.memory"),
            Keep::Both | Keep::DiskOnRefetch => (stats.slots, "cache.size"),
        };
        if services.data.cached.pins().contains(&image.id) {
            // Pin again, because this image's chunks are known only from its manifest, which may have just loaded.
            self.pin_chunks_of_pinned_images()
                .await
                .map_err(transient_prefetch_error)?;
        }
        if local_url.is_none() && reader.digests.manifest.names().count() as u64 > slots {
            let cause = format!("the image is larger than the cache ({key})");
            return Err(PrefetchError::Permanent(cause));
        }
        if local_url.is_some() {
            reader.locations = Arc::new(Arc::unwrap_or_clone(reader.locations).first());
        }
        Ok(PrefetchJob {
            image,
            reader,
            local_url,
            next: 0,
            read: 0,
        })
    }

    /// Moves a failed image to the back of the queue, or abandons it if the failure is permanent or no attempts remain.
    async fn requeue_or_abandon_image(
        &mut self,
        id: ImageId,
        failed: PrefetchError,
    ) -> Result<Progress, StepError> {
        let cached = &self.services.data.cached;
        let tried = 1 + self.attempts.remove(&id).unwrap_or(0);
        match failed {
            PrefetchError::Transient(cause)
                if tried < self.services.config.cache.prefetch_attempts =>
            {
                // Drop the attempt counts of images that have left the queue, so that `attempts` stays small.
                let waiting = cached.queue();
                self.attempts.retain(|image, _| waiting.contains(image));
                self.attempts.insert(id, tried);
                cached.requeue(id);
                Err(StepError::Other(format!(
                    "fetching image {id} into the cache: {cause}"
                )))
            }
            PrefetchError::Transient(cause) | PrefetchError::Permanent(cause) => {
                tracing::warn!(image.id = %id, cause, "gave up fetching an image into the cache");
                cached.note_failed(id, cause, self.services.registry.clock());
                let metrics = self.services.metrics.group::<WorkerMetrics>();
                metrics.cache_prefetch_failures.inc();
                self.save_cache_state().await?;
                Ok(Progress::Busy)
            }
        }
    }

    /// Tells the cache to keep the chunks of the pinned images.
    async fn pin_chunks_of_pinned_images(&self) -> Result<(), StepError> {
        let services = Arc::clone(&self.services);
        let known = services.data.cached.pins();
        if known.is_empty() {
            return Ok(());
        }
        let view = services.registry.read().await?;
        run_blocking(move || cached::apply_pins(&services, &view, &known)).await
    }

    async fn save_cache_state(&self) -> Result<(), StepError> {
        let saved = cached::save(&self.services).await;
        saved.map_err(StepError::CachedImages)
    }
}

/// The reason why an image could not be fetched.
enum PrefetchError {
    /// A transient failure; a retry may succeed.
    Transient(String),
    Permanent(String),
}

fn transient_prefetch_error(cause: impl ToString) -> PrefetchError {
    PrefetchError::Transient(cause.to_string())
}

impl PrefetchJob {
    async fn fetch_chunk_batch(&mut self, services: &Arc<Services>) -> Result<bool, PrefetchError> {
        let reader = &self.reader;
        let manifest = &reader.digests.manifest;
        let end = manifest
            .chunk_count()
            .min(self.next.saturating_add(MAX_SCANNED_PER_STEP));
        let is_local = self.local_url.is_some();
        let mut wanted: Vec<(u32, ChunkName)> = Vec::new();
        while self.next < end && wanted.len() < MAX_FETCHES_PER_STEP {
            if let ChunkRef::Data(name) = manifest.chunk(self.next)
                && (is_local || services.cache.count_held(&[name]) == 0)
            {
                wanted.push((self.next, name));
            }
            self.next += 1;
        }
        let lengths = wanted.iter().map(|(index, _)| manifest.chunk_len(*index));
        self.read = lengths.map(u64::from).sum();
        let fetches = wanted
            .into_iter()
            .map(|(index, name)| reader.prefetch(name, index));
        let fetched = stream::iter(fetches)
            .buffer_unordered(MAX_CONCURRENT_FETCHES)
            .try_for_each(|_| std::future::ready(Ok(())));
        fetched.await.map_err(transient_prefetch_error)?;
        if self.next < manifest.chunk_count() {
            return Ok(false);
        }

        let is_held = |name| services.cache.count_held(&[name]) == 1;
        if !is_local && !manifest.names().all(is_held) {
            return Err(transient_prefetch_error(
                "the cache did not keep all chunks of the image",
            ));
        }
        Ok(true)
    }
}

impl Worker for Prefetcher {
    const NAME: &'static str = "prefetcher";
    /// Shutdown may cancel a step, which can read a whole image for its manifest. The image stays in the queue.
    const CAN_BE_BROKEN_OFF: bool = true;
    /// Images that are already pinned stay pinned during a dry run.
    const CAN_DRY_RUN: bool = true;

    async fn step(&mut self) -> Result<Progress, StepError> {
        if Instant::now() >= self.next_pinning {
            self.pin_chunks_of_pinned_images().await?;
            self.next_pinning = Instant::now() + self.services.config.cache.stats_save_interval;
        }
        let is_dry = notes::settings(&self.services.registry, Self::NAME).dry_run;
        if is_dry != self.would_pin.is_some() {
            self.would_pin = is_dry.then(Vec::new);
            self.schedule.request_pass();
        }
        if self.schedule.is_due(self.services.registry.clock()) {
            match &mut self.would_pin {
                Some(unpinned) => *unpinned = sets::find_images_to_pin(&self.services).await?,
                None => sets::update_pins_from_queries(&self.services).await?,
            }
            self.schedule.record_pass(self.services.registry.clock());
        }
        self.update_backlog();
        if is_dry {
            return Ok(Progress::Idle);
        }
        let progress = self.continue_prefetching_next_image().await;
        self.update_backlog();
        progress
    }

    async fn wait(&mut self) {
        let mut rest = self.schedule.sleep_time(self.services.registry.clock());
        if self.would_pin.is_some() {
            rest = rest.min(POLL_INTERVAL);
        }
        let pass = Instant::now() + rest;
        drop(tokio::time::timeout_at(self.next_pinning.min(pass), self.woken()).await);
    }

    async fn woken(&mut self) {
        self.services.data.cached.wake.notified().await;
    }

    fn hurry(&mut self) {
        self.next_pinning = Instant::now();
        self.schedule.request_pass();
    }

    fn pace(&self) -> RateLimit {
        let config = &self.services.config.workers.prefetcher;
        RateLimit {
            rate: Some(config.rate),
            window: config.window.clone(),
            ..RateLimit::default()
        }
    }

    fn report(&self) -> Report {
        let cursor = |job: &PrefetchJob| {
            let (id, chunks) = (job.image.id, job.reader.digests.manifest.chunk_count());
            format!("image {id}: {} of {chunks} chunks", job.next)
        };
        let failures = self.services.data.cached.failures().into_iter();
        let findings = failures
            .map(describe_failed_prefetch)
            .chain(self.dry_run_findings());
        Report {
            cursor: self.job.as_ref().map(cursor),
            found: self.queued,
            healed: self.fetched,
            backlog: self.waiting.len() as u64,
            backlog_since: self.waiting.values().min().copied(),
            findings: findings.collect(),
            ..self.schedule.report(self.services.registry.clock())
        }
    }
}

/// Returns the findings for `glimpse doctor`: pinned images that could not be fetched.
pub fn diagnose_pins(services: &Services) -> Vec<Finding> {
    let (mut failures, pins) = (services.data.cached.failures(), services.data.cached.pins());
    failures.retain(|failure| pins.contains(&failure.image));
    failures.into_iter().map(describe_failed_prefetch).collect()
}

fn describe_failed_prefetch(failure: cached::PrefetchFailure) -> Finding {
    let wrong = format!("was not fetched into the cache: {}", failure.cause);
    let remedy = "fix the cause, then queue the image again";
    Finding::for_image(failure.image, wrong, remedy)
}
