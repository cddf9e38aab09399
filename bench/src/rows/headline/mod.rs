//! The `headline` suite measures the rows of `docs/performance.md`, and writes that page from the results.
//!
//! Each row is saved when it ends, under the hash of the binary. Each table is written from the saved rows of one
//! binary, so a row can be repeated alone and two builds never share a table.

mod boot_plot;
mod figure;
mod fleet;
mod fleet_plot;
mod glance;
mod linked_cluster;
mod local;
mod metadata;
mod page;
mod plot;
mod results;
mod rounds;
mod scale_out;
mod scale_plot;
mod warm;

use std::{cell::Cell, fs, path::Path, time::Instant};

use anyhow::{Context as _, Result, ensure};

pub(super) use self::figure::{Figure, Goal};
use self::{results::Results, rounds::Rounds};
use super::stores;
use crate::Options;

/// The IDs of rows that share their servers, and the function that measures those that are selected.
type Group = (&'static [&'static str], fn(&Run) -> Result<()>);

const GROUPS: [Group; 11] = [
    (
        &["fleet-1", "fleet-8", "fleet-24", "fleet-48"],
        fleet::measure,
    ),
    (&["publish", "publish-rbd"], glance::measure_publishing),
    (&["glance"], glance::measure_requests),
    (&["upload", "upload-four"], local::measure_uploads),
    (
        &["first-download", "first-download-slow"],
        local::measure_first_downloads,
    ),
    (
        &["cold-s3", "cold-rbd", "cold-http"],
        stores::measure_cold_downloads,
    ),
    (
        &["scale-1", "scale-3", "scale-5", "scale-9", "scale-s3"],
        scale_out::measure,
    ),
    (&["warm", "ranges-4k", "ranges", "tls"], warm::measure),
    (&["show-sql"], metadata::measure_show),
    (&["usage"], metadata::measure_usage),
    (&["import"], metadata::measure_import),
];

/// The rows that run only if `--row` names them, and that the pages omit.
const UNPUBLISHED: [&str; 8] = [
    "publish-rbd",
    "upload-four",
    "first-download-slow",
    "cold-http",
    "scale-1",
    "ranges",
    "show-sql",
    "usage",
];

const MIB: f64 = (1u64 << 20) as f64;
const GIB: f64 = (1u64 << 30) as f64;

#[derive(clap::Args)]
#[command(mut_arg("rounds", |rounds| rounds.default_value("3")))]
pub(crate) struct HeadlineOptions {
    #[command(flatten)]
    suite: Options,
    /// The cargo profile that the binary was built with. Without it, the page is not written.
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// Measure only the rows that have no saved result for this binary.
    #[arg(long, conflicts_with = "quick")]
    resume: bool,
}

/// One run of the suite.
pub(super) struct Run {
    /// The options for the peers and for the files that all sides share.
    pub(super) options: Options,
    /// The measured build, followed by the baseline if there is one. Each has its own directory.
    builds: Vec<Options>,
    results: Results,
    resumes: bool,
    has_failed: Cell<bool>,
}

/// Runs the suite, and returns whether every selected row was measured and met its goal.
pub(crate) fn headline(arguments: HeadlineOptions) -> Result<bool> {
    let mut ids = Vec::from_iter(GROUPS.iter().flat_map(|(ids, _)| *ids).copied());
    // The boots are measured elsewhere, so `--row boots` only writes the page.
    ids.push(page::BOOTS);
    arguments.suite.check_rows(&ids)?;
    ensure!(arguments.suite.rounds > 0, "--rounds must be at least 1");
    if arguments.profile.is_some() && !arguments.suite.quick {
        require_cubic()?;
    }
    let run = Run::new(arguments.suite, arguments.resume)?;
    super::curl::install()?;
    for (ids, measure) in GROUPS {
        if let Some(id) = ids.iter().find(|id| run.is_selected(id)) {
            run.report_error(id, run.reset_directories().and_then(|()| measure(&run)));
        }
    }
    run.reset_directories()?;

    ids.retain(|id| !UNPUBLISHED.contains(id));
    let is_published = !run.options.quick && ids.iter().any(|id| run.results.contains(id));
    if let Some(profile) = arguments.profile
        && is_published
    {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        page::write(&root, &run.results, &profile, &ids)?;
        println!("wrote docs/performance.md, its plots and the figures of README.md");
    } else {
        println!(
            "the page is written only from published rows, with --profile and without --quick"
        );
    }
    Ok(!run.has_failed.get())
}

/// Fails unless connections use the congestion control of Linux distributions, which published figures assume.
fn require_cubic() -> Result<()> {
    let algorithm = fs::read_to_string("/proc/sys/net/ipv4/tcp_congestion_control")?;
    ensure!(
        algorithm.trim() == "cubic",
        "published figures need CUBIC; run `sysctl -w net.ipv4.tcp_congestion_control=cubic`"
    );
    Ok(())
}

impl Run {
    fn new(mut options: Options, resumes: bool) -> Result<Self> {
        fs::create_dir_all(options.dir.join("www"))?;
        options.dir = options.dir.canonicalize()?;
        let binaries = std::iter::once(&options.glimpse).chain(&options.baseline);
        let mut builds = Vec::new();
        for (binary, name) in binaries.zip(["headline-new", "headline-baseline"]) {
            builds.push(Options {
                glimpse: binary
                    .canonicalize()
                    .with_context(|| binary.display().to_string())?,
                dir: options.dir.join(name),
                ..options.clone()
            });
        }
        Ok(Self {
            results: Results::open(&options.dir, &builds[0].glimpse)?,
            options,
            builds,
            resumes,
            has_failed: Cell::new(false),
        })
    }

    /// Empties the directory of each build, except for a link to the shared test files.
    fn reset_directories(&self) -> Result<()> {
        for build in &self.builds {
            if build.dir.exists() {
                fs::remove_dir_all(&build.dir)?;
            }
            fs::create_dir(&build.dir)?;
            std::os::unix::fs::symlink("../www", build.dir.join("www"))?;
        }
        Ok(())
    }

    pub(super) fn is_selected(&self, id: &str) -> bool {
        let is_done = self.resumes && self.results.contains(id);
        let is_omitted = self.options.row.is_empty() && UNPUBLISHED.contains(&id);
        self.options.is_row_selected(id) && !is_done && !is_omitted
    }

    /// Calls `start` for each build, and returns the results in the order that [`Rounds`] expects.
    pub(super) fn start_builds<'a, T>(
        &'a self,
        start: impl FnMut(&'a Options) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.builds.iter().map(start).collect()
    }

    /// Measures, prints and saves the row `id` if it is selected. After an error, the other rows still run.
    pub(super) fn measure_row(
        &self,
        id: &str,
        measure: impl FnOnce(Rounds) -> Result<Vec<Figure>>,
    ) {
        if !self.is_selected(id) {
            return;
        }
        let begun = Instant::now();
        let rounds = Rounds {
            count: self.options.rounds,
            runs_peer: self.options.baseline.is_none() || !self.results.contains(id),
        };
        let saved = measure(rounds).and_then(|figures| {
            println!("{id} took {:.0} s", begun.elapsed().as_secs_f64());
            for figure in &figures {
                figure.print(id);
            }
            if figures.iter().any(Figure::misses_goal) {
                self.has_failed.set(true);
            }
            if self.options.quick {
                return Ok(());
            }
            if rounds.runs_peer {
                self.results.save(id, &figures)?;
            }
            if let Some(baseline) = self.builds.get(1) {
                let hash = results::hash_binary(&baseline.glimpse)?;
                self.results
                    .save(&format!("{id}-against-{hash}"), &figures)?;
            }
            Ok(())
        });
        self.report_error(id, saved);
    }

    fn report_error(&self, id: &str, result: Result<()>) {
        if let Err(error) = result {
            eprintln!("{id}: {error:#}");
            self.has_failed.set(true);
        }
    }
}
