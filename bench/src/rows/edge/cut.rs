//! `cut`: cached ranges come at half of the peak, whatever the edge does, to one that is connected and to one that is
//! cut off. The word of the latter's upstream has run out, so that it answers by the rules for that. A second series of
//! the connected one shows how far two of the same lie apart on this machine.

use anyhow::{Result, ensure};

use super::{
    LINK, MIB, by_turns,
    network::Network,
    nodes::{Node, OPEN},
    until,
};
use crate::{
    Options,
    awake::Awake,
    load::{self, Ask},
    row::{Bar, Row},
};

const CONNECTIONS: usize = 32;
const RANGE: u64 = 64 << 10;

/// Shorter than it takes to notice the cut.
const SHORT_RIGHTS: &str = "right_ttl = \"2s\"\n";

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let size = if options.quick { 16 * MIB } else { 64 * MIB };
    let network = Network::new()?;
    let upstream = Node::upstream(options, network.host()?, OPEN)?;
    let (image, origin) = (upstream.image(size)?, upstream.address());
    let (near, far) = (network.site(LINK)?, network.site(LINK)?);
    let connected = Node::edge(options, "connected", near.host(None)?, origin, "")?;
    let cut_off = Node::edge(options, "cut-off", far.host(None)?, origin, SHORT_RIGHTS)?;
    let check = |edge: &Node| edge.client()?.download(&image);
    check(&cut_off)?;
    far.cut()?;
    check(&connected)?;
    until("the edge to notice the cut", || cut_off.is_cut_off())?;
    let ask = Ask::Ranges {
        path: image.path(),
        len: RANGE,
        size,
    };
    let _awake = Awake::new()?;
    let peak = |edge: &Node| {
        let load = || load::load(edge.pid(), edge.api, CONNECTIONS, 1.0, &ask);
        anyhow::Ok(edge.host.enter(load)?.requests_per_second())
    };
    // Both are read as much, and the host may take a part of any second.
    let mut rate = 0.0_f64;
    for _ in 0..3 {
        peak(&cut_off)?;
        rate = rate.max(peak(&connected)? / 2.0);
    }
    let sides = [(&cut_off, true), (&connected, false), (&connected, false)];
    let [ours, peer, control] = by_turns(options, &sides, |&(edge, is_cut_off)| {
        let head = edge.client()?.range(&image, 0, &mut [0; 1])?;
        let says_so = head.contains("\nglimpse-offline:");
        ensure!(says_so == is_cut_off, "an edge errs about its link: {head}");
        let server = [(edge.pid(), edge.api)];
        let load = || load::paced(&server, CONNECTIONS, rate, options.seconds(), &ask);
        Ok(edge.host.enter(load)?.p99)
    })?;
    check(&cut_off)?;
    check(&connected)?;
    let row = |how, ours: &[f64], bar| {
        let what = format!("p99, {rate:.0} ranges/s: {how} / connected");
        Row::new("cut", what, "ms", ours, &peer, bar)
    };
    Ok(vec![
        row("cut off", &ours, Bar::AtMost(1.1)),
        row("connected", &control, Bar::Shown),
    ])
}
