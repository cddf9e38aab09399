//! Executes one run: creates the images, applies the load, computes the result and cleans up.

use std::{
    pin::pin,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, anyhow};
use jiff::Timestamp;
use tokio::{
    runtime::Handle,
    signal::unix::{SignalKind, signal},
    sync::Semaphore,
    task::{JoinSet, spawn_blocking},
    time::{interval_at, sleep},
};

use super::{
    boot,
    cleanup::{self, MARKER_TAG},
    drive::Load,
    existing::ExistingImage,
    footprint::Footprint,
    generator,
    options::{Options, ResolvedScenario},
    origin::{self, Origin},
    outcome::{Event, Outcome, Requests, Sample, Server, Store, Volume},
    population::{self, ImageFactory, TAG},
    progress, publish,
    ramp::{RampOptions, Steps},
    recorder::Recorder,
    report,
    report_files::check_writable,
    request::Image,
    sampler::Sampler,
    stall,
    target::Target,
    thresholds,
    usage::Usage,
};

/// Delay between the end of the setup and the first request.
const START_DELAY: Duration = Duration::from_millis(100);

/// How long before a common start time the servers' CPU and memory use are first read.
const FIRST_READING_LEAD: Duration = Duration::from_secs(2);

/// Time between two lines of progress if standard error is not a terminal, in seconds.
const PROGRESS_SECONDS: f64 = 10.0;

/// A service with the images of a run, ready for one measurement or several.
pub(crate) struct Prepared {
    target: Arc<Target>,
    factory: ImageFactory,
    images: Vec<Image>,
    boot: Vec<boot::Read>,
    origin: Option<Arc<Origin>>,
    /// The size of the image that `--image` names.
    pub(crate) existing_size: Option<u64>,
}

/// The observations of a run other than the results of its requests.
struct Observations {
    events: Vec<Event>,
    samples: Vec<Sample>,
    /// Bytes that the origin server sent, or `None` if the run had no origin.
    sent: Option<u64>,
}

impl Options {
    /// Creates the images, applies the load once or in the steps of `ramp`, removes the images and reports the result.
    pub(crate) async fn execute(&self, ramp: Option<&RampOptions>) -> Result<ExitCode> {
        let (mut prepared, settled, existing) = self.check_before_run().await?;
        let usage = Usage::from_sources(self.sources(), &prepared.target.connection)?;
        match usage.check().await {
            // The result of a ramp is a rate, which does not depend on these readings.
            Err(error) if ramp.is_some() => progress::say(&format!(
                "warning: the report may lack the servers' CPU and memory use: {error:#}"
            )),
            checked => checked?,
        }
        let (target, factory) = (Arc::clone(&prepared.target), prepared.factory.clone());

        let footprint = Footprint::of(&settled, &prepared.boot, existing.is_none());
        footprint.announce(&target.describe_endpoints());
        footprint.check_quota(&target).await?;
        if self.dry_run {
            return Ok(ExitCode::SUCCESS);
        }

        // The steps of a ramp are kept outside of `work`, so that they outlast an interrupt.
        let mut steps = Steps::default();
        let work = async {
            // The marker precedes all other images, so that `clean` never sees them without it.
            let _heartbeat = if footprint.creates_images() {
                Some(cleanup::mark_run(&target, &factory).await?)
            } else {
                None
            };
            prepared.images = load_images(&prepared, &settled, existing.as_ref()).await?;
            match ramp {
                Some(ramp) => ramp.search(&mut prepared, &settled, &mut steps).await,
                None => self.measure(&mut prepared, &settled).await,
            }
        };
        let measured = tokio::select! {
            // Polling for the signals first installs their handlers before any image is created.
            biased;
            () = wait_for_interrupt() => Err(anyhow!("interrupted")),
            outcome = work => outcome,
        };

        let removed = self.remove_images(&target, &factory.tag).await;
        match measured.or_else(|error| steps.end_early(error)) {
            Ok(outcome) => Ok(publish(&outcome, &self.reporting, removed)),
            Err(error) => {
                let page = if ramp.is_some() {
                    self.reporting.html.as_ref()
                } else {
                    None
                };
                let written =
                    page.map(|file| report::write_failed_ramp(&self.scenario, &error, file));
                for other in written.into_iter().chain([removed]).filter_map(Result::err) {
                    progress::say(&format!("bench: {other:#}"));
                }
                Err(error)
            }
        }
    }

    /// Logs in, and does everything that can fail before an image is created.
    async fn check_before_run(
        &self,
    ) -> Result<(Prepared, ResolvedScenario, Option<ExistingImage>)> {
        for file in self.reporting.files() {
            check_writable(file)?;
        }
        let target = Arc::new(Target::new(self.address.log_in().await?)?);
        target.check_endpoints().await?;

        let existing = match &self.image {
            Some(id) => Some(ExistingImage::find(&target, id).await?),
            None => None,
        };
        let existing_size = existing.as_ref().map(|image| image.size);
        let settled = self.resolve(existing_size)?;

        let size = existing_size.unwrap_or(settled.upload_size);
        let mut boot = match &self.boot_trace {
            Some(file) => boot::load_reads(file, size)?,
            None => boot::synthetic_reads(size),
        };
        if let Some(image) = &existing {
            boot = boot.into_iter().map(|read| image.align(read)).collect();
        }

        let origin = match self.origin {
            Some(address) => Some(Origin::start(address).await?),
            None => None,
        };
        let left = cleanup::count_leftovers(&target).await?;
        if left > 0 {
            progress::say(&format!(
                "{left} images tagged {TAG} already exist; `glimpse-bench clean` removes those of this project's finished runs"
            ));
        }

        let prepared = Prepared {
            factory: ImageFactory::new(&target, self.data_seed(), self.data),
            target,
            images: Vec::new(),
            boot,
            origin,
            existing_size,
        };
        Ok((prepared, settled, existing))
    }

    /// Removes the images of the run with this tag. With `--keep`, removes only its marker.
    async fn remove_images(&self, target: &Arc<Target>, run: &str) -> Result<()> {
        let mut tags = vec![run];
        tags.extend(self.keep.then_some(MARKER_TAG));

        // A second signal aborts the cleanup. Ignore signals for a second first, because one interrupt can arrive twice.
        let again = async {
            sleep(Duration::from_secs(1)).await;
            wait_for_interrupt().await;
        };
        let removed = tokio::select! {
            removed = cleanup::remove(target, &tags, None) => removed.map(drop),
            () = again => Err(anyhow!("interrupted")),
        };
        removed.with_context(|| format!("images tagged {run} may be left"))
    }

    /// Waits until shortly before the first request is due, and returns that time. Also takes the first reading of the
    /// servers' resource use, which must include neither the setup nor a long wait.
    async fn wait_for_start(&self, usage: &mut Usage) -> Result<Instant> {
        let Some(time) = self.start_at else {
            usage.refresh().await;
            return Ok(Instant::now() + START_DELAY);
        };

        let left = Duration::try_from(time.duration_since(Timestamp::now())).ok();
        let left = left.context("the images were not ready at --start-at; choose a later time")?;
        let start = Instant::now() + left;
        progress::say(&format!("waiting {} s until {time}", left.as_secs()));
        sleep(left.saturating_sub(FIRST_READING_LEAD)).await;

        usage.refresh().await;
        sleep(start.saturating_duration_since(Instant::now() + START_DELAY)).await;
        Ok(start)
    }

    /// Applies the load once, and returns its result.
    pub(crate) async fn measure(
        &self,
        prepared: &mut Prepared,
        settled: &ResolvedScenario,
    ) -> Result<Outcome> {
        // Each step of a ramp uploads new data.
        prepared.factory.change_data();
        let mut usage = Usage::from_sources(self.sources(), &prepared.target.connection)?;
        let start = self.wait_for_start(&mut usage).await?;
        let sampler = Sampler::new(usage, prepared.origin.clone());
        let began = SystemTime::now() + start.saturating_duration_since(Instant::now());
        let began = began.duration_since(UNIX_EPOCH)?.as_secs();

        let load = Arc::new(Load {
            target: Arc::clone(&prepared.target),
            image_factory: prepared.factory.clone(),
            upload_size: settled.upload_size,
            images: prepared.images.clone(),
            boot: prepared.boot.clone(),
            timeout: self.timeout,
            recorder: Recorder::new(start + self.warm_up.unwrap_or_default(), settled.duration),
            stopped: AtomicBool::new(false),
            permits: Arc::new(Semaphore::new(self.in_flight as usize)),
            in_flight: AtomicU64::new(0),
            records_reads: prepared.origin.is_some(),
        });
        let _stop = StopOnDrop(Arc::clone(&load));
        let seen = self
            .drive_and_sample(settled, &load, start, sampler)
            .await?;
        Ok(self.build_outcome(settled, &load, began, seen))
    }

    /// Applies the load and takes samples until the last request has finished.
    async fn drive_and_sample(
        &self,
        settled: &ResolvedScenario,
        load: &Arc<Load>,
        start: Instant,
        mut sampler: Sampler,
    ) -> Result<Observations> {
        let begin = load.recorder.begin;
        let mut first_tick = begin - START_DELAY / 2;
        if begin == start {
            // Without a warm-up, every request counts, so the baseline must precede the first one.
            sampler.record_sample(load, begin);
            first_tick += load.recorder.slice;
        }
        let commands = self.commands.clone();
        let target = Arc::clone(&load.target);
        let trouble = settled.scenario.fault;
        let duration = settled.duration;
        // Dropping the set aborts the task, so it never outlives this function.
        let mut troubles = JoinSet::new();
        troubles.spawn(async move { commands.inject(trouble, &target, begin, duration).await });
        // Stalls need a task of their own, because a sample can wait for the metrics of the stalled server.
        let mut stalls = JoinSet::new();
        stalls.spawn(stall::watch(Arc::clone(load)));

        let runtime = Handle::current();
        let plan = Arc::clone(&settled.plan);
        let driven = Arc::clone(load);
        let driver = spawn_blocking(move || driven.run_schedule(&plan, start, &runtime));
        let requests = async {
            driver.await?;
            // Once all permits are free, every request has finished or timed out.
            drop(load.permits.acquire_many(self.in_flight).await?);
            anyhow::Ok(())
        };
        let events = async {
            troubles
                .join_next()
                .await
                .context("the fault injection task is missing")??
        };
        let mut both = pin!(async { tokio::try_join!(requests, events) });
        let bar = progress::elapsed_bar(settled.duration);
        let mut next_line = PROGRESS_SECONDS;
        let mut ticks = interval_at(first_tick.into(), load.recorder.slice);
        let ((), events) = loop {
            tokio::select! {
                ended = &mut both => break ended?,
                _ = ticks.tick() => {
                    let sample = sampler.take_sample(load, begin).await;
                    bar.set_position(sample.seconds as u64);
                    bar.set_message(sampler.status_line());
                    if bar.is_hidden() && sample.seconds >= next_line {
                        next_line = sample.seconds + PROGRESS_SECONDS;
                        let status = sampler.status_line();
                        progress::say(&format!("{:.0} of {} s: {status}", sample.seconds, duration.as_secs()));
                    }
                }
            }
        };
        sampler.take_sample(load, begin).await;
        bar.finish_and_clear();
        let (samples, sent) = sampler.relative_samples();
        Ok(Observations {
            events,
            samples,
            sent,
        })
    }

    fn build_outcome(
        &self,
        settled: &ResolvedScenario,
        load: &Load,
        began: u64,
        seen: Observations,
    ) -> Outcome {
        let (found, latencies) = load.recorder.take();
        let seconds = settled.duration.as_secs_f64();
        let last = seen.samples.last().copied().unwrap_or_default();
        let gib = last.transferred_mib() / 1024.0;
        let end = Sample::nearest(&seen.samples, seconds);
        let cpu = last.server_cpu_seconds;
        let resident = seen
            .samples
            .iter()
            .filter_map(|one| one.server_resident_bytes);
        let store = seen.sent.map(|sent| {
            let distinct = origin::distinct_bytes(found.reads);
            Store {
                read_bytes: sent,
                distinct_bytes: distinct,
                amplification: sent as f64 / distinct.max(1) as f64,
            }
        });
        let warm_up = self.warm_up.unwrap_or_default();
        let due = settled.plan.iter().filter(|(due, _)| *due >= warm_up);
        let traffic = &load.target.traffic;
        let stall_ms = found.longest_stall.as_secs_f64() * 1e3;
        let mut outcome = Outcome {
            format: Outcome::FORMAT,
            scenario: self.scenario.clone(),
            runs: vec![load.image_factory.tag.clone()],
            began,
            seconds,
            settings: self.settings(settled, load.target.describe_endpoints()),
            requests: Requests {
                due: due.count() as u64,
                retries: traffic.retries.swap(0, Relaxed),
                ..found.requests
            },
            failures: found.failures,
            wrong_bytes: traffic.corrupt_bytes.load(Relaxed),
            longest_silence_ms: found.longest_gap.as_secs_f64() * 1e3,
            longest_stall_ms: Some(stall_ms),
            generator: generator::detect_bottleneck(
                &found.lag,
                &latencies,
                &seen.samples,
                seconds,
                stall_ms,
            ),
            latencies,
            slice_seconds: load.recorder.slice.as_secs_f64(),
            traffic: Volume {
                received_bytes: last.received_bytes,
                sent_bytes: last.sent_bytes,
                mib_per_second: end.transferred_mib() / end.seconds.max(1e-3),
            },
            server: Server {
                cpu_seconds: cpu,
                cpu_seconds_per_gib: if gib > 0.0 {
                    cpu.map(|cpu| cpu / gib)
                } else {
                    None
                },
                resident_bytes: resident.max(),
            },
            samples: seen.samples,
            events: seen.events,
            store,
            thresholds: Vec::new(),
            ramp: Vec::new(),
            ramp_failure: None,
        };
        outcome.thresholds = thresholds::check_thresholds(&self.reporting.fail, &outcome);
        outcome
    }
}

/// Creates the images that the requests read, or reads the existing one for the first time.
async fn load_images(
    prepared: &Prepared,
    settled: &ResolvedScenario,
    existing: Option<&ExistingImage>,
) -> Result<Vec<Image>> {
    if let Some(image) = existing {
        let image = image.read_digests(&prepared.target).await;
        return Ok(vec![image.context("reading the image before the run")?]);
    }

    let origin = prepared.origin.as_ref();
    let images = prepared
        .factory
        .populate(settled.images, settled.size, origin)
        .await?;
    if settled.scenario.warm {
        population::read_all(&prepared.target, &images).await?;
    }
    Ok(images)
}

/// A guard that stops new requests from starting once a run has finished or been aborted.
struct StopOnDrop(Arc<Load>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stopped.store(true, Relaxed);
        self.0.permits.close();
    }
}

/// Waits for Ctrl-C, SIGTERM or the loss of the terminal.
pub async fn wait_for_interrupt() {
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        () = wait_for_signal(SignalKind::terminate()) => {}
        // A handler would undo `nohup`.
        () = wait_for_signal(SignalKind::hangup()), if !is_hangup_ignored() => {}
    }
}

async fn wait_for_signal(kind: SignalKind) {
    let Ok(mut signals) = signal(kind) else {
        return std::future::pending().await;
    };
    signals.recv().await;
}

/// Returns whether this process ignores SIGHUP. Without /proc, assumes that it does.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u128::from_str_radix(mask.trim(), 16).ok());
    // SIGHUP is signal 1, so it has the lowest bit.
    mask.is_none_or(|mask| mask & 1 == 1)
}
