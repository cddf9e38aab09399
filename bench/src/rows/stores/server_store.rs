//! One bucket or pool in Ceph, for the rows of other suites.

use std::net::SocketAddr;

use anyhow::Result;

use super::{fixture::StoreContainers, store::Store};
use crate::Options;

/// A store that starts empty and is removed on drop.
pub(in crate::rows) struct ServerStore {
    store: Store,
    containers: StoreContainers,
}

impl ServerStore {
    pub(in crate::rows) fn s3(options: &Options) -> Result<Self> {
        Self::create(options, Store::S3)
    }

    pub(in crate::rows) fn thin_rbd(options: &Options) -> Result<Self> {
        Self::create(options, Store::Thin)
    }

    fn create(options: &Options, store: Store) -> Result<Self> {
        let containers = StoreContainers::create(options, [store].into())?;
        Ok(Self { store, containers })
    }

    /// Returns the settings that make this the only store, for Glimpse and for Glance.
    pub(in crate::rows) fn settings(&self) -> Result<(String, String)> {
        let (ours, theirs) = self.store.settings(&self.containers.servers)?;
        let name = self.store.name();
        let driver = self.store.driver();
        let only = format!(
            "[DEFAULT]\nenabled_backends = {name}:{driver}\n[glance_store]\ndefault_backend = {name}\n"
        );
        Ok((ours, theirs + &only))
    }

    pub(in crate::rows) fn s3_address(&self) -> Result<SocketAddr> {
        let url = self.containers.servers.get("RGW_S3_ENDPOINT")?;
        Ok(url.trim_start_matches("http://").parse()?)
    }

    /// Removes all objects, so that another cluster can use the store.
    pub(in crate::rows) fn empty(&self) -> Result<()> {
        self.containers
            .run_native_client::<()>(self.store, &["clear"])?;
        self.containers.run_native_client(self.store, &["make"])
    }
}
