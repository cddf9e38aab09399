//! The JSON reports that nodes and edges write, and that commands and peers read.
//!
//! The reader can be one release ahead of the writer, so every new field must be an `Option`.

pub mod cache;
pub mod edge;
pub mod edge_contact;
pub mod error;
pub mod listener;
pub mod operations;
pub mod status;
pub mod usage;
