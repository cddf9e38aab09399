//! Sums up a comparison in a few sentences. What is worse always comes before what is equal or better.

use super::{
    compare::Comparison,
    difference::{ComparisonRow, Finding, Statistic},
    outcome::Outcome,
    summary::format_number,
    verdict::{self, RampResult, Verdict},
};

/// The slowest request of a run is reported if it took this many times as long as that of the other run, and at least
/// `MIN_OUTLIER_MS`.
const OUTLIER_FACTOR: f64 = 5.0;
const MIN_OUTLIER_MS: f64 = 1000.0;

/// A ramp finds its limit to within 5 %, so two limits must differ by more than this factor.
const MIN_LIMIT_FACTOR: f64 = 1.1;

/// The settings, other than the rate, that decide how hard the service must work.
const LOAD_SETTINGS: [&str; 5] = ["arrivals", "burst", "size", "data", "machines"];

const NOT_COMPARABLE: &str =
    "The latencies cannot be compared, because they leave out the failed requests.";

/// Returns the conclusion of a comparison.
pub(crate) fn of(comparison: &Comparison) -> Verdict {
    let failures = failures(comparison);
    let reservations = reservations(comparison);
    let is_clean = failures.is_empty() && reservations.is_empty();

    let mut results = Vec::from_iter(compare_limits(comparison));
    results.push(compare_latencies(comparison, is_clean));
    let (bad, good): (Vec<Verdict>, Vec<Verdict>) =
        results.into_iter().partition(|result| result.is_bad);
    let is_bad = !is_clean || !bad.is_empty();

    let mut sentences = failures;
    sentences.extend(bad.into_iter().map(|result| result.text));
    sentences.extend(reservations);
    sentences.extend(good.into_iter().map(|result| result.text));
    Verdict {
        text: sentences.join(" "),
        is_bad,
    }
}

/// Returns the name and the result of each run with the result of the other, beginning with the later run.
fn sides(comparison: &Comparison) -> [(&str, &Outcome, &Outcome); 2] {
    let Comparison {
        names,
        before,
        after,
        ..
    } = comparison;
    [(&names[1], after, before), (&names[0], before, after)]
}

/// Returns what went wrong in each run.
fn failures(comparison: &Comparison) -> Vec<String> {
    let mut all = Vec::new();
    for (name, run, _) in sides(comparison) {
        let mut failures = verdict::failures(run);
        if let Some(why) = &run.ramp_failure {
            failures.push(format!("The ramp ended early: {why}."));
        }
        if RampResult::of(run).is_some_and(|result| result.is_unsteady) {
            failures.push("A rate that did not hold at first held later.".to_owned());
        }
        if !failures.is_empty() {
            all.push(format!("In {name}: {}", failures.join(" ")));
        }
    }
    all
}

/// Returns the reasons not to rely on an equal or better result.
fn reservations(comparison: &Comparison) -> Vec<String> {
    let Comparison { before, after, .. } = comparison;
    let mut all = Vec::new();
    if comparison.is_unreliable() {
        all.push("The result is unreliable, because the harness was the bottleneck.".to_owned());
    }

    let differs = |name: &str| before.setting(name) != after.setting(name);
    let has_other_rate = differs("rate") && !comparison.has_different_steps();
    if before.scenario != after.scenario || has_other_rate || LOAD_SETTINGS.into_iter().any(differs)
    {
        all.push("The two runs had different loads.".to_owned());
    }
    if comparison.has_different_steps() {
        return all;
    }

    // A stall of only some requests can be too short to change a statistic with confidence.
    for (name, run, other) in sides(comparison) {
        let (own, others) = (slowest_request(run), slowest_request(other));
        if others > 0.0 && own >= MIN_OUTLIER_MS.max(others * OUTLIER_FACTOR) {
            let [own, others] = [own, others].map(format_number);
            all.push(format!(
                "The slowest request took {own} ms in {name}, against {others} ms in the other run."
            ));
        }
    }

    if !comparison.alone.is_empty() {
        all.push("Some request types have latencies in only one run.".to_owned());
    }
    let rows = &comparison.rows;
    let short: Vec<&str> = rows
        .iter()
        .filter(|row| row.statistic == Statistic::P50 && row.interval.is_none())
        .map(|row| row.latency.as_str())
        .collect();
    if !short.is_empty() && rows.iter().any(|row| row.interval.is_some()) {
        all.push(format!(
            "There are too few requests to compare {}.",
            short.join(", ")
        ));
    }
    all
}

fn slowest_request(run: &Outcome) -> f64 {
    let latencies = run.latencies.values();
    latencies.map(|latency| latency.max).fold(0.0, f64::max)
}

/// Compares the limits of two ramps. Returns `None` for other runs.
fn compare_limits(comparison: &Comparison) -> Option<Verdict> {
    if comparison.before.ramp.is_empty() || comparison.after.ramp.is_empty() {
        return None;
    }
    let [before, after] = &comparison.names;
    let (earlier, later) = (
        RampResult::of(&comparison.before),
        RampResult::of(&comparison.after),
    );
    let limits = format!(
        "{before} {}, and {after} {}.",
        describe_limit(earlier.as_ref()),
        describe_limit(later.as_ref())
    );
    let Some((earlier, later)) = earlier.zip(later) else {
        return Some(Verdict {
            text: limits,
            is_bad: true,
        });
    };

    // A service whose ramp ended below its limit may still be the better one.
    let ratio = later.rate / earlier.rate;
    let (conclusion, is_bad) = if ratio > MIN_LIMIT_FACTOR && earlier.is_limit {
        (
            format!(
                "The limit of {after} is {} times as high.",
                format_number(ratio)
            ),
            false,
        )
    } else if ratio < 1.0 / MIN_LIMIT_FACTOR && later.is_limit {
        (
            format!(
                "The limit of {after} is {:.0} % lower.",
                (1.0 - ratio) * 100.0
            ),
            true,
        )
    } else if earlier.is_limit && later.is_limit {
        ("The limits are too close to tell apart.".to_owned(), false)
    } else {
        (
            "The ramps do not show which limit is higher.".to_owned(),
            true,
        )
    };
    Some(Verdict {
        text: format!("{limits} {conclusion}"),
        is_bad,
    })
}

fn describe_limit(result: Option<&RampResult>) -> String {
    let Some(result) = result else {
        return "did not sustain its first rate".to_owned();
    };
    let bound = if result.is_limit { "" } else { "at least " };
    format!(
        "sustained {bound}{} requests per second",
        format_number(result.rate)
    )
}

/// Compares the latencies. `is_clean` is false if the verdict has failures or reservations.
fn compare_latencies(comparison: &Comparison, is_clean: bool) -> Verdict {
    if comparison.has_different_steps() {
        return Verdict {
            text: "The latencies are not compared, because they were measured at different rates."
                .to_owned(),
            // Unless both runs are ramps, nothing at all was compared.
            is_bad: comparison.before.ramp.is_empty() || comparison.after.ramp.is_empty(),
        };
    }
    let rows = &comparison.rows;
    let Some(row) = decisive_row(rows.iter()) else {
        return Verdict {
            text: NOT_COMPARABLE.to_owned(),
            is_bad: true,
        };
    };

    let [before, after] = &comparison.names;
    let (label, change) = (row.finding.label(), describe_change(row));
    let count = |finding| rows.iter().filter(|row| row.finding == finding).count();
    let mut text = match row.finding {
        Finding::NotComparable => NOT_COMPARABLE.to_owned(),
        Finding::Slower | Finding::Faster => format!(
            "{after} is {label} than {before} in {} of {} statistics. The largest change: {change}.",
            count(row.finding),
            rows.len()
        ),
        Finding::MaybeSlower | Finding::MaybeFaster => format!(
            "No clear result: {change}, but that may be chance. Repeat both runs with a longer --duration."
        ),
        Finding::NoDifference if is_clean => {
            "No difference seen. A change of about 10 % or less would not show.".to_owned()
        }
        Finding::NoDifference => "No statistic differs with confidence.".to_owned(),
        Finding::TooShort => "The runs are too short to compare their latencies.".to_owned(),
    };

    let faster = count(Finding::Faster);
    if row.finding != Finding::Faster && faster > 0 {
        text += &format!(" In {faster} other statistics, {after} is faster.");
    }
    let is_good = matches!(
        row.finding,
        Finding::Faster | Finding::MaybeFaster | Finding::NoDifference
    );
    Verdict {
        text,
        is_bad: !is_good,
    }
}

/// Returns the row with the most important finding. Among several, it is the largest change of a whole request's time.
pub(crate) fn decisive_row<'a>(
    rows: impl Iterator<Item = &'a ComparisonRow>,
) -> Option<&'a ComparisonRow> {
    let rank = |row: &ComparisonRow| (row.finding, !row.latency.ends_with(".completion"));
    rows.min_by(|one, other| {
        let by_size = other.factor().total_cmp(&one.factor());
        rank(one).cmp(&rank(other)).then(by_size)
    })
}

fn describe_change(row: &ComparisonRow) -> String {
    let requests = match row.statistic {
        Statistic::P50 => "at the median",
        Statistic::P90 => "at p90",
        Statistic::P99 => "at p99",
        Statistic::Tail => "in the slowest tenth of the requests",
    };
    format!(
        "{} took {} ms instead of {} ms ({:+.0} %) {requests}",
        row.latency,
        format_number(row.after),
        format_number(row.before),
        row.change()
    )
}
