//! Tests the verdicts of comparisons on simulated runs.
//!
//! No service is involved. The schedule is that of a real `standard` run with its default length, and the latencies are
//! drawn from seeded random numbers. They then pass through the real recorder, results format and comparison.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clap::Parser;
use glimpse_base::random::Random;

use super::{
    arrivals::random_fraction,
    compare::Comparison,
    compare_page, compare_verdict,
    difference::{Finding, Statistic},
    options::Options,
    outcome::{Outcome, RampStep},
    recorder::Recorder,
    request::RequestTimings,
    verdict,
};

/// A real run in the format of 0.3.0, during which the service was frozen for 3.5 s.
const OLD_RUN: &str = include_str!("../tests/stalled-run-0.3.0.json");

/// The median time of each kind of request, in milliseconds.
const MEDIANS: [(&str, f64); 5] = [
    ("download", 300.0),
    ("upload", 600.0),
    ("list", 60.0),
    ("show", 25.0),
    ("update", 50.0),
];

#[derive(Parser)]
struct Program {
    #[command(flatten)]
    options: Options,
}

/// Returns a normally distributed number with a mean of 0.
fn normal(numbers: &mut Random, deviation: f64) -> f64 {
    let radius = (-2.0 * (1.0 - random_fraction(numbers)).ln()).sqrt();
    deviation * radius * (std::f64::consts::TAU * random_fraction(numbers)).cos()
}

/// Simulates a run. `slowdown` gets the kind of a request and its number within that kind, and returns a factor.
///
/// Runs of the same service differ by 3 %, and each kind of request by another 2 %. The speed drifts by 5 % over some
/// seconds, single requests vary by 20 %, and one in a hundred takes up to three times as long.
fn simulate(numbers: &mut Random, slowdown: impl Fn(&str, u32) -> f64) -> Outcome {
    let program = Program::parse_from(["run", "standard", "--endpoint", "http://image"]);
    let settled = program.options.resolve(None).unwrap();
    let recorder = Recorder::new(Instant::now(), settled.duration);

    let run_noise = normal(numbers, 0.03);
    let mut kinds = BTreeMap::new();
    for (kind, median) in MEDIANS {
        kinds.insert(
            kind,
            (median * (run_noise + normal(numbers, 0.02)).exp(), 0),
        );
    }

    let mut drift = normal(numbers, 0.05);
    for (due, operation) in settled.plan.iter() {
        let kind = operation.name();
        let (median, count) = kinds.get_mut(kind).unwrap();
        *count += 1;
        drift = 0.96 * drift + normal(numbers, 0.014);
        let mut millis = *median * (drift + normal(numbers, 0.2)).exp() * slowdown(kind, *count);
        if numbers.below(100) == 0 {
            millis *= 1.5 + 1.5 * random_fraction(numbers);
        }

        let took = Duration::from_secs_f64(millis / 1e3);
        let mut timings = RequestTimings::from_due_time(recorder.begin + *due);
        if kind == "download" {
            let first_byte = took.mul_f64(0.15 * normal(numbers, 0.1).exp());
            timings.first_byte = Some(first_byte);
            timings.first_mib = Some(first_byte + took / 20);
        }
        recorder.record_end(kind, &timings, Ok(took), &[]);
    }

    let (found, latencies) = recorder.take();
    let mut run: Outcome = serde_json::from_str(OLD_RUN).unwrap();
    run.requests = found.requests;
    run.requests.due = found.requests.succeeded;
    run.latencies = latencies;
    run.longest_stall_ms = Some(0.0);
    serde_json::from_slice(&serde_json::to_vec(&run).unwrap()).unwrap()
}

fn compare(before: Outcome, after: Outcome) -> Comparison {
    Comparison::new(["old", "new"].map(str::to_owned), before, after).unwrap()
}

/// Compares an ordinary run with one that has this slowdown.
fn compare_with(seed: u64, slowdown: impl Fn(&str, u32) -> f64) -> Comparison {
    let mut numbers = Random::new(seed);
    compare(
        simulate(&mut numbers, |_, _| 1.0),
        simulate(&mut numbers, slowdown),
    )
}

/// Returns a slowdown of every `step`th request of one kind.
fn slow_down(slow_kind: &str, step: u32, factor: f64) -> impl Fn(&str, u32) -> f64 {
    move |kind, number| {
        if kind == slow_kind && number.is_multiple_of(step) {
            factor
        } else {
            1.0
        }
    }
}

fn render(comparison: &Comparison) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    compare_page::write(comparison, file.path()).unwrap();
    std::fs::read_to_string(file.path()).unwrap()
}

#[test]
fn few_equal_pairs_get_a_winner() {
    let (mut winners, mut equal) = (0, 0);
    for seed in 0..100 {
        let text = compare_verdict::of(&compare_with(seed, |_, _| 1.0)).text;
        winners += u32::from(text.contains("is slower") || text.contains("is faster"));
        equal += u32::from(text.starts_with("No difference seen"));
    }
    println!("of 100 equal pairs, {winners} got a winner and {equal} were called equal");
    assert!(winners <= 5, "{winners}");
    // A comparison that never commits itself would be of no use.
    assert!(equal >= 25, "{equal}");
}

#[test]
fn no_worse_run_is_called_equal_or_better() {
    let mut slower = 0;
    for seed in 100..200 {
        let (kind, _) = MEDIANS[seed as usize % MEDIANS.len()];
        let comparison = match seed % 3 {
            0 => compare_with(seed, |_, _| 1.3),
            1 => compare_with(seed, slow_down(kind, 1, 1.5)),
            _ => compare_with(seed, slow_down(kind, 16, 8.0)),
        };
        let verdict = compare_verdict::of(&comparison);
        let is_slower = verdict.text.starts_with("new is slower than old");
        let is_open = verdict.text.starts_with("No clear result");
        assert!(
            verdict.is_bad && (is_slower || is_open),
            "{seed}: {}",
            verdict.text
        );
        slower += u32::from(is_slower);
    }
    println!("of 100 worse runs, {slower} were called slower");
    assert!(slower >= 80, "{slower}");
}

#[test]
fn slow_tail_leads_the_verdict_even_if_all_else_is_faster() {
    let tail = slow_down("download", 16, 2500.0 / 300.0);
    for (seed, others) in [(1, 1.0), (2, 1.0), (3, 0.6)] {
        let comparison = compare_with(seed, |kind, number| match tail(kind, number) {
            1.0 => others,
            factor => factor,
        });
        let mut rows = comparison.rows.iter();
        let row = rows
            .find(|row| row.name() == "download.completion.tail")
            .unwrap();
        assert!(
            row.finding == Finding::Slower && row.factor() > 2.5,
            "{row:?}"
        );

        let page = render(&comparison);
        assert!(
            page.contains("verdict bad\">new is slower than old"),
            "{page}"
        );
        assert!(page.contains("The largest change: download.completion took"));
        assert!(page.contains("class=\"bad\">slowest requests: "));
    }
}

#[test]
fn standard_run_is_long_enough_for_the_tail_of_every_kind() {
    for row in compare_with(1, |_, _| 1.0).rows {
        assert!(
            row.interval.is_some() || row.statistic == Statistic::P99,
            "{row:?}"
        );
    }
}

#[test]
fn different_loads_are_not_called_equal() {
    let run = simulate(&mut Random::new(1), |_, _| 1.0);
    assert!(!compare_verdict::of(&compare(run.clone(), run.clone())).is_bad);
    for setting in ["rate", "size"] {
        let mut other = run.clone();
        other.settings.insert(setting.to_owned(), "1".to_owned());
        let verdict = compare_verdict::of(&compare(run.clone(), other));
        assert!(verdict.is_bad && verdict.text.starts_with("The two runs had different loads"));
    }
}

/// Simulates a ramp with these rates against a service with this limit. Its latencies grow with the highest rate that
/// held.
fn ramp(rates: &[f64], limit: f64) -> Outcome {
    let held = rates.iter().copied().filter(|rate| *rate <= limit);
    let best = held.fold(rates[0], f64::max);
    let mut run = simulate(&mut Random::new(1), |_, _| best / 12.0);
    run.settings.insert("rate".to_owned(), best.to_string());
    for &rate in rates {
        run.ramp.push(RampStep {
            requested_rate: rate,
            rate,
            mib_per_second: 0.0,
            completion_p99: None,
            longest_stall_ms: 0.0,
            problem: (rate > limit).then(|| "unfinished".to_owned()),
        });
    }
    run
}

#[test]
fn ramps_are_compared_by_their_limits() {
    let rates = [8.0, 12.0, 24.0, 25.0];
    let (low, high) = (ramp(&rates, 12.0), ramp(&rates, 24.0));
    let (capped, overloaded) = (ramp(&rates[..2], 24.0), ramp(&rates[..1], 4.0));
    for (before, after, is_bad, text) in [
        (
            &low,
            &high,
            false,
            "12.0 requests per second, and new sustained 24.0",
        ),
        (&low, &high, false, "The limit of new is 2.00 times as high"),
        (&high, &low, true, "The limit of new is 50 % lower"),
        (&low, &low, false, "too close to tell apart"),
        (&capped, &high, true, "old sustained at least 12.0"),
        (
            &low,
            &overloaded,
            true,
            "new did not sustain its first rate",
        ),
    ] {
        let comparison = compare(before.clone(), after.clone());
        let verdict = compare_verdict::of(&comparison);
        assert!(verdict.text.contains(text), "{}", verdict.text);
        assert_eq!(verdict.is_bad, is_bad, "{}", verdict.text);
        assert!(!render(&comparison).contains("slower"));
    }
}

#[test]
fn stall_in_an_early_step_leads_the_verdicts_of_a_ramp() {
    let calm = ramp(&[8.0, 12.0, 13.0], 12.0);
    let mut stalled = calm.clone();
    stalled.ramp[0].longest_stall_ms = 4000.0;

    let own = verdict::of_ramp(&stalled).unwrap();
    let stall = "The service stalled for 4.00 s in the step at 8.00 requests per second";
    assert!(own.is_bad && own.text.starts_with(stall), "{}", own.text);
    let both = compare_verdict::of(&compare(calm, stalled));
    assert!(both.is_bad && both.text.starts_with(&format!("In new: {stall}")));
}

#[test]
fn results_of_0_3_0_are_read_with_their_stall() {
    let mut old: serde_json::Value = serde_json::from_str(OLD_RUN).unwrap();
    let run: Outcome = serde_json::from_value(old.clone()).unwrap();
    assert!(verdict::failures(&run)[0].starts_with("The service stalled for 3.00 s"));

    // The buckets are still the same, so old and new histograms can be merged.
    let written = serde_json::to_value(&run).unwrap();
    for field in ["histogram", "slices"] {
        let of = |run: &serde_json::Value| run["latencies"]["download.completion"][field].clone();
        assert_eq!(of(&written), of(&old));
    }

    old["ramp"] = serde_json::json!([
        {"requested_rate": 4.0, "rate": 3.6, "mib_per_second": 0.0, "completion_p99": 9.0, "problem": null},
    ]);
    let ramp: Outcome = serde_json::from_value(old).unwrap();
    let text = compare_verdict::of(&compare(ramp.clone(), ramp)).text;
    assert!(text.contains("old sustained at least 3.60"), "{text}");
}
