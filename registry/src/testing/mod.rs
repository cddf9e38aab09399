//! What tests of this crate and of those above it need: random commands and queries from a seed, and what a listing
//! must give.

mod commands;
pub mod metadefs;
pub mod oracle;
mod queries;

use std::io::Read as _;

use glimpse_replication::transport::Snapshot;
use rand::{RngExt as _, rngs::StdRng};

pub use self::{
    commands::{PROJECTS, attributes, begin, finish, random_attributes, random_command},
    queries::random_query,
};
use crate::{cluster, image::ImageId};

/// In the machine's time.
pub const SECOND: u64 = 1_000_000;

/// All that is in the tables.
pub fn bytes(snapshot: &dyn Snapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = snapshot
        .read()
        .and_then(|mut from| from.read_to_end(&mut bytes));
    assert!(read.is_ok(), "{read:?}");
    bytes
}

/// Compares two states without printing them.
pub fn assert_same_state(left: &[u8], right: &[u8]) {
    let first = left.iter().zip(right).position(|(a, b)| a != b);
    assert!(
        left == right,
        "states of {} and {} bytes differ from byte {first:?} on",
        left.len(),
        right.len()
    );
}

/// A node of this program, named by its id.
pub fn cluster_node(raft_id: u64) -> cluster::Node {
    cluster::Node {
        raft_id,
        name: raft_id.to_string(),
        address: String::new(),
        disk: String::new(),
        version: String::new(),
        removed: false,
        features: cluster::FEATURES,
    }
}

/// An id that is easily told from others.
pub fn image_id(id: u128) -> ImageId {
    ImageId(id.to_be_bytes())
}

/// Any of them.
pub fn pick<'a, T>(rng: &mut StdRng, all: &'a [T]) -> &'a T {
    &all[rng.random_range(0..all.len())]
}
