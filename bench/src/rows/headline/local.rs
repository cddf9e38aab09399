//! Uploads to a local store, and the first download from it. Every sample has a new node, so that it finds neither
//! cached chunks nor background work from an earlier sample.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Instant,
};

use anyhow::{Result, ensure};

use super::{Figure, GIB, Goal, MIB, Rounds, Run, rounds::Samples};
use crate::{
    Options,
    api::Api,
    glimpse::Glimpse,
    load::cold_reads,
    process,
    rows::{
        cgroup::Cgroup, curl, drop_pages, edge::join_thread, fresh_data_dir,
        fresh_image::hash_seconds, object_file, stores::wait_for_cache_writes, write_random,
    },
    web::HttpServer,
};

/// The name of the peer that [`hash_or_write_seconds`] measures.
pub(super) const HASHES_OR_DISK: &str = "OpenSSL's two hashes, or the disk if slower";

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
    make_warm(&file)?;
    let seconds = rounds.compare(
        &run.builds,
        |build| with_new_node(build, |node, _| curl::upload(&create_image(node)?, &file)),
        || hash_or_write_seconds(run, &file),
    )?;
    let rates = seconds.map(|seconds| run.options.object_bytes() as f64 / 1e6 / seconds);
    let figure = Figure::new("Upload", "MB/s", rates).with_peer(HASHES_OR_DISK);
    Ok(vec![figure.with_goal(Goal::AtLeast(0.8))])
}

/// Returns the seconds for the two hashes of `file`, or for writing it if that takes longer.
pub(super) fn hash_or_write_seconds(run: &Run, file: &Path) -> Result<f64> {
    let hashes = hash_seconds(file)?;
    let disk = write_seconds(file, &run.builds[0].dir.join("copy"))?;
    println!("the hashes took {hashes:.2} s and the disk {disk:.2} s");
    Ok(hashes.max(disk))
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
        measure_first_download(run, rounds)
    });
    run.measure_row("first-download-slow", |rounds| {
        measure_slow_download(run, rounds)
    });
    Ok(())
}

/// A node verifies what it reads, so its peer is `b3sum`. Neither side copies the data to a client's memory.
fn measure_first_download(run: &Run, rounds: Rounds) -> Result<Vec<Figure>> {
    process::install("b3sum", &["b3sum"])?;
    let file = object_file(&run.options)?;
    let bytes = run.options.object_bytes();
    let from_node = |node: &Glimpse, path: &str| -> Result<f64> {
        let begun = Instant::now();
        cold_reads::download_whole(node.api, path, bytes)?;
        Ok(begun.elapsed().as_secs_f64())
    };
    let b3sum = |options: &[&str]| -> Result<f64> {
        make_cold(file.clone())?;
        let begun = Instant::now();
        process::run(Command::new("b3sum").args(options).arg(&file))?;
        Ok(begun.elapsed().as_secs_f64())
    };
    // The disk decides whether mapping the file or reading it is faster.
    let peer = || -> Result<f64> { Ok(b3sum(&[])?.min(b3sum(&["--no-mmap"])?)) };

    let (rates, written) = compare_first_downloads(run, rounds, &file, from_node, peer)?;
    let figure = Figure::new("First download", "MB/s", rates).with_peer("`b3sum` from disk");
    Ok(vec![figure.with_goal(Goal::AtLeast(0.85)), written])
}

fn measure_slow_download(run: &Run, rounds: Rounds) -> Result<Vec<Figure>> {
    let limit = Cgroup::with_disk_limit(&run.options.dir, SLOW_DISK_BYTES_PER_SECOND)?;
    let file = write_smaller_file(run)?;
    let bytes = fs::metadata(&file)?.len();
    let nginx = HttpServer::nginx(&run.options.dir, &run.builds[0].dir)?;
    let download = |pid: u32, api: Api, path: &str| -> Result<f64> {
        limit.add(pid)?;
        let url = format!("http://{}{path}", api.address());
        let seconds = curl::download(&url, bytes)?;
        let expected = bytes as f64 / f64::from(SLOW_DISK_BYTES_PER_SECOND);
        // The smaller image of a quick run stays in the node's memory after its upload.
        ensure!(
            run.options.quick || seconds > expected / 2.0,
            "{url} did not come from the limited disk"
        );
        Ok(seconds)
    };

    let (rates, written) = compare_first_downloads(
        run,
        rounds,
        &file,
        |node, path| download(node.process.pid(), node.api, path),
        || {
            make_cold(file.clone())?;
            download(nginx.process.pid(), nginx.api, "/object")
        },
    )?;
    let what = format!(
        "First download, disk limited to {} MB/s",
        SLOW_DISK_BYTES_PER_SECOND / 1_000_000
    );
    let figure = Figure::new(&what, "MB/s", rates).with_peer("nginx from disk");
    Ok(vec![figure.with_goal(Goal::AtLeast(1.0)), written])
}

#[derive(Default)]
struct Download {
    seconds: f64,
    written_bytes: u64,
}

/// Uploads `file` to new nodes, and compares the seconds of `download`, which gets the path of the data, with those of
/// `peer`. Returns their MB/s, and the figure for what the nodes wrote meanwhile.
fn compare_first_downloads(
    run: &Run,
    rounds: Rounds,
    file: &Path,
    download: impl Fn(&Glimpse, &str) -> Result<f64>,
    peer: impl Fn() -> Result<f64>,
) -> Result<(Samples<f64>, Figure)> {
    let from_node = |node: &Glimpse, data: &Path| -> Result<Download> {
        let id = node.api.create("object")?;
        node.api.upload(&id, file)?;
        for entry in fs::read_dir(data.join("images"))? {
            make_cold(entry?.path())?;
        }

        let pid = node.process.pid();
        let before = process::written_bytes(pid)?;
        let seconds = download(node, &format!("/v2/images/{id}/file"))?;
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
            Ok(Download {
                seconds: peer()?,
                ..Download::default()
            })
        },
    )?;

    let megabytes = fs::metadata(file)?.len() as f64 / 1e6;
    let written = downloads.map(|download| download.written_bytes as f64 / MIB);
    Ok((
        downloads.map(|download| megabytes / download.seconds),
        Figure::new("Written by the node, with its log", "MiB", written)
            .with_goal(Goal::AtMost(MAX_WRITTEN_MIB)),
    ))
}

/// Brings `file` into the page cache.
pub(super) fn make_warm(file: &Path) -> Result<()> {
    std::io::copy(&mut fs::File::open(file)?, &mut std::io::sink())?;
    Ok(())
}

/// Reads `file` and drops it from the page cache, so that each side fills memory that was just freed. A virtual
/// machine can take ten times as long to fill memory that has been idle, because its host must provide it first.
pub(super) fn make_cold(file: PathBuf) -> Result<()> {
    make_warm(&file)?;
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
