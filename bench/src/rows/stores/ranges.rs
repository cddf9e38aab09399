//! The `range-*`, `first-byte-*` and `isolate` benchmarks. They read random chunks, each at most once, so that every
//! read is cold.

use anyhow::{Context, Result, ensure};
use reqwest::Url;

use super::{
    fixture::{Stage, until},
    rounds::{Cost, OURS, Rounds},
    store::Store,
};
use crate::{
    api::Api,
    load::{
        cold_reads::{self, RANGE, Times},
        percentile,
    },
    row::{Bar, Row},
};

const OWN: &str = "own client";
/// Number of closed-loop clients.
const CLIENTS: usize = 8;
/// Number of connections for fixed-rate requests, and also the number of clients that wait on a hung store.
const MANY: usize = 64;

pub(super) fn rate(stage: &Stage, id: &'static str, store: Store) -> Result<Vec<Row>> {
    // Read only half of the chunks, so that wasted read-ahead does not pay off later.
    let count = chunks(stage) / 2;
    let mut rounds = Rounds::new(id, count * RANGE);
    for _ in 0..stage.options.rounds {
        let starts = starts(stage, count);
        rounds.add(OURS, ours(stage, store, &starts, CLIENTS, None)?.1);
        rounds.add(OWN, own(stage, store, &starts, CLIENTS)?.1);
    }
    let [we, they] = [OURS, OWN].map(|side| rounds.all(side, |cost| count as f64 / cost.seconds));
    let what = format!("cold ranges of 1 MiB, {CLIENTS} at once, {OWN}");
    Ok(vec![Row::new(
        id,
        what,
        "1/s",
        &we,
        &they,
        Bar::AtLeast(0.9),
    )])
}

pub(super) fn first_byte(stage: &Stage, id: &'static str, store: Store) -> Result<Vec<Row>> {
    let (mut we, mut they) = (Vec::new(), Vec::new());
    for _ in 0..stage.options.rounds {
        let starts = starts(stage, chunks(stage) / 8);
        let first = percentile(&mut ours(stage, store, &starts, 1, None)?.0.first, 50);
        let last = percentile(&mut own(stage, store, &starts, 1)?.0, 50);
        println!("{id:<16} {OURS} {first:.2} ms, {OWN} {last:.2} ms");
        we.push(first);
        they.push(last);
    }
    let what = format!("first byte of a cold 1 MiB, p50, last byte of {OWN}");
    Ok(vec![Row::new(id, what, "ms", &we, &they, Bar::AtMost(1.3))])
}

/// Measures the read latency of one store while another, the HTTP origin, hangs. The baseline run does not read from
/// the origin at all, because that would take CPU time away from it.
pub(super) fn isolate(stage: &Stage, id: &'static str, store: Store) -> Result<Vec<Row>> {
    let (api, origin) = (stage.node.api, &stage.places.origin()?.process);
    let (healthy, other) = (stage.image(api, store)?, stage.image(api, Store::Http)?);
    let starts = starts(stage, chunks(stage));
    let peak = starts.len() as f64 / ours(stage, store, &starts, CLIENTS, None)?.1.seconds;
    let rate = peak / 2.0;
    let beside_hung = || {
        std::thread::scope(|scope| {
            origin.paused(|| {
                // It does not matter whether these requests eventually succeed or time out.
                scope.spawn(|| cold_reads::ranges(api, &other.path, &starts[..MANY], MANY, None));
                let hangs = || Ok(stage.reading(Store::Http)? > 0.0);
                until("the origin is asked", hangs)?;
                let times = cold_reads::ranges(api, &healthy.path, &starts, MANY, Some(rate))?;
                ensure!(hangs()?, "nobody waited for the origin to the end");
                Ok(times)
            })
        })
    };
    let (mut we, mut they) = (Vec::new(), Vec::new());
    for _ in 0..stage.options.rounds {
        let well = ours(stage, store, &starts, MANY, Some(rate))?;
        let hung = stage.cold(stage.options.object_bytes(), beside_hung)?;
        let [well, hung] = [well, hung].map(|(mut times, _)| percentile(&mut times.last, 99));
        println!("{id:<16} {rate:.0}/s: p99 {hung:.2} ms while one hangs, else {well:.2} ms");
        we.push(hung);
        they.push(well);
    }
    let what = format!(
        "p99 of cold ranges of {} while http hangs, both well",
        store.name()
    );
    Ok(vec![Row::new(id, what, "ms", &we, &they, Bar::AtMost(1.2))])
}

fn chunks(stage: &Stage) -> u64 {
    stage.options.object_bytes() / RANGE
}

/// Returns the offsets of `count` distinct chunks, in random order.
fn starts(stage: &Stage, count: u64) -> Vec<u64> {
    let mut all: Vec<_> = (0..chunks(stage)).map(|chunk| chunk * RANGE).collect();
    all.sort_by_cached_key(|_| uuid::Uuid::new_v4());
    all.truncate(count as usize);
    all
}

fn ours(
    stage: &Stage,
    store: Store,
    starts: &[u64],
    clients: usize,
    rate: Option<f64>,
) -> Result<(Times, Cost)> {
    let api = stage.node.api;
    let path = stage.image(api, store)?.path;
    let read = || cold_reads::ranges(api, &path, starts, clients, rate);
    stage.cold(starts.len() as u64 * RANGE, read)
}

/// Reads the ranges directly from the node's object in the store, and returns each latency in milliseconds with the
/// total cost. Uses librbd for RBD, and otherwise the same HTTP client that reads from the node.
fn own(stage: &Stage, store: Store, starts: &[u64], clients: usize) -> Result<(Vec<f64>, Cost)> {
    let object = stage.image(stage.node.api, store)?.object;
    if store == Store::Rbd {
        let words = [
            "ranges",
            &object,
            &clients.to_string(),
            &serde_json::to_string(starts)?,
        ];
        return stage.places.client(store, &words);
    }
    let (url, headers): (String, String) = stage.places.client(store, &["address", &object])?;
    let parsed = Url::parse(&url)?;
    let api = Api::at(parsed.port().context("no port")?).with(headers);
    let path = url.trim_start_matches(&parsed.origin().ascii_serialization());
    Cost::of(std::process::id(), || {
        Ok(cold_reads::ranges(api, path, starts, clients, None)?.last)
    })
}
