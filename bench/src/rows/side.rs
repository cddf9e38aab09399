//! A server that takes part in a comparison, the standard loads that are applied to it, and their interleaved rounds.

use std::{path::Path, time::Duration};

use anyhow::Result;

use crate::{
    Options,
    api::Api,
    load::{self, LoadStats, RequestPattern},
    process::Process,
    row::{PassCriterion, Row, median},
};

/// The number of downloads after which an object counts as warm.
pub(super) const WARM_UP_DOWNLOADS: usize = 2;

const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(300);

/// A server and the object that it serves.
pub(super) struct Side {
    pub(super) name: &'static str,
    pub(super) pid: u32,
    pub(super) api: Api,
    pub(super) path: String,
}

impl Side {
    pub(super) fn from_process(
        name: &'static str,
        process: &Process,
        api: Api,
        path: &str,
    ) -> Self {
        Self {
            name,
            pid: process.pid(),
            api,
            path: path.to_owned(),
        }
    }

    /// Uploads `file` to a new image of the Image API `api`, and returns the server with that image's data.
    pub(super) fn upload(
        name: &'static str,
        process: &Process,
        api: Api,
        file: &Path,
    ) -> Result<Self> {
        let id = api.create("object")?;
        api.upload(&id, file)?;
        Ok(Self::from_process(
            name,
            process,
            api,
            &format!("/v2/images/{id}/file"),
        ))
    }

    /// Returns the path of the image whose data is this server's object.
    pub(super) fn image_path(&self) -> &str {
        self.path.trim_end_matches("/file")
    }

    /// Returns the same server with another object.
    pub(super) fn with_path(&self, path: &str) -> Self {
        Self {
            path: path.to_owned(),
            ..*self
        }
    }

    /// Downloads the whole object [`WARM_UP_DOWNLOADS`] times.
    pub(super) fn warm_up(&self) -> Result<()> {
        for _ in 0..WARM_UP_DOWNLOADS {
            load::time_download(self.api, &self.path, DOWNLOAD_TIMEOUT)?;
        }
        Ok(())
    }

    /// Downloads the whole object repeatedly for `seconds`.
    pub(super) fn download_whole(&self, connections: usize, seconds: f64) -> Result<LoadStats> {
        let ask = RequestPattern::Same(self.path.clone());
        load::run_load(self.pid, self.api, connections, seconds, &ask)
    }

    /// Reads random ranges of `len` bytes for the length of one measurement.
    pub(super) fn measure_ranges(
        &self,
        len: u64,
        options: &Options,
        connections: usize,
    ) -> Result<LoadStats> {
        self.measure_ranges_for(len, options, connections, options.seconds())
    }

    /// Reads random ranges of `len` bytes for `seconds`.
    pub(super) fn measure_ranges_for(
        &self,
        len: u64,
        options: &Options,
        connections: usize,
        seconds: f64,
    ) -> Result<LoadStats> {
        let ask = RequestPattern::Ranges {
            path: self.path.clone(),
            len,
            size: options.object_bytes(),
        };
        load::run_load(self.pid, self.api, connections, seconds, &ask)
    }
}

/// One server's measurements from each round.
pub(super) struct ServerRounds {
    pub(super) name: &'static str,
    rounds: Vec<LoadStats>,
}

impl ServerRounds {
    pub(super) fn values_per_round(&self, figure: fn(&LoadStats) -> f64) -> Vec<f64> {
        self.rounds.iter().map(figure).collect()
    }

    pub(super) fn median(&self, figure: fn(&LoadStats) -> f64) -> f64 {
        median(&self.values_per_round(figure)).unwrap_or(0.0)
    }

    /// Returns a result row that compares this server with `peer`, which is `None` if it did not run.
    pub(super) fn compare(
        &self,
        id: &'static str,
        what: &str,
        unit: &'static str,
        figure: fn(&LoadStats) -> f64,
        peer: Option<&Self>,
        bar: PassCriterion,
    ) -> Row {
        let what = format!("{what}; {}", peer.map_or("no peer", |peer| peer.name));
        let theirs = peer
            .map(|peer| peer.values_per_round(figure))
            .unwrap_or_default();
        Row::new(id, what, unit, &self.values_per_round(figure), &theirs, bar)
    }
}

/// Measures all servers in interleaved rounds. Returns the results of the first (Glimpse) and of the others.
pub(super) fn measure(
    options: &Options,
    sides: &[Side],
    id: &str,
    load: impl Fn(&Side) -> Result<LoadStats>,
) -> Result<(ServerRounds, Vec<ServerRounds>)> {
    let mut all: Vec<ServerRounds> = Vec::new();
    all.extend(sides.iter().map(|side| ServerRounds {
        name: side.name,
        rounds: Vec::new(),
    }));
    for _ in options.each_round() {
        for (side, measured) in sides.iter().zip(&mut all) {
            measured.rounds.push(load(side)?);
        }
    }
    for measured in &all {
        println!(
            "{id:<18} {:<16} {:>6.2} GB/s {:>7.4} CPU s/GiB {:>8.0} requests/s",
            measured.name,
            measured.median(LoadStats::gigabytes_per_second),
            measured.median(LoadStats::cpu_per_gib),
            measured.median(|figures| figures.requests_per_second()),
        );
    }
    Ok((all.remove(0), all))
}

/// Returns the server with the highest `merit`.
pub(super) fn best_server(
    peers: &[ServerRounds],
    merit: impl Fn(&ServerRounds) -> f64,
) -> Option<&ServerRounds> {
    peers.iter().max_by(|a, b| merit(a).total_cmp(&merit(b)))
}
