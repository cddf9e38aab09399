//! The image data path of a node: uploads, downloads, and the stores and peers that they use. It makes no decision
//! about who may do what.
//!
//! [`plane::DataPlane`] holds the components, and [`services::Services`] adds authentication, policy and metrics for
//! the API and the workers. An upload enters through [`upload::run`], and a download through
//! [`services::Services::open_download`].
//!
//! # Layers
//!
//! The modules are listed from the bottom up. Each imports only from those that are listed before it.
//!
//! 1. `log_throttle` and `no_pause` are small tools. `imports` and `worker_state` contain what the API shares with the
//!    workers in memory.
//! 2. `inspection` sets up the format checks of new data, and `pipeline` inspects, hashes and writes a stream of it.
//! 3. `stores` opens the configured stores, orders an image's locations, limits reads and tracks the stores' health.
//! 4. `records` has what is kept in or of the registry, and is part of no transfer: `holds`, `key_deletion`,
//!    `stored_boots` and the scheduled `snapshots`.
//! 5. `metrics` declares the metrics, and `cached` tracks cached images, pins and the prefetch queue.
//! 6. `peers` exchanges chunks and reports with other nodes, so that one node reads from a store for the whole cluster.
//! 7. `manifests` caches decoded manifests, and gets missing ones from a peer or computes them from the data.
//! 8. `copies` decides which nodes keep an image, and streams an upload to them.
//! 9. `download` turns a manifest and a range into a response body, fetching missing chunks and reading ahead. All
//!    reads through the cache use its `ImageReader`.
//! 10. `upload` runs an upload from its first byte to its outcome, and holds staged data and incomplete resumable
//!     uploads.
//! 11. `usage` reports used and free space, and tracks when each image was last used. `edges` keeps what the edges
//!     report about themselves.
//! 12. `peer_server` passes each request from another node to the module that answers it.
//! 13. `state`, `plane` and `services` hold the state of all the others.
//!
//! There are three exceptions:
//!
//! - Most operations need several components, such as the configuration, the registry and the stores. They take the
//!   `DataPlane` or the `Services` that holds them, instead of a long list of parameters.
//! - `records::table` lists the kinds of record in one place, so that one sweep can expire them all. It therefore names
//!   two types from `copies` and `manifests`, and `stores` looks up its own kind there.
//! - `peers` uses two readers from `download`. A node that gets a chunk for the cluster must read it as it would for
//!   its own client: through the cache (`ImageReader`), and from the store if no node has it (`StoreRead`).

pub mod cached;
pub mod copies;
pub mod download;
pub mod edges;
pub mod imports;
pub mod inspection;
pub mod log_throttle;
pub mod manifests;
pub mod metrics;
pub mod no_pause;
pub mod peer_server;
pub mod peers;
pub mod pipeline;
pub mod plane;
pub mod records;
pub mod services;
mod state;
pub mod stores;
pub mod upload;
pub mod usage;
pub mod worker_state;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use state::DataState;
