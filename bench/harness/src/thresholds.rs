//! Parses and checks thresholds. A threshold such as `first-byte.p99 > 50ms` fails the run if the condition is true.

use std::{str::FromStr, time::Duration};

use glimpse_base::values::{parse_duration, parse_size};

use super::{
    outcome::{Outcome, ThresholdResult},
    recorder::PHASES,
    scenario::Operation,
};

/// A statistic's name, its unit and the function that reads it from a result.
type NamedStatistic = (&'static str, Unit, fn(&Outcome) -> Option<f64>);

/// The statistics that a threshold can refer to, apart from latencies.
const STATISTICS: [NamedStatistic; 9] = [
    ("failed", Unit::Number, |o| Some(o.requests.failed as f64)),
    ("failed-share", Unit::Number, |o| {
        Some(o.requests.failed as f64 / o.requests.due.max(1) as f64)
    }),
    ("held", Unit::Number, |o| Some(o.requests.held as f64)),
    ("longest-silence", Unit::Time, |o| {
        Some(o.longest_silence_ms)
    }),
    ("mib-per-second", Unit::Number, |o| {
        Some(o.traffic.mib_per_second)
    }),
    ("amplification", Unit::Number, |o| {
        Some(o.store?.amplification)
    }),
    ("server-cpu", Unit::Number, |o| o.server.cpu_seconds),
    ("server-cpu-per-gib", Unit::Number, |o| {
        o.server.cpu_seconds_per_gib
    }),
    ("server-resident", Unit::Size, |o| {
        o.server.resident_bytes.map(|bytes| bytes as f64)
    }),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unit {
    /// A time in milliseconds.
    Time,
    /// A size in bytes.
    Size,
    Number,
}

/// A parsed threshold: a statistic, a comparison and a limit.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Threshold {
    /// The threshold as the user wrote it.
    rule: String,
    statistic_name: String,
    above: bool,
    limit: f64,
}

impl FromStr for Threshold {
    type Err = String;

    fn from_str(rule: &str) -> Result<Self, String> {
        let above = rule.contains('>');
        let (figure, bound) = rule.split_once(['>', '<']).ok_or(
            "expected a statistic, > or <, and a limit, such as \"first-byte.p99 > 50ms\"",
        )?;
        let figure = figure.trim();
        let bound = bound.trim();
        let unit = statistic_unit(figure).ok_or_else(|| {
            let names = STATISTICS.map(|(name, ..)| name).join(", ");
            let operations = Operation::NAMES.join(", ");
            let phases = PHASES.join(", ");
            format!(
                "unknown statistic {figure:?}; choose from {names}, or [OPERATION.]PHASE.STATISTIC with {operations}; \
                 {phases}; mean, max, p50, p99.9 or any other percentile"
            )
        })?;
        let number = bound.parse().ok().filter(|bound: &f64| bound.is_finite());
        let bound = match unit {
            Unit::Time => parse_milliseconds(bound)?,
            Unit::Size => parse_size(bound)? as f64,
            Unit::Number => number.ok_or_else(|| format!("{bound:?} is not a number"))?,
        };
        Ok(Self {
            rule: rule.to_owned(),
            statistic_name: figure.to_owned(),
            above,
            limit: bound,
        })
    }
}

fn parse_milliseconds(text: &str) -> Result<f64, String> {
    if let Some(micros) = text.strip_suffix("us") {
        let micros: u32 = micros
            .trim()
            .parse()
            .map_err(|_| format!("{text:?} is not a duration"))?;
        return Ok(f64::from(micros) / 1e3);
    }
    parse_duration(text).map(|time: Duration| time.as_secs_f64() * 1e3)
}

fn statistic_unit(figure: &str) -> Option<Unit> {
    if let Some((_, unit, _)) = STATISTICS.iter().find(|(name, ..)| *name == figure) {
        return Some(*unit);
    }
    let (name, _) = parse_statistic(figure)?;
    let (operation, phase) = name
        .split_once('.')
        .map_or((None, name), |(o, p)| (Some(o), p));
    let known =
        PHASES.contains(&phase) && operation.is_none_or(|one| Operation::NAMES.contains(&one));
    known.then_some(Unit::Time)
}

/// A statistic computed from a histogram.
enum Statistic {
    Mean,
    Percentile(f64),
}

/// Splits a name such as `first-byte.p99` into the histogram's name and the statistic.
fn parse_statistic(figure: &str) -> Option<(&str, Statistic)> {
    if let Some(name) = figure.strip_suffix(".mean") {
        return Some((name, Statistic::Mean));
    }
    if let Some(name) = figure.strip_suffix(".max") {
        return Some((name, Statistic::Percentile(100.0)));
    }
    let (name, percent) = figure.rsplit_once(".p")?;
    let percent = percent
        .parse()
        .ok()
        .filter(|percent| (0.0..=100.0).contains(percent))?;
    Some((name, Statistic::Percentile(percent)))
}

impl Threshold {
    fn value(&self, outcome: &Outcome) -> Option<f64> {
        if let Some((_, _, figure)) = STATISTICS
            .iter()
            .find(|(name, ..)| *name == self.statistic_name)
        {
            return figure(outcome);
        }
        let (name, statistic) = parse_statistic(&self.statistic_name)?;
        let times = outcome.histogram(name)?;
        Some(match statistic {
            Statistic::Mean => times.mean(),
            Statistic::Percentile(percent) => times.percentile(percent),
        })
    }
}

/// Checks each threshold against the result of a run. A threshold whose value was not measured counts as crossed.
pub(crate) fn check_thresholds(
    thresholds: &[Threshold],
    outcome: &Outcome,
) -> Vec<ThresholdResult> {
    let judged = thresholds.iter().map(|threshold| {
        let value = threshold.value(outcome);
        let crossed = value.is_none_or(|value| {
            if threshold.above {
                value > threshold.limit
            } else {
                value < threshold.limit
            }
        });
        ThresholdResult {
            rule: threshold.rule.clone(),
            value,
            crossed,
        }
    });
    judged.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_parse_with_units() {
        for (rule, figure, above, bound) in [
            ("first-byte.p99 > 50ms", "first-byte.p99", true, 50.0),
            (
                "range.completion.p99.9>2s",
                "range.completion.p99.9",
                true,
                2000.0,
            ),
            (
                "boot.completion.mean > 500us",
                "boot.completion.mean",
                true,
                0.5,
            ),
            (
                "server-resident > 2GiB",
                "server-resident",
                true,
                2_147_483_648.0,
            ),
            ("mib-per-second < 100", "mib-per-second", false, 100.0),
        ] {
            let read: Threshold = rule.parse().unwrap();
            let read = (read.statistic_name.as_str(), read.above, read.limit);
            assert_eq!(read, (figure, above, bound));
        }
        for wrong in [
            "first-byte.p99",
            "first-byte.p101 > 1s",
            "last-byte.p99 > 1s",
            "walk.first-byte.p99 > 1s",
            "first-byte.p99 > 5",
            "failed > many",
            "failed > NaN",
        ] {
            assert!(wrong.parse::<Threshold>().is_err(), "{wrong}");
        }
    }
}
