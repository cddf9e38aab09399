//! The `ramp` command, which finds the highest request rate that the service sustains.
//!
//! Each step is an ordinary measurement on the same images. The rate rises until a step does not hold, and the gap
//! between the rates that held and those that did not is then halved until it is small.

use anyhow::{Result, ensure};

use super::{
    arrivals::Arrivals,
    options::{Options, ResolvedScenario},
    outcome::{Outcome, RampStep},
    progress,
    run::Prepared,
    scenario::{Fault, Images, Scenario},
    summary::describe_step,
};

/// The factor from one rate to the next, while every step holds.
const GROWTH: f64 = 1.5;

/// The search ends once a rate that did not hold is at most this factor above one that did.
const PRECISION: f64 = 1.05;

/// The share of a step's requests that may still be running when the step ends, in addition to one burst.
const MAX_UNFINISHED_SHARE: f64 = 0.05;

/// The options of a ramp.
#[derive(Debug, Clone, clap::Args)]
pub struct RampOptions {
    #[command(flatten)]
    pub(crate) run: Options,
    /// Never send more than this many requests per second
    #[arg(long, value_name = "RATE", default_value_t = 100_000.0)]
    max_rate: f64,
}

impl RampOptions {
    /// Fails unless the load can be repeated on the same images at different rates.
    pub(crate) fn check(&self) -> Result<()> {
        let run = &self.run;
        let scenario = Scenario::find(&run.scenario)?;
        ensure!(
            scenario.fault == Fault::None && scenario.images != Images::OneForEachBurst,
            "a ramp cannot repeat the scenario {}",
            scenario.name
        );
        ensure!(
            run.start_at.is_none() && !matches!(run.arrivals, Some(Arrivals::Trace(_))),
            "a ramp sets its own times; remove --start-at and any trace in --arrivals"
        );
        let first = run.rate.unwrap_or(scenario.rate);
        ensure!(
            first <= self.max_rate,
            "--max-rate must be at least the first rate, which is {first}"
        );
        Ok(())
    }

    /// Warns that a ramp does much more than the footprint of its first step says.
    pub(crate) fn announce(&self) {
        progress::say(&format!(
            "This ramp raises the rate until the service is overloaded, or up to {} requests per second (--max-rate).",
            self.max_rate
        ));
        progress::say(
            "The figures below are for its first step. Each further step transfers data in proportion to its rate.",
        );
    }

    /// Measures one step after another. Returns the highest step that held, with a list of all steps. If the first step
    /// did not hold, or a step received wrong bytes, that step is returned instead.
    pub(crate) async fn search(
        &self,
        mut prepared: Prepared,
        mut settled: ResolvedScenario,
    ) -> Result<Outcome> {
        let mut options = self.run.clone();
        let mut steps = Vec::new();
        let mut best: Option<(f64, Outcome)> = None;
        let mut too_high: Option<(f64, Outcome)> = None;

        let mut result = loop {
            let rate = settled.arrival_rate.rate;
            let outcome = options.measure(&mut prepared, &settled).await?;
            let step = judge(&outcome, &settled)?;
            let has_held = step.problem.is_none();
            let (name, result) = describe_step(&step);
            progress::say(&format!("{name}: {result}"));
            steps.push(step);

            let (held_rate, held) = match best.take() {
                _ if has_held => (rate, outcome),
                Some(best) if outcome.wrong_bytes == 0 => {
                    too_high = Some((rate, outcome));
                    best
                }
                Some(_) | None => break outcome,
            };
            let upper = too_high.as_ref().map(|(rate, _)| *rate);
            let Some(next) = next_rate(held_rate, upper, self.max_rate) else {
                break held;
            };
            best = Some((held_rate, held));
            options.rate = Some(next);
            settled = options.resolve(prepared.existing_size)?;
        };

        // If the harness could not keep up just above the result, the limit that was found may be its own.
        if let Some(why) = too_high.and_then(|(_, outcome)| outcome.generator.bottleneck) {
            result.generator.bottleneck = Some(format!("at the next higher rate, {why}"));
        }
        result.ramp = steps;
        Ok(result)
    }
}

/// Returns the rate to try next, or `None` if the search is over.
fn next_rate(held: f64, too_high: Option<f64>, max_rate: f64) -> Option<f64> {
    match too_high {
        Some(upper) => (upper > held * PRECISION).then_some(held.midpoint(upper)),
        None => (held < max_rate).then_some((held * GROWTH).min(max_rate)),
    }
}

/// Decides whether a step held.
fn judge(outcome: &Outcome, settled: &ResolvedScenario) -> Result<RampStep> {
    let requests = &outcome.requests;
    let burst = if settled.arrivals == Arrivals::Burst {
        settled.arrival_rate.burst
    } else {
        1
    };
    let tolerated = requests.due as f64 * MAX_UNFINISHED_SHARE + f64::from(burst);

    let problem = if requests.failed > 0 {
        Some(format!("{} requests failed", requests.failed))
    } else if let Some(threshold) = outcome.thresholds.iter().find(|one| one.crossed) {
        Some(threshold.rule.clone())
    } else if requests.unfinished as f64 > tolerated {
        Some(format!(
            "{} of {} requests were unfinished at the end",
            requests.unfinished, requests.due
        ))
    } else {
        None
    };

    let completion = outcome.histogram("completion")?;
    Ok(RampStep {
        // Random arrivals deviate from the rate that was asked for.
        rate: requests.due as f64 / outcome.seconds,
        mib_per_second: outcome.traffic.mib_per_second,
        completion_p99: completion.map(|times| times.percentile(99.0)),
        problem,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_rises_to_the_cap_or_narrows_the_gap() {
        assert_eq!(next_rate(100.0, None, 1000.0), Some(150.0));
        assert_eq!(next_rate(100.0, None, 120.0), Some(120.0));
        assert_eq!(next_rate(120.0, None, 120.0), None);
        assert_eq!(next_rate(100.0, Some(150.0), 1000.0), Some(125.0));
        assert_eq!(next_rate(100.0, Some(104.0), 1000.0), None);
    }
}
