//! One line of the results: its samples, its noise and its goal. `tests/cloud/bench.py` writes the same JSON.

use serde::{Deserialize, Serialize};

use super::rounds::Samples;
use crate::baseline::is_higher_better;

/// The goal for Glimpse's value divided by the peer's, or for the value itself if there is no peer.
#[derive(Clone, Copy, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    pub(super) fn limit(self) -> f64 {
        match self {
            Self::AtLeast(limit) | Self::AtMost(limit) => limit,
        }
    }
}

#[derive(Clone, Deserialize, Serialize)]
pub(crate) struct Figure {
    pub(super) what: String,
    unit: String,
    peer: Option<String>,
    pub(super) goal: Option<Goal>,
    samples: Samples<f64>,
}

impl Figure {
    /// The head of the Markdown table for [`Self::table_line`].
    pub(super) const TABLE_HEAD: &str = "| Row | Measures | Glimpse | Peer | Ratio | Noise | Goal | Result | Rounds |\n\
        | --- | --- | ---: | --- | ---: | ---: | --- | --- | ---: |\n";

    /// Creates a figure without a peer or a goal. Higher is better if `unit` ends in `/s`.
    pub(crate) fn new(what: &str, unit: &str, samples: Samples<f64>) -> Self {
        Self {
            what: what.to_owned(),
            unit: unit.to_owned(),
            peer: None,
            goal: None,
            samples,
        }
    }

    pub(crate) fn with_peer(mut self, name: &str) -> Self {
        self.peer = Some(name.to_owned());
        self
    }

    pub(crate) fn with_goal(mut self, goal: Goal) -> Self {
        self.goal = Some(goal);
        self
    }

    pub(super) fn value(&self) -> Option<f64> {
        median(
            self.samples
                .first
                .iter()
                .chain(&self.samples.second)
                .copied(),
        )
    }

    pub(super) fn peer_value(&self) -> Option<f64> {
        self.peer
            .as_ref()
            .and(median(self.samples.peer.iter().copied()))
    }

    pub(super) fn ratio(&self) -> Option<f64> {
        Some(self.value()? / self.peer_value()?)
    }

    /// Converts a ratio of two values into a ratio of speeds, for which higher is better.
    pub(super) fn speedup(&self, ratio: f64) -> f64 {
        if is_higher_better(&self.unit) {
            ratio
        } else {
            ratio.recip()
        }
    }

    /// Returns the median difference between the build's two samples of a round, relative to their mean.
    pub(super) fn noise(&self) -> f64 {
        let pairs = self.samples.first.iter().zip(&self.samples.second);
        let differences =
            pairs.map(|(&a, &b)| (a - b).abs() / f64::midpoint(a, b).max(f64::MIN_POSITIVE));
        median(differences).unwrap_or(0.0)
    }

    /// Returns the number that the goal applies to.
    fn score(&self) -> Option<f64> {
        if self.peer.is_some() {
            self.ratio()
        } else {
            self.value()
        }
    }

    pub(super) fn misses_goal(&self) -> bool {
        self.goal
            .zip(self.score())
            .is_some_and(|(goal, score)| match goal {
                Goal::AtLeast(limit) => score < limit,
                Goal::AtMost(limit) => score > limit,
            })
    }

    fn verdict(&self) -> Option<String> {
        let score = self.score()?;
        let margin = (score - self.goal?.limit()).abs();
        let verdict = if self.misses_goal() {
            "**missed**"
        } else {
            "met"
        };
        let caveat = if self.noise() * score > margin {
            ", within noise"
        } else {
            ""
        };
        Some(format!("{verdict}{caveat}"))
    }

    pub(super) fn with_unit(&self, value: Option<f64>) -> String {
        value.map_or_else(String::new, |value| {
            format!("{} {}", format_value(value), self.unit)
        })
    }

    /// Returns three cells of a Markdown table: the description, Glimpse's value and the peer's.
    fn summary_cells(&self) -> String {
        let peer = self.peer.as_ref().map_or_else(String::new, |name| {
            format!("{name}: {}", self.with_unit(self.peer_value()))
        });
        format!("{} | {} | {peer}", self.what, self.with_unit(self.value()))
    }

    pub(super) fn table_line(&self, id: &str) -> String {
        let unit = if self.peer.is_some() {
            ""
        } else {
            self.unit.as_str()
        };
        let goal = match self.goal {
            Some(Goal::AtLeast(limit)) => format!("≥ {limit} {unit}"),
            Some(Goal::AtMost(limit)) => format!("≤ {limit} {unit}"),
            None => "none".to_owned(),
        };
        format!(
            "| `{id}` | {} | {} | {:.1} % | {} | {} | {} |\n",
            self.summary_cells(),
            self.ratio().map(format_value).unwrap_or_default(),
            self.noise() * 100.0,
            goal.trim_end(),
            self.verdict().unwrap_or_default(),
            self.samples.first.len(),
        )
    }

    /// Prints the figure, and the baseline's if it ran.
    pub(super) fn print(&self, id: &str) {
        print!("{}", self.table_line(id));
        let baseline = median(self.samples.baseline.iter().copied());
        if let Some((theirs, ours)) = baseline.zip(self.value()) {
            println!(
                "  {id}, baseline: {}, which is {:.2} times as good (noise {:.1} %)",
                self.with_unit(baseline),
                if theirs == ours {
                    1.0
                } else {
                    self.speedup(theirs / ours)
                },
                self.noise() * 100.0,
            );
        }
    }
}

/// Returns the median. An even count gives the mean of the two middle values, which favors neither rates nor times.
fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let last = values.len().checked_sub(1)?;
    Some(f64::midpoint(values[last / 2], values[values.len() / 2]))
}

fn format_value(value: f64) -> String {
    let decimals = usize::from(value < 100.0) + usize::from(value < 10.0);
    format!("{value:.decimals$}")
}
