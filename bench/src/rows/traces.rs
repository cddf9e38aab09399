//! The `tracing-off` and `tracing-sampled` benchmarks: what OpenTelemetry traces cost the load of the `ranges` row.
//! Nodes, client and collector are pinned to one CPU.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use anyhow::{Result, ensure};

use super::{
    edge::measure_interleaved,
    serve::{RANGE, RANGE_CONNECTIONS},
    side::Side,
};
use crate::{
    Options,
    baseline::TRACING_OFF,
    glimpse::Glimpse,
    process,
    row::{PassCriterion, Row},
};

/// The ID of the row that compares tracing with none.
pub(super) const SAMPLED: &str = "tracing-sampled";

/// Measures `tracing-off` if `--row` names it. The `--baseline` comparison applies its goal.
pub(super) fn off(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.row.iter().any(|row| row == TRACING_OFF) {
        return Ok(());
    }
    ensure!(
        options.take_turns,
        "this row needs --baseline with a build that has no tracing"
    );
    let rates = pinned(|| {
        let (_node, side) = start_warm(options, "glimpse-tracing-off", "")?;
        let rounds = options.each_round().map(|_| rate(options, &side));
        rounds.collect::<Result<Vec<f64>>>()
    })?;
    let what = "warm random 64 KiB ranges, tracing off; baseline";
    rows.push(Row::new(
        TRACING_OFF,
        what,
        "1/s",
        &rates,
        &[],
        PassCriterion::Informational,
    ));
    Ok(())
}

/// Measures `tracing-sampled`.
pub(super) fn sampled(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.wants(SAMPLED) || !options.has_peers() {
        return Ok(());
    }
    let [with, without] = pinned(|| {
        let (address, received) = start_collector()?;
        let settings = format!("[tracing]\nendpoint = \"http://{address}\"\nsample_ratio = 0.01\n");
        let (_on, on) = start_warm(options, "glimpse-tracing-sampled", &settings)?;
        let (_off, off) = start_warm(options, "glimpse-tracing-off", "")?;
        let before = received.load(Ordering::Relaxed);
        let [with, without] = measure_interleaved(options, &[on, off], |side| rate(options, side))?;
        let bytes = received.load(Ordering::Relaxed) - before;
        let sampled = with.iter().sum::<f64>() * options.seconds() / 100.0;
        println!("{SAMPLED}: {bytes} bytes of spans for about {sampled:.0} sampled requests");
        // The IDs and times of one span alone take 40 bytes.
        ensure!(
            bytes as f64 >= 40.0 * sampled,
            "too few spans reached the collector"
        );
        Ok([with, without])
    })?;
    let what = "warm random 64 KiB ranges, 1 % traced; tracing off";
    rows.push(Row::new(
        SAMPLED,
        what,
        "1/s",
        &with,
        &without,
        PassCriterion::AtLeast(0.95),
    ));
    Ok(())
}

/// Pins this process while `measure` runs. The nodes that it starts inherit the CPU.
fn pinned<T>(measure: impl FnOnce() -> Result<T>) -> Result<T> {
    process::pin(std::process::id(), super::PINNED_CPU)?;
    let result = measure();
    process::pin(std::process::id(), None)?;
    result
}

/// Starts a node with one large image that has been read before.
fn start_warm(options: &Options, name: &'static str, settings: &str) -> Result<(Glimpse, Side)> {
    let node = Glimpse::start_with(options, &super::fresh_data_dir(options, name)?, settings)?;
    let id = node.api.create("object")?;
    node.api.upload(&id, &super::object_file(options)?)?;
    let path = format!("/v2/images/{id}/file");
    let side = Side::from_process(name, &node.process, node.api, &path);
    side.download_whole(1, 4.0)?;
    rate(options, &side)?;
    Ok((node, side))
}

fn rate(options: &Options, side: &Side) -> Result<f64> {
    let stats = side.ranges(RANGE, options, RANGE_CONNECTIONS)?;
    Ok(super::cluster::print_stats("ranges", side.name, stats).requests_per_second())
}

/// Starts an OTLP/HTTP collector that discards the spans. Returns its address and the count of the bytes it received.
fn start_collector() -> Result<(SocketAddr, Arc<AtomicU64>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let received = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&received);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let counter = Arc::clone(&counter);
            thread::spawn(move || accept_exports(&stream, &counter));
        }
    });
    Ok((address, received))
}

/// Responds to the requests of one connection until it closes.
fn accept_exports(mut stream: &TcpStream, received: &AtomicU64) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let (mut line, mut length) = (String::new(), 0);
    while reader.read_line(&mut line)? > 0 {
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse::<u64>().map_err(io::Error::other)?;
        } else if line == "\r\n" {
            let bytes = io::copy(&mut (&mut reader).take(length), &mut io::sink())?;
            received.fetch_add(bytes, Ordering::Relaxed);
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")?;
        }
        line.clear();
    }
    Ok(())
}
