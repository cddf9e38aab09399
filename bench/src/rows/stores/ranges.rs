//! The `range-*`, `range-64k-*`, `first-byte-*` and `isolate` benchmarks. They read random chunks, each at most once,
//! so that every read is cold.

use anyhow::{Context, Result, ensure};
use reqwest::Url;

use super::{
    fixture::{StoreFixture, wait_until},
    rounds::{Cost, GLIMPSE, TransferRounds},
    store::Store,
};
use crate::{
    api::Api,
    load::{
        cold_reads::{self, RANGE, RangeRead, ResponseTimes},
        percentile,
    },
    row::{PassCriterion, Row, median},
};

const NATIVE_CLIENT: &str = "own client";
/// Number of closed-loop clients.
const CLIENTS: usize = 8;
/// Number of connections for fixed-rate requests, and also the number of clients that wait on a hung store.
const MANY_CLIENTS: usize = 64;
const WHOLE_CHUNK: RangeRead = RangeRead::Discard(RANGE);
const SMALL_RANGE: RangeRead = RangeRead::Discard(64 << 10);
/// The share of a peer's rate that the node must reach with small ranges.
const SMALL_RANGE_GOAL: f64 = 0.8;

pub(super) fn measure_range_rate(
    stage: &StoreFixture,
    id: &'static str,
    store: Store,
) -> Result<Vec<Row>> {
    // Read only half of the chunks. If all were read, needless read-ahead would turn into cache hits and look useful.
    let count = chunk_count(stage) / 2;
    let mut rounds = TransferRounds::new(id, count * RANGE);
    for _ in 0..stage.options.rounds {
        let starts = chunk_offsets(stage, count);
        rounds.add(
            GLIMPSE,
            read_via_node(stage, store, &starts, WHOLE_CHUNK, CLIENTS, None)?.1,
        );
        rounds.add(
            NATIVE_CLIENT,
            read_directly(stage, store, &starts, WHOLE_CHUNK, CLIENTS)?.1,
        );
    }
    let [we, they] = [GLIMPSE, NATIVE_CLIENT]
        .map(|side| rounds.values_per_round(side, |cost| count as f64 / cost.seconds));
    let what = format!("cold ranges of 1 MiB, {CLIENTS} at once, {NATIVE_CLIENT}");
    Ok(vec![Row::new(
        id,
        what,
        "1/s",
        &we,
        &they,
        PassCriterion::AtLeast(0.9),
    )])
}

/// Measures cold ranges of 64 KiB. The node has to read and hash the whole chunk for each, so the native client is
/// also measured doing just that. If even it then misses the goal, only the comparison with that rate is judged.
pub(super) fn measure_small_range_rate(
    stage: &StoreFixture,
    id: &'static str,
    store: Store,
) -> Result<Vec<Row>> {
    let mut we = Vec::new();
    let mut they = Vec::new();
    let mut hashing = Vec::new();
    for _ in 0..stage.options.rounds {
        let starts = chunk_offsets(stage, chunk_count(stage) / 2);
        let costs = [
            read_via_node(stage, store, &starts, SMALL_RANGE, CLIENTS, None)?.1,
            read_directly(stage, store, &starts, SMALL_RANGE, CLIENTS)?.1,
            read_directly(stage, store, &starts, RangeRead::HashChunk, CLIENTS)?.1,
        ];
        let [node, small, whole] = costs.map(|cost| starts.len() as f64 / cost.seconds);
        println!(
            "{id:<16} {GLIMPSE} {node:.0}/s, {NATIVE_CLIENT} {small:.0}/s, hashing chunks {whole:.0}/s"
        );
        we.push(node);
        they.push(small);
        hashing.push(whole);
    }
    let goal = PassCriterion::AtLeast(SMALL_RANGE_GOAL);
    let is_reachable = median(&hashing) >= median(&they).map(|rate| rate * SMALL_RANGE_GOAL);
    let direct_goal = if is_reachable {
        goal
    } else {
        PassCriterion::Informational
    };
    let what = format!("cold ranges of 64 KiB, {CLIENTS} at once, {NATIVE_CLIENT}");
    let what_hashing = format!("{what} hashing 1 MiB");
    Ok(vec![
        Row::new(id, what, "1/s", &we, &they, direct_goal),
        Row::new(id, what_hashing, "1/s", &we, &hashing, goal),
    ])
}

pub(super) fn measure_first_byte(
    stage: &StoreFixture,
    id: &'static str,
    store: Store,
) -> Result<Vec<Row>> {
    let mut we = Vec::new();
    let mut they = Vec::new();
    for _ in 0..stage.options.rounds {
        let starts = chunk_offsets(stage, chunk_count(stage) / 8);
        let first = percentile(
            &mut read_via_node(stage, store, &starts, WHOLE_CHUNK, 1, None)?
                .0
                .first,
            50,
        );
        let last = percentile(
            &mut read_directly(stage, store, &starts, WHOLE_CHUNK, 1)?.0,
            50,
        );
        println!("{id:<16} {GLIMPSE} {first:.2} ms, {NATIVE_CLIENT} {last:.2} ms");
        we.push(first);
        they.push(last);
    }
    let what = format!("first byte of a cold 1 MiB, p50, last byte of {NATIVE_CLIENT}");
    Ok(vec![Row::new(
        id,
        what,
        "ms",
        &we,
        &they,
        PassCriterion::AtMost(1.3),
    )])
}

/// Measures the read latency of one store while another, the HTTP origin, hangs. The baseline measurement does not read
/// from the origin at all, because those reads would take CPU time away from the measured ones.
pub(super) fn measure_store_isolation(
    stage: &StoreFixture,
    id: &'static str,
    store: Store,
) -> Result<Vec<Row>> {
    let (api, origin) = (stage.node.api, &stage.containers.origin()?.process);
    let (healthy, other) = (stage.image(api, store)?, stage.image(api, Store::Http)?);
    let starts = chunk_offsets(stage, chunk_count(stage));
    let peak = starts.len() as f64
        / read_via_node(stage, store, &starts, WHOLE_CHUNK, CLIENTS, None)?
            .1
            .seconds;
    let rate = peak / 2.0;
    let beside_hung = || {
        std::thread::scope(|scope| {
            origin.while_paused(|| {
                // It does not matter whether these requests eventually succeed or time out.
                scope.spawn(|| {
                    cold_reads::read_ranges(
                        api,
                        &other.path,
                        &starts[..MANY_CLIENTS],
                        WHOLE_CHUNK,
                        MANY_CLIENTS,
                        None,
                    )
                });
                let hangs = || Ok(stage.reads_in_flight(Store::Http)? > 0.0);
                wait_until("the origin is asked", hangs)?;
                let times = cold_reads::read_ranges(
                    api,
                    &healthy.path,
                    &starts,
                    WHOLE_CHUNK,
                    MANY_CLIENTS,
                    Some(rate),
                )?;
                ensure!(hangs()?, "nobody waited for the origin to the end");
                Ok(times)
            })
        })
    };
    let mut we = Vec::new();
    let mut they = Vec::new();
    for _ in 0..stage.options.rounds {
        let well = read_via_node(stage, store, &starts, WHOLE_CHUNK, MANY_CLIENTS, Some(rate))?;
        let hung = stage.measure_cold(stage.options.object_bytes(), beside_hung)?;
        let [well, hung] = [well, hung].map(|(mut times, _)| percentile(&mut times.last, 99));
        println!("{id:<16} {rate:.0}/s: p99 {hung:.2} ms while one hangs, else {well:.2} ms");
        we.push(hung);
        they.push(well);
    }
    let what = format!(
        "p99 of cold ranges of {} while http hangs, both well",
        store.name()
    );
    Ok(vec![Row::new(
        id,
        what,
        "ms",
        &we,
        &they,
        PassCriterion::AtMost(1.2),
    )])
}

fn chunk_count(stage: &StoreFixture) -> u64 {
    stage.options.object_bytes() / RANGE
}

/// Returns the offsets of `count` distinct chunks, in random order.
fn chunk_offsets(stage: &StoreFixture, count: u64) -> Vec<u64> {
    let mut all: Vec<_> = (0..chunk_count(stage)).map(|chunk| chunk * RANGE).collect();
    all.sort_by_cached_key(|_| uuid::Uuid::new_v4());
    all.truncate(count as usize);
    all
}

fn read_via_node(
    stage: &StoreFixture,
    store: Store,
    starts: &[u64],
    how: RangeRead,
    clients: usize,
    rate: Option<f64>,
) -> Result<(ResponseTimes, Cost)> {
    let api = stage.node.api;
    let path = stage.image(api, store)?.path;
    let read = || cold_reads::read_ranges(api, &path, starts, how, clients, rate);
    stage.measure_cold(starts.len() as u64 * RANGE, read)
}

/// Reads the ranges directly from the node's object in the store, and returns each latency in milliseconds with the
/// total cost. Uses librbd for RBD, and otherwise the same HTTP client that reads from the node.
fn read_directly(
    stage: &StoreFixture,
    store: Store,
    starts: &[u64],
    how: RangeRead,
    clients: usize,
) -> Result<(Vec<f64>, Cost)> {
    let object = stage.image(stage.node.api, store)?.object;
    if store == Store::Rbd {
        let verb = match how {
            RangeRead::Discard(_) => "ranges",
            RangeRead::HashChunk => "hashed_ranges",
        };
        let words = [
            verb,
            &object,
            &clients.to_string(),
            &serde_json::to_string(starts)?,
            &how.length().to_string(),
        ];
        return stage.containers.run_native_client(store, &words);
    }
    let (url, headers): (String, String) = stage
        .containers
        .run_native_client(store, &["address", &object])?;
    let parsed = Url::parse(&url)?;
    let api = Api::from_port(parsed.port().context("no port")?).with_headers(headers);
    let path = url.trim_start_matches(&parsed.origin().ascii_serialization());
    Cost::measure(std::process::id(), || {
        Ok(cold_reads::read_ranges(api, path, starts, how, clients, None)?.last)
    })
}
