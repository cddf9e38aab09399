//! The image data path: uploads, downloads and the state they share.
//!
//! Uploads:
//! - `upload` runs one upload from its first byte to its outcome, including cleanup.
//! - `pipeline` feeds the bytes to the format inspector, the `hashes` and the store, with bounded buffering.
//! - `staging` holds data awaiting import, and `parts` holds incomplete resumable uploads.
//!
//! Downloads:
//! - `download` turns a manifest and a range into a response body; `straight` does so for trusted data that needs no
//!   verification.
//! - `source` fetches missing chunks from the image's `locations`. `runs` reads consecutive chunks with one request,
//!   `gather` collects the pieces of a chunk, and `outages` backs off from servers that failed recently.
//! - `ahead` sizes the read-ahead window, and `trails` carries it across a client's consecutive range requests.
//! - `once` has one node read from a store on behalf of the whole cluster.
//! - `batch` encodes chunks for an edge; `boot_set` and `kept_boots` track which chunks an edge needs first.
//!
//! Manifests:
//! - `manifests` caches decoded manifests in memory, and `borrow` fetches missing ones from peers.
//! - `rebuild` computes a manifest in one `pass` over the data, which reads several `ranges` at once and caches the
//!   chunks. `reading` lets clients stream the data meanwhile.
//! - `learn` records the result for data that had no manifest, and `describe` does so for images that no client reads.
//!
//! Limits and bookkeeping:
//! - `slots` limits concurrent uploads and downloads, and `places` limits store reads and cache verifications.
//! - `cached` tracks cached images and the prefetch queue.
//! - `chunk_use` records the cache hits and misses of a download, and `recents` keeps them for the latest downloads.
//! - `said` throttles log messages about corrupt data.

pub mod cached;
mod compat;
mod counters;
pub mod download;
pub mod imports;
pub mod kept_boots;
pub mod key_deletion;
pub mod manifests;
pub mod no_pause;
pub mod peers;
pub mod plane;
pub(crate) mod responses;
pub mod said;
pub mod services;
mod state;
pub mod stores;
pub mod upload;
pub mod worker_state;

#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use counters::{Counter, Counters};
pub use state::DataState;
