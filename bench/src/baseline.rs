//! Compares two builds of Glimpse (`--baseline`).
//!
//! The suite runs in two child processes, one for each build, and skips other systems such as Glance. Only one child
//! runs at a time: before each round it prints [`PAUSE`] and waits for a line on its standard input. Each build is
//! therefore set up and warmed up once, and the rounds of every benchmark alternate between the builds. The children
//! are processes because the benchmarks pin their whole process tree to a CPU.

use std::{
    io::{BufRead as _, BufReader, Lines, Write as _},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::{Options, row::format_number};

/// The line that a child process prints when it pauses to let the other build run.
const PAUSE: &str = "-- pause --";

/// The line that a child process prints before its last pause in a benchmark.
const FINISHED: &str = "-- finished --";

/// The ID of the row that compares a build whose tracing is off with a baseline that has no tracing.
pub(crate) const TRACING_OFF: &str = "tracing-off";

/// Returns the fraction by which the new build may be worse than the baseline in the row `id`.
fn tolerance(id: &str) -> f64 {
    if id == TRACING_OFF { 0.02 } else { 0.05 }
}

/// Pauses this child process so that the other build can run, and returns when the parent resumes it.
pub(crate) fn wait_for_turn() {
    println!("{PAUSE}");
    // If the parent is gone, the next `println!` panics, and unwinding stops the servers.
    let _ = std::io::stdin().read_line(&mut String::new());
}

/// Pauses this child process until the other build has finished the same benchmark. Without this, a benchmark that
/// fails early for one build would shift all of that build's later rounds.
pub(crate) fn wait_for_next_benchmark() {
    println!("{FINISHED}");
    wait_for_turn();
}

/// Runs `suite` for both builds and prints the comparison. Returns true if no row is worse or missing.
pub(crate) fn compare(suite: &str, options: &Options, baseline: &Path) -> Result<bool> {
    ensure!(
        suite == "node",
        "--baseline works only with the suites headline and node"
    );
    let baseline = baseline
        .canonicalize()
        .with_context(|| format!("--baseline {}", baseline.display()))?;
    let mut old = SuiteRun::start("baseline", &baseline, suite, options)?;
    let mut new = SuiteRun::start("new", &options.glimpse, suite, options)?;
    let mut order = [&mut old, &mut new];
    while let Some(current) = order.iter().filter_map(|run| run.benchmark).min() {
        for run in order
            .iter_mut()
            .filter(|run| run.benchmark == Some(current))
        {
            run.take_turn()?;
        }
        order.reverse();
    }
    let rows = merge(&old.finish()?, &new.finish()?);
    ensure!(!rows.is_empty(), "no selected row runs the binary");
    print_table(&rows);
    let file = options.dir.join(format!("{suite}-baseline.json"));
    std::fs::write(&file, serde_json::to_vec_pretty(&rows)?)?;
    println!("\nwritten to {}", file.display());
    Ok(rows.iter().all(|row| row.is_worse == Some(false)))
}

/// The child process that runs the suite for one build.
struct SuiteRun {
    name: &'static str,
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    results: PathBuf,
    /// The index of the running benchmark, or `None` once the child has ended.
    benchmark: Option<usize>,
}

impl SuiteRun {
    /// Starts the child and waits until it is ready for its first turn.
    fn start(name: &'static str, binary: &Path, suite: &str, options: &Options) -> Result<Self> {
        let dir = options.dir.join(name);
        let mut child = Command::new(std::env::current_exe()?)
            .args([suite, "--take-turns", "--rounds"])
            .arg(options.rounds.to_string())
            .args(options.quick.then_some("--quick"))
            .args(options.row.iter().flat_map(|row| ["--row", row.as_str()]))
            .arg("--glimpse")
            .arg(binary)
            .arg("--dir")
            .arg(&dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = child.stdout.take().context("no standard output")?;
        let mut run = Self {
            name,
            child,
            output: BufReader::new(output).lines(),
            results: dir.join(options.results_file(suite)),
            benchmark: Some(0),
        };
        run.relay_output()?;
        Ok(run)
    }

    /// Lets the child run until it pauses or ends.
    fn take_turn(&mut self) -> Result<()> {
        let input = self.child.stdin.as_mut().context("no standard input")?;
        // The write fails if the child has ended, and `finish` reports how it ended.
        let _ = input.write_all(b"\n");
        self.relay_output()
    }

    /// Prints the child's output until it pauses or ends.
    fn relay_output(&mut self) -> Result<()> {
        for line in &mut self.output {
            match line?.as_str() {
                PAUSE => return Ok(()),
                FINISHED => self.benchmark = self.benchmark.map(|index| index + 1),
                line => println!("{:<8} | {line}", self.name),
            }
        }
        self.benchmark = None;
        Ok(())
    }

    fn finish(mut self) -> Result<Vec<Measurement>> {
        let status = self.child.wait()?;
        ensure!(status.success(), "the {} run failed: {status}", self.name);
        Ok(serde_json::from_slice(&std::fs::read(&self.results)?)?)
    }
}

/// The fields of a result [`Row`](crate::row::Row) that describe Glimpse alone, not the system it is compared with.
#[derive(Deserialize)]
struct Measurement {
    id: String,
    what: String,
    unit: String,
    #[serde(rename = "ours")]
    median: Option<f64>,
}

impl Measurement {
    /// Returns the ID, description and unit by which the results of two builds are paired. The last clause of the
    /// description is left out, because it names the system that Glimpse is normally compared with.
    fn key(&self) -> (&str, &str, &str) {
        let what = self.what.as_str();
        let clauses = what.rsplit_once("; ").or_else(|| what.rsplit_once(", "));
        let what = clauses.map_or(what, |(subject, _)| subject);
        (&self.id, what, &self.unit)
    }
}

/// The median results of one benchmark for both builds.
#[derive(Serialize)]
struct Comparison {
    id: String,
    what: String,
    unit: String,
    baseline: Option<f64>,
    new: Option<f64>,
    /// The new measurement divided by the baseline's.
    ratio: Option<f64>,
    /// Whether the new build is worse by more than the row's tolerance, or `None` if a build has no result.
    is_worse: Option<bool>,
}

/// Returns true for rates. Every other unit is a time, a cost or a size.
pub(crate) fn is_higher_better(unit: &str) -> bool {
    unit.ends_with("/s")
}

/// Pairs the results of both builds. Rows that compare the same Glimpse result with different systems become one.
fn merge(baseline: &[Measurement], new: &[Measurement]) -> Vec<Comparison> {
    let mut rows = Vec::new();
    let mut seen = Vec::new();
    for key @ (id, what, unit) in baseline.iter().chain(new).map(Measurement::key) {
        if seen.contains(&key) {
            continue;
        }
        seen.push(key);
        let median = |rows: &[Measurement]| rows.iter().find(|row| row.key() == key)?.median;
        let (baseline, new) = (median(baseline), median(new));
        let both = baseline.zip(new);
        let sign = if is_higher_better(unit) { -1.0 } else { 1.0 };
        rows.push(Comparison {
            id: id.to_owned(),
            what: what.to_owned(),
            unit: unit.to_owned(),
            baseline,
            new,
            ratio: both.map(|(old, new)| new / old),
            is_worse: both.map(|(old, new)| sign * (new - old) > tolerance(id) * old.abs()),
        });
    }
    rows
}

fn print_table(rows: &[Comparison]) {
    println!(
        "\n{:<14} {:<68} {:>10} {:>10} {:<6} {:<7} {:>7}  result",
        "id", "what", "baseline", "new", "unit", "better", "ratio"
    );
    for row in rows {
        let better = if is_higher_better(&row.unit) {
            "higher"
        } else {
            "lower"
        };
        let result = match row.is_worse {
            Some(false) => "ok",
            Some(true) => "WORSE",
            None => "NOT MEASURED",
        };
        println!(
            "{:<14} {:<68} {:>10} {:>10} {:<6} {better:<7} {:>7}  {result}",
            row.id,
            row.what,
            format_number(row.baseline),
            format_number(row.new),
            row.unit,
            row.ratio.map_or("-".to_owned(), |r| format!("{r:.3}")),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::{Measurement, TRACING_OFF, merge};

    fn sample_measurement(what: &str, unit: &str, median: f64) -> Measurement {
        Measurement {
            id: "row".to_owned(),
            what: what.to_owned(),
            unit: unit.to_owned(),
            median: Some(median),
        }
    }

    #[test]
    fn regression_threshold_is_five_percent() {
        for (unit, new, is_worse) in [
            ("1/s", 94.0, true),
            ("1/s", 96.0, false),
            ("MB/s", 200.0, false),
            ("s/GiB", 106.0, true),
            ("s", 104.0, false),
            ("ms", 50.0, false),
        ] {
            let rows = merge(
                &[sample_measurement("a", unit, 100.0)],
                &[sample_measurement("a", unit, new)],
            );
            assert_eq!(rows[0].is_worse, Some(is_worse), "{new} {unit}");
        }
    }

    #[test]
    fn disabled_tracing_regression_threshold_is_two_percent() {
        let row = |median| Measurement {
            id: TRACING_OFF.to_owned(),
            ..sample_measurement("a", "1/s", median)
        };
        for (new, is_worse) in [(97.0, true), (99.0, false)] {
            assert_eq!(
                merge(&[row(100.0)], &[row(new)])[0].is_worse,
                Some(is_worse)
            );
        }
    }

    #[test]
    fn baseline_merges_rows_differing_only_by_peer() {
        let baseline = [
            sample_measurement("download, reference", "s", 1.0),
            sample_measurement("download, nginx", "s", 1.0),
            sample_measurement("upload, reference", "s", 1.0),
        ];
        let rows = merge(&baseline, &baseline[..2]);
        let verdicts: Vec<_> = rows.iter().map(|row| (&*row.what, row.is_worse)).collect();
        assert_eq!(verdicts, [("download", Some(false)), ("upload", None)]);
    }
}
