//! A server that takes part in a comparison, and the standard loads that are applied to it.

use anyhow::Result;

use crate::{
    Options,
    api::Api,
    load::{self, LoadStats, RequestPattern},
    process::Process,
};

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

    /// Downloads the whole object repeatedly for `seconds`.
    pub(super) fn download_whole(&self, connections: usize, seconds: f64) -> Result<LoadStats> {
        let ask = RequestPattern::Same(self.path.clone());
        load::load(self.pid, self.api, connections, seconds, &ask)
    }

    /// Reads random ranges of `len` bytes for the length of one measurement.
    pub(super) fn ranges(
        &self,
        len: u64,
        options: &Options,
        connections: usize,
    ) -> Result<LoadStats> {
        let ask = RequestPattern::Ranges {
            path: self.path.clone(),
            len,
            size: options.object_bytes(),
        };
        load::load(self.pid, self.api, connections, options.seconds(), &ask)
    }
}
