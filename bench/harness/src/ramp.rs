//! The `ramp` command, which finds the highest request rate that the service sustains.
//!
//! Each step is an ordinary measurement on the same images. The rate rises until a step does not hold, and the gap
//! between the rates that held and those that did not is then halved until it is small. Two more steps check that the
//! rate is the reason for the failure, and not an outage.

use anyhow::{Context, Error, Result, ensure};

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

    /// Measures one request rate after another, and returns the step with the highest rate that the service sustained,
    /// with a list of all steps. After an error, `steps` has those that were finished.
    pub(crate) async fn search(
        &self,
        prepared: &mut Prepared,
        settled: &ResolvedScenario,
        steps: &mut Steps,
    ) -> Result<Outcome> {
        let first = settled.arrival_rate.rate;
        if !steps.measure(&self.run, prepared, first).await?.has_held {
            return steps.take_result().context("no step was measured");
        }

        let mut held = first;
        // The rates above `held` that did not hold, from the highest to the lowest.
        let mut too_high: Vec<f64> = Vec::new();
        let mut bottleneck = None;
        loop {
            // A short outage can fail any step, so a rate counts as too high only if it fails a second time.
            let upper = too_high.last().copied();
            let next = next_rate(held, upper, self.max_rate);
            let Some(rate) = next.or(upper) else { break };
            let is_repeated = next.is_none();

            let step = steps.measure(&self.run, prepared, rate).await?;
            if step.has_held {
                held = rate;
                too_high.retain(|upper| *upper > rate);
                continue;
            }

            // Every rate fails during a long outage, and the first one shows whether that is the reason.
            if is_repeated || !step.has_successes {
                let check = steps.measure(&self.run, prepared, first).await?;
                ensure!(
                    check.has_held,
                    "even the first rate no longer holds, so the service has stopped working or is unsteady"
                );
            }
            if is_repeated {
                bottleneck = step.bottleneck;
                break;
            }
            too_high.push(rate);
        }

        // If the harness could not keep up just above the result, the limit that was found may be its own.
        let mut result = steps.take_result().context("no step was measured")?;
        if let Some(why) = bottleneck {
            result.generator.bottleneck = Some(format!("at the next higher rate, {why}"));
        }
        Ok(result)
    }
}

/// The finished steps of a ramp.
#[derive(Default)]
pub(crate) struct Steps {
    all: Vec<RampStep>,
    /// The step that the report shows in full, with the rate that was asked for. It is the highest that held, unless the
    /// first one did not hold or a step received wrong bytes.
    reported: Option<(f64, Outcome)>,
}

/// What the search needs to know about a step.
struct StepResult {
    has_held: bool,
    has_successes: bool,
    bottleneck: Option<String>,
}

impl Steps {
    /// Measures and records one step. Fails if the service sends wrong bytes.
    async fn measure(
        &mut self,
        options: &Options,
        prepared: &mut Prepared,
        rate: f64,
    ) -> Result<StepResult> {
        let mut options = options.clone();
        options.rate = Some(rate);
        let settled = options.resolve(prepared.existing_size)?;
        let outcome = options.measure(prepared, &settled).await?;

        let step = judge(&outcome, &settled);
        let (name, text) = describe_step(&step);
        progress::say(&format!("{name}: {text}"));
        let result = StepResult {
            has_held: step.problem.is_none(),
            has_successes: outcome.requests.succeeded > 0,
            bottleneck: outcome.generator.bottleneck.clone(),
        };
        self.all.push(step);

        let has_wrong_bytes = outcome.wrong_bytes > 0;
        let is_reported = match &self.reported {
            Some((best, _)) => has_wrong_bytes || (result.has_held && rate > *best),
            None => true,
        };
        if is_reported {
            self.reported = Some((rate, outcome));
        }
        ensure!(!has_wrong_bytes, "the service sent wrong bytes");
        Ok(result)
    }

    fn take_result(&mut self) -> Option<Outcome> {
        let (_, mut result) = self.reported.take()?;
        result.ramp = std::mem::take(&mut self.all);
        Some(result)
    }

    /// Returns the result of a ramp that `error` has ended, or that error if no step was finished.
    pub(crate) fn end_early(&mut self, error: Error) -> Result<Outcome> {
        let Some(mut result) = self.take_result() else {
            return Err(error);
        };
        result.ramp_failure = Some(format!("{error:#}"));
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
fn judge(outcome: &Outcome, settled: &ResolvedScenario) -> RampStep {
    let requests = &outcome.requests;
    let burst = if settled.arrivals == Arrivals::Burst {
        settled.arrival_rate.burst
    } else {
        1
    };
    let tolerated = requests.due as f64 * MAX_UNFINISHED_SHARE + f64::from(burst);

    let problem = if let Some(cause) = outcome.commonest_failure() {
        Some(format!(
            "{} requests failed, most often: {cause}",
            requests.failed
        ))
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

    let completion = outcome.histogram("completion");
    RampStep {
        requested_rate: settled.arrival_rate.rate,
        rate: requests.due as f64 / outcome.seconds,
        mib_per_second: outcome.traffic.mib_per_second,
        completion_p99: completion.map(|times| times.percentile(99.0)),
        longest_stall_ms: outcome.longest_stall(),
        problem,
    }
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
