//! The parts of `glimpse usage` that ask Ceph about raw copies and clones.
//!
//! `pools` divides the space of each pool, `image` reports on one image, and `clones` finds the uses that no request
//! shows.

pub mod clones;
pub mod image;
pub mod pools;
