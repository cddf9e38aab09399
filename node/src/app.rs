//! The components of a running node. Only this crate uses all of them.

use std::{ops::Deref, sync::Arc};

use glimpse_api::state::ApiState;
use glimpse_base::{Finding, tls::Certificate};
use glimpse_registry::cluster::unconfirmed_losses;
use parking_lot::Mutex;

/// The components of a running node, built once at startup and shared as `Arc<App>`. It dereferences to `ApiState` and
/// the layers inside that, so their fields, such as `registry`, can be used directly on an `App`.
pub(crate) struct App {
    /// The state of the API, which holds the services and the data plane.
    pub(crate) state: Arc<ApiState>,
    /// Held while the configuration is reloaded.
    pub reloading: Mutex<()>,
    /// The certificate of the API listener, if it uses TLS.
    pub certificate: Option<Arc<Certificate>>,
}

impl App {
    /// Returns a warning until an operator accepts that the cluster has lost a diverged member's writes.
    pub(crate) fn lost_writes_finding(&self) -> Option<Finding> {
        let nodes = unconfirmed_losses(&self.registry.read_local()).ok()?;
        let message = "the cluster has lost writes, and serves only admins until you run `glimpse restore --confirm`";
        let remedy = "follow \"Recover lost writes\" in docs/cluster.md";
        (!nodes.is_empty()).then(|| Finding::new("restore", message, remedy).warning())
    }

    /// Returns a finding while the registry refuses writes for lack of disk space.
    pub(crate) fn full_registry_finding(&self) -> Option<Finding> {
        let message = "the registry's disk is nearly full on this node or another, so only writes that free space are \
            accepted: delete images, or free disk space";
        let remedy = "see \"A full disk\" in docs/reference/sizing.md";
        self.registry
            .status()
            .tight
            .then(|| Finding::new("node.data_dir", message, remedy))
    }
}

impl Deref for App {
    type Target = Arc<ApiState>;

    fn deref(&self) -> &Self::Target {
        &self.state
    }
}
