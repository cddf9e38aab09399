//! Renders the comparison of two runs as one HTML page, for readers who have not used the harness.

use std::{collections::BTreeSet, fmt::Write as _, path::Path};

use anyhow::Result;

use super::{
    compare::{Comparison, format_interval, point_statistics},
    compare_verdict::{self, decisive_row},
    difference::{ComparisonRow, Finding, Statistic},
    outcome::Outcome,
    plot::{Axis, Plot, percentile_points},
    report::{self, escape_html},
    summary::{describe_step, format_number},
    verdict::{describe_run, format_start},
};

/// The latencies that the overview shows if both runs have them, each with its description.
const OVERVIEW: [(&str, &str); 10] = [
    ("download.first-byte", "Start a download"),
    ("download.completion", "Download an image"),
    ("scan.completion", "Download an image in a scan"),
    ("range.completion", "Read a range"),
    ("boot.completion", "Read the data of a boot"),
    ("upload.completion", "Create and upload an image"),
    ("list.completion", "List images"),
    ("show.completion", "Show an image"),
    ("update.completion", "Change a property"),
    ("create.completion", "Create an image record"),
];

/// Writes the page.
pub(crate) fn write(comparison: &Comparison, file: &Path) -> Result<()> {
    let Comparison { before, after, .. } = comparison;
    let names = comparison.names.each_ref().map(String::as_str);
    let title = format!("Load test: {} compared with {}", names[1], names[0]);
    let escaped = names.map(escape_html);
    let mut html = String::new();
    let runs = [before, after].map(|run| escape_html(&describe_run(run)));
    writeln!(
        html,
        "<p><b>{}</b>: {}<br><b>{}</b>: {}</p>",
        escaped[0], runs[0], escaped[1], runs[1]
    )?;

    // What could make the figures misleading comes before them.
    let verdict = compare_verdict::of(comparison);
    report::render_finding(&mut html, verdict.is_bad, &verdict.text)?;
    for remark in &comparison.remarks {
        writeln!(html, "<p>{}</p>", escape_html(remark))?;
    }

    for (name, run) in escaped.iter().zip([before, after]) {
        if !run.ramp.is_empty() {
            writeln!(html, "<h2>The steps of {name}</h2>")?;
            report::render_table(&mut html, run.ramp.iter().map(describe_step))?;
        }
    }

    let shows_figures = !comparison.has_different_steps();
    if shows_figures {
        render_overview(&mut html, &comparison.rows, &escaped)?;
    }
    html.push_str("<h2>The two runs</h2>\n");
    render_sides(&mut html, &escaped, run_details(before, after))?;
    if shows_figures {
        html.push_str("<h2>Other results</h2>\n");
        render_sides(&mut html, &escaped, point_statistics(before, after))?;
        render_statistics(&mut html, &comparison.rows, &escaped)?;
        render_plots(&mut html, comparison, names)?;
    }
    report::write_page(file, &title, &html)
}

/// Renders a pair of bars for the median time of each kind of request.
fn render_overview(html: &mut String, rows: &[ComparisonRow], names: &[String; 2]) -> Result<()> {
    html.push_str(
        "<h2>Time of a typical request</h2>\n<p>Requests were sent on a schedule, whether or not earlier ones had \
         finished, and every downloaded byte was verified. Each bar is the median of those that succeeded. Shorter is \
         better.</p>\n\
         <table class=\"overview\">\n",
    );
    for (latency, description) in OVERVIEW {
        let own_rows = || rows.iter().filter(|row| row.latency == latency);
        let Some(row) = own_rows().find(|row| row.statistic == Statistic::P50) else {
            continue;
        };

        write!(html, "<tr><th>{description}</th><td>")?;
        let longest = row.before.max(row.after).max(1e-3);
        for (name, class, time) in [
            (&names[0], "before", row.before),
            (&names[1], "after", row.after),
        ] {
            write!(
                html,
                "<div>{name}: {} ms<i class=\"{class}\" style=\"width:{:.1}%\"></i></div>",
                format_number(time),
                time / longest * 100.0
            )?;
        }

        // A good median must not hide that the slowest requests got worse.
        let shown = decisive_row(own_rows())
            .filter(|worst| worst.finding < row.finding.min(Finding::Faster))
            .unwrap_or(row);
        let prefix = if shown.statistic == Statistic::P50 {
            ""
        } else {
            "slowest requests: "
        };
        let label = shown.finding.label();
        let text = if matches!(shown.finding, Finding::Slower | Finding::Faster) {
            format!("{} times {label}", format_number(shown.factor()))
        } else {
            label.to_owned()
        };
        writeln!(
            html,
            "</td><td class=\"{}\">{prefix}{text}</td></tr>",
            class_of(shown)
        )?;
    }
    html.push_str("</table>\n");
    Ok(())
}

fn class_of(row: &ComparisonRow) -> &'static str {
    match row.finding {
        Finding::Slower | Finding::MaybeSlower => "bad",
        Finding::Faster => "good",
        Finding::NotComparable
        | Finding::MaybeFaster
        | Finding::NoDifference
        | Finding::TooShort => "",
    }
}

/// Returns when and how each run was made, as rows of a name and two values.
fn run_details(before: &Outcome, after: &Outcome) -> Vec<[String; 3]> {
    let row = |name: &str, value: &dyn Fn(&Outcome) -> String| {
        [name.to_owned(), value(before), value(after)]
    };
    let mut rows = vec![
        row("began", &format_start),
        row("scenario", &|run: &Outcome| run.scenario.clone()),
        row("requests", &|run: &Outcome| {
            format!(
                "{}, of which {} failed",
                run.requests.due, run.requests.failed
            )
        }),
    ];

    let names: BTreeSet<&String> = before
        .settings
        .keys()
        .chain(after.settings.keys())
        .collect();
    for name in names {
        rows.push(row(name, &|run: &Outcome| run.setting(name).to_owned()));
    }
    rows
}

fn render_sides(html: &mut String, names: &[String; 2], rows: Vec<[String; 3]>) -> Result<()> {
    let [before, after] = names;
    writeln!(
        html,
        "<div class=\"scroll\"><table><tr><th></th><th>{before}</th><th>{after}</th></tr>"
    )?;
    for row in rows {
        let [name, before, after] = row.map(|text| escape_html(&text));
        writeln!(
            html,
            "<tr><th>{name}</th><td>{before}</td><td>{after}</td></tr>"
        )?;
    }
    html.push_str("</table></div>\n");
    Ok(())
}

fn render_statistics(html: &mut String, rows: &[ComparisonRow], names: &[String; 2]) -> Result<()> {
    let [before, after] = names;
    writeln!(
        html,
        "<h2>All latencies</h2>\n<p>Half of the requests took at most the time p50, and 99 % at most p99. The tail is \
         the mean of the slowest tenth. The confidence interval covers the variation within these two runs. The last \
         column also allows for the variation from one run to the next, and for the number of rows.</p>\n\
         <div class=\"scroll\"><table><tr><th>milliseconds</th><th class=\"n\">{before}</th><th class=\"n\">{after}</th>\
         <th class=\"n\">change</th><th>95 % within</th><th></th></tr>"
    )?;
    for row in rows {
        writeln!(
            html,
            "<tr><td>{}</td><td class=\"n\">{}</td><td class=\"n\">{}</td><td class=\"n\">{:+.1}%</td><td>{}</td>\
             <td class=\"{}\">{}</td></tr>",
            escape_html(&row.name()),
            format_number(row.before),
            format_number(row.after),
            row.change(),
            format_interval(row),
            class_of(row),
            row.finding.label()
        )?;
    }
    html.push_str("</table></div>\n");
    Ok(())
}

fn render_plots(html: &mut String, comparison: &Comparison, names: [&str; 2]) -> Result<()> {
    for (name, earlier) in &comparison.before.latencies {
        let Some(later) = comparison.after.latencies.get(name) else {
            continue;
        };
        let plot = Plot {
            title: &format!("{name}: latency by percentile, ms"),
            x: Axis::Percentile,
            logarithmic: true,
            lines: vec![
                percentile_points(names[0], &earlier.histogram),
                percentile_points(names[1], &later.histogram),
            ],
            marks: &[],
        };
        html.push_str(&plot.render_html()?);
    }
    Ok(())
}
