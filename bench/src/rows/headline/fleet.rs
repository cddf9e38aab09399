//! The time in which several hosts boot one new image, compared with one host and with hosts that share nothing.

use anyhow::Result;

use super::{Figure, Goal, Run};
use crate::{
    Options,
    rows::edge::fleet::{Disk, Fleet, Sharing, link_seconds},
};

/// The rows, their numbers of hosts, and how much longer than on one host alone the slowest boot may take.
pub(super) const SIZES: [(&str, usize, f64); 4] = [
    ("fleet-1", 1, 1.1),
    ("fleet-8", 8, 2.0),
    ("fleet-24", 24, 2.5),
    ("fleet-48", 48, 3.0),
];

/// The positions in each row of the figures that compare the slowest boot with edges that share nothing, and with
/// downloads.
pub(super) const UNSHARED: usize = 1;
pub(super) const DOWNLOADS: usize = 2;

/// More hosts than this would take minutes without sharing, so their time is projected.
pub(super) const MAX_MEASURED_UNSHARED: usize = 8;
pub(super) const MAX_MEASURED_DOWNLOADS: usize = 1;

pub(super) fn measure(run: &Run) -> Result<()> {
    let disk = Disk::create(&run.builds[0])?;
    for (id, count, goal) in SIZES {
        run.measure_row(id, |rounds| {
            let samples = rounds.once().compare(
                &run.builds,
                |build| measure_sharing(build, &disk, count),
                || measure_peers(&run.builds[0], &disk, count),
            )?;
            let figure = |position: usize, what: &str, unit: &str| {
                let hosts = if count == 1 { "host" } else { "hosts" };
                let what = format!("{what}, {count} {hosts}");
                Figure::new(&what, unit, samples.map(|values| values[position]))
            };
            Ok(vec![
                figure(0, "Slowest boot", "s")
                    .with_peer("one host without sharing")
                    .with_goal(Goal::AtMost(goal)),
                figure(UNSHARED, "Slowest boot", "s").with_peer(&peer_name(
                    "edges without sharing",
                    count > MAX_MEASURED_UNSHARED,
                )),
                figure(DOWNLOADS, "Slowest boot", "s")
                    .with_peer(&peer_name("downloads", count > MAX_MEASURED_DOWNLOADS)),
                figure(3, "Whole image after the delay", "s")
                    .with_peer("one copy on a link")
                    .with_goal(Goal::AtMost(2.0)),
                figure(4, "Sent by the node", "copies").with_goal(Goal::AtMost(2.0)),
            ])
        });
    }
    Ok(())
}

fn peer_name(name: &str, is_projected: bool) -> String {
    let note = if is_projected { ", projected" } else { "" };
    format!("{name}{note}")
}

/// Returns Glimpse's value for each figure.
fn measure_sharing(build: &Options, disk: &Disk, count: usize) -> Result<[f64; 5]> {
    let fleet = Fleet::start(build, disk, count, Sharing::On)?;
    let boots = fleet.boot()?;
    let completion = fleet.complete(&boots)?;
    let boot = boots.slowest_seconds;
    Ok([boot, boot, boot, completion.seconds, completion.node_copies])
}

/// Returns the peer's value for each figure. A projection is the time that the node's link needs for all hosts' bytes.
fn measure_peers(build: &Options, disk: &Disk, count: usize) -> Result<[f64; 5]> {
    let one_copy = link_seconds(disk.file_bytes);
    let (alone, node_bytes) = boot_without_sharing(build, disk, 1)?;
    let unshared = if count > MAX_MEASURED_UNSHARED {
        // The node's bytes include the headers already.
        count as f64 * link_seconds(node_bytes * 1448 / 1514)
    } else {
        boot_without_sharing(build, disk, count)?.0
    };
    let downloads = if count > MAX_MEASURED_DOWNLOADS {
        count as f64 * one_copy
    } else {
        Fleet::start(build, disk, 0, Sharing::Off)?.time_download()?
    };
    Ok([alone, unshared, downloads, one_copy, 0.0])
}

/// Returns the seconds of the slowest boot, and the bytes that the node has sent for all boots.
fn boot_without_sharing(build: &Options, disk: &Disk, count: usize) -> Result<(f64, u64)> {
    let fleet = Fleet::start(build, disk, count, Sharing::Off)?;
    let boots = fleet.boot()?;
    Ok((boots.slowest_seconds, boots.node_bytes))
}
