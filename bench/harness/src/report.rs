//! Renders the result of a run as a single, self-contained HTML page.

use std::{fmt::Write as _, path::Path};

use anyhow::{Context, Error, Result};

use super::{
    outcome::{Latency, Outcome, Sample},
    plot::{Axis, Plot, PlotSeries, percentile_points, time_series},
    summary::{describe_step, format_number, summary_lines},
    verdict::{self, format_time},
};

/// Maximum number of lines that a reader can tell apart in one plot.
const MAX_PLOT_LINES: usize = 6;

const STYLE: &str = "
:root { color-scheme: light dark; --ink: #1a1a1a; --paper: #fff; --line: #8884; --good: #06724e; --bad: #b3261e; }
@media (prefers-color-scheme: dark) { :root { --ink: #e6e6e6; --paper: #16181b; --good: #52c79b; --bad: #ff8a80; } }
body { font: 15px/1.5 system-ui, sans-serif; color: var(--ink); background: var(--paper); max-width: 960px;
  margin: 2em auto; padding: 0 1em; }
h1 { font-size: 1.5em; margin-bottom: 0; } h2 { font-size: 1.2em; margin-top: 2em; } h3 { font-size: 1em; margin: 0; }
table { border-collapse: collapse; font-variant-numeric: tabular-nums; }
th, td { padding: .25em .9em .25em 0; border-bottom: 1px solid var(--line); text-align: left; font-weight: normal; }
th { opacity: .75; } td.n, th.n { text-align: right; }
p.verdict { border-left: 4px solid var(--good); padding: .4em .8em; } p.bad { border-color: var(--bad); }
.good { color: var(--good); } .bad { color: var(--bad); }
figure { margin: 1.5em 0; } figcaption span { margin-right: 1.2em; white-space: nowrap; }
figcaption i { display: inline-block; width: 1.1em; height: .25em; margin-right: .4em; vertical-align: middle; }
svg { display: block; width: 100%; min-width: 640px; height: auto; } svg text { fill: var(--ink); } svg [stroke='#000000'] { stroke: var(--ink); }
.scroll { overflow-x: auto; }
.overview { width: 100%; } .overview th { opacity: 1; width: 26%; } .overview td:last-child { width: 20%; font-weight: 600; }
.overview div { font-size: .9em; margin: .2em 0; } .overview i { display: block; height: .6em; min-width: 2px; }
i.before { background: rgb(0,114,178); } i.after { background: rgb(213,94,0); }
@media print { * { print-color-adjust: exact; } figure, tr { break-inside: avoid; } }
";

/// Writes the report of a run.
pub(crate) fn write(outcome: &Outcome, file: &Path) -> Result<()> {
    let mut body = String::new();
    let (run, tags) = (verdict::describe_run(outcome), outcome.runs.join(", "));
    writeln!(
        body,
        "<p>{} ({})</p>",
        escape_html(&run),
        escape_html(&tags)
    )?;
    if let Some(verdict) = verdict::of_ramp(outcome) {
        render_finding(&mut body, verdict.is_bad, &verdict.text)?;
        render_table(&mut body, outcome.ramp.iter().map(describe_step))?;
        let rate = format_number(outcome.requests.due as f64 / outcome.seconds);
        writeln!(body, "<h2>The step at {rate} requests per second</h2>")?;
    }

    body.push_str(&render_verdict(outcome)?);
    let requests = &outcome.requests;
    writeln!(
        body,
        "<p>{} requests were scheduled within {} s; {} succeeded, {} failed. Latencies are in milliseconds from each \
         request's scheduled time, even if it started later.</p>",
        requests.due, outcome.seconds, requests.succeeded, requests.failed
    )?;
    render_latencies(&mut body, outcome)?;
    render_plots(&mut body, outcome)?;
    body.push_str("<h2>Figures</h2>\n");
    let rows = summary_lines(outcome).into_iter();
    render_table(
        &mut body,
        rows.map(|(name, value)| (name.to_owned(), value)),
    )?;
    body.push_str("<h2>Settings</h2>\n");
    render_table(&mut body, outcome.settings.clone())?;
    write_page(
        file,
        &format!("Image service load test: {}", outcome.scenario),
        &body,
    )
}

/// Writes the report of a ramp that `error` has ended before it had a result.
pub(crate) fn write_failed_ramp(scenario: &str, error: &Error, file: &Path) -> Result<()> {
    let now = format_time(jiff::Timestamp::now());
    let text = format!("The ramp ended at {now}, before its first step was finished: {error:#}.");
    let mut body = String::new();
    render_finding(&mut body, true, &text)?;
    write_page(file, &format!("Image service load test: {scenario}"), &body)
}

/// Renders a conclusion in red or in green.
pub(crate) fn render_finding(html: &mut String, is_bad: bool, text: &str) -> std::fmt::Result {
    let class = if is_bad { "verdict bad" } else { "verdict" };
    writeln!(html, "<p class=\"{class}\">{}</p>", escape_html(text))
}

/// Renders the failures, warnings and threshold results that the reader should see before any numbers.
fn render_verdict(outcome: &Outcome) -> Result<String> {
    let mut html = String::new();
    let mut say = |is_bad: bool, text: &str| render_finding(&mut html, is_bad, text);
    let failures = verdict::failures(outcome);
    for failure in &failures {
        say(true, failure)?;
    }

    let requests = &outcome.requests;
    if requests.failed > 0 {
        say(
            true,
            "Failed requests have no latency, so the percentiles look better than the service was.",
        )?;
    }
    if requests.held > 0 {
        let held = requests.held;
        say(
            true,
            &format!(
                "{held} requests waited for the --in-flight limit. Their latency includes the wait."
            ),
        )?;
    }
    match &outcome.generator.bottleneck {
        Some(why) => say(
            true,
            &format!("The harness was the bottleneck: {why}. The results are unreliable."),
        )?,
        None if failures.is_empty() && outcome.ramp.is_empty() => say(
            false,
            "No request failed. The harness kept up, so the results reflect the service.",
        )?,
        None => {}
    }
    for judged in &outcome.thresholds {
        let value = judged
            .value
            .map_or("not measured".to_owned(), format_number);
        let verdict = if judged.crossed {
            "crossed"
        } else {
            "not crossed"
        };
        // Only the successful requests have latencies, so a threshold that they meet is no good news.
        say(
            judged.crossed || requests.failed > 0,
            &format!("Threshold {}: {verdict} ({value}).", judged.rule),
        )?;
    }
    Ok(html)
}

fn render_latencies(html: &mut String, outcome: &Outcome) -> Result<()> {
    html.push_str("<div class=\"scroll\"><table><tr><th>operation, phase</th>");
    for name in ["count", "mean", "p50", "p90", "p99", "p99.9", "max"] {
        write!(html, "<th class=\"n\">{name}</th>")?;
    }
    html.push_str("</tr>\n");
    for (name, one) in &outcome.latencies {
        write!(
            html,
            "<tr><td>{}</td><td class=\"n\">{}</td>",
            escape_html(name),
            one.count
        )?;
        for value in [one.mean, one.p50, one.p90, one.p99, one.p99_9, one.max] {
            write!(html, "<td class=\"n\">{}</td>", format_number(value))?;
        }
        html.push_str("</tr>\n");
    }
    html.push_str("</table></div>\n");
    Ok(())
}

fn render_plots(html: &mut String, outcome: &Outcome) -> Result<()> {
    // If there are too many lines, plot only the completion times.
    let all = outcome.latencies.iter();
    let few = outcome.latencies.len() <= MAX_PLOT_LINES;
    let chosen: Vec<(&String, &Latency)> = all
        .filter(|(name, _)| few || name.ends_with(".completion"))
        .collect();
    let seconds = || Plot {
        title: "",
        x: Axis::Seconds,
        logarithmic: false,
        lines: Vec::new(),
        marks: &outcome.events,
    };
    let mut plot = |plot: Plot<'_>| -> Result<()> {
        html.push_str(&plot.render_html()?);
        Ok(())
    };
    plot(Plot {
        title: "Latency by percentile, ms",
        x: Axis::Percentile,
        logarithmic: true,
        lines: chosen
            .iter()
            .map(|(name, one)| percentile_points(name, &one.histogram))
            .collect(),
        marks: &[],
    })?;
    let ended = chosen
        .iter()
        .filter(|(name, _)| name.ends_with(".completion"));
    let percentiles = match ended.clone().count() {
        0..=2 => &[50.0, 99.0][..],
        _ => &[99.0],
    };
    let lines = ended.flat_map(|(name, one)| {
        percentiles.iter().map(move |percent| {
            let name = format!("{name} p{percent}");
            time_series(name, one, outcome.slice_seconds, *percent)
        })
    });
    plot(Plot {
        title: "Latency by scheduled time, ms",
        logarithmic: true,
        lines: lines.collect(),
        ..seconds()
    })?;
    let course = |name: &str, value: fn(&Sample) -> Option<f64>| PlotSeries {
        name: name.to_owned(),
        points: outcome
            .samples
            .iter()
            .filter_map(|sample| Some((sample.seconds, value(sample)?)))
            .collect(),
    };
    let rate = |name: &str, value: fn(&Sample) -> Option<f64>| {
        let pairs = outcome.samples.windows(2);
        let points = pairs.filter_map(|pair| {
            let time = pair[1].seconds - pair[0].seconds;
            // Skip short intervals: the final sample may follow the previous one too closely to give a meaningful
            // rate.
            let change = value(&pair[1])? - value(&pair[0])?;
            (time > outcome.slice_seconds / 2.0).then(|| (pair[1].seconds, change / time))
        });
        PlotSeries {
            name: name.to_owned(),
            points: points.collect(),
        }
    };
    if outcome.traffic.received_bytes > 0 || outcome.traffic.sent_bytes > 0 {
        plot(Plot {
            title: "Image data, MiB/s",
            lines: vec![
                rate("downloaded", |sample| {
                    Some(sample.received_bytes as f64 / 1_048_576.0)
                }),
                rate("uploaded", |sample| {
                    Some(sample.sent_bytes as f64 / 1_048_576.0)
                }),
            ],
            ..seconds()
        })?;
    }
    plot(Plot {
        title: "Finished requests per second",
        lines: vec![
            rate("succeeded", |sample| Some(sample.succeeded as f64)),
            rate("failed", |sample| Some(sample.failed as f64)),
        ],
        ..seconds()
    })?;
    plot(Plot {
        title: "Requests in flight",
        lines: vec![course("in flight", |sample| Some(sample.in_flight as f64))],
        ..seconds()
    })?;
    plot(Plot {
        title: "Cores in use",
        lines: vec![
            rate("service", |sample| sample.server_cpu_seconds),
            rate("harness", |sample| Some(sample.generator_cpu_seconds)),
        ],
        ..seconds()
    })?;
    plot(Plot {
        title: "Resident memory of the service, MiB",
        lines: vec![course("resident", |sample| {
            Some(sample.server_resident_bytes? as f64 / 1_048_576.0)
        })],
        ..seconds()
    })
}

pub(crate) fn render_table(
    html: &mut String,
    rows: impl IntoIterator<Item = (String, String)>,
) -> Result<()> {
    html.push_str("<table>");
    for (name, value) in rows {
        writeln!(
            html,
            "<tr><th>{}</th><td>{}</td></tr>",
            escape_html(&name),
            escape_html(&value)
        )?;
    }
    html.push_str("</table>\n");
    Ok(())
}

/// Writes a self-contained HTML page.
pub(crate) fn write_page(file: &Path, title: &str, body: &str) -> Result<()> {
    let title = escape_html(title);
    let text = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{title}</title><style>{STYLE}</style>\n\
         <h1>{title}</h1>\n{body}</html>\n"
    );
    std::fs::write(file, text).with_context(|| format!("writing {}", file.display()))
}

/// Escapes text for use in HTML.
pub(crate) fn escape_html(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            _ => out.push(letter),
        }
    }
    out
}
