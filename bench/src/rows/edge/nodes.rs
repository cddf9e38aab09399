//! An upstream or an edge on one of the machines, for as long as a measurement needs it.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{
    client::{Client, Image},
    network::Host,
};
use crate::{Options, api::Api, glimpse::Glimpse, rows::fresh};

/// The peers write no line for a request either.
const NO_ACCESS_LOG: &str = "[log]\naccess = false\n";

/// The settings of an upstream that takes everybody for an admin.
pub(super) const OPEN: &str = "[auth]\nallow_insecure = true\n";

/// It ends by kill -9, and its data goes.
pub(super) struct Node {
    pub(super) host: Host,
    glimpse: Glimpse,
    /// On its own machine.
    pub(super) api: Api,
    data: PathBuf,
}

impl Node {
    pub(super) fn upstream(options: &Options, host: Host, settings: &str) -> Result<Self> {
        let listen = match host.address.is_loopback() {
            true => host.address,
            false => Ipv4Addr::UNSPECIFIED,
        };
        Self::start(options, "upstream", host, listen, settings)
    }

    /// `settings` begin within `[edge]`.
    pub(super) fn edge(
        options: &Options,
        name: &str,
        host: Host,
        upstream: SocketAddr,
        settings: &str,
    ) -> Result<Self> {
        let settings = format!("[edge]\nupstream = \"http://{upstream}\"\n{settings}");
        Self::start(options, name, host, Ipv4Addr::LOCALHOST, &settings)
    }

    fn start(
        options: &Options,
        name: &str,
        host: Host,
        listen: Ipv4Addr,
        settings: &str,
    ) -> Result<Self> {
        let data = fresh(options, &format!("edge-{name}"))?;
        let settings = format!("{settings}{NO_ACCESS_LOG}");
        let glimpse = host.enter(|| Glimpse::listening(options, &data, listen, &settings));
        let log = || format!("see {}", data.with_extension("log").display());
        let glimpse = glimpse.with_context(log)?;
        Ok(Self {
            host,
            api: glimpse.api,
            glimpse,
            data,
        })
    }

    /// Where other machines reach an upstream.
    pub(super) fn address(&self) -> SocketAddr {
        (self.host.address, self.api.port).into()
    }

    pub(super) fn pid(&self) -> u32 {
        self.glimpse.process.pid()
    }

    /// One on its own machine.
    pub(super) fn client(&self) -> Result<Client> {
        self.host.enter(|| Client::of(self.api))
    }

    /// A new one, with its data.
    pub(super) fn image(&self, size: u64) -> Result<Image> {
        let image = self.host.enter(|| Image::create(self.api, size))?;
        self.client()?.upload(&image)?;
        Ok(image)
    }

    /// What its admin listener answers.
    pub(super) fn admin(&self, method: &str, path: &str) -> Result<Value> {
        let ask = || self.glimpse.admin.exchange(method, path, "", b"");
        Ok(serde_json::from_slice(&self.host.enter(ask)?.1).unwrap_or_default())
    }

    pub(super) fn is_cut_off(&self) -> Result<bool> {
        Ok(self.admin("GET", "/status")?["edge"]["offline_seconds"].is_number())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.glimpse.process.kill();
        let _ = std::fs::remove_dir_all(&self.data);
    }
}
