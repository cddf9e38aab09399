//! The `eviction` suite replays traces to compare how much data each eviction policy has to read from stores.

use anyhow::Result;

use crate::{
    Options,
    replay::{
        POLICIES, RULES, Trace, WORKLOADS, belady_optimal, draw, fetched_images,
        simulate_cache_traffic,
    },
    row::{PassCriterion, Row},
};

/// Runs the suite and returns its rows. It also writes a chart to `eviction.svg`.
pub(crate) fn eviction(options: &Options) -> Result<Vec<Row>> {
    options.check_rows(&["eviction"])?;

    // Miss ratios, indexed by policy and then by workload.
    let mut missed = vec![Vec::new(); POLICIES.len()];
    let mut best = Vec::new();
    let mut fetched = Vec::new();
    let traces = WORKLOADS.each_ref().map(Trace::from_workload);
    for trace in &traces {
        let part = |misses: usize| misses as f64 / trace.reads.len() as f64;
        for ((_, policy), missed) in POLICIES.iter().zip(&mut missed) {
            missed.push(part(policy(trace)));
        }
        best.push(part(belady_optimal(trace)));
        fetched.push(part(fetched_images(trace)));
    }
    print!("{:<14}", "byte misses");
    for shape in &WORKLOADS {
        print!(" {:>14}", shape.name);
    }
    println!(" {:>8}", "mean");
    let names = POLICIES.iter().map(|(name, _)| *name);
    let all = names
        .chain(["offline best"])
        .zip(missed.iter().chain([&best]));
    let all: Vec<(&str, &[f64])> = all.map(|(name, missed)| (name, &**missed)).collect();
    let shapes = WORKLOADS.each_ref().map(|shape| shape.name);
    draw(&options.dir.join("eviction.svg"), &shapes, &all)?;
    for (name, missed) in all {
        print!("{name:<14}");
        for part in missed {
            print!(" {:>12.2} %", part * 100.0);
        }
        println!(" {:>6.2} %", mean(missed) * 100.0);
    }
    compare_admission_rules(&traces);
    let mut rows = Vec::new();
    let ours = mean(&missed[0]);
    for (at, bar) in [
        (1, PassCriterion::AtMost(0.7)),
        (2, PassCriterion::AtMost(0.9)),
    ] {
        let what = format!(
            "byte misses, mean over {} traces; {}",
            WORKLOADS.len(),
            POLICIES[at].0
        );
        rows.push(Row::new(
            "eviction",
            what,
            "",
            &[ours],
            &[mean(&missed[at])],
            bar,
        ));
    }
    for (what, parts) in [
        (
            "the same; all that LRU by image reads, which is whole images",
            &fetched,
        ),
        (
            "the same; the best that anybody could do, who knows the future",
            &best,
        ),
    ] {
        let others = [mean(parts)];
        rows.push(Row::new(
            "eviction",
            what,
            "",
            &[ours],
            &others,
            PassCriterion::Informational,
        ));
    }
    Ok(rows)
}

/// Prints, for each admission rule, the reads from a local store and the reads and writes of the disk cache.
fn compare_admission_rules(traces: &[Trace]) {
    println!("of 100 chunks of a local store: read there, read from the pool, written to the pool");
    for (name, rule) in RULES {
        print!("{name:<20}");
        let mut sums = [0.0; 3];
        for trace in traces {
            let found = simulate_cache_traffic(trace, rule);
            let counts = [found.store, found.pool, found.written];
            let parts = counts.map(|count| count as f64 * 100.0 / trace.reads.len() as f64);
            print!(" {:>5.1} {:>5.1} {:>5.1} |", parts[0], parts[1], parts[2]);
            for (sum, part) in sums.iter_mut().zip(parts) {
                *sum += part / traces.len() as f64;
            }
        }
        println!(" mean {:>5.1} {:>5.1} {:>5.1}", sums[0], sums[1], sums[2]);
    }
}

fn mean(parts: &[f64]) -> f64 {
    parts.iter().sum::<f64>() / parts.len() as f64
}
