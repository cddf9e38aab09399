//! The `nova-cold` and `nova-seeded` benchmarks time an instance from Nova's `cache()` to the guest's ready line, with
//! an edge in front of Glimpse and with Nova alone in front of Glance.
//!
//! An emulated guest keeps a core busy, so only one instance starts at a time. The whole backing file is verified
//! after the boot, through the path that QEMU used.

use std::{fs::File, net::Ipv4Addr, os::unix::fs::MetadataExt, path::PathBuf};

use anyhow::{Result, ensure};

use super::{
    FAST_LINK, Link, SLOW_LINK,
    compute::ComputeHost,
    guest::{BootTime, INITS, Launcher, Placement},
    images::FileImage,
    mounts::ScratchDir,
    tools,
};
use crate::{
    Options,
    glance::{self, Glance},
    row::{PassCriterion, Row, median},
    rows::edge::{
        MIB, measure_interleaved,
        network::{Host, Network},
        nodes::{ALL_ADMINS, Node},
        per_round,
    },
};

/// Each link, and how many times faster than a download from Glance a cold boot over it must be.
const COLD_GOALS: [(Link, f64); 2] = [(SLOW_LINK, 8.0), (FAST_LINK, 2.0)];

/// The rate of a link, in Mbit/s, while the rest of a lazy image is fetched to verify it.
const VERIFICATION_MBITS: u32 = 10_000;

/// One time for each of [`INITS`].
type BootTimes = [BootTime; 2];

/// The source of an image that is not on the compute host.
#[derive(Clone, Copy)]
enum ColdSource {
    /// An edge whose upstream knows no boot of the image.
    Edge,
    /// An edge whose upstream knows the same kind of boot from another host.
    EdgeWithBootSet,
    Glance,
}

/// Glimpse and Glance in the core network. Glance already has the disk.
struct Cloud<'a> {
    options: &'a Options,
    launcher: Launcher,
    disk: PathBuf,
    upstream: Node,
    glance: Glance,
    glance_host: Host,
    glance_image: FileImage,
    network: Network,
}

pub(super) fn run(options: &Options) -> Result<Vec<Row>> {
    let cloud = Cloud::start(options)?;
    let mut rows = Vec::new();
    if options.is_row_selected("nova-cold") {
        rows.extend(cloud.cold_rows()?);
    }
    if options.is_row_selected("nova-seeded") {
        rows.extend(cloud.seeded_rows()?);
    }
    Ok(rows)
}

/// Prints the medians of both parts of a start, and returns the total time of each round. `init` is an index into
/// [`INITS`].
fn summarize(what: &str, rounds: &[BootTimes], init: usize) -> Vec<f64> {
    let disk = median(&per_round(rounds, |it| it[init].disk_seconds)).unwrap_or_default();
    let guest = median(&per_round(rounds, |it| it[init].guest_seconds)).unwrap_or_default();
    println!(
        "{what}, {}: {disk:.1} s for the disk, {guest:.1} s for the guest",
        INITS[init]
    );
    per_round(rounds, |it| it[init].total())
}

impl<'a> Cloud<'a> {
    fn start(options: &'a Options) -> Result<Self> {
        let launcher = Launcher::install(options)?;
        let disk = tools::bootable_disk(options)?;
        let file = disk.metadata()?;
        println!(
            "the raw image has {} MiB, of which {} MiB are allocated",
            file.len() / MIB,
            file.blocks() * 512 / MIB
        );
        let dir = &options.dir;
        Glance::install(dir)?;
        let network = Network::new()?;
        let glance_host = network.add_host()?;
        let glance = glance_host.enter(|| {
            Glance::start_on_address(dir, Ipv4Addr::UNSPECIFIED, "", glance::ALL_ADMINS)
        })?;
        Ok(Self {
            options,
            launcher,
            upstream: Node::start_upstream(options, network.add_host()?, ALL_ADMINS)?,
            glance_image: FileImage::upload(&glance_host, glance.api, "debian", &disk)?,
            disk,
            glance,
            glance_host,
            network,
        })
    }

    fn upload(&self, name: &'static str) -> Result<FileImage> {
        FileImage::upload(&self.upstream.host, self.upstream.api, name, &self.disk)
    }

    fn cold_rows(&self) -> Result<Vec<Row>> {
        let mut unknown = self.upload("no-boot-set")?;
        let known = [
            self.upload_with_boot_set(INITS[0])?,
            self.upload_with_boot_set(INITS[1])?,
        ];
        let sources = [
            ColdSource::Edge,
            ColdSource::EdgeWithBootSet,
            ColdSource::Glance,
        ];
        let mut rows = Vec::new();
        for (link, speedup) in COLD_GOALS {
            let [first, later, glance] = measure_interleaved(self.options, &sources, |source| {
                Ok(match source {
                    ColdSource::Edge => [
                        self.boot_without_set(link, &mut unknown, INITS[0])?,
                        self.boot_without_set(link, &mut unknown, INITS[1])?,
                    ],
                    ColdSource::EdgeWithBootSet => [
                        self.boot_lazily(link, &known[0], INITS[0])?,
                        self.boot_lazily(link, &known[1], INITS[1])?,
                    ],
                    ColdSource::Glance => {
                        let site = link.add_site(self.options, &self.network)?;
                        self.boot_from_glance(
                            &site.add_host(None)?,
                            &ScratchDir::new(self.options, "glance")?,
                        )?
                    }
                })
            })?;
            for (index, init) in INITS.into_iter().enumerate() {
                let theirs = summarize(&format!("{link}, Glance"), &glance, index);
                for (set, rounds) in [("no boot set", &first), ("boot set", &later)] {
                    let ours = summarize(&format!("{link}, {set}"), rounds, index);
                    let what = format!("raw, {init}, {set}, {link}, Glance");
                    let bar = PassCriterion::AtMost(1.0 / speedup);
                    rows.push(Row::new("nova-cold", what, "s", &ours, &theirs, bar));
                }
            }
        }
        Ok(rows)
    }

    /// Uploads the disk and boots it on another compute host, whose edge shares the boot set with the upstream.
    fn upload_with_boot_set(&self, init: &'static str) -> Result<FileImage> {
        let image = self.upload(init)?;
        let compute = ComputeHost::start_lazy(
            self.options,
            self.network.add_host()?,
            &self.upstream,
            &image,
        )?;
        self.boot_cached(&compute.placement(), &image, init)?;
        compute.edge.share_boot_set(&self.upstream, &image.id)?;
        Ok(image)
    }

    /// Boots `image` lazily. If an earlier measurement has given it a boot set, a new upload replaces it first.
    fn boot_without_set(&self, link: Link, image: &mut FileImage, init: &str) -> Result<BootTime> {
        let upstream = &self.upstream;
        if upstream.has_boot_set(&image.id)? {
            upstream.host.enter(|| upstream.api.delete(&image.id))?;
            *image = self.upload(image.name)?;
        }
        ensure!(
            !upstream.has_boot_set(&image.id)?,
            "a new image has a boot set"
        );
        self.boot_lazily(link, image, init)
    }

    /// Boots `image` on a new compute host behind `link`.
    fn boot_lazily(&self, link: Link, image: &FileImage, init: &str) -> Result<BootTime> {
        let site = link.add_site(self.options, &self.network)?;
        let compute =
            ComputeHost::start_lazy(self.options, site.add_host(None)?, &self.upstream, image)?;
        let before = site.bytes_transferred()?;
        ensure!(
            before < MIB,
            "{before} bytes crossed the link before the boot"
        );
        let time = self.boot_cached(&compute.placement(), image, init)?;
        let seconds = time.total();
        let mib = site.bytes_transferred()? / MIB;
        println!(
            "{link}, image {}, {init}: {seconds:.1} s, {mib} MiB on the link",
            image.name
        );
        site.set_rate(VERIFICATION_MBITS)?;
        image.verify(File::open(compute.base_image_path()?)?)?;
        Ok(time)
    }

    /// Boots an image that Nova must find in its cache.
    fn boot_cached(&self, place: &Placement, image: &FileImage, init: &str) -> Result<BootTime> {
        let (disk, time) = self.launcher.boot(place, image, init)?;
        ensure!(
            !disk.downloaded,
            "Nova downloaded an image that should be in its cache"
        );
        Ok(time)
    }

    /// Lets Nova download the image into the empty directory `instances`, and boots it with each init. The download
    /// happens once, and its time counts for both.
    fn boot_from_glance(&self, host: &Host, instances: &ScratchDir) -> Result<BootTimes> {
        let place = self.glance_placement(host, instances);
        let image = &self.glance_image;
        let (disk, first) = self.launcher.boot(&place, image, INITS[0])?;
        ensure!(disk.downloaded, "Nova did not download the image");
        let second = BootTime {
            disk_seconds: first.disk_seconds,
            ..self.boot_cached(&place, image, INITS[1])?
        };
        image.verify(File::open(disk.base)?)?;
        println!(
            "Glance: {:.1} s for the download and the disk",
            first.disk_seconds
        );
        Ok([first, second])
    }

    fn glance_placement<'p>(&self, host: &'p Host, instances: &'p ScratchDir) -> Placement<'p> {
        Placement {
            host,
            instances: &instances.path,
            image_api: (self.glance_host.address, self.glance.api.port).into(),
        }
    }

    fn seeded_rows(&self) -> Result<Vec<Row>> {
        let image = self.upload("seeded")?;
        let host = self.network.add_host()?;
        let compute =
            ComputeHost::start_seeded(self.options, host.clone(), &self.upstream, &image)?;
        image.verify(File::open(compute.base_image_path()?)?)?;
        let instances = ScratchDir::new(self.options, "glance")?;
        let warm = self.glance_placement(&host, &instances);
        let (disk, _) = self.launcher.boot(&warm, &self.glance_image, INITS[0])?;
        self.glance_image.verify(File::open(disk.base)?)?;

        let sides = [(compute.placement(), &image), (warm, &self.glance_image)];
        let [seeded, warm] = measure_interleaved(self.options, &sides, |(place, image)| {
            Ok([
                self.boot_cached(place, image, INITS[0])?,
                self.boot_cached(place, image, INITS[1])?,
            ])
        })?;
        let row = |(index, init): (usize, &str)| {
            let ours = summarize("seeded", &seeded, index);
            let theirs = summarize("Nova's own _base", &warm, index);
            let what = format!("raw, {init}, Nova's own warm _base");
            Row::new(
                "nova-seeded",
                what,
                "s",
                &ours,
                &theirs,
                PassCriterion::AtMost(1.05),
            )
        };
        Ok(INITS.into_iter().enumerate().map(row).collect())
    }
}
