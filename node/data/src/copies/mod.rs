//! Keeps an image on several nodes, in a file store whose directory is per node.
//!
//! `roster` describes the nodes, and `policy` and `requirements` say how many of them must hold an image. The
//! replicator uses the same three modules to restore missing copies later. `proof` guards every removal of a copy.
//! `directories` finds out which nodes share a directory, and `sole_data` which images would be lost with a node.
//!
//! The other modules make the first copies while an upload or import arrives:
//!
//! 1. `plan` ranks the peers and says how many of them must have a copy.
//! 2. `sender` streams the data to those peers (`protocol`), and replaces a peer that fails.
//! 3. On each peer, `receiver` makes the copy and its manifest durable before it replies.
//! 4. The upload records all copies with the one command that makes the image active.
//!
//! If the upload fails, each peer sees that in the registry and removes its own copy. `writer` connects these steps to
//! a real node; the simulation has its own connection. `handover` confirms the copies of an import that another process
//! began.

pub mod directories;
pub mod handover;
pub mod locks;
pub mod plan;
pub mod policy;
pub mod proof;
pub mod protocol;
pub mod receiver;
pub mod requirements;
pub mod roster;
pub mod sender;
pub mod sole_data;
mod sparse_body;
pub(crate) mod state;
pub mod writer;
