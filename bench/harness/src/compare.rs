//! The `compare` command, which reports what became slower or faster between two runs.

use std::{collections::BTreeSet, path::PathBuf, str::FromStr};

use anyhow::{Context, Result, ensure};
use glimpse_base::text::terminal::escape_inline;

use super::{
    EXIT_BOTTLENECK, EXIT_FAILED, EXIT_THRESHOLD, compare_page,
    difference::{ComparisonRow, compare, unmatched_statistics},
    outcome::Outcome,
    summary::{format_number, summary_lines},
    verdict::{self, Verdict},
};

/// If a larger share of a run's requests failed, even its p99 leaves out the worst of what the clients saw.
const MAX_FAILED_SHARE: f64 = 0.01;

/// The slowest request of a run is reported if it took this many times as long as that of the other run, and at least
/// `MIN_OUTLIER_MS`.
const OUTLIER_FACTOR: f64 = 5.0;
const MIN_OUTLIER_MS: f64 = 1000.0;

/// The runs to compare, and the thresholds.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Results of the earlier run, as written by `run --json`
    before: PathBuf,
    /// Results of the later run
    after: PathBuf,
    /// Write a page with plots to this HTML file. It calls each run by the name of its results file
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Exit with 3 if a p50, p90 or p99 latency grew by more than this with 95 % confidence, is missing from one run,
    /// or leaves out over 1 % of a run's requests because they failed. For example: 'first-byte.p99 > 10%'
    #[arg(long, value_name = "THRESHOLD")]
    fail: Vec<Limit>,
}

/// The maximum percentage by which a statistic may grow.
#[derive(Debug, Clone, PartialEq)]
struct Limit {
    statistic: String,
    percent: f64,
}

impl FromStr for Limit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('>').and_then(|(figure, percent)| {
            let percent: f64 = percent.trim().strip_suffix('%')?.trim().parse().ok()?;
            let figure = figure.trim().to_owned();
            percent.is_finite().then_some(Self {
                statistic: figure,
                percent,
            })
        });
        parts.ok_or_else(|| "expected a threshold such as \"first-byte.p99 > 10%\"".to_owned())
    }
}

impl Limit {
    /// Returns a message for each statistic that exceeds this limit. `alone` names the statistics that only one run
    /// has. They count as violations, because their growth is unknown.
    fn violations(&self, rows: &[ComparisonRow], alone: &[String]) -> Result<Vec<String>> {
        let suffix = format!(".{}", self.statistic);
        let named = |figure: &str| figure == self.statistic || figure.ends_with(&suffix);
        let all: Vec<&str> = rows
            .iter()
            .map(|row| &row.statistic)
            .chain(alone)
            .map(String::as_str)
            .collect();
        ensure!(
            all.iter().any(|figure| named(figure)),
            "unknown statistic {:?}; choose from {}",
            self.statistic,
            all.join(", ")
        );
        let mut crossed = Vec::new();
        for row in rows.iter().filter(|row| named(&row.statistic)) {
            let figure = &row.statistic;
            if !row.is_comparable {
                crossed.push(format!(
                    "{figure} cannot be compared, because requests failed"
                ));
                continue;
            }
            let unknown = || format!("there are too few samples to compare {figure}");
            let (low, _) = row.interval.with_context(unknown)?;
            // Fail only if even the lower end of the confidence interval exceeds the limit.
            if low > self.percent {
                crossed.push(format!("{figure} grew by more than {} %", self.percent));
            }
        }
        let alone = alone.iter().filter(|figure| named(figure));
        crossed.extend(alone.map(|figure| format!("{figure} is in one run only")));
        Ok(crossed)
    }
}

/// Two runs, and how they differ.
pub(crate) struct Comparison {
    /// What the reports call the two runs.
    pub(crate) names: [String; 2],
    pub(crate) before: Outcome,
    pub(crate) after: Outcome,
    pub(crate) rows: Vec<ComparisonRow>,
    /// The statistics that only one run has.
    alone: Vec<String>,
    /// Warnings about anything that makes the comparison less meaningful.
    pub(crate) remarks: Vec<String>,
}

impl Comparison {
    fn new(names: [String; 2], before: Outcome, after: Outcome) -> Result<Self> {
        let is_comparable = [&before, &after]
            .iter()
            .all(|run| run.requests.failed as f64 <= run.requests.due as f64 * MAX_FAILED_SHARE);
        let rows = compare(&before.latencies, &after.latencies, is_comparable);
        ensure!(
            !rows.is_empty() || !is_comparable,
            "the two runs have no request type in common"
        );
        Ok(Self {
            rows,
            alone: unmatched_statistics(&before.latencies, &after.latencies),
            remarks: comparison_warnings(&names, &before, &after),
            names,
            before,
            after,
        })
    }

    /// Returns whether the harness was the bottleneck in either run.
    fn is_unreliable(&self) -> bool {
        self.before.generator.bottleneck.is_some() || self.after.generator.bottleneck.is_some()
    }

    /// Returns what went wrong in each run, beginning with the later one.
    fn failures(&self) -> Vec<String> {
        let slowest = |run: &Outcome| {
            run.latencies
                .values()
                .map(|latency| latency.max)
                .fold(0.0, f64::max)
        };
        let mut all = Vec::new();
        for (name, run, other) in [
            (&self.names[1], &self.after, &self.before),
            (&self.names[0], &self.before, &self.after),
        ] {
            let mut failures = verdict::failures(run);
            if let Some(why) = &run.ramp_failure {
                failures.push(format!("The ramp ended early: {why}."));
            }
            // A stall of only some requests can be too short to change a percentile with confidence.
            let (own, others) = (slowest(run), slowest(other));
            if others > 0.0 && own >= MIN_OUTLIER_MS.max(others * OUTLIER_FACTOR) {
                let [own, others] = [own, others].map(format_number);
                failures.push(format!(
                    "The slowest request took {own} ms, against {others} ms in the other run."
                ));
            }
            if !failures.is_empty() {
                all.push(format!("In {name}: {}", failures.join(" ")));
            }
        }
        all
    }

    /// Summarizes the comparison. Failures and reservations come before the latencies.
    pub(crate) fn verdict(&self) -> Verdict {
        let mut sentences = self.failures();
        if self.is_unreliable() {
            sentences
                .push("The result is unreliable, because the harness was the bottleneck.".into());
        }
        if !self.alone.is_empty() {
            sentences.push("Some request types have latencies in only one run.".into());
        }

        let has_reservations = !sentences.is_empty();
        sentences.push(self.describe_latencies(has_reservations));
        let is_worrying =
            |row: &ComparisonRow| matches!(row.verdict(), "slower" | "too unsteady to tell");
        Verdict {
            text: sentences.join(" "),
            is_bad: has_reservations || self.rows.iter().any(is_worrying),
        }
    }

    fn describe_latencies(&self, has_reservations: bool) -> String {
        let count = |label: &str| {
            self.rows
                .iter()
                .filter(|row| row.verdict() == label)
                .count()
        };
        let all = self.rows.len();
        let [before, after] = &self.names;
        if count("not comparable") == all {
            return "The latencies cannot be compared, because they leave out the failed requests."
                .into();
        }

        match (count("slower"), count("faster")) {
            (0, 0) if count("too short to tell") == all => {
                "The runs are too short to compare their latencies.".into()
            }
            (0, 0) if count("too unsteady to tell") > 0 => {
                "The latencies differ, but too unsteadily to tell by how much.".into()
            }
            (0, 0) if has_reservations => "No percentile differs with confidence.".into(),
            (0, 0) => "No difference seen.".into(),
            (slower, 0) => {
                format!("In {slower} of {all} statistics, {after} is slower than {before}.")
            }
            (0, faster) => {
                format!("In {faster} of {all} statistics, {after} is faster than {before}.")
            }
            (slower, faster) => format!(
                "Of {all} statistics, {after} is slower than {before} in {slower} and faster in {faster}."
            ),
        }
    }

    fn print(&self) {
        for (side, name, run) in [
            ("before", &self.names[0], &self.before),
            ("after", &self.names[1], &self.after),
        ] {
            let line = format!("{side:<6} {name}: {}", verdict::describe_run(run));
            println!("{}", escape_inline(&line));
        }
        for remark in &self.remarks {
            println!("{}", escape_inline(remark));
        }
        println!(
            "\n{:<30} {:>9} {:>9} {:>9}   95 % within",
            "", "before", "after", "change"
        );
        for row in &self.rows {
            let (before, after) = (format_number(row.before), format_number(row.after));
            let (figure, change) = (escape_inline(&row.statistic), row.change);
            let interval = format_interval(row);
            let verdict = row.verdict();
            println!(
                "{figure:<30} {before:>9} {after:>9} {change:>+8.1}%   {interval:<20} {verdict}"
            );
        }
        println!("\n{:<22} {:<50} after", "", "before");
        for [name, before, after] in point_statistics(&self.before, &self.after) {
            let (before, after) = (escape_inline(&before), escape_inline(&after));
            println!("{name:<22} {before:<50} {after}");
        }
        println!("\n{}", escape_inline(&self.verdict().text));
    }
}

impl Options {
    /// Compares the two runs, prints the result and returns the exit code.
    pub(crate) fn run(&self) -> Result<u8> {
        let (before, after) = (Outcome::read(&self.before)?, Outcome::read(&self.after)?);
        let comparison = Comparison::new(self.names(), before, after)?;
        if let Some(file) = &self.html {
            compare_page::write(&comparison, file)?;
        }
        comparison.print();
        if comparison.rows.is_empty() {
            return Ok(EXIT_FAILED);
        }

        let mut code = if comparison.is_unreliable() {
            EXIT_BOTTLENECK
        } else {
            0
        };
        for limit in &self.fail {
            for crossed in limit.violations(&comparison.rows, &comparison.alone)? {
                println!("{}", escape_inline(&crossed));
                code = code.max(EXIT_THRESHOLD);
            }
        }
        Ok(code)
    }

    /// Calls each run by the name of its file, or by the whole path if those names are equal.
    fn names(&self) -> [String; 2] {
        let paths = [&self.before, &self.after];
        match paths.map(|path| path.file_stem()?.to_str()) {
            [Some(before), Some(after)] if before != after => [before, after].map(str::to_owned),
            _ => paths.map(|path| path.display().to_string()),
        }
    }
}

pub(crate) fn format_interval(row: &ComparisonRow) -> String {
    match row.interval {
        Some((low, high)) => format!("{low:+.1}% to {high:+.1}%"),
        None => "-".to_owned(),
    }
}

/// Returns the name, earlier value and later value of each statistic that has no confidence interval.
pub(crate) fn point_statistics(before: &Outcome, after: &Outcome) -> Vec<[String; 3]> {
    let (one, other) = (summary_lines(before), summary_lines(after));
    let mut names: Vec<&str> = Vec::new();
    for (name, _) in one.iter().chain(&other) {
        if !names.contains(name) {
            names.push(name);
        }
    }
    let of = |figures: &[(&str, String)], name: &str| {
        let named = figures.iter().filter(|(one, _)| *one == name);
        let values: Vec<&str> = named.map(|(_, value)| value.as_str()).collect();
        if values.is_empty() {
            "-".to_owned()
        } else {
            values.join("; ")
        }
    };
    let rows = names.into_iter();
    rows.map(|name| [name.to_owned(), of(&one, name), of(&other, name)])
        .collect()
}

/// Returns warnings about anything that makes the comparison less meaningful.
fn comparison_warnings(names: &[String; 2], before: &Outcome, after: &Outcome) -> Vec<String> {
    let mut all = Vec::new();
    if before.scenario != after.scenario {
        all.push(format!(
            "The scenarios differ: {}, {}.",
            before.scenario, after.scenario
        ));
    }
    let [first, second] = names;
    let settings = before.settings.keys().chain(after.settings.keys());
    for name in BTreeSet::from_iter(settings) {
        let (earlier, later) = (before.setting(name), after.setting(name));
        if earlier != later {
            all.push(format!(
                "{name}: {earlier} in {first}, {later} in {second}."
            ));
        }
    }
    for (which, run, other) in [(first, before, after), (second, after, before)] {
        let names = run.latencies.keys();
        for name in names.filter(|name| !other.latencies.contains_key(*name)) {
            all.push(format!("Only {which} has latencies for {name}."));
        }
        if let Some(why) = &run.generator.bottleneck {
            all.push(format!(
                "In {which}, the harness was the bottleneck: {why}."
            ));
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regression_limits_must_be_percentages() {
        let limit: Limit = "range.completion.p99 > 10 %".parse().unwrap();
        assert_eq!(
            (limit.statistic.as_str(), limit.percent),
            ("range.completion.p99", 10.0)
        );
        for wrong in ["10ms", "nan%", "inf%", "%"] {
            let wrong = format!("range.completion.p99 > {wrong}");
            assert!(wrong.parse::<Limit>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn regression_or_missing_statistic_exceeds_comparison_limit() {
        let row = |figure: &str, low| ComparisonRow {
            statistic: figure.to_owned(),
            before: 1.0,
            after: 1.2,
            change: 20.0,
            interval: Some((low, 30.0)),
            is_comparable: true,
        };
        let rows = [
            row("download.completion.p99", 15.0),
            row("list.completion.p99", 5.0),
        ];
        let alone = ["upload.completion.p99".to_owned()];
        let crossed = |limit: &str| limit.parse::<Limit>().unwrap().violations(&rows, &alone);
        assert_eq!(
            crossed("completion.p99 > 10%").unwrap(),
            [
                "download.completion.p99 grew by more than 10 %",
                "upload.completion.p99 is in one run only"
            ]
        );
        assert!(crossed("list.completion.p99 > 10%").unwrap().is_empty());
        let unknown = crossed("completion.p95 > 10%").unwrap_err().to_string();
        assert!(unknown.contains("list.completion.p99"), "{unknown}");
    }
}
