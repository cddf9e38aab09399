//! Puts into words what a reader must know before any figure: which run this is, and what went wrong in it. The terminal,
//! the report and the comparison all begin with these sentences.

use jiff::Timestamp;

use super::{
    outcome::{Outcome, RampStep, Sample},
    summary::format_number,
};

/// The shortest time without any progress that is reported as a stall, in seconds.
const MIN_STALL_SECONDS: f64 = 2.0;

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

    let stall = longest_stall(&run.samples);
    if stall >= MIN_STALL_SECONDS {
        all.push(format!(
            "The service stalled for {} s: requests were waiting, but none succeeded and no data moved.",
            format_number(stall)
        ));
    }
    all
}

/// Returns the longest time in which requests waited without any progress, in seconds. Unlike the longest silence, it
/// does not grow if requests are rare or long.
fn longest_stall(samples: &[Sample]) -> f64 {
    let progress = |sample: &Sample| (sample.succeeded, sample.received_bytes, sample.sent_bytes);
    let is_stalled = |one: &Sample, next: &Sample| {
        one.in_flight > 0 && next.in_flight > 0 && progress(one) == progress(next)
    };
    let periods = samples.chunk_by(is_stalled);
    periods
        .filter_map(|period| Some(period.last()?.seconds - period.first()?.seconds))
        .fold(0.0, f64::max)
}

/// Returns the conclusion of a ramp, or `None` for any other run.
pub(crate) fn of_ramp(run: &Outcome) -> Option<Verdict> {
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

    let (held, failed): (Vec<&RampStep>, Vec<&RampStep>) =
        run.ramp.iter().partition(|step| step.problem.is_none());
    let best = held
        .iter()
        .max_by(|one, other| one.requested_rate.total_cmp(&other.requested_rate))?;
    let rate = format_number(best.rate);
    if let Some(why) = &run.ramp_failure {
        return bad(format!(
            "The ramp did not find the service's limit: {why}. Until then, {rate} requests per second had held."
        ));
    }

    let mut text = String::new();
    let is_unsteady = failed
        .iter()
        .any(|step| step.requested_rate <= best.requested_rate);
    if is_unsteady {
        text += "The service was not steady: a rate that did not hold at first held later. ";
    }
    let is_unreliable = run.generator.bottleneck.is_some();
    if is_unreliable {
        text += "The harness was the bottleneck, so the limit may be its own. ";
    }
    text += &format!("The highest rate that held is {rate} requests per second.");
    if failed
        .iter()
        .all(|step| step.requested_rate <= best.requested_rate)
    {
        text += " The ramp ended at --max-rate, so the service may sustain more.";
    }
    Some(Verdict {
        text,
        is_bad: is_unsteady || is_unreliable || !failures(run).is_empty(),
    })
}
