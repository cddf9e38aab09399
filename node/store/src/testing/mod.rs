//! For tests: the conformance suite that every driver passes, a layer of faults, and a disk that loses power and
//! runs out of room (feature `testing`).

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
