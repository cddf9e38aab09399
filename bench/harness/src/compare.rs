//! The `compare` command, which reports what became slower or faster between two runs.

use std::{collections::BTreeSet, path::PathBuf, str::FromStr};

use anyhow::{Context, Result, ensure};
use glimpse_base::text::terminal::escape_inline;

use super::{
    EXIT_BOTTLENECK, EXIT_THRESHOLD, compare_page,
    difference::{ComparisonRow, compare, unmatched_statistics},
    outcome::Outcome,
    summary::{format_number, summary_lines},
};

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
    /// Exit with 3 if a p50, p90 or p99 latency grew by more than this with 95 % confidence, or is missing from one
    /// run. For example: 'first-byte.p99 > 10%'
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
    pub(crate) before: Outcome,
    pub(crate) after: Outcome,
    pub(crate) rows: Vec<ComparisonRow>,
    /// The statistics that only one run has.
    alone: Vec<String>,
    /// Warnings about anything that makes the comparison less meaningful.
    pub(crate) remarks: Vec<String>,
}

impl Comparison {
    fn new(before: Outcome, after: Outcome) -> Result<Self> {
        Ok(Self {
            rows: compare(&before.latencies, &after.latencies)?,
            alone: unmatched_statistics(&before.latencies, &after.latencies),
            remarks: comparison_warnings(&before, &after),
            before,
            after,
        })
    }

    /// Returns whether the harness was the bottleneck in either run.
    pub(crate) fn is_unreliable(&self) -> bool {
        self.before.generator.bottleneck.is_some() || self.after.generator.bottleneck.is_some()
    }

    /// Summarizes the comparison, with its reservations.
    pub(crate) fn verdict(&self) -> String {
        let mut verdict = verdict(&self.rows);
        if self.is_unreliable() {
            verdict += " The result is unreliable, because the harness was the bottleneck.";
        }
        if !self.alone.is_empty() {
            verdict += " Some request types have latencies in only one run.";
        }
        verdict
    }

    fn print(&self) {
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
        println!("\n{}", self.verdict());
    }
}

impl Options {
    /// Compares the two runs, prints the result and returns the exit code.
    pub(crate) fn run(&self) -> Result<u8> {
        let comparison =
            Comparison::new(Outcome::read(&self.before)?, Outcome::read(&self.after)?)?;
        comparison.print();
        if let Some(file) = &self.html {
            // The page calls each run by the name of its file.
            let names = match [&self.before, &self.after].map(|path| path.file_stem()?.to_str()) {
                [Some(before), Some(after)] if before != after => [before, after],
                _ => ["before", "after"],
            };
            compare_page::write(&comparison, names, file)?;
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
}

pub(crate) fn format_interval(row: &ComparisonRow) -> String {
    match row.interval {
        Some((low, high)) => format!("{low:+.1}% to {high:+.1}%"),
        None => "-".to_owned(),
    }
}

/// Summarizes the comparison in one sentence.
fn verdict(rows: &[ComparisonRow]) -> String {
    let count = |verdict: &str| rows.iter().filter(|row| row.verdict() == verdict).count();
    let all = rows.len();
    match (count("slower"), count("faster"), count("too short to tell")) {
        (0, 0, short) if short == all => "The runs are too short to tell.".to_owned(),
        (0, 0, _) => "No difference seen.".to_owned(),
        (slower, 0, _) => format!("The later run is slower: {slower} of {all} statistics."),
        (0, faster, _) => format!("The later run is faster: {faster} of {all} statistics."),
        (slower, faster, _) => {
            format!(
                "Of {all} statistics, {slower} are slower in the later run and {faster} faster."
            )
        }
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
fn comparison_warnings(before: &Outcome, after: &Outcome) -> Vec<String> {
    let mut all = Vec::new();
    if before.scenario != after.scenario {
        all.push(format!(
            "The scenarios differ: {}, {}.",
            before.scenario, after.scenario
        ));
    }
    let names = before.settings.keys().chain(after.settings.keys());
    let names: BTreeSet<&String> = names.collect();
    for name in names {
        let (earlier, later) = (before.setting(name), after.setting(name));
        if earlier != later {
            all.push(format!("{name}: {earlier} before, {later} after."));
        }
    }
    for (which, run, other) in [("earlier", before, after), ("later", after, before)] {
        let names = run.latencies.keys();
        for name in names.filter(|name| !other.latencies.contains_key(*name)) {
            all.push(format!("Only the {which} run has latencies for {name}."));
        }
        if let Some(why) = &run.generator.bottleneck {
            all.push(format!(
                "In the {which} run the harness was the bottleneck: {why}."
            ));
        }
        if run.wrong_bytes > 0 {
            all.push(format!(
                "In the {which} run the service sent {} wrong bytes.",
                run.wrong_bytes
            ));
        }
        let requests = run.requests;
        if requests.failed > 0 {
            let (failed, due) = (requests.failed, requests.due);
            all.push(format!(
                "In the {which} run {failed} of {due} requests failed; they have no latency."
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
