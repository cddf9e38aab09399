//! The components that the API and the workers share.

use std::{ops::Deref, sync::Arc};

use glimpse_auth::{Auth, key_manager::KeyManager, policy::Policy};
use glimpse_base::metrics::Metrics;
use glimpse_http::{
    metrics::{RequestRecorder, TransferMetrics},
    overload::OverloadDetector,
};

use crate::plane::DataPlane;

/// The data plane together with authentication, policy and metrics. It dereferences to the data plane.
pub struct Services {
    /// The components that move image data.
    pub plane: Arc<DataPlane>,
    /// Authenticates requests.
    pub auth: Auth,
    /// Provides certificates for signed images and manages the keys of encrypted images.
    pub key_manager: Arc<KeyManager>,
    /// The authorization policy.
    pub policy: Arc<Policy>,
    /// The node's metrics.
    pub metrics: Arc<Metrics>,
    /// The metrics of transfers that nodes share with edges.
    pub transfer_metrics: Arc<TransferMetrics>,
    /// Counts and times the requests to the API.
    pub requests: Arc<RequestRecorder>,
    /// Detects overload from scheduling delay (`limits.max_scheduling_delay`).
    pub overload: OverloadDetector,
}

impl Deref for Services {
    type Target = Arc<DataPlane>;

    fn deref(&self) -> &Self::Target {
        &self.plane
    }
}
