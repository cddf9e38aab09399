//! What nodes, edges and clients must agree on: image attributes and properties, list queries, hashes, entity tags,
//! invalidation tickets, rendezvous hashing, and the formats of chunk batches, deltas and boot sets.

pub mod access;
mod anchors;
pub mod attribute;
pub mod batch;
pub mod blocks;
pub mod boot_set;
pub mod catalog;
pub mod checksum;
pub mod chunk_runs;
pub mod chunk_use;
pub mod delta;
pub mod delta_base;
pub mod encryption;
pub mod etag;
pub mod expected;
pub mod hashes;
pub mod hold;
pub mod image_format;
pub mod image_use;
pub mod list_query;
pub mod parts;
pub mod properties;
pub mod qcow2_check;
pub mod rendezvous;
pub mod reports;
pub mod sharing;
pub mod tickets;
