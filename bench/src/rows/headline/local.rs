//! Uploads to a local store, and the first download from it. Every sample has a new node, so that it finds neither
//! cached chunks nor background work from an earlier sample.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Result, ensure};

use super::{Figure, GIB, Goal, MIB, Rounds, Run};
use crate::{
    Options,
    glimpse::Glimpse,
    process,
    rows::{
        cgroup::Cgroup, curl, drop_pages, edge::join_thread, fresh_data_dir,
        fresh_image::hash_seconds, object_file, stores::wait_for_cache_writes, write_random,
    },
    web::HttpServer,
};

const CONCURRENT_UPLOADS: usize = 4;
const SLOW_DISK_BYTES_PER_SECOND: u32 = 125_000_000;
/// Allows for the node's log and registry, but not for image data.
const MAX_WRITTEN_MIB: f64 = 1.0;

pub(super) fn measure_uploads(run: &Run) -> Result<()> {
    process::install("openssl", &["openssl"])?;
    run.measure_row("upload", |rounds| measure_one_upload(run, rounds));
    run.measure_row("upload-four", |rounds| {
        measure_concurrent_uploads(run, rounds)
    });
    Ok(())
}

fn measure_one_upload(run: &Run, rounds: Rounds) -> Result<Vec<Figure>> {
    let file = object_file(&run.options)?;
    // Bring the file into the page cache.
    std::io::copy(&mut fs::File::open(&file)?, &mut std::io::sink())?;
    let seconds = rounds.compare(
        &run.builds,
        |build| with_new_node(build, |node, _| curl::upload(&create_image(node)?, &file)),
        || {
            let hashes = hash_seconds(&file)?;
            let disk = write_seconds(&file, &run.builds[0].dir.join("copy"))?;
            println!("upload: the hashes took {hashes:.2} s and the disk {disk:.2} s");
            Ok(hashes.max(disk))
        },
    )?;
    let rates = seconds.map(|seconds| run.options.object_bytes() as f64 / 1e6 / seconds);
    let figure = Figure::new("Upload", "MB/s", rates)
        .with_peer("OpenSSL's two hashes, or the disk if slower");
    Ok(vec![figure.with_goal(Goal::AtLeast(0.85))])
}

fn measure_concurrent_uploads(run: &Run, rounds: Rounds) -> Result<Vec<Figure>> {
    let file = write_smaller_file(run)?;
    let gib = CONCURRENT_UPLOADS as f64 * fs::metadata(&file)?.len() as f64 / GIB;
    let cpu = rounds.compare(
        &run.builds,
        |build| {
            with_new_node(build, |node, _| {
                let before = process::cpu_seconds(node.process.pid());
                run_concurrently(|| curl::upload(&create_image(node)?, &file))?;
                Ok((process::cpu_seconds(node.process.pid()) - before) / gib)
            })
        },
        || {
            let before = process::ended_children_cpu_seconds();
            run_concurrently(|| hash_seconds(&file))?;
            Ok((process::ended_children_cpu_seconds() - before) / gib)
        },
    )?;
    let figure = Figure::new("Four uploads at once, CPU time", "s/GiB", cpu)
        .with_peer("OpenSSL's two hashes");
    Ok(vec![figure.with_goal(Goal::AtMost(1.1))])
}

pub(super) fn measure_first_downloads(run: &Run) -> Result<()> {
    run.measure_row("first-download", |rounds| {
        compare_first_downloads(
            run,
            rounds,
            "First download",
            &object_file(&run.options)?,
            None,
        )
    });
    run.measure_row("first-download-slow", |rounds| {
        let limit = Cgroup::with_disk_limit(&run.options.dir, SLOW_DISK_BYTES_PER_SECOND)?;
        let what = format!(
            "First download, disk limited to {} MB/s",
            SLOW_DISK_BYTES_PER_SECOND / 1_000_000
        );
        compare_first_downloads(run, rounds, &what, &write_smaller_file(run)?, Some(&limit))
    });
    Ok(())
}

#[derive(Default)]
struct Download {
    seconds: f64,
    written_bytes: u64,
}

/// Compares downloads of `file`, whose name is `object`, with both servers in the cgroup `limit`.
fn compare_first_downloads(
    run: &Run,
    rounds: Rounds,
    what: &str,
    file: &Path,
    limit: Option<&Cgroup>,
) -> Result<Vec<Figure>> {
    let bytes = fs::metadata(file)?.len();
    let nginx = HttpServer::nginx(&run.options.dir, &file.with_file_name(""))?;
    let download = |pid: u32, url: &str| -> Result<f64> {
        let Some(limit) = limit else {
            return curl::download(url, bytes);
        };
        limit.add(pid)?;
        let seconds = curl::download(url, bytes)?;
        let expected = bytes as f64 / f64::from(SLOW_DISK_BYTES_PER_SECOND);
        // The smaller image of a quick run stays in the node's memory after its upload.
        ensure!(
            run.options.quick || seconds > expected / 2.0,
            "{url} did not come from the limited disk"
        );
        Ok(seconds)
    };
    let from_node = |node: &Glimpse, data: &Path| -> Result<Download> {
        let pid = node.process.pid();
        let url = create_image(node)?;
        curl::upload(&url, file)?;
        for entry in fs::read_dir(data.join("images"))? {
            make_cold(entry?.path())?;
        }
        let before = process::written_bytes(pid)?;
        let seconds = download(pid, &url)?;
        wait_for_cache_writes(node)?;
        Ok(Download {
            seconds,
            written_bytes: process::written_bytes(pid)? - before,
        })
    };
    let downloads = rounds.compare(
        &run.builds,
        |build| with_new_node(build, from_node),
        || {
            make_cold(file.to_owned())?;
            let url = format!("http://{}/object", nginx.api.address());
            Ok(Download {
                seconds: download(nginx.process.pid(), &url)?,
                ..Download::default()
            })
        },
    )?;
    let rates = downloads.map(|download| bytes as f64 / 1e6 / download.seconds);
    let written = downloads.map(|download| download.written_bytes as f64 / MIB);
    Ok(vec![
        Figure::new(what, "MB/s", rates)
            .with_peer("nginx from disk")
            .with_goal(Goal::AtLeast(if limit.is_some() { 1.0 } else { 0.9 })),
        Figure::new("Written by the node, with its log", "MiB", written)
            .with_goal(Goal::AtMost(MAX_WRITTEN_MIB)),
    ])
}

/// Reads `file` and drops it from the page cache, so that each server fills memory that was just freed. A virtual
/// machine can take ten times as long to fill memory that has been idle, because its host must provide it first.
fn make_cold(file: PathBuf) -> Result<()> {
    std::io::copy(&mut fs::File::open(&file)?, &mut std::io::sink())?;
    drop_pages(&[file])
}

/// Writes the test file of the slower rows. With 384 MiB, it still exceeds the default `cache.large_image_size`.
fn write_smaller_file(run: &Run) -> Result<PathBuf> {
    let file = run.builds[0].dir.join("object");
    write_random(&file, run.options.object_bytes() / 8 * 3)?;
    Ok(file)
}

/// Calls `measure` with a new node and its data directory, and then removes both.
fn with_new_node<T>(
    build: &Options,
    measure: impl FnOnce(&Glimpse, &Path) -> Result<T>,
) -> Result<T> {
    let data = fresh_data_dir(build, "glimpse-local")?;
    let mut node = Glimpse::start(build, &data)?;
    rustix::fs::sync();
    let result = measure(&node, &data);
    node.process.kill();
    fs::remove_dir_all(&data)?;
    rustix::fs::sync();
    result
}

/// Creates an image and returns the URL of its data.
fn create_image(node: &Glimpse) -> Result<String> {
    let id = node.api.create("object")?;
    Ok(format!("http://{}/v2/images/{id}/file", node.api.address()))
}

fn run_concurrently(work: impl Fn() -> Result<f64> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        for thread in [&work; CONCURRENT_UPLOADS].map(|work| scope.spawn(work)) {
            join_thread(thread)?;
        }
        Ok(())
    })
}

/// Returns the seconds that a direct, durable write of `file` to `copy` takes.
fn write_seconds(file: &Path, copy: &Path) -> Result<f64> {
    let mut dd = Command::new("dd");
    dd.arg(format!("if={}", file.display()));
    dd.arg(format!("of={}", copy.display()));
    let begun = Instant::now();
    process::run(dd.args(["bs=8M", "oflag=direct", "conv=fsync"]))?;
    let seconds = begun.elapsed().as_secs_f64();
    fs::remove_file(copy)?;
    Ok(seconds)
}
