//! A read-only FUSE file system of images.

pub mod chunk_map;
pub mod layout;
pub mod wire;
