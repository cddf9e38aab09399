//! The `delta` and `delta-none` benchmarks download an image through an edge that holds an older image of the same
//! name, with `edge.link.delta` on and off. The new image is a rebuild of the older one, or shares nothing with it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::Result;

use super::{FAST_LINK, Link, SLOW_LINK, images::FileImage, mounts::ScratchDir, tools};
use crate::{
    Options,
    row::{PassCriterion, Row},
    rows::edge::{
        MIB, measure_interleaved,
        network::Network,
        nodes::{ALL_ADMINS, Node},
        per_round,
    },
};

struct Transfer {
    seconds: f64,
    /// MiB on the link, in both directions.
    mib: f64,
}

/// An upstream with an older and a newer image of the same name.
struct ImagePair<'a> {
    options: &'a Options,
    network: Network,
    upstream: Node,
    old: FileImage,
    new: FileImage,
}

pub(super) fn measure_rebuilt_image(options: &Options) -> Result<Vec<Row>> {
    let [old, new] = tools::rebuilt_pair(options)?;
    let pair = ImagePair::upload(options, &old, &new)?;
    let link = SLOW_LINK;
    let [on, off] = measure_interleaved(options, &[true, false], |uses_deltas| {
        pair.measure(link, *uses_deltas)
    })?;
    let row = |what, unit, figure: fn(&Transfer) -> f64, bar| {
        let what = format!("{what} for a rebuilt image, {link}, deltas off");
        Row::new(
            "delta",
            what,
            unit,
            &per_round(&on, figure),
            &per_round(&off, figure),
            bar,
        )
    };
    Ok(vec![
        row(
            "link bytes",
            "MiB",
            |it| it.mib,
            PassCriterion::AtMost(0.25),
        ),
        row("time", "s", |it| it.seconds, PassCriterion::Informational),
    ])
}

pub(super) fn measure_unrelated_image(options: &Options) -> Result<Vec<Row>> {
    let [old, new] = tools::rebuilt_pair(options)?;
    let dir = ScratchDir::new(options, "unrelated")?;
    let new = scramble(&new, &dir)?;
    let row = |link: Link| -> Result<Row> {
        // An upstream remembers that two images are unrelated, so only a new one shows the cost of finding that out.
        let [on, off] = measure_interleaved(options, &[true, false], |uses_deltas| {
            let pair = ImagePair::upload(options, &old, &new)?;
            rustix::fs::sync();
            Ok(pair.measure(link, *uses_deltas)?.seconds)
        })?;
        let what = format!("time for an unrelated image, {link}, deltas off");
        Ok(Row::new(
            "delta-none",
            what,
            "s",
            &on,
            &off,
            PassCriterion::AtMost(1.05),
        ))
    };
    [SLOW_LINK, FAST_LINK].into_iter().map(row).collect()
}

/// Copies a disk with every byte value except zero replaced by another. The copy has the same zeros and compresses
/// equally well, but shares no data with any Debian disk. Random data would hide the cost of a failed search for
/// deltas behind a longer transfer.
fn scramble(disk: &Path, dir: &ScratchDir) -> Result<PathBuf> {
    let mut data = fs::read(disk)?;
    for byte in data.iter_mut().filter(|byte| **byte != 0) {
        *byte = *byte % 255 + 1;
    }
    let path = dir.path.join("disk.raw");
    fs::write(&path, data)?;
    fs::File::open(&path)?.sync_all()?;
    Ok(path)
}

impl<'a> ImagePair<'a> {
    fn upload(options: &'a Options, old: &Path, new: &Path) -> Result<Self> {
        let network = Network::new()?;
        let upstream = Node::start_upstream(options, network.add_host()?, ALL_ADMINS)?;
        let upload = |file: &Path| FileImage::upload(&upstream.host, upstream.api, "debian", file);
        let (old, new) = (upload(old)?, upload(new)?);
        Ok(Self {
            options,
            network,
            upstream,
            old,
            new,
        })
    }

    /// Downloads both images through a new edge, and returns the transfer of the newer one.
    fn measure(&self, link: Link, uses_deltas: bool) -> Result<Transfer> {
        let site = link.add_site(self.options, &self.network)?;
        let settings = format!("[edge.link]\ndelta = {uses_deltas}\n");
        let edge = Node::start_edge(
            self.options,
            "delta",
            site.add_host(None)?,
            self.upstream.address(),
            &settings,
        )?;
        self.old.download(&edge)?;
        let before = site.bytes_transferred()?;
        let seconds = self.new.download(&edge)?;
        let mib = (site.bytes_transferred()? - before) as f64 / MIB as f64;
        println!("{link}, delta = {uses_deltas}: {mib:.1} MiB in {seconds:.2} s");
        Ok(Transfer { seconds, mib })
    }
}
