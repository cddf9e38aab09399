//! Executes one run: creates the images, applies the load, computes the result and cleans up.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context, Result, anyhow};
use tokio::{
    runtime::Handle,
    signal::unix::{SignalKind, signal},
    sync::Semaphore,
    task::{JoinSet, spawn_blocking},
    time::interval_at,
};

use super::{
    boot,
    drive::Load,
    generator,
    options::{Options, ResolvedScenario},
    origin::{self, Origin},
    outcome::{Event, Outcome, Requests, Sample, Server, Store, Volume},
    population::{self, ImageFactory, TAG},
    progress,
    recorder::Recorder,
    sampler::Sampler,
    target::Target,
    thresholds,
    usage::Usage,
};

/// Delay between the end of the setup and the first request.
const START_DELAY: Duration = Duration::from_millis(100);

/// The observations of a run other than the results of its requests.
struct Observations {
    events: Vec<Event>,
    samples: Vec<Sample>,
    /// Bytes that the origin server sent, or `None` if the run had no origin.
    sent: Option<u64>,
}

impl Options {
    /// Creates the images, applies the load and removes the images. Returns the result of the run and, separately, the
    /// result of the cleanup.
    pub(crate) async fn run(&self) -> Result<(Outcome, Result<()>)> {
        let settled = self.resolve()?;
        let target = Arc::new(Target::new(&self.address)?);
        target.check_endpoints().await?;
        let left = population::count_leftovers(&target).await?;
        if left > 0 {
            eprintln!(
                "{left} images tagged {TAG} already exist; `glimpse-bench clean` removes them"
            );
        }
        let maker = ImageFactory::new(&target, self.seed);
        let measured = tokio::select! {
            outcome = self.measure(&settled, &target, &maker) => outcome,
            () = wait_for_interrupt() => Err(anyhow!("interrupted")),
        };
        let mut removed = Ok(());
        if !self.keep {
            // A second signal aborts the cleanup. Ignore signals for a second first, because one interrupt can arrive
            // twice.
            let again = async {
                tokio::time::sleep(Duration::from_secs(1)).await;
                wait_for_interrupt().await;
            };
            removed = tokio::select! {
                removed = maker.remove_all() => removed,
                () = again => Err(anyhow!("interrupted")),
            };
            removed = removed.with_context(|| format!("images tagged {} may be left", maker.tag));
        }
        match measured {
            Ok(outcome) => Ok((outcome, removed)),
            Err(error) => {
                drop(removed.inspect_err(|error| eprintln!("bench: {error:#}")));
                Err(error)
            }
        }
    }

    async fn measure(
        &self,
        settled: &ResolvedScenario,
        target: &Arc<Target>,
        maker: &ImageFactory,
    ) -> Result<Outcome> {
        let origin = match self.origin {
            Some(address) => Some(Origin::start(address).await?),
            None => None,
        };
        // Validate the boot trace and the sources of CPU and memory readings before any image is created.
        let boot = match &self.boot_trace {
            Some(file) => boot::load_reads(file, self.size)?,
            None => boot::synthetic_reads(self.size),
        };
        let mut usage = Usage::from_sources(self.sources(), &self.address).await?;
        let (count, size) = (settled.images, settled.size);
        let images = maker.populate(count, size, origin.as_ref()).await?;
        if settled.scenario.warm {
            population::read_all(target, &images).await?;
        }
        usage.refresh().await;
        let sampler = Sampler::new(usage, origin.clone());
        let began = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        let start = Instant::now() + START_DELAY;
        let load = Arc::new(Load {
            target: Arc::clone(target),
            image_factory: maker.clone(),
            images,
            boot,
            timeout: self.timeout,
            recorder: Recorder::new(start + self.warm_up.unwrap_or_default(), self.duration)?,
            stopped: AtomicBool::new(false),
            permits: Arc::new(Semaphore::new(self.in_flight as usize)),
            in_flight: AtomicU64::new(0),
            records_reads: origin.is_some(),
        });
        let _stop = StopOnDrop(Arc::clone(&load));
        let seen = self
            .drive_and_sample(settled, &load, start, sampler)
            .await?;
        self.build_outcome(settled, &load, began, seen)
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
        let duration = self.duration;
        // Dropping the set aborts the task, so it never outlives this function.
        let mut troubles = JoinSet::new();
        troubles.spawn(async move { commands.inject(trouble, &target, begin, duration).await });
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
        let bar = progress::elapsed_bar(self.duration);
        let mut ticks = interval_at(first_tick.into(), load.recorder.slice);
        let ((), events) = loop {
            tokio::select! {
                ended = &mut both => break ended?,
                _ = ticks.tick() => {
                    let sample = sampler.take_sample(load, begin).await;
                    bar.set_position(sample.seconds as u64);
                    bar.set_message(sampler.status_line());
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
    ) -> Result<Outcome> {
        let (found, latencies) = load.recorder.take()?;
        let seconds = self.duration.as_secs_f64();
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
        let mut outcome = Outcome {
            format: Outcome::FORMAT,
            scenario: self.scenario.clone(),
            began,
            seconds,
            settings: self.settings(settled),
            requests: Requests {
                due: due.count() as u64,
                retries: traffic.retries.load(Relaxed),
                ..found.requests
            },
            failures: found.failures,
            wrong_bytes: traffic.corrupt_bytes.load(Relaxed),
            longest_silence_ms: found.longest_gap.as_secs_f64() * 1e3,
            generator: generator::detect_bottleneck(&found.lag, &latencies, &seen.samples, seconds),
            latencies,
            slice_seconds: load.recorder.slice.as_secs_f64(),
            traffic: Volume {
                received_bytes: last.received_bytes,
                sent_bytes: last.sent_bytes,
                mib_per_second: end.transferred_mib() / end.seconds.max(1e-3),
            },
            server: Server {
                cpu_seconds: cpu,
                cpu_seconds_per_gib: cpu.filter(|_| gib > 0.0).map(|cpu| cpu / gib),
                resident_bytes: resident.max(),
            },
            samples: seen.samples,
            events: seen.events,
            store,
            thresholds: Vec::new(),
        };
        outcome.thresholds = thresholds::check_thresholds(&self.fail, &outcome)?;
        Ok(outcome)
    }
}

/// A guard that stops new requests from starting once a run has finished or been aborted.
struct StopOnDrop(Arc<Load>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.stopped.store(true, Relaxed);
        self.0.permits.close();
    }
}

/// Waits for Ctrl-C or SIGTERM.
pub(crate) async fn wait_for_interrupt() {
    let Ok(mut ended) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = ended.recv() => {}
    }
}
