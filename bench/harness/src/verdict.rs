//! Puts into words what a reader must know before any figure: which run this is, and what went wrong in it. The terminal,
//! the report and the comparison all begin with these sentences.

use jiff::Timestamp;

use super::{
    outcome::{Outcome, RampStep},
    stall::MIN_STALL_MS,
    summary::format_number,
};

/// A conclusion, and whether the reader should be alarmed by it.
pub(crate) struct Verdict {
    pub(crate) text: String,
    pub(crate) is_bad: bool,
}

/// Says what was measured, where and when.
pub(crate) fn describe_run(run: &Outcome) -> String {
    let (scenario, endpoint) = (&run.scenario, run.setting("endpoint"));
    format!("{scenario} against {endpoint}, {}", format_start(run))
}

pub(crate) fn format_start(run: &Outcome) -> String {
    let seconds = i64::try_from(run.began).unwrap_or(i64::MAX);
    Timestamp::from_second(seconds).map_or_else(|_| "unknown".to_owned(), format_time)
}

pub(crate) fn format_time(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Returns a sentence for each way in which the service failed during a run, the worst first.
pub(crate) fn failures(run: &Outcome) -> Vec<String> {
    let mut all = Vec::new();
    if run.wrong_bytes > 0 {
        let count = run.wrong_bytes;
        all.push(format!("{count} bytes did not match the requested image."));
    }

    if let Some(cause) = run.commonest_failure() {
        let (failed, due) = (run.requests.failed, run.requests.due);
        all.push(format!(
            "{failed} of {due} requests failed (most often: {cause})."
        ));
    }

    all.extend(describe_stall(run));
    all
}

/// Describes the longest stall of a run, or of any step of a ramp.
fn describe_stall(run: &Outcome) -> Option<String> {
    let mut longest = run.longest_stall();
    let mut place = String::new();
    for step in &run.ramp {
        if step.longest_stall_ms >= longest {
            longest = step.longest_stall_ms;
            place = format!(
                " in the step at {} requests per second",
                format_number(step.rate)
            );
        }
    }
    (longest >= MIN_STALL_MS).then(|| {
        format!(
            "The service stalled for {} s{place}: requests were waiting, but none succeeded and no data moved.",
            format_number(longest / 1e3)
        )
    })
}

/// What a ramp has found out about the service's limit.
pub(crate) struct RampResult {
    /// The highest rate that held, in requests per second.
    pub(crate) rate: f64,
    /// False if the ramp ended before it had found a higher rate that does not hold.
    pub(crate) is_limit: bool,
    /// Whether a rate that did not hold at first held later.
    pub(crate) is_unsteady: bool,
}

impl RampResult {
    /// Returns `None` if no step held.
    pub(crate) fn of(run: &Outcome) -> Option<Self> {
        let (held, failed): (Vec<&RampStep>, Vec<&RampStep>) =
            run.ramp.iter().partition(|step| step.problem.is_none());
        let best = held
            .iter()
            .max_by(|one, other| one.requested_rate.total_cmp(&other.requested_rate))?;
        let is_higher = |step: &&RampStep| step.requested_rate > best.requested_rate;
        Some(Self {
            rate: best.rate,
            is_limit: run.ramp_failure.is_none() && failed.iter().any(is_higher),
            is_unsteady: !failed.iter().all(is_higher),
        })
    }
}

/// Returns the conclusion of a ramp, or `None` for any other run.
pub(crate) fn of_ramp(run: &Outcome) -> Option<Verdict> {
    let mut verdict = describe_limit(run)?;
    if let Some(stall) = describe_stall(run) {
        verdict.text = format!("{stall} {}", verdict.text);
    }
    Some(verdict)
}

fn describe_limit(run: &Outcome) -> Option<Verdict> {
    let bad = |text: String| Some(Verdict { text, is_bad: true });
    if let Some(problem) = &run.ramp.first()?.problem {
        let advice = if run.requests.succeeded == 0 || run.wrong_bytes > 0 {
            "The service does not work, so its limit is unknown."
        } else {
            "If the service was healthy, start with a lower --rate."
        };
        return bad(format!(
            "Not even the first rate held ({problem}). {advice}"
        ));
    }

    let result = RampResult::of(run)?;
    let rate = format_number(result.rate);
    if let Some(why) = &run.ramp_failure {
        return bad(format!(
            "The ramp did not find the service's limit: {why}. Until then, {rate} requests per second had held."
        ));
    }

    let mut text = String::new();
    if result.is_unsteady {
        text += "The service was not steady: a rate that did not hold at first held later. ";
    }
    let is_unreliable = run.generator.bottleneck.is_some();
    if is_unreliable {
        text += "The harness was the bottleneck, so the limit may be its own. ";
    }
    text += &format!("The highest rate that held is {rate} requests per second.");
    if !result.is_limit {
        text += " The ramp ended at --max-rate, so the service may sustain more.";
    }
    Some(Verdict {
        text,
        is_bad: result.is_unsteady || is_unreliable || !failures(run).is_empty(),
    })
}
