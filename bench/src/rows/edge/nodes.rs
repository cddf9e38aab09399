//! Runs an upstream or an edge on a simulated host for the duration of a measurement.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use anyhow::{Context, Result};
use serde_json::Value;

use super::{
    client::{EdgeImage, VerifyingClient},
    network::Host,
};
use crate::{
    Options,
    api::Api,
    glimpse::{Glimpse, NO_ACCESS_LOG},
    rows::fresh_data_dir,
};

/// Settings for an upstream that treats every caller as an admin.
pub(crate) const ALL_ADMINS: &str = "[auth]\nallow_insecure = true\n";

/// A running upstream or edge. On drop it is killed with SIGKILL and its data is deleted.
pub(crate) struct Node {
    pub(crate) host: Host,
    glimpse: Glimpse,
    /// The node's API, as reached from its own host.
    pub(crate) api: Api,
    data: PathBuf,
}

impl Node {
    pub(crate) fn start_upstream(options: &Options, host: Host, settings: &str) -> Result<Self> {
        Self::start(options, "upstream", host, Ipv4Addr::UNSPECIFIED, settings)
    }

    /// Starts an edge. `settings` is appended to its configuration, starting inside the `[edge]` section.
    pub(crate) fn start_edge(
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
        let data = fresh_data_dir(options, &format!("edge-{name}"))?;
        let settings = format!("{settings}{NO_ACCESS_LOG}");
        let glimpse = host.enter(|| Glimpse::start_on_address(options, &data, listen, &settings));
        let log = || format!("see {}", data.with_extension("log").display());
        let glimpse = glimpse.with_context(log)?;
        Ok(Self {
            host,
            api: glimpse.api,
            glimpse,
            data,
        })
    }

    /// Returns the address at which other hosts reach this upstream.
    pub(crate) fn address(&self) -> SocketAddr {
        (self.host.address, self.api.port).into()
    }

    /// Returns the path of the node's configuration file.
    pub(crate) fn config_file(&self) -> PathBuf {
        self.data.with_extension("toml")
    }

    /// Connects a client from the node's own host.
    pub(crate) fn client(&self) -> Result<VerifyingClient> {
        self.host.enter(|| VerifyingClient::from_api(self.api))
    }

    /// Creates an image of `size` bytes and uploads its data.
    pub(super) fn upload_image(&self, size: u64) -> Result<EdgeImage> {
        let image = self.host.enter(|| EdgeImage::create(self.api, size))?;
        self.client()?.upload(&image)?;
        Ok(image)
    }

    /// Sends a request to the admin endpoint and returns the JSON response.
    pub(super) fn admin_request(&self, method: &str, path: &str) -> Result<Value> {
        let ask = || self.glimpse.admin.exchange(method, path, "", b"");
        Ok(serde_json::from_slice(&self.host.enter(ask)?.1).unwrap_or_default())
    }

    pub(super) fn is_offline(&self) -> Result<bool> {
        Ok(self.admin_request("GET", "/status")?["edge"]["offline_seconds"].is_number())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.glimpse.process.kill();
        let _ = std::fs::remove_dir_all(&self.data);
    }
}
