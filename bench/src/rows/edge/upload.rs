//! The `upload` benchmark compares an upload through an edge with a direct upload to the upstream. Both run at the same
//! time, over separate links.

use std::thread::scope;

use anyhow::Result;

use super::{
    MIB,
    client::{EdgeImage, VerifyingClient},
    join_thread,
    network::Network,
    nodes::{ALL_ADMINS, Node},
};
use crate::{
    Options,
    row::{PassCriterion, Row},
};

/// Bandwidth of each link in Mbit/s.
const LINK_MBITS: u32 = 400;

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let size = if options.quick { 64 * MIB } else { 1024 * MIB };
    let network = Network::new()?;
    let upstream = Node::start_upstream(options, network.add_host()?, ALL_ADMINS)?;
    let site = network.add_site(LINK_MBITS)?;
    let beside = network.add_site(LINK_MBITS)?.add_host(None)?;
    let edge = Node::start_edge(
        options,
        "upload",
        site.add_host(None)?,
        upstream.address(),
        "",
    )?;
    let mut rates = [Vec::new(), Vec::new()];
    for _ in 0..options.rounds {
        let create = || {
            upstream
                .host
                .enter(|| EdgeImage::create(upstream.api, size))
        };
        let images = [create()?, create()?];
        let through = edge.client()?;
        let direct = beside.enter(|| VerifyingClient::connect(upstream.address(), ""))?;
        let seconds = scope(|threads| {
            let direct = threads.spawn(|| direct.upload(&images[1]));
            anyhow::Ok([through.upload(&images[0])?, join_thread(direct)?])
        })?;
        for (rates, seconds) in rates.iter_mut().zip(seconds) {
            rates.push(size as f64 * 8e-6 / seconds);
        }
        let before = site.bytes_received()?;
        edge.client()?.download(&images[0])?;
        let again = (site.bytes_received()? - before) / MIB;
        println!("to read the upload at the edge, {again} MiB came over the link");
        for image in &images {
            upstream.client()?.download(image)?;
            upstream.host.enter(|| upstream.api.delete(&image.id))?;
        }
    }
    let what = format!("{} MiB over {LINK_MBITS} Mbit/s, direct", size / MIB);
    let [ours, direct] = rates;
    let bar = PassCriterion::AtLeast(0.9);
    Ok(vec![Row::new(
        "upload", what, "Mbit/s", &ours, &direct, bar,
    )])
}
