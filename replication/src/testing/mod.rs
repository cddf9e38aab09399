//! Test support for this crate and the crates that depend on it: a simulated clock, disk, network and state machine,
//! and checks of Raft's invariants.

mod clock;
mod cluster;
mod disk;
mod driven;
mod invariants;
mod machine;

use std::time::Duration;

pub use glimpse_base::random::Random;

pub use self::{
    clock::{HostClock, ManualClock},
    cluster::{Cluster, Member, ResponseReceiver, SimTransport},
    disk::SimDisk,
    driven::DrivenGroup,
    invariants::Invariants,
    machine::{Applied, Durable, ListMachine},
};
use crate::{Beginning, Config};

/// Returns the number of crash points that a test should try: `GLIMPSE_CRASH_POINTS`, or `default`.
pub fn crash_points(default: u64) -> u64 {
    env_number("GLIMPSE_CRASH_POINTS").unwrap_or(default)
}

/// Returns the seed for a randomized test: `GLIMPSE_SEED` to repeat a run, or else one derived from the clock. Prints
/// it, so that it appears in the output of a failed test.
pub fn seed() -> u64 {
    let seed = env_number("GLIMPSE_SEED").unwrap_or_else(|| {
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        Random::new(u64::from(now.subsec_nanos()) ^ now.as_secs()).next_u64() >> 16
    });
    println!("GLIMPSE_SEED={seed}");
    seed
}

/// Parses the environment variable `name` as a number.
pub fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Returns settings with small limits, so that tests reach them.
pub fn config(raft_id: u64) -> Config {
    Config {
        raft_id,
        beginning: Beginning::Group(vec![raft_id]),
        tick: Duration::from_millis(20),
        election_ticks: 10,
        heartbeat_ticks: 2,
        queue: 1024,
        max_batch: 256,
        max_batch_bytes: 1 << 20,
        max_command_bytes: 1 << 20,
        timeout: Duration::from_secs(5),
        checkpoint_bytes: 1 << 20,
        checkpoint_interval: Duration::from_secs(30),
        keep_entries: 16,
        keep_bytes: 1 << 20,
        segment_bytes: 1 << 18,
    }
}
