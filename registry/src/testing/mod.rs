//! Test support for this crate and its dependents: seeded generators of random commands and queries, and an oracle for
//! listings.

mod commands;
pub mod metadefs;
pub mod oracle;
mod queries;

use std::{io::Read as _, path::PathBuf, time::Duration};

use glimpse_base::ImageId;
use glimpse_replication::transport::Snapshot;
use rand::{RngExt as _, rngs::StdRng};

pub use self::{
    commands::{PROJECTS, attributes, begin, finish, random_attributes, random_command},
    queries::random_query,
};
use crate::cluster;

/// One second in state machine time, which counts microseconds.
pub const SECOND: u64 = 1_000_000;

/// Returns the complete contents of a snapshot.
pub fn bytes(snapshot: &dyn Snapshot) -> Vec<u8> {
    let mut bytes = Vec::new();
    let read = snapshot
        .read()
        .and_then(|mut from| from.read_to_end(&mut bytes));
    assert!(read.is_ok(), "{read:?}");
    bytes
}

/// Asserts that two serialized states are equal, without printing them on failure.
pub fn assert_same_state(left: &[u8], right: &[u8]) {
    let first = left.iter().zip(right).position(|(a, b)| a != b);
    assert!(
        left == right,
        "states of {} and {} bytes differ from byte {first:?} on",
        left.len(),
        right.len()
    );
}

/// Returns a cluster node at the current feature level, named after its id.
pub fn cluster_node(raft_id: u64) -> cluster::Node {
    cluster::Node {
        raft_id,
        name: raft_id.to_string(),
        address: String::new(),
        disk: String::new(),
        version: String::new(),
        removed: false,
        features: glimpse_base::formats::FEATURES,
    }
}

/// Returns an easily recognizable image id made from a number.
pub fn image_id(id: u128) -> ImageId {
    ImageId(id.to_be_bytes())
}

/// Returns a random element of `all`.
pub fn pick<'a, T>(rng: &mut StdRng, all: &'a [T]) -> &'a T {
    &all[rng.random_range(0..all.len())]
}

/// Returns the configuration of a one-node registry with short ticks and small limits.
pub fn single_node_config(
    dir: PathBuf,
    upload_lease: Duration,
    incarnation: u128,
) -> crate::Config {
    crate::Config {
        dir,
        replication: glimpse_replication::Config {
            raft_id: 1,
            beginning: glimpse_replication::Beginning::Group(vec![1]),
            tick: Duration::from_millis(10),
            election_ticks: 10,
            heartbeat_ticks: 2,
            queue: 1024,
            max_batch: 64,
            max_batch_bytes: 1 << 20,
            max_command_bytes: 1 << 20,
            timeout: Duration::from_secs(10),
            checkpoint_bytes: 64 << 20,
            checkpoint_interval: Duration::from_secs(60),
            keep_entries: 0,
            keep_bytes: 0,
            segment_bytes: 1 << 20,
        },
        upload_lease,
        table_cache_bytes: 8 << 20,
        incarnation,
    }
}
