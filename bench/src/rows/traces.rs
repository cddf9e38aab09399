//! The `tracing-off` and `tracing-sampled` benchmarks: what OpenTelemetry traces cost the load of the `ranges` row.
//! Nodes, client and collector are pinned to one CPU.
//!
//! The speed of a shared machine changes from one second to the next by more than these rows have to show. The two
//! sides therefore take many short turns, in an order that is swapped each time, and each is rated by all of its turns.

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
    with_pinned_cpu,
};
use crate::{
    Options,
    baseline::TRACING_OFF,
    glimpse::Glimpse,
    load::LoadStats,
    row::{PassCriterion, Row},
};

/// The ID of the row that compares tracing with none.
pub(super) const SAMPLED: &str = "tracing-sampled";

/// The length of one side's turn in seconds.
const TURN_SECONDS: f64 = 0.2;

/// The average number of ranges that the warm-up reads from each MiB of the image. An older baseline moves a chunk to
/// another tier at its 64th read, and that must not happen during a measurement.
const WARM_UP_READS_PER_MIB: u64 = 96;

/// Measures `tracing-off` if `--row` names it. The `--baseline` comparison applies its goal.
pub(super) fn measure_tracing_off(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.row.iter().any(|row| row == TRACING_OFF) {
        return Ok(());
    }
    ensure!(
        options.take_turns,
        "this row needs --baseline with a build that has no tracing"
    );
    let turns = with_pinned_cpu(|| {
        let (_node, side) = start_warm(options, "glimpse-tracing-off", "")?;
        let turns = options
            .turns(turn_count(options))
            .map(|_| take_turn(options, &side));
        turns.collect::<Result<Vec<LoadStats>>>()
    })?;
    let what = "warm random 64 KiB ranges, tracing off; baseline";
    rows.push(Row::new(
        TRACING_OFF,
        what,
        "1/s",
        &[overall_rate(&turns)],
        &[],
        PassCriterion::Informational,
    ));
    Ok(())
}

/// Measures `tracing-sampled`.
pub(super) fn measure_tracing_sampled(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected(SAMPLED) || !options.has_peers() {
        return Ok(());
    }
    let [with, without] = with_pinned_cpu(|| {
        let (address, received) = start_collector()?;
        let settings = format!("[tracing]\nendpoint = \"http://{address}\"\nsample_ratio = 0.01\n");
        let (_on, on) = start_warm(options, "glimpse-tracing-sampled", &settings)?;
        let (_off, off) = start_warm(options, "glimpse-tracing-off", "")?;
        let before = received.load(Ordering::Relaxed);
        let short_rounds = Options {
            rounds: turn_count(options),
            ..options.clone()
        };
        let [with, without] =
            measure_interleaved(&short_rounds, &[on, off], |side| take_turn(options, side))?;
        let bytes = received.load(Ordering::Relaxed) - before;
        let sampled = with.iter().map(|turn| turn.requests).sum::<u64>() as f64 / 100.0;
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
        &[overall_rate(&with)],
        &[overall_rate(&without)],
        PassCriterion::AtLeast(0.95),
    ));
    Ok(())
}

/// Starts a node with one large image that has been read before.
fn start_warm(options: &Options, name: &'static str, settings: &str) -> Result<(Glimpse, Side)> {
    let node = Glimpse::start_with(options, &super::fresh_data_dir(options, name)?, settings)?;
    let side = Side::upload(name, &node.process, node.api, &super::object_file(options)?)?;
    side.warm_up()?;
    let mut reads = 0;
    while reads < WARM_UP_READS_PER_MIB * (options.object_bytes() >> 20) {
        let requests = side
            .measure_ranges(RANGE, options, RANGE_CONNECTIONS)?
            .requests;
        ensure!(requests > 0, "{name} completed no range");
        reads += requests;
    }
    // Flush what the warm-up wrote, so that writeback does not disturb a measurement.
    rustix::fs::sync();
    Ok((node, side))
}

/// Returns how many turns each side takes.
fn turn_count(options: &Options) -> usize {
    options.rounds * if options.quick { 6 } else { 30 }
}

fn take_turn(options: &Options, side: &Side) -> Result<LoadStats> {
    side.measure_ranges_for(RANGE, options, RANGE_CONNECTIONS, TURN_SECONDS)
}

/// Returns the requests per second over all turns. A median would leave out the few turns in which spans are exported.
fn overall_rate(turns: &[LoadStats]) -> f64 {
    let requests: u64 = turns.iter().map(|turn| turn.requests).sum();
    requests as f64 / turns.iter().map(|turn| turn.seconds).sum::<f64>()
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
    let mut line = String::new();
    let mut length = 0;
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
