//! The `cut` benchmark compares the latency of cached range reads on a connected edge and on an offline edge.
//!
//! Requests arrive at a fixed rate, half of the peak. The offline edge's cached authorization has expired, so it
//! responds under the offline rules. A second series on the connected edge is a control that shows the noise on this
//! machine.
//!
//! The edges use one CPU and the clients the other. The three series take turns in short intervals. Disturbances on a
//! shared machine last longer than one interval, so they affect all series alike. The client sends due requests only
//! once per millisecond, and that delay is included in every latency.

use anyhow::{Result, ensure};

use super::{
    BACKGROUND_CPU, LINK_MBITS, MEASURED_CPU, MIB,
    network::Network,
    nodes::{ALL_ADMINS, Node},
    on_cpu, per_round, wait_until,
};
use crate::{
    Options,
    idle_poll::IdlePollGuard,
    load::{self, RequestPattern},
    row::{PassCriterion, Row},
};

const CONNECTIONS: usize = 32;
const RANGE: u64 = 64 << 10;

/// How long one series is measured before the next takes its turn, in seconds. The number of such intervals is
/// `INTERVALS_PER_SECOND` times the seconds that one measurement lasts in other benchmarks.
const INTERVAL_SECONDS: f64 = 0.2;
const INTERVALS_PER_SECOND: f64 = 10.0;

/// An authorization TTL that is shorter than the time an edge needs to notice that it is offline.
const SHORT_AUTH_TTL: &str = "authorization_ttl = \"2s\"\n";

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let size = if options.quick { 16 * MIB } else { 64 * MIB };
    let network = Network::new()?;
    let upstream = Node::start_upstream(options, network.add_host()?, ALL_ADMINS)?;
    let (image, origin) = (upstream.upload_image(size)?, upstream.address());
    let (near, far) = (network.add_site(LINK_MBITS)?, network.add_site(LINK_MBITS)?);
    let start = |name, host, settings| {
        on_cpu(MEASURED_CPU, || {
            Node::start_edge(options, name, host, origin, settings)
        })
    };
    let connected = start("connected", near.add_host(None)?, "")?;
    let cut_off = start("cut-off", far.add_host(None)?, SHORT_AUTH_TTL)?;
    let check = |edge: &Node| edge.client()?.download(&image);
    check(&cut_off)?;
    far.cut_link()?;
    check(&connected)?;
    wait_until("the edge to notice the cut", || cut_off.is_offline())?;
    let ask = RequestPattern::Ranges {
        path: image.path(),
        len: RANGE,
        size,
    };
    let _awake = IdlePollGuard::new()?;
    let peak = |edge: &Node| {
        let load = || load::run_load(edge.pid(), edge.api, CONNECTIONS, 1.0, &ask);
        anyhow::Ok(on_cpu(BACKGROUND_CPU, || edge.host.enter(load))?.requests_per_second())
    };
    // Give both edges the same load. Take the best of several tries, because the host may steal CPU time during any of
    // them.
    let mut rate = 0.0_f64;
    for _ in 0..3 {
        peak(&cut_off)?;
        rate = rate.max(peak(&connected)? / 2.0);
    }
    let sides = [(&cut_off, true), (&connected, false), (&connected, false)];
    let run = || {
        let mut took = [const { Vec::new() }; 3];
        for (edge, is_cut_off) in sides {
            let head = edge.client()?.read_range(&image, 0, &mut [0; 1])?;
            let says_so = head.contains("\nglimpse-offline:");
            ensure!(says_so == is_cut_off, "an edge errs about its link: {head}");
        }
        for spell in 0..(options.seconds() * INTERVALS_PER_SECOND) as usize {
            // Alternate the order so that no side always follows the same one.
            for side in [[0, 1, 2], [0, 2, 1]][spell % 2] {
                let edge = sides[side].0;
                let took = &mut took[side];
                let server = [(edge.pid(), edge.api)];
                let times = edge.host.enter(|| {
                    load::latencies_at_rate(&server, CONNECTIONS, rate, INTERVAL_SECONDS, &ask)
                })?;
                // Drop the first quarter of the samples, which reflect the cost of new connections.
                took.extend_from_slice(&times[times.len() / 4..]);
            }
        }
        Ok(took.map(|mut took| load::percentile(&mut took, 99)))
    };
    let runs = (0..options.rounds).map(|_| on_cpu(BACKGROUND_CPU, run));
    let runs = runs.collect::<Result<Vec<_>>>()?;
    let [ours, peer, control] = [0, 1, 2].map(|side| per_round(&runs, |run| run[side]));
    println!("p99 in ms, cut off: {ours:.2?}; connected: {peer:.2?}, and {control:.2?}");
    check(&cut_off)?;
    check(&connected)?;
    let row = |how, ours: &[f64], bar| {
        let what = format!("p99, {rate:.0} ranges/s: {how} / connected");
        Row::new("cut", what, "ms", ours, &peer, bar)
    };
    Ok(vec![
        row("cut off", &ours, PassCriterion::AtMost(1.1)),
        row("connected", &control, PassCriterion::Informational),
    ])
}
