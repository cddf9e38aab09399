//! Edge mode, in which Glimpse runs as a caching proxy in front of another Image API, called the upstream. An edge has
//! a chunk cache but no registry. See `docs/edge.md`.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `run`, `service`, `admin` | The listeners and request routing. |
//! | `proxy` | Forwarding of every request that the edge does not answer itself. |
//! | `upstream` | The upstream's addresses, their health, and the link to them. |
//! | `caller`, `authorization` | Client identities and cached authorizations from the upstream. |
//! | `data` | Known images, their chunks, and verification of images without a manifest. |
//! | `download`, `offline`, `prefetch` | The requests that the edge answers itself. |
//! | [`nbd`] | An NBD server, which exports images as block devices. It also works without an edge. |
//! | `nbd_exports` | The edge's cached images as NBD exports. |
//! | `documents` | Cached version and schema documents of the upstream. |
//! | `site` | Cooperation with the other edges of the site. |
//! | `boots` | The chunks that a machine reads while it boots from an image. |
//! | `persistence` | State that is persisted across restarts. |

mod admin;
mod authorization;
mod boots;
mod caller;
mod clock;
mod data;
mod documents;
mod download;
mod error;
pub mod nbd;
mod nbd_exports;
mod offline;
mod persistence;
mod prefetch;
mod proxy;
mod run;
mod service;
mod site;
mod upstream;

use std::sync::Arc;

use glimpse_cache::Cache;
use glimpse_config::Config;
use glimpse_host::{metrics::Metrics, overload::OverloadDetector};
use glimpse_http::slots::Slots;

pub(crate) use self::error::EdgeError;
pub use self::run::{RunningEdge, StartError};

/// The shared state and components of an edge.
pub(crate) struct Edge {
    pub(crate) config: Config,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) cache: Arc<Cache>,
    /// This edge's name in `Via` headers, which is unique to this process.
    pseudonym: String,
    upstream: upstream::Upstream,
    site: Option<site::Site>,
    authorizations: authorization::AuthorizationCache,
    images: data::ImageTable,
    boots: boots::BootRecorder,
    documents: documents::Documents,
    /// Verifies tokens locally while the edge is offline. Set only if `auth.mode` is `keystone`.
    offline_authorizer: Option<authorization::OfflineAuthorizer>,
    downloads: Arc<Slots>,
    encoder: glimpse_protocol::batch::Encoder,
    overload: OverloadDetector,
}
