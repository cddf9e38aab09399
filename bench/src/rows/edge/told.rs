//! `told`: from the acknowledged deletion of an image at a Glimpse until an edge that holds it refuses it.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::{
    MIB,
    network::Host,
    nodes::{Node, OPEN},
    until,
};
use crate::{
    Options,
    row::{Bar, Row},
};

/// So that nothing but an event can end a right.
const LONG_RIGHTS: &str = "right_ttl = \"10m\"\n";

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let upstream = Node::upstream(options, Host::HERE, OPEN)?;
    let edge = Node::edge(options, "told", Host::HERE, upstream.address(), LONG_RIGHTS)?;
    let mut slowest = 0.0_f64;
    for round in 0..4 * options.rounds as u64 {
        let image = upstream.image(MIB)?;
        edge.client()?.download(&image)?;
        // Before, while and after the edge subscribes anew.
        std::thread::sleep(Duration::from_millis(round * 70 % 500));
        upstream.api.delete(&image.id)?;
        let begun = Instant::now();
        until("the refusal", || {
            Ok(edge.client()?.range(&image, 0, &mut [0; 1]).is_err())
        })?;
        slowest = slowest.max(begun.elapsed().as_secs_f64());
    }
    let what = "the slowest of all deletions to take effect, a second";
    Ok(vec![Row::new(
        "told",
        what,
        "s",
        &[slowest],
        &[1.0],
        Bar::AtMost(1.0),
    )])
}
