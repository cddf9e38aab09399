//! `cut`: cached ranges come at half of the peak, whatever the edge does, to one that is connected and to one that is
//! cut off. The word of the latter's upstream has run out, so that it answers by the rules for that. A second series of
//! the connected one shows how far two of the same lie apart on this machine.
//!
//! The edges have one CPU and the clients the other. A run is made of short spells, in which the sides take turns: what
//! disturbs a shared machine lasts longer than one, and so meets all sides. Requests leave once a millisecond, which is part of each figure.

use anyhow::{Result, ensure};

use super::{
    FAR, LINK, MIB, NEAR, each,
    network::Network,
    nodes::{Node, OPEN},
    on_cpu, until,
};
use crate::{
    Options,
    awake::Awake,
    load::{self, Ask},
    row::{Bar, Row},
};

const CONNECTIONS: usize = 32;
const RANGE: u64 = 64 << 10;

/// Seconds of a spell, and how many of them a second of another row's measurement is worth.
const SPELL: f64 = 0.2;
const SPELLS: f64 = 10.0;

/// Shorter than it takes to notice the cut.
const SHORT_RIGHTS: &str = "right_ttl = \"2s\"\n";

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let size = if options.quick { 16 * MIB } else { 64 * MIB };
    let network = Network::new()?;
    let upstream = Node::upstream(options, network.host()?, OPEN)?;
    let (image, origin) = (upstream.image(size)?, upstream.address());
    let (near, far) = (network.site(LINK)?, network.site(LINK)?);
    let start =
        |name, host, settings| on_cpu(NEAR, || Node::edge(options, name, host, origin, settings));
    let connected = start("connected", near.host(None)?, "")?;
    let cut_off = start("cut-off", far.host(None)?, SHORT_RIGHTS)?;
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
        anyhow::Ok(on_cpu(FAR, || edge.host.enter(load))?.requests_per_second())
    };
    // Both are read as much, and the host may take a part of any second.
    let mut rate = 0.0_f64;
    for _ in 0..3 {
        peak(&cut_off)?;
        rate = rate.max(peak(&connected)? / 2.0);
    }
    let sides = [(&cut_off, true), (&connected, false), (&connected, false)];
    let run = || {
        let mut took = [const { Vec::new() }; 3];
        for (edge, is_cut_off) in sides {
            let head = edge.client()?.range(&image, 0, &mut [0; 1])?;
            let says_so = head.contains("\nglimpse-offline:");
            ensure!(says_so == is_cut_off, "an edge errs about its link: {head}");
        }
        for spell in 0..(options.seconds() * SPELLS) as usize {
            // Forwards and backwards, so that none always follows the same.
            for side in [[0, 1, 2], [0, 2, 1]][spell % 2] {
                let (edge, took) = (sides[side].0, &mut took[side]);
                let server = [(edge.pid(), edge.api)];
                let times = edge
                    .host
                    .enter(|| load::paced_times(&server, CONNECTIONS, rate, SPELL, &ask))?;
                // The first ones tell of new connections.
                took.extend_from_slice(&times[times.len() / 4..]);
            }
        }
        Ok(took.map(|mut took| load::percentile(&mut took, 99)))
    };
    let runs = (0..options.rounds).map(|_| on_cpu(FAR, run));
    let runs = runs.collect::<Result<Vec<_>>>()?;
    let [ours, peer, control] = [0, 1, 2].map(|side| each(&runs, |run| run[side]));
    println!("p99 in ms, cut off: {ours:.2?}; connected: {peer:.2?}, and {control:.2?}");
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
