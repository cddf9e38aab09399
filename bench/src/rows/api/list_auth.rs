//! The `list-auth` benchmark checks that listing a project's images costs about the same whether or not the registry
//! also holds many images of other projects.

use anyhow::Result;

use crate::{
    Options,
    glimpse::{self, Glimpse},
    load::{self, RequestPattern},
    process,
    row::{PassCriterion, Row},
};

/// Number of images owned by the project whose image list is measured.
const OWNED_IMAGES: usize = 1000;
const CONNECTIONS: usize = 4;

pub(super) fn run(options: &Options, rows: &mut Vec<Row>) -> Result<()> {
    if !options.is_row_selected("list-auth") {
        return Ok(());
    }
    let many = options.large_image_count();
    let few = glimpse::named_filled_dir(options, "glimpse-projects", OWNED_IMAGES, 1)?;
    let data = glimpse::named_filled_dir(options, "glimpse-projects", many, many / OWNED_IMAGES)?;
    process::pin_to_cpu(std::process::id(), super::super::PINNED_CPU)?;
    let settings = "[auth]\nmode = \"trusted-headers\"\n";
    let few = Glimpse::start_with(options, &few, settings)?;
    let data = Glimpse::start_with(options, &data, settings)?;
    let member = "X-Identity-Status: Confirmed\r\nX-User-Id: user\r\nX-Project-Id: project-0\r\n\
                  X-Roles: member,reader\r\n";
    let ask = RequestPattern::Same("/v2/images?limit=25".to_owned());
    let mut ours = Vec::new();
    let mut peer = Vec::new();
    for _ in options.each_round() {
        for (node, rate) in [(&data, &mut ours), (&few, &mut peer)] {
            let api = node.api.with_headers(member.to_owned());
            let figures = load::run_load(
                node.process.pid(),
                api,
                CONNECTIONS,
                options.seconds(),
                &ask,
            )?;
            rate.push(figures.requests_per_second());
        }
    }
    process::pin_to_cpu(std::process::id(), None)?;
    rows.push(Row::new(
        "list-auth",
        format!("page of a project with {OWNED_IMAGES} of {many} images, of {OWNED_IMAGES} in all"),
        "1/s",
        &ours,
        &peer,
        PassCriterion::AtLeast(0.7),
    ));
    Ok(())
}
