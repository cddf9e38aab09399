//! The `auth-show` and `auth-cold` benchmarks: the cost of authenticating a cached token and a new token against one
//! Keystone.

use std::time::Instant;

use anyhow::Result;

use crate::{
    Options,
    api::Api,
    glance::Glance,
    glimpse::Glimpse,
    keystone::Keystone,
    load::{self, RequestPattern},
    process,
    row::{PassCriterion, Row},
};

const CONNECTIONS: usize = 8;

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    let (show, cold) = (
        options.is_row_selected("auth-show"),
        options.is_row_selected("auth-cold"),
    );
    if !show && !cold {
        return Ok(());
    }
    let keystone = Keystone::start(options)?;
    let data = super::super::fresh_data_dir(options, "glimpse-auth")?;
    let node = Glimpse::start_with(options, &data, &keystone.glimpse_settings())?;
    let ours = keystone.with_admin_token(node.api)?;
    if cold {
        measure_new_tokens(options, &keystone, ours, rows)?;
    }
    if show {
        let reference = options.start_peer("Glance", || {
            Glance::start_with(&options.dir, &keystone.glance_settings(), "{}\n")
        });
        let mut sides = vec![(node.process.pid(), ours)];
        if let Some(peer) = &reference {
            sides.push((peer.process.pid(), with_token(peer.api, &keystone.token()?)));
        }
        measure_cached_token(options, &sides, rows)?;
    }
    Ok(())
}

fn with_token(api: Api, token: &str) -> Api {
    api.with_headers(format!("X-Auth-Token: {token}\r\n"))
}

/// Measures the rate of repeated requests for one image with the same token.
fn measure_cached_token(
    options: &Options,
    sides: &[(u32, Api)],
    rows: &mut Vec<Row>,
) -> Result<()> {
    let mut paths = Vec::new();
    for &(_, api) in sides {
        paths.push(format!("/v2/images/{}", api.create("shown")?));
    }
    process::pin_to_cpu(std::process::id(), super::super::PINNED_CPU)?;
    for &(pid, _) in sides {
        process::pin_to_cpu(pid, super::super::PINNED_CPU)?;
    }
    let mut rates = [Vec::new(), Vec::new()];
    for _ in options.each_round() {
        for ((&(pid, api), path), rate) in sides.iter().zip(&paths).zip(&mut rates) {
            let ask = RequestPattern::Same(path.clone());
            let figures = load::run_load(pid, api, CONNECTIONS, options.seconds(), &ask)?;
            rate.push(figures.requests_per_second());
        }
    }
    process::pin_to_cpu(std::process::id(), None)?;
    let [ours, peer] = rates;
    rows.push(Row::new(
        "auth-show",
        "image show with a known token, reference",
        "1/s",
        &ours,
        &peer,
        PassCriterion::AtLeast(50.0),
    ));
    Ok(())
}

/// Measures the first request with each of many new tokens, alternating with direct Keystone validations of other new
/// tokens.
fn measure_new_tokens(
    options: &Options,
    keystone: &Keystone,
    ours: Api,
    rows: &mut Vec<Row>,
) -> Result<()> {
    let count = if options.quick { 20 } else { 200 };
    let path = format!("/v2/images/{}", ours.create("shown")?);
    let service = keystone.token()?;
    let mut tokens = Vec::new();
    for _ in 0..count {
        tokens.push((keystone.token()?, keystone.token()?));
    }
    let timed = |api: Api, path: &str| -> Result<f64> {
        let begin = Instant::now();
        api.get(path)?;
        Ok(begin.elapsed().as_secs_f64() * 1e3)
    };
    let mut we = Vec::new();
    let mut they = Vec::new();
    for turn in options.turns(count) {
        let (one, other) = &tokens[turn];
        we.push(timed(with_token(ours, one), &path)?);
        let direct = format!("X-Auth-Token: {service}\r\nX-Subject-Token: {other}\r\n");
        they.push(timed(keystone.api.with_headers(direct), "/v3/auth/tokens")?);
    }
    rows.push(Row::new(
        "auth-cold",
        format!("first request of {count} new tokens, p50, Keystone asked directly"),
        "ms",
        &we,
        &they,
        PassCriterion::AtMost(1.1),
    ));
    Ok(())
}
