//! The JSON reports that nodes and edges write, and that commands and peers read.
//!
//! The reader can be one release ahead of the writer, so every new field must be an `Option`.

#![expect(
    missing_docs,
    reason = "a field has a comment only if its name in the JSON does not explain it"
)]

pub mod cache;
pub mod edge;
pub mod edge_contact;
pub mod error;
pub mod listener;
pub mod operations;
pub mod status;
pub mod usage;
