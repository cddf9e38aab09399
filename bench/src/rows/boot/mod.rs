//! The `boot` benchmark suite measures how soon Nova starts a machine with and without an edge, how fast the mount
//! reads, and what a delta transfer saves. It uses real Debian disks, and requires root on x86-64 Debian.
//!
//! It shares its simulated network and its nodes with the `edge` suite. Every byte is compared with the disk's file.

mod compute;
mod delta;
mod fuse;
mod guest;
mod images;
pub(super) mod mounts;
mod nova;
mod tools;

use std::{fmt, time::Duration};

use anyhow::Result;

use super::{
    Benchmark,
    edge::network::{Network, Site},
    run_selected,
};
use crate::{Options, row::Row};

/// A simulated link between a compute host and the image service.
#[derive(Clone, Copy)]
struct Link {
    megabits: u32,
    round_trip: Duration,
}

const SLOW_LINK: Link = Link {
    megabits: 100,
    round_trip: Duration::from_millis(20),
};

const FAST_LINK: Link = Link {
    megabits: 1000,
    round_trip: Duration::ZERO,
};

/// Runs the `boot` suite and returns its rows.
pub(crate) fn boot(options: &Options) -> Result<Vec<Row>> {
    let all: [Benchmark; _] = [
        (&["nova-cold", "nova-seeded"], |options| {
            nova::run(&with_fewer_rounds(options))
        }),
        (&["fuse-read"], fuse::run),
        (&["delta"], |options| {
            delta::measure_rebuilt_image(&with_fewer_rounds(options))
        }),
        (&["delta-none"], |options| {
            delta::measure_unrelated_image(&with_fewer_rounds(options))
        }),
    ];
    run_selected(options, &all)
}

/// Limits a quick run to one round. It is for benchmarks whose rounds take long even with little data.
fn with_fewer_rounds(options: &Options) -> Options {
    Options {
        rounds: if options.quick { 1 } else { options.rounds },
        ..options.clone()
    }
}

impl Link {
    /// Adds a site behind a new link of this kind.
    fn add_site<'a>(self, options: &Options, network: &'a Network) -> Result<Site<'a>> {
        if self.round_trip.is_zero() {
            return network.add_site(self.megabits);
        }
        let log = options.dir.join("boot-delay-line.log");
        network.add_distant_site(self.megabits, self.round_trip, &log)
    }
}

impl fmt::Display for Link {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.round_trip.as_millis() {
            0 => write!(out, "{} Mbit/s", self.megabits),
            delay => write!(out, "{} Mbit/s, {delay} ms", self.megabits),
        }
    }
}
