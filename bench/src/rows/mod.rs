//! The side-by-side benchmarks, grouped into suites. Each suite produces one result table, and each file implements one
//! row or a family of rows. This module also holds the `node` suite and shared helpers.

mod cgroup;
mod cluster;
mod create;
mod curl;
mod database;
mod edge;
mod eviction;
mod failover;
mod fresh_image;
mod headline;
mod instructions;
mod large;
mod list_flat;
mod members;
mod memory;
mod migration;
mod nodes;
mod notifications;
mod orphan_scan;
mod reconnect;
mod restart;
mod serve;
mod show_list;
mod side;
mod stores;
mod tls;
mod traces;
mod training;
mod two_copies;
mod upload;
mod usage;

pub(crate) use cluster::cluster;
pub(crate) use database::database;
pub(crate) use edge::edge;
pub(crate) use eviction::eviction;
pub(crate) use headline::{HeadlineOptions, headline};
pub(crate) use restart::crash_tables;
pub(crate) use stores::stores;
pub(crate) use training::train;

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::Result;
use rustix::fs::{Advice, fadvise};

use crate::{
    Options, api::Api, baseline::TRACING_OFF, glance::Glance, glimpse::Glimpse, process, row::Row,
};

/// The CPU that the server and the client share in the serving benchmarks. On loopback, two CPUs would contend for one
/// socket, which can reverse the ranking.
const PINNED_CPU: Option<usize> = Some(0);

/// Runs the `node` suite and returns its rows.
pub(crate) fn node(options: &Options) -> Result<Vec<Row>> {
    options.check_rows(&[
        "show",
        "list",
        "create",
        "upload",
        "download",
        "ranges",
        "ranges-4k",
        "ranges-1m",
        serve::SHOW_STATIC,
        tls::ROW,
        fresh_image::UPLOAD,
        fresh_image::FIRST_DOWNLOAD,
        members::ROW,
        instructions::ROW,
        "list-flat",
        usage::ROW,
        orphan_scan::ROW,
        "memory",
        "restart",
        "reconnect",
        "keep-alive",
        notifications::ROW,
        TRACING_OFF,
        traces::SAMPLED,
    ])?;
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    let needs_reference = ["show", "list", "create", "upload", "download", "memory"]
        .iter()
        .any(|r| options.is_row_selected(r));
    let reference = if needs_reference {
        options.start_peer("Glance", || Glance::start(&options.dir))
    } else {
        None
    };
    let reference = reference.as_ref();
    // Measure Glance's memory while it holds 1,000 images and nothing else.
    let mut reference_memory = Vec::new();
    if let Some(reference) = reference {
        create_images(reference.api)?;
        if options.is_row_selected("memory") {
            reference_memory =
                memory::after_listing(reference.api, reference.process.pid(), IMAGES)?;
        }
    }
    if ["show", "list", "create", "upload"]
        .iter()
        .any(|r| options.is_row_selected(r))
    {
        let data = fresh_data_dir(options, "glimpse-node")?;
        let ours = Glimpse::start(options, &data)?;
        create_images(ours.api)?;
        show_list::run(options, &ours, reference, &mut rows)?;
        create::run(options, &ours, reference, &mut rows)?;
        upload::run(options, &ours, reference, &mut rows)?;
    }
    let mut record = |id, result| finish_benchmark(options, &mut failed, id, result);
    record("download", serve::run(options, reference, &mut rows));
    record(tls::ROW, tls::run(options, &mut rows));
    record(fresh_image::UPLOAD, fresh_image::run(options, &mut rows));
    record(members::ROW, members::run(options, &mut rows));
    record(instructions::ROW, instructions::run(options, &mut rows));
    record("list-flat", list_flat::run(options, &mut rows));
    record(usage::ROW, usage::run(options, &mut rows));
    record(orphan_scan::ROW, orphan_scan::run(options, &mut rows));
    record("memory", memory::run(options, &reference_memory, &mut rows));
    record("restart", restart::run(options, &mut rows));
    record("reconnect", reconnect::run(options, &mut rows));
    record(notifications::ROW, notifications::run(options, &mut rows));
    record(TRACING_OFF, traces::measure_tracing_off(options, &mut rows));
    record(
        traces::SAMPLED,
        traces::measure_tracing_sampled(options, &mut rows),
    );
    rows.extend(failed.into_iter().map(Row::from_error));
    Ok(rows)
}

/// The IDs of some rows, and the function that measures them.
type Benchmark = (&'static [&'static str], fn(&Options) -> Result<Vec<Row>>);

/// Runs the benchmarks that `--row` selects and returns their rows. A benchmark that fails gets a failing row.
fn run_selected(options: &Options, all: &[Benchmark]) -> Result<Vec<Row>> {
    options.check_rows(&Vec::from_iter(
        all.iter().flat_map(|(ids, _)| *ids).copied(),
    ))?;
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    for &(ids, run) in all {
        if let Some(id) = ids.iter().find(|id| options.is_row_selected(id)) {
            let begun = Instant::now();
            finish_benchmark(
                options,
                &mut failed,
                id,
                run(options).map(|more| rows.extend(more)),
            );
            println!("{id} took {:.0} s", begun.elapsed().as_secs_f64());
        }
    }
    rows.extend(failed.into_iter().map(Row::from_error));
    Ok(rows)
}

/// Prints and records a benchmark's error, so that the other benchmarks can still run. If two builds are compared,
/// waits until the other one has finished the benchmark too.
fn finish_benchmark(
    options: &Options,
    failed: &mut Vec<&'static str>,
    id: &'static str,
    result: Result<()>,
) {
    if let Err(error) = result {
        eprintln!("{id}: {error:#}");
        failed.push(id);
    }
    if options.take_turns {
        crate::baseline::wait_for_next_benchmark();
    }
}

/// Pins this process and its descendants to [`PINNED_CPU`] while `measure` runs. A server that starts meanwhile
/// inherits the CPU, and sizes its thread pools for it.
fn with_pinned_cpu<T>(measure: impl FnOnce() -> Result<T>) -> Result<T> {
    process::pin_to_cpu(std::process::id(), PINNED_CPU)?;
    let result = measure();
    process::pin_to_cpu(std::process::id(), None)?;
    result
}

/// The default number of images that Glimpse and Glance each hold.
const IMAGES: usize = 1000;

fn create_images(api: Api) -> Result<()> {
    for i in 0..IMAGES {
        api.create(&format!("image-{i}"))?;
    }
    Ok(())
}

/// Returns the path for a new data directory, after deleting anything already there.
fn fresh_data_dir(options: &Options, name: &str) -> Result<PathBuf> {
    let data = options.dir.join(name);
    let _ = std::fs::remove_dir_all(&data);
    Ok(data)
}

/// Returns the path of the standard file of random bytes, which is used for uploads and served by nginx.
fn object_file(options: &Options) -> Result<PathBuf> {
    random_file(options, "object")
}

/// Returns the path of a large file of random bytes, creating it if necessary. Each `name` has different content.
fn random_file(options: &Options, name: &str) -> Result<PathBuf> {
    let path = options.dir.join("www").join(name);
    if std::fs::metadata(&path).map(|m| m.len()).ok() != Some(options.object_bytes()) {
        std::fs::create_dir_all(options.dir.join("www"))?;
        write_random(&path, options.object_bytes())?;
    }
    Ok(path)
}

/// Replaces a file with new random bytes. It syncs them, so that their writeback does not disturb a measurement.
fn write_random(path: &Path, bytes: u64) -> Result<()> {
    let mut random = std::io::Read::take(File::open("/dev/urandom")?, bytes);
    let mut file = File::create(path)?;
    std::io::copy(&mut random, &mut file)?;
    Ok(file.sync_all()?)
}

/// Evicts the files from the page cache.
fn drop_pages(files: &[PathBuf]) -> Result<()> {
    for file in files {
        let file = File::open(file)?;
        file.sync_all()?;
        fadvise(&file, 0, None, Advice::DontNeed)?;
    }
    Ok(())
}
