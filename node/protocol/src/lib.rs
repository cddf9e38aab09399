//! What nodes, edges and clients must agree on: image attributes and properties, list queries, hashes, entity tags,
//! invalidation tickets, rendezvous hashing, and the formats of chunk batches, deltas and boot sets.
//!
//! Items marked `#[doc(hidden)]` are for Glimpse's own crates. They are not offered to other programs, and can change
//! in any release.

pub mod attribute;
pub mod batch;
pub mod blocks;
pub mod boot_set;
#[doc(hidden)]
pub mod catalog;
#[doc(hidden)]
pub mod checksum;
pub mod chunk_use;
pub mod delta;
pub mod delta_base;
pub mod etag;
pub mod expected;
pub mod hashes;
pub mod hold;
pub mod image_format;
#[doc(hidden)]
pub mod image_use;
pub mod list_query;
pub mod properties;
#[doc(hidden)]
pub mod referrals;
pub mod rendezvous;
#[doc(hidden)]
pub mod sharing;
pub mod tickets;
