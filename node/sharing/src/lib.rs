//! Gets a chunk that many machines want from one of them, so that its origin sends it only once. The nodes of a cluster,
//! the edges of a site and the hosts of a group all use this crate. Each brings its own [`failover::Transport`], because
//! they differ in their connections and in who may ask whom.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`tracker`] | Refers each caller of a chunk to the earlier ones, so that they form a chain. |
//! | [`failover`] | Decides which source to use, and when to try another. It does no I/O itself. |
//! | [`relay`] | The part of a chunk that has arrived, from which the rest of the chain is served meanwhile. |
//! | [`history`] | How long chunks have taken, and which peers have failed. |

pub mod failover;
pub mod history;
pub mod relay;
#[cfg(test)]
mod simulation;
pub mod tracker;

use http::HeaderName;

/// In a request, asks for the chunk as a frame that may be sent while it arrives. In a response, says that this is
/// done, and has the chunk's [`relay::Availability`].
pub const RELAY: HeaderName = HeaderName::from_static("glimpse-relay");

/// The request header with the number of bytes that the caller already has from a slow source. It wants the chunk only
/// if the peer has clearly more.
pub const AHEAD_OF: HeaderName = HeaderName::from_static("glimpse-ahead-of");

/// By how many bytes one source of a chunk must lead another to count as the faster one.
const CLEAR_LEAD_BYTES: usize = 64 << 10;
