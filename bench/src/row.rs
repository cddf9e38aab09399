//! The result table of the side-by-side benchmarks. Each row holds Glimpse's value, the baseline's value, their ratio
//! and the target that must be met.

use std::path::Path;

use anyhow::Result;
use serde::Serialize;

/// The target that a row must meet to pass.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PassCriterion {
    /// `ours / peer` must be at least this ratio.
    AtLeast(f64),
    /// `ours / peer` must be at most this ratio.
    AtMost(f64),
    /// `ours` must be below this value, in the row's unit. The baseline must still have run.
    Below(f64),
    /// The row is informational. Any ratio passes, but the baseline must have run.
    Informational,
    /// The row is informational and has no baseline. It passes if Glimpse was measured.
    Unpaired,
}

/// One result of Glimpse, compared with that of a baseline (`peer`).
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    id: &'static str,
    what: String,
    ours: Option<f64>,
    peer: Option<f64>,
    unit: &'static str,
    ratio: Option<f64>,
    bar: String,
    holds: Option<bool>,
}

impl Row {
    /// Builds a result row from the median of Glimpse's measurements and of the baseline's. An empty slice means that
    /// the system did not run.
    ///
    /// A comparison of two builds (`--baseline`) drops the last clause of `what`, so that clause must name the other
    /// system. It treats a `unit` that ends in `/s` as a rate, for which higher is better.
    pub(crate) fn new(
        id: &'static str,
        what: impl Into<String>,
        unit: &'static str,
        ours: &[f64],
        peer: &[f64],
        bar: PassCriterion,
    ) -> Self {
        let (ours, peer) = (median(ours), median(peer));
        let ratio = ours.zip(peer).map(|(o, p)| o / p);
        let (bar, holds) = match bar {
            PassCriterion::AtLeast(x) => (format!(">= {x} x"), ratio.map(|r| r >= x)),
            PassCriterion::AtMost(x) => (format!("<= {x} x"), ratio.map(|r| r <= x)),
            PassCriterion::Below(x) => (format!("< {x}"), ratio.and(ours).map(|o| o < x)),
            PassCriterion::Informational => ("-".to_owned(), ratio.map(|_| true)),
            PassCriterion::Unpaired => ("-".to_owned(), ours.map(|_| true)),
        };
        Self {
            id,
            what: what.into(),
            ours,
            peer,
            unit,
            ratio,
            bar,
            holds,
        }
    }

    /// Returns a failing row for a benchmark that ended with an error.
    pub(crate) fn from_error(id: &'static str) -> Self {
        Self::new(
            id,
            "broken off; see above",
            "",
            &[],
            &[],
            PassCriterion::Informational,
        )
    }
}

/// Returns the median, or `None` if there are no values. For an even count it is the upper of the two middle values.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// Prints the table, writes it to `file` as JSON, and returns whether every row passed.
pub(crate) fn report(rows: &[Row], file: &Path) -> Result<bool> {
    println!(
        "\n{:<18} {:<62} {:>12} {:>12} {:<12} {:>9} {:>11}  holds",
        "id", "what", "ours", "peer", "unit", "ratio", "bar"
    );
    for row in rows {
        println!(
            "{:<18} {:<62} {:>12} {:>12} {:<12} {:>9} {:>11}  {}",
            row.id,
            row.what,
            format_number(row.ours),
            format_number(row.peer),
            row.unit,
            format_number(row.ratio),
            row.bar,
            match row.holds {
                Some(true) => "yes",
                Some(false) => "NO",
                None => "not run",
            }
        );
    }
    std::fs::write(file, serde_json::to_vec_pretty(rows)?)?;
    println!("\nwritten to {}", file.display());
    Ok(rows.iter().all(|r| r.holds == Some(true)))
}

pub(crate) fn format_number(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(v) if v.abs() >= 100.0 => format!("{v:.0}"),
        Some(v) if v.abs() >= 1.0 => format!("{v:.2}"),
        Some(v) => format!("{v:.4}"),
    }
}
