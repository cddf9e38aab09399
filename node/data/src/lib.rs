//! The image data path of a node: uploads, downloads, and the stores and peers that they use. It makes no decision
//! about who may do what.
//!
//! [`plane::DataPlane`] holds the components, and [`services::Services`] adds authentication, policy and metrics for
//! the API and the workers. An upload enters through [`upload::run`], and a download through
//! [`services::Services::open_download`].
//!
//! - `upload` inspects, hashes and stores incoming data, and holds staged data and incomplete resumable uploads.
//! - `download` turns a manifest and a range into a response body, fetching missing chunks and reading ahead. All
//!   reads through the cache use its `ImageReader`.
//! - `copies` decides which nodes keep an image, and streams an upload to them.
//! - `manifests` caches decoded manifests and computes missing ones from the data.
//! - `base_indexes` indexes the blocks of older images, so that a rebuilt image can be sent as block deltas.
//! - `inherited_boots` maps the boot set of an older image to a related one that has never been booted.
//! - `peers` exchanges chunks with other nodes, so that one node reads from a store for the whole cluster.
//! - `stores` opens the configured stores, limits reads from them and tracks their health.
//! - `cached` tracks cached images, pins and the prefetch queue.
//! - `usage` reports used and free space, and tracks when each image was last used.
//! - `raw_view` reads qcow2 images as raw disks, and keeps raw copies of them in Ceph.
//! - `edges` keeps what the edges report about themselves.
//! - `imports` and `worker_state` contain what the API shares with the workers in memory.
//! - The folder `records` has what is kept in or of the registry, and is part of no transfer: `holds`, `key_deletion`,
//!   `stored_boots` and the scheduled `snapshots`.

pub mod base_indexes;
pub mod cached;
pub mod copies;
pub mod download;
pub mod edges;
pub mod imports;
pub mod inherited_boots;
pub mod log_throttle;
pub mod manifests;
pub mod metrics;
pub mod no_pause;
pub mod peers;
pub mod plane;
pub mod raw_view;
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
