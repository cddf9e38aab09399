//! Puts images on a compute host, so that Nova boots from them without a download. See `docs/nova.md`.
//!
//! [`cache`] runs inside an edge and fills Nova's image cache. [`mount`] is the FUSE file system through which guests
//! read images that are not complete yet, and runs in a process of its own. `confinement` has what both must know
//! about AppArmor and SELinux.

pub mod cache;
mod confinement;
pub mod mount;
