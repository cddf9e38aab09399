//! The `compare` command, which reports what became slower or faster between two runs.

use std::{collections::BTreeSet, path::PathBuf, str::FromStr};

use anyhow::{Context, Result, ensure};
use glimpse_base::text::terminal::escape_inline;

use super::{
    EXIT_BOTTLENECK, EXIT_FAILED, EXIT_THRESHOLD, compare_page, compare_verdict,
    difference::{ComparisonRow, Finding, compare, unmatched_statistics},
    outcome::Outcome,
    report_files,
    summary::{format_number, summary_lines},
    verdict,
};

/// If a larger share of a run's requests failed, even its p99 leaves out the worst of what the clients saw.
const MAX_FAILED_SHARE: f64 = 0.01;

/// The runs to compare, and the thresholds.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Results of the earlier run, as written by `run --json` or `ramp --json`
    before: PathBuf,
    /// Results of the later run
    after: PathBuf,
    /// Write a page with plots to this HTML file. It calls each run by the name of its results file
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Exit with 3 if a p50, p90, p99 or tail latency grew by more than this with 95 % confidence, is missing from one
    /// run, or is not comparable. For example: 'completion.tail > 10%'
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
        let mut all: Vec<String> = rows.iter().map(ComparisonRow::name).collect();
        all.extend_from_slice(alone);
        ensure!(
            all.iter().any(|figure| named(figure)),
            "unknown statistic {:?}; choose from {}",
            self.statistic,
            all.join(", ")
        );
        let mut crossed = Vec::new();
        for row in rows.iter().filter(|row| named(&row.name())) {
            let figure = row.name();
            if row.finding == Finding::NotComparable {
                crossed.push(format!("{figure} cannot be compared"));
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
    pub(crate) alone: Vec<String>,
    /// Warnings about anything that makes the comparison less meaningful.
    pub(crate) remarks: Vec<String>,
}

impl Comparison {
    pub(crate) fn new(names: [String; 2], before: Outcome, after: Outcome) -> Result<Self> {
        let mut comparison = Self {
            rows: compare(&before.latencies, &after.latencies),
            alone: unmatched_statistics(&before.latencies, &after.latencies),
            remarks: comparison_warnings(&names, &before, &after),
            names,
            before,
            after,
        };
        if comparison.has_many_failures() || comparison.has_different_steps() {
            for row in &mut comparison.rows {
                row.finding = Finding::NotComparable;
            }
        }
        ensure!(
            !comparison.rows.is_empty() || comparison.has_many_failures(),
            "the two runs have no request type in common"
        );
        Ok(comparison)
    }

    /// Returns whether so many requests of a run failed that the latencies of the others say nothing about the service.
    fn has_many_failures(&self) -> bool {
        [&self.before, &self.after]
            .iter()
            .any(|run| run.requests.failed as f64 > run.requests.due as f64 * MAX_FAILED_SHARE)
    }

    /// Returns whether the latencies are those of a ramp, at another rate than in the other run. A ramp keeps those of
    /// its highest step, so the better service would seem to be the slower one.
    pub(crate) fn has_different_steps(&self) -> bool {
        let has_ramp = !self.before.ramp.is_empty() || !self.after.ramp.is_empty();
        has_ramp && self.before.setting("rate") != self.after.setting("rate")
    }

    /// Returns whether the harness was the bottleneck in either run.
    pub(crate) fn is_unreliable(&self) -> bool {
        self.before.generator.bottleneck.is_some() || self.after.generator.bottleneck.is_some()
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
        if !self.has_different_steps() {
            self.print_figures();
        }
        println!("\n{}", escape_inline(&compare_verdict::of(self).text));
    }

    fn print_figures(&self) {
        println!(
            "\n{:<30} {:>9} {:>9} {:>9}   95 % within",
            "", "before", "after", "change"
        );
        for row in &self.rows {
            let (before, after) = (format_number(row.before), format_number(row.after));
            let (name, change) = (row.name(), row.change());
            let figure = escape_inline(&name);
            let interval = format_interval(row);
            let finding = row.finding.label();
            println!(
                "{figure:<30} {before:>9} {after:>9} {change:>+8.1}%   {interval:<20} {finding}"
            );
        }
        println!("\n{:<22} {:<50} after", "", "before");
        for [name, before, after] in point_statistics(&self.before, &self.after) {
            let (before, after) = (escape_inline(&before), escape_inline(&after));
            println!("{name:<22} {before:<50} {after}");
        }
    }
}

impl Options {
    /// Compares the two runs, prints the result and returns the exit code.
    pub(crate) fn run(&self) -> Result<u8> {
        report_files::remove_old(&self.html, &[self.before.clone(), self.after.clone()])?;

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
    use crate::difference::Statistic;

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
        let row = |latency: &str, low| ComparisonRow {
            latency: latency.to_owned(),
            statistic: Statistic::P99,
            before: 1.0,
            after: 1.2,
            interval: Some((low, 30.0)),
            finding: Finding::Slower,
        };
        let rows = [
            row("download.completion", 15.0),
            row("list.completion", 5.0),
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
