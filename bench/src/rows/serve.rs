//! The `download` and `ranges` benchmarks: serving a large cached image, compared with Glance and nginx. Servers and
//! client are pinned to one CPU.

use anyhow::Result;

use super::side::Side;
use crate::{
    Options,
    glance::Glance,
    glimpse::Glimpse,
    process,
    row::{PassCriterion, Row},
    web::HttpServer,
};

pub(super) const RANGE: u64 = 64 << 10;
pub(super) const RANGE_CONNECTIONS: usize = 32;

pub(super) fn run(
    options: &Options,
    reference: Option<&Glance>,
    rows: &mut Vec<Row>,
) -> Result<()> {
    if !options.wants("download") && !options.wants("ranges") {
        return Ok(());
    }
    let file = super::object_file(options)?;
    let data = super::fresh_data_dir(options, "glimpse-serve")?;
    // Pin before starting the servers, so that each sizes its thread pools for one CPU.
    process::pin(std::process::id(), super::PINNED_CPU)?;
    let node = Glimpse::start(options, &data)?;
    let id = node.api.create("object")?;
    node.api.upload(&id, &file)?;
    let ours = Side::from_process(
        "glimpse",
        &node.process,
        node.api,
        &format!("/v2/images/{id}/file"),
    );
    let nginx = options.start_peer("nginx", || {
        HttpServer::nginx(&options.dir, &options.dir.join("www"))
    });
    let nginx = nginx
        .as_ref()
        .map(|n| Side::from_process("nginx", &n.process, n.api, "/object"));
    let peer = match reference {
        Some(r) if options.wants("download") => {
            let id = r.api.create("object")?;
            r.api.upload(&id, &file)?;
            let path = format!("/v2/images/{id}/file");
            Some(Side::from_process("reference", &r.process, r.api, &path))
        }
        _ => None,
    };
    process::pin(std::process::id(), super::PINNED_CPU)?;
    for side in [Some(&ours), nginx.as_ref(), peer.as_ref()]
        .into_iter()
        .flatten()
    {
        process::pin(side.pid, super::PINNED_CPU)?;
        side.download_whole(1, 2.0)?;
        side.download_whole(1, 2.0)?;
    }
    if options.wants("download") {
        for connections in [1, 8] {
            let (mut we, mut they, mut reference) = (Vec::new(), Vec::new(), Vec::new());
            for _ in options.each_round() {
                we.push(
                    ours.download_whole(connections, options.seconds())?
                        .cpu_per_gib(),
                );
                if let Some(side) = &nginx {
                    they.push(
                        side.download_whole(connections, options.seconds())?
                            .cpu_per_gib(),
                    );
                }
                if let Some(side) = &peer {
                    reference.push(
                        side.download_whole(connections, options.seconds())?
                            .cpu_per_gib(),
                    );
                }
            }
            let what = format!("warm download, {connections} connections, server CPU");
            rows.push(Row::new(
                "download",
                format!("{what}, reference"),
                "s/GiB",
                &we,
                &reference,
                PassCriterion::AtMost(0.1),
            ));
            rows.push(Row::new(
                "download",
                format!("{what}, nginx sendfile"),
                "s/GiB",
                &we,
                &they,
                PassCriterion::AtMost(1.1),
            ));
        }
    }
    if options.wants("ranges") {
        let ranges = |side: &Side| {
            side.ranges(RANGE, options, RANGE_CONNECTIONS)
                .map(|f| f.requests_per_second())
        };
        let (mut we, mut they) = (Vec::new(), Vec::new());
        for _ in options.each_round() {
            we.push(ranges(&ours)?);
            if let Some(side) = &nginx {
                they.push(ranges(side)?);
            }
        }
        rows.push(Row::new(
            "ranges",
            "warm random 64 KiB ranges, 32 connections, nginx sendfile",
            "1/s",
            &we,
            &they,
            PassCriterion::AtLeast(1.2),
        ));
    }
    process::pin(std::process::id(), None)?;
    if let Some(side) = &peer {
        process::pin(side.pid, None)?;
    }
    Ok(())
}
