//! The `policy` benchmark compares image show requests under a policy file of 100 rules with the same requests without
//! authentication.

use std::fmt::Write as _;

use anyhow::Result;

use crate::{
    Options,
    api::Api,
    glimpse::Glimpse,
    load::{self, RequestPattern},
    process,
    row::{PassCriterion, Row},
};

const RULES: usize = 100;
const CONNECTIONS: usize = 8;

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected("policy") {
        return Ok(());
    }
    let file = options.dir.join("policy-bench.yaml");
    std::fs::write(&file, generate_policy())?;
    let settings = format!("[auth]\nmode = \"trusted-headers\"\npolicy_file = {file:?}\n");
    process::pin_to_cpu(std::process::id(), super::super::PINNED_CPU)?;
    let data = super::super::fresh_data_dir(options, "glimpse-policy")?;
    let with = Glimpse::start_with(options, &data, &settings)?;
    let data = super::super::fresh_data_dir(options, "glimpse-none")?;
    let without = Glimpse::start(options, &data)?;
    let member = "X-Identity-Status: Confirmed\r\nX-User-Id: user\r\nX-Project-Id: project\r\n\
                  X-Roles: member,reader\r\n";
    let with = (
        with.process.pid(),
        with.api.with_headers(member.to_owned()),
        with,
    );
    let without = (without.process.pid(), without.api, without);
    let mut rates = [Vec::new(), Vec::new()];
    let mut paths = Vec::new();
    for api in [with.1, without.1] {
        paths.push(format!("/v2/images/{}", Api::create(api, "shown")?));
    }
    for _ in options.each_round() {
        let sides = [(with.0, with.1), (without.0, without.1)];
        for (((pid, api), path), rate) in sides.into_iter().zip(&paths).zip(&mut rates) {
            let ask = RequestPattern::Same(path.clone());
            let figures = load::run_load(pid, api, CONNECTIONS, options.seconds(), &ask)?;
            rate.push(figures.requests_per_second());
        }
    }
    process::pin_to_cpu(std::process::id(), None)?;
    let [ours, none] = rates;
    rows.push(Row::new(
        "policy",
        format!("image show by a policy file of {RULES} rules, auth.mode = none"),
        "1/s",
        &ours,
        &none,
        PassCriterion::AtLeast(0.8),
    ));
    Ok(())
}

/// Generates a policy file in which `get_image` and `add_image` depend on chains of rules. Each rule evaluates its own
/// checks before it refers to the next.
fn generate_policy() -> String {
    let mut file = String::new();
    for rule in 0..RULES - 2 {
        let next = match rule + 1 {
            next if next.is_multiple_of(10) || next == RULES - 2 => "role:reader".to_owned(),
            next => format!("rule:site_{next}"),
        };
        let _ = writeln!(
            file,
            "site_{rule}: \"role:team_{rule} or (user_id:{rule} and not project_id:{rule}) or {next}\""
        );
    }
    file.push_str("get_image: \"rule:site_80 and (project_id:%(project_id)s or rule:site_0)\"\n");
    file.push_str("add_image: \"rule:site_90 and project_id:%(project_id)s\"\n");
    file
}
