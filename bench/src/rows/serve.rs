//! The `download`, `ranges`, `ranges-4k`, `ranges-1m` and `show-static` benchmarks: serving an uploaded image from its
//! third download on, compared with nginx, lighttpd and Glance. Servers and client are pinned to one CPU, and Glimpse
//! and the file servers write no access log.

use std::path::Path;

use anyhow::Result;

use super::side::{ServerRounds, Side, best_server, measure};
use crate::{
    Options,
    glance::Glance,
    glimpse::{Glimpse, NO_ACCESS_LOG},
    load::LoadStats,
    row::{PassCriterion, Row},
    web::HttpServer,
};

pub(super) const SHOW_STATIC: &str = "show-static";

pub(super) const RANGE: u64 = 64 << 10;
pub(super) const SMALL_RANGE: u64 = 4 << 10;
pub(super) const RANGE_CONNECTIONS: usize = 32;
const SHOW_CONNECTIONS: usize = 64;

/// The ID and the range size of each row of ranges, and its goals against nginx and against lighttpd.
const RANGE_ROWS: [(&str, u64, [f64; 2]); 3] = [
    ("ranges-4k", SMALL_RANGE, [1.3, 0.85]),
    ("ranges", RANGE, [1.3, 1.0]),
    ("ranges-1m", 1 << 20, [1.0, 1.0]),
];

/// The number of file servers. They follow Glimpse in a list of sides: nginx, then lighttpd.
const FILE_SERVERS: usize = 2;

pub(super) fn run(
    options: &Options,
    reference: Option<&Glance>,
    rows: &mut Vec<Row>,
) -> Result<()> {
    let ranges = RANGE_ROWS.map(|(id, ..)| id);
    let mut ids = ["download", SHOW_STATIC].into_iter().chain(ranges);
    if !ids.any(|id| options.is_row_selected(id)) {
        return Ok(());
    }
    let file = super::object_file(options)?;
    let root = options.dir.join("www");
    let data = super::fresh_data_dir(options, "glimpse-serve")?;
    super::with_pinned_cpu(|| {
        let servers = if options.has_peers() {
            vec![
                ("nginx", HttpServer::nginx(&options.dir, &root)?),
                ("lighttpd", HttpServer::lighttpd(&options.dir, &root)?),
            ]
        } else {
            Vec::new()
        };
        let node = Glimpse::start_with(options, &data, NO_ACCESS_LOG)?;
        let mut sides = vec![Side::upload("glimpse", &node.process, node.api, &file)?];
        for (name, server) in &servers {
            sides.push(Side::from_process(
                name,
                &server.process,
                server.api,
                "/object",
            ));
        }
        if let Some(glance) = reference
            && options.is_row_selected("download")
        {
            sides.push(Side::upload(
                "reference",
                &glance.process,
                glance.api,
                &file,
            )?);
        }
        sides.iter().try_for_each(Side::warm_up)?;
        if options.is_row_selected("download") {
            measure_downloads(options, &sides, rows)?;
        }
        sides.truncate(1 + FILE_SERVERS);
        ranges_of_one_image(options, &sides, rows)?;
        // The remaining row compares Glimpse with nginx only.
        sides.truncate(2);
        if options.is_row_selected(SHOW_STATIC) {
            rows.push(measure_shows(options, &sides, &root)?);
        }
        Ok(())
    })
}

fn measure_downloads(options: &Options, sides: &[Side], rows: &mut Vec<Row>) -> Result<()> {
    let cpu = LoadStats::cpu_per_gib;
    for connections in [1, 8] {
        let (ours, peers) = measure(options, sides, "download", |side| {
            side.download_whole(connections, options.seconds())
        })?;
        let file_servers = peers.get(..FILE_SERVERS).unwrap_or_default();
        let cheapest = best_server(file_servers, |peer| -peer.median(cpu));
        let what = format!("warm download, {connections} connections, server CPU");
        for (peer, bar) in [(peers.get(FILE_SERVERS), 0.1), (cheapest, 1.0)] {
            rows.push(ours.compare(
                "download",
                &what,
                "s/GiB",
                cpu,
                peer,
                PassCriterion::AtMost(bar),
            ));
        }
    }
    Ok(())
}

fn ranges_of_one_image(options: &Options, sides: &[Side], rows: &mut Vec<Row>) -> Result<()> {
    for (id, len, bars) in RANGE_ROWS
        .into_iter()
        .filter(|(id, ..)| options.is_row_selected(id))
    {
        let (ours, peers) = measure(options, sides, id, |side| {
            side.measure_ranges(len, options, RANGE_CONNECTIONS)
        })?;
        let what = format!(
            "warm random {} KiB ranges, {RANGE_CONNECTIONS} connections",
            len >> 10
        );
        for (peer, bar) in bars.into_iter().enumerate() {
            rows.push(rate_row(
                id,
                &what,
                &ours,
                peers.get(peer),
                PassCriterion::AtLeast(bar),
            ));
        }
    }
    Ok(())
}

/// Compares image shows with a file server that sends the same bytes from a file in `root`.
fn measure_shows(options: &Options, sides: &[Side], root: &Path) -> Result<Row> {
    let mut records = vec![sides[0].with_path(sides[0].image_path())];
    std::fs::write(
        root.join("record"),
        records[0].api.get_bytes(&records[0].path)?,
    )?;
    records.extend(sides[1..].iter().map(|side| side.with_path("/record")));
    let (ours, peers) = measure(options, &records, SHOW_STATIC, |side| {
        side.download_whole(SHOW_CONNECTIONS, options.seconds())
    })?;
    let what = format!("image shows, {SHOW_CONNECTIONS} connections");
    Ok(rate_row(
        SHOW_STATIC,
        &what,
        &ours,
        peers.first(),
        PassCriterion::AtLeast(1.5),
    ))
}

fn rate_row(
    id: &'static str,
    what: &str,
    ours: &ServerRounds,
    peer: Option<&ServerRounds>,
    bar: PassCriterion,
) -> Row {
    ours.compare(id, what, "1/s", LoadStats::requests_per_second, peer, bar)
}
