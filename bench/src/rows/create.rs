//! The `create` benchmark: durable image creations per second, compared with Glance.

use anyhow::Result;

use crate::{
    Options,
    glance::Glance,
    glimpse::Glimpse,
    load::{self, RequestPattern},
    row::{PassCriterion, Row},
};

/// Returns the request that creates an image.
pub(super) fn request() -> RequestPattern {
    RequestPattern::Post {
        path: "/v2/images".to_owned(),
        body: r#"{"name":"bench","disk_format":"raw","container_format":"bare"}"#.to_owned(),
    }
}

pub(super) fn run(
    options: &Options,
    ours: &Glimpse,
    reference: Option<&Glance>,
    rows: &mut Vec<Row>,
) -> Result<()> {
    if !options.is_row_selected("create") {
        return Ok(());
    }
    let ask = request();
    for (clients, bar) in [(1, 3.0), (64, 30.0)] {
        let mut we = Vec::new();
        let mut they = Vec::new();
        for _ in options.each_round() {
            we.push(
                load::run_load(
                    ours.process.pid(),
                    ours.api,
                    clients,
                    options.seconds(),
                    &ask,
                )?
                .requests_per_second(),
            );
            if let Some(peer) = reference {
                they.push(
                    load::run_load(
                        peer.process.pid(),
                        peer.api,
                        clients,
                        options.seconds(),
                        &ask,
                    )?
                    .requests_per_second(),
                );
            }
        }
        rows.push(Row::new(
            "create",
            format!("durable creates, {clients} clients, reference"),
            "1/s",
            &we,
            &they,
            PassCriterion::AtLeast(bar),
        ));
    }
    Ok(())
}
