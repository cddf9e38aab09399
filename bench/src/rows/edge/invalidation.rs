//! The `told` benchmark measures the time from a Glimpse upstream acknowledging an image's deletion until an edge that
//! has the image cached refuses to serve it.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::{
    MIB,
    network::Host,
    nodes::{ALL_ADMINS, Node},
    wait_until,
};
use crate::{
    Options,
    row::{PassCriterion, Row},
};

/// A long authorization TTL, so that only an invalidation event can end a cached authorization.
const LONG_AUTH_TTL: &str = "authorization_ttl = \"10m\"\n";

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let upstream = Node::start_upstream(options, Host::LOCAL, ALL_ADMINS)?;
    let edge = Node::start_edge(
        options,
        "told",
        Host::LOCAL,
        upstream.address(),
        LONG_AUTH_TTL,
    )?;
    let mut slowest = 0.0_f64;
    for round in 0..4 * options.rounds as u64 {
        let image = upstream.upload_image(MIB)?;
        edge.client()?.download(&image)?;
        // Vary the delay, so that deletions fall before, during and after the edge's renewal of its event subscription.
        std::thread::sleep(Duration::from_millis(round * 70 % 500));
        upstream.api.delete(&image.id)?;
        let begun = Instant::now();
        wait_until("the refusal", || {
            Ok(edge.client()?.read_range(&image, 0, &mut [0; 1]).is_err())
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
        PassCriterion::AtMost(1.0),
    )])
}
