//! Test support (feature `testing`): the conformance suite that every driver passes, a fault injection layer, and a
//! simulated disk that can lose power and run out of space.

#[expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a suite fails by panicking, wherever it is built"
)]
mod conformance;
mod faults;
mod sim_disk;

pub use conformance::{collect, conformance, list, put, read_only, sample};
pub use faults::{Fault, Faults};
pub use sim_disk::SimDisk;
