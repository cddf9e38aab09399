//! The `merge` command, which combines the results of machines that ran at the same time.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use anyhow::{Context, Result, ensure};

use super::{
    options::Reporting,
    outcome::{Latency, Outcome, Sample},
    report_files, thresholds,
};

/// The results to merge, and what to do with their sum.
#[derive(Debug, Clone, clap::Args)]
pub struct MergeOptions {
    /// Results of each machine, as written by `run --start-at TIME --json FILE`
    #[arg(required = true, num_args = 2.., value_name = "RESULTS")]
    results: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) reporting: Reporting,
}

impl MergeOptions {
    /// Reads the results and returns their sum.
    pub(crate) fn run(&self) -> Result<Outcome> {
        report_files::remove_old(self.reporting.files(), &self.results)?;

        let (first, others) = self.results.split_first().context("no results")?;
        let mut sum = Outcome::read(first)?;
        let mut settings = vec![sum.settings.clone()];
        for file in others {
            let part = Outcome::read(file)?;
            check_mergeable(&sum, &part).with_context(|| {
                format!("cannot merge {} with {}", file.display(), first.display())
            })?;
            settings.push(part.settings.clone());
            add(&mut sum, part)?;
        }

        sum.settings = merge_settings(&settings);
        let machines = sum.runs.len().to_string();
        sum.settings.insert("machines".to_owned(), machines);
        sum.thresholds = thresholds::check_thresholds(&self.reporting.fail, &sum);
        Ok(sum)
    }
}

/// Fails unless the time slices of both results cover the same moments. Otherwise their rates would not add up.
fn check_mergeable(sum: &Outcome, part: &Outcome) -> Result<()> {
    ensure!(
        part.runs.iter().all(|run| !sum.runs.contains(run)),
        "it repeats a run"
    );
    ensure!(part.scenario == sum.scenario, "the scenarios differ");
    ensure!(
        part.settings.contains_key("start-at"),
        "it was run without --start-at"
    );
    for name in ["start-at", "warm-up", "duration"] {
        ensure!(
            part.settings.get(name) == sum.settings.get(name),
            "--{name} differs"
        );
    }
    Ok(())
}

/// Returns each setting with all its different values.
fn merge_settings(all: &[BTreeMap<String, String>]) -> BTreeMap<String, String> {
    let mut values = BTreeMap::<&String, BTreeSet<&str>>::new();
    for (name, value) in all.iter().flatten() {
        values.entry(name).or_default().insert(value);
    }
    let joined = values.into_iter();
    joined
        .map(|(name, values)| (name.clone(), Vec::from_iter(values).join(", ")))
        .collect()
}

fn add(sum: &mut Outcome, part: Outcome) -> Result<()> {
    sum.longest_stall_ms = Some(sum.longest_stall().max(part.longest_stall()));
    sum.runs.extend(part.runs);
    sum.events.extend(part.events);
    sum.samples = add_samples(&sum.samples, &part.samples);
    for (name, latency) in part.latencies {
        let merged = match sum.latencies.remove(&name) {
            Some(earlier) => add_latencies(earlier, &latency)?,
            None => latency,
        };
        sum.latencies.insert(name, merged);
    }

    let requests = &mut sum.requests;
    for (total, count) in [
        (&mut requests.due, part.requests.due),
        (&mut requests.succeeded, part.requests.succeeded),
        (&mut requests.failed, part.requests.failed),
        (&mut requests.not_started, part.requests.not_started),
        (&mut requests.held, part.requests.held),
        (&mut requests.retries, part.requests.retries),
        (&mut requests.unfinished, part.requests.unfinished),
        (&mut sum.wrong_bytes, part.wrong_bytes),
        (&mut sum.traffic.received_bytes, part.traffic.received_bytes),
        (&mut sum.traffic.sent_bytes, part.traffic.sent_bytes),
    ] {
        *total = total.saturating_add(count);
    }
    for (kind, count) in part.failures {
        let total = sum.failures.entry(kind).or_default();
        *total = total.saturating_add(count);
    }
    sum.traffic.mib_per_second += part.traffic.mib_per_second;
    sum.longest_silence_ms = sum.longest_silence_ms.max(part.longest_silence_ms);

    // The amplification is known only if every machine counted the reads of its own images.
    sum.store = sum.store.zip(part.store).map(|(mut store, other)| {
        store.read_bytes = store.read_bytes.saturating_add(other.read_bytes);
        store.distinct_bytes = store.distinct_bytes.saturating_add(other.distinct_bytes);
        store.amplification = store.read_bytes as f64 / store.distinct_bytes.max(1) as f64;
        store
    });

    // All machines watch the same servers, so their readings are not added.
    let server = &mut sum.server;
    server.cpu_seconds = server.cpu_seconds.or(part.server.cpu_seconds);
    server.resident_bytes = server.resident_bytes.or(part.server.resident_bytes);
    let gib = sum.samples.last().map_or(0.0, Sample::transferred_mib) / 1024.0;
    let cpu_seconds = if gib > 0.0 { server.cpu_seconds } else { None };
    server.cpu_seconds_per_gib = cpu_seconds.map(|cpu| cpu / gib);

    // One overloaded machine distorts the sum, so the worst one counts.
    let generator = &mut sum.generator;
    generator.lag_p50 = generator.lag_p50.max(part.generator.lag_p50);
    generator.lag_p99 = generator.lag_p99.max(part.generator.lag_p99);
    generator.lag_max = generator.lag_max.max(part.generator.lag_max);
    generator.cpu_seconds += part.generator.cpu_seconds;
    generator.cores = generator.cores.saturating_add(part.generator.cores);
    generator.bottleneck = generator.bottleneck.take().or(part.generator.bottleneck);
    Ok(())
}

fn add_latencies(mut sum: Latency, part: &Latency) -> Result<Latency> {
    ensure!(
        sum.slices.len() == part.slices.len(),
        "the results have different time slices"
    );
    for (slice, other) in sum.slices.iter_mut().zip(&part.slices) {
        slice.merge(other);
    }
    Ok(Latency::new(sum.slices))
}

/// Adds two series of samples, at the times of the one that ends later.
fn add_samples(one: &[Sample], other: &[Sample]) -> Vec<Sample> {
    let end = |samples: &[Sample]| samples.last().map_or(0.0, |sample| sample.seconds);
    let longer = if end(one) >= end(other) { one } else { other };

    let mut all = Vec::new();
    for seconds in longer.iter().map(|sample| sample.seconds) {
        let (one, other) = (
            Sample::nearest(one, seconds),
            Sample::nearest(other, seconds),
        );
        all.push(Sample {
            seconds,
            succeeded: one.succeeded.saturating_add(other.succeeded),
            failed: one.failed.saturating_add(other.failed),
            received_bytes: one.received_bytes.saturating_add(other.received_bytes),
            sent_bytes: one.sent_bytes.saturating_add(other.sent_bytes),
            in_flight: one.in_flight.saturating_add(other.in_flight),
            server_cpu_seconds: one.server_cpu_seconds.or(other.server_cpu_seconds),
            server_resident_bytes: one.server_resident_bytes.or(other.server_resident_bytes),
            generator_cpu_seconds: one.generator_cpu_seconds + other.generator_cpu_seconds,
        });
    }
    all
}
