//! The `show` and `list` benchmarks: small metadata responses, compared with Glance. Servers and client are pinned to
//! one CPU.

use anyhow::{Context, Result};

use crate::{
    Options,
    glance::Glance,
    glimpse::Glimpse,
    load::{self, RequestPattern},
    process,
    row::{PassCriterion, Row},
};

const CONNECTIONS: usize = 8;

pub(super) fn run(
    options: &Options,
    ours: &Glimpse,
    reference: Option<&Glance>,
    rows: &mut Vec<Row>,
) -> Result<()> {
    let wanted: Vec<_> = ["show", "list"]
        .into_iter()
        .filter(|r| options.is_row_selected(r))
        .collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let mut sides = vec![(ours.process.pid(), ours.api)];
    sides.extend(reference.map(|r| (r.process.pid(), r.api)));
    let mut shown = Vec::new();
    for &(_, api) in &sides {
        let page = api.get("/v2/images?limit=1")?;
        let id = page["images"][0]["id"].as_str().context("no image")?;
        shown.push(id.to_owned());
    }
    process::pin_to_cpu(std::process::id(), super::PINNED_CPU)?;
    for &(pid, _) in &sides {
        process::pin_to_cpu(pid, super::PINNED_CPU)?;
    }
    for row in wanted {
        let mut cpu = vec![Vec::new(); sides.len()];
        let mut rate = vec![Vec::new(); sides.len()];
        for _ in options.each_round() {
            for (side, &(pid, api)) in sides.iter().enumerate() {
                let path = if row == "show" {
                    format!("/v2/images/{}", shown[side])
                } else {
                    "/v2/images?limit=25".to_owned()
                };
                let figures = load::run_load(
                    pid,
                    api,
                    CONNECTIONS,
                    options.seconds(),
                    &RequestPattern::Same(path),
                )?;
                cpu[side].push(figures.cpu_per_request() * 1e6);
                rate[side].push(figures.requests_per_second());
            }
        }
        let (id, what) = if row == "show" {
            ("show", "image show")
        } else {
            ("list", "page of 25 among 1,000")
        };
        let none = Vec::new();
        rows.push(Row::new(
            id,
            format!("{what}, server CPU per request, reference"),
            "us",
            &cpu[0],
            cpu.get(1).unwrap_or(&none),
            PassCriterion::AtMost(0.01),
        ));
        rows.push(Row::new(
            id,
            format!("{what}, requests, reference"),
            "1/s",
            &rate[0],
            rate.get(1).unwrap_or(&none),
            PassCriterion::AtLeast(60.0),
        ));
    }
    process::pin_to_cpu(std::process::id(), None)?;
    for &(pid, _) in &sides {
        process::pin_to_cpu(pid, None)?;
    }
    Ok(())
}
