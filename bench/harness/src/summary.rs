//! Prints the result of a run, and the list of scenarios, to the terminal.

use glimpse_base::{text::terminal::escape_inline, values::format_size};

use super::{
    outcome::{Outcome, RampStep},
    scenario::{Images, SCENARIOS},
    stall::MIN_STALL_MS,
    verdict,
};

/// Prints the most important results of a run.
pub(crate) fn print(outcome: &Outcome) {
    println!("{}", escape_inline(&verdict::describe_run(outcome)));
    for failure in verdict::failures(outcome) {
        println!("{}", escape_inline(&failure));
    }

    let requests = &outcome.requests;
    println!(
        "{} requests scheduled within {} s, {} succeeded, {} failed",
        requests.due, outcome.seconds, requests.succeeded, requests.failed
    );
    println!(
        "\n{:<24} {:>8} {:>9} {:>9} {:>9} {:>9} {:>9}   ms",
        "", "count", "p50", "p90", "p99", "p99.9", "max"
    );
    for (name, latency) in &outcome.latencies {
        let [p50, p90, p99, p99_9, max] = [
            latency.p50,
            latency.p90,
            latency.p99,
            latency.p99_9,
            latency.max,
        ]
        .map(format_number);
        let (name, count) = (escape_inline(name), latency.count);
        println!("{name:<24} {count:>8} {p50:>9} {p90:>9} {p99:>9} {p99_9:>9} {max:>9}");
    }
    println!();
    for (name, value) in summary_lines(outcome) {
        println!("{name:<24} {}", escape_inline(&value));
    }
    for judged in &outcome.thresholds {
        let value = judged
            .value
            .map_or("not measured".to_owned(), format_number);
        let verdict = if judged.crossed {
            "CROSSED"
        } else {
            "not crossed"
        };
        println!("{:<24} {verdict} ({value})", judged.rule);
    }
    if let Some(verdict) = verdict::of_ramp(outcome) {
        println!("\n{}", escape_inline(&verdict.text));
    }
}

/// Returns the rate of a ramp's step and its result.
pub(crate) fn describe_step(step: &RampStep) -> (String, String) {
    let mut result = match &step.problem {
        Some(problem) => format!("did not hold ({problem})"),
        None => "held".to_owned(),
    };
    if step.mib_per_second > 0.0 {
        result += &format!(", {} MiB/s", format_number(step.mib_per_second));
    }
    if let Some(p99) = step.completion_p99 {
        result += &format!(", p99 {} ms", format_number(p99));
    }
    if step.longest_stall_ms >= MIN_STALL_MS {
        let seconds = format_number(step.longest_stall_ms / 1e3);
        result += &format!(", the service stalled for {seconds} s");
    }
    (format!("{} requests/s", format_number(step.rate)), result)
}

/// Returns the labelled one-line results that both the terminal summary and the HTML report show.
pub(crate) fn summary_lines(outcome: &Outcome) -> Vec<(&'static str, String)> {
    let unknown = || "unknown".to_owned();
    let mut all = vec![(
        "wrong bytes",
        match outcome.wrong_bytes {
            0 => "none".to_owned(),
            count => format!("{count} BYTES DID NOT MATCH THE IMAGE"),
        },
    )];
    for (kind, count) in &outcome.failures {
        all.push(("failed", format!("{count}: {kind}")));
    }
    let requests = &outcome.requests;
    if requests.retries > 0 {
        all.push((
            "retries",
            format!("{} on another endpoint", requests.retries),
        ));
    }
    if requests.held > 0 {
        let held = format!(
            "{} requests waited for the --in-flight limit",
            requests.held
        );
        all.push(("held back", held));
    }
    let silence = format!("{} ms", format_number(outcome.longest_silence_ms));
    all.push(("longest silence", silence));
    let traffic = &outcome.traffic;
    if traffic.received_bytes > 0 || traffic.sent_bytes > 0 {
        let speed = format!("{} MiB/s", format_number(traffic.mib_per_second));
        all.push(("image data", speed));
        let store = outcome.store.map(|store| {
            let [read, distinct] =
                [store.read_bytes, store.distinct_bytes].map(|bytes| bytes as f64 / 1_048_576.0);
            let times = store.amplification;
            format!("{times:.2} ({read:.0} MiB read for {distinct:.0} MiB of distinct data)")
        });
        all.push(("store amplification", store.unwrap_or_else(unknown)));
    }
    let server = &outcome.server;
    let cpu = server
        .cpu_seconds
        .map(|cpu| match server.cpu_seconds_per_gib {
            Some(gib) => format!("{cpu:.2} s, {} s/GiB", format_number(gib)),
            None => format!("{cpu:.2} s"),
        });
    all.push(("server CPU", cpu.unwrap_or_else(unknown)));
    let resident = server
        .resident_bytes
        .map(|bytes| format!("{} MiB at most", bytes >> 20));
    all.push(("server memory", resident.unwrap_or_else(unknown)));
    let generator = &outcome.generator;
    let late = format!(
        "requests began {} ms late (p99), {:.1} s of CPU",
        format_number(generator.lag_p99),
        generator.cpu_seconds
    );
    all.push(("this machine", late));
    if let Some(why) = &generator.bottleneck {
        all.push(("THE BOTTLENECK", format!("was this machine: {why}")));
    }
    all
}

/// Formats a number with about three significant digits, always keeping the whole integer part.
pub(crate) fn format_number(value: f64) -> String {
    match value.abs() {
        0.0 => "0".to_owned(),
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// Prints the description and defaults of each scenario.
pub(crate) fn print_scenarios() {
    for scenario in &SCENARIOS {
        let come = if scenario.bursts {
            format!("in bursts of {}", scenario.burst)
        } else {
            "at random".to_owned()
        };
        let size = format_size(scenario.size);
        let images = match scenario.images {
            Images::WithData(count) => format!("{count} images of {size}"),
            Images::MetadataOnly(count) => format!("{count} records"),
            Images::OneForEachBurst => format!("one image of {size} per burst"),
        };
        println!("{}\n    {}", scenario.name, scenario.description);
        println!(
            "    By default {} requests per second for {} s, {come}; {images}.\n",
            scenario.rate,
            scenario.duration.as_secs()
        );
    }
}
