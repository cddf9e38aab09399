//! Edge mode, in which Glimpse runs as a caching proxy in front of another Image API, called the upstream. An edge has
//! a chunk cache but no registry. See `docs/edge.md`.
//!
//! Modules use only modules from the same or a lower row of this table. The exception is `Edge`, the state that the top
//! rows share.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `run`, `service`, `peer_service`, `admin` | The listeners and request routing. |
//! | `reporter` | The reports to the upstream, for the nodes' list of edges. |
//! | `doctor`, `port_check`, `status` | The checks of `glimpse doctor`, and the report of `glimpse status`. |
//! | `offline_report` | What the edge can serve while it is offline, to whom and until when. |
//! | `reload`, `audit` | Reloading the configuration, and the background audit of the cache. |
//! | `download`, `offline`, `prefetch`, `temp_urls` | The requests that the edge answers itself. |
//! | `inventory`, `name` | The cached images and the edge's name, for all reports. |
//! | `nbd_exports` | The edge's cached images as NBD exports. |
//! | `nova` | The interface to Nova's image cache, which `glimpse-nova` fills. |
//! | `account` | The edge's own logins. |
//! | `persistence` | State that is persisted across restarts. |
//! | `proxy` | Forwarding of every request that the edge does not answer itself. |
//! | `authorization` | Checks of whether a client may download an image. |
//! | `data` | Known images, their chunks and boot sets, verification, and the exchange with other edges. |
//! | `grants`, `documents` | Cached authorizations, version lists and schemas of the upstream. |
//! | `upstream` | The upstream's addresses, their health, and the link to them. |
//! | `caller` | Client identities. |
//! | [`nbd`] | An NBD server, which exports images as block devices. It also works without an edge. |

pub mod account;
mod admin;
mod audit;
pub mod authorization;
pub mod caller;
pub mod clock;
pub mod data;
mod doctor;
mod documents;
mod download;
pub mod error;
mod grants;
mod headers;
mod inventory;
pub mod logins;
mod metrics;
mod name;
pub mod nbd;
mod nbd_exports;
pub mod nova;
mod offline;
mod offline_report;
mod peer_service;
mod persistence;
mod port_check;
mod prefetch;
mod proxy;
mod reload;
mod reporter;
mod run;
mod service;
pub mod state_file;
mod status;
mod temp_urls;
mod unverified;
pub mod upstream;

use std::{ops::Deref, sync::Arc};

use glimpse_base::tls::Certificate;
use glimpse_http::{
    cache_audit::CacheAudit, metrics::RequestRecorder, overload::OverloadDetector,
    overload_queue::OverloadQueue,
};
use parking_lot::Mutex;

use self::{authorization::Authorizer, data::EdgePlane};
pub use self::{
    metrics::EdgeMetrics,
    run::{RunningEdge, StartError},
};

/// The state of an edge's listeners. It dereferences to the [`EdgePlane`].
pub(crate) struct Edge {
    plane: Arc<EdgePlane>,
    authorizer: Arc<Authorizer>,
    /// The login with which temporary URLs download.
    temp_url_account: account::Account,
    /// This edge's name in its reports.
    name: String,
    inventory: inventory::Inventory,
    /// This edge's name in `Via` headers, which is unique to this process.
    pseudonym: String,
    overload: OverloadDetector,
    overload_queue: OverloadQueue,
    requests: RequestRecorder,
    /// Held while the configuration is reloaded.
    reloading: Mutex<()>,
    /// The certificate of the API listener, if it uses TLS.
    certificate: Option<Arc<Certificate>>,
    /// The background audit of the cache, unless it is disabled.
    audit: Option<Mutex<CacheAudit>>,
    port_check: port_check::PortCheck,
    /// Nova's image cache, if `[edge.nova]` is on.
    nova: Option<Arc<dyn nova::HostCache>>,
}

impl Deref for Edge {
    type Target = EdgePlane;

    fn deref(&self) -> &EdgePlane {
        &self.plane
    }
}
