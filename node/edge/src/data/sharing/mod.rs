//! Moves chunks between edges. A hand-made site and a sharing group use the same code, and differ only in who refers
//! an edge to its peers: the chunk's owner in a site, and the upstream in a group.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `fetch` | Gets one chunk from the peers or the upstream, over HTTP. |
//! | `failover` | Decides which of these sources to use, and when to try another. It does no I/O itself. |
//! | `relay` | The part of a chunk that has arrived, from which other edges are served meanwhile. |
//! | `send` | Sends a chunk to another edge. |
//! | `history` | How long chunks have taken, and which peers have failed. |
//! | `window` | Holds back new prefetches while an earlier one is slow. |
//! | `group` | This host's identity in its group, and its contact with the upstream. |
//! | `stall_check` | Finds out whether large responses from a peer arrive. |

mod failover;
mod fetch;
pub(crate) mod group;
mod history;
mod relay;
pub(crate) mod send;
#[cfg(test)]
mod simulation;
pub(crate) mod stall_check;
mod window;

use std::time::Duration;

use http::HeaderName;

pub(super) use self::fetch::fetch_chunk;
pub(crate) use self::{group::Group, relay::Sink};
use self::{
    history::History, relay::Relays, send::Sender, stall_check::StallCheck, window::Window,
};

/// In a request, asks for the chunk as a frame that may be sent while it arrives. In a response, says that this is
/// done, with the value [`STORED`] or [`ARRIVING`].
pub(crate) const RELAY: HeaderName = HeaderName::from_static("glimpse-relay");
const STORED: &str = "stored";
const ARRIVING: &str = "arriving";

/// The request header with the number of bytes that the caller already has from a slow source. It wants the chunk only
/// if this edge has clearly more.
const AHEAD_OF: HeaderName = HeaderName::from_static("glimpse-ahead-of");

/// The request header with the caller's id in its site. It allows the chunk's owner to answer with referrals.
pub(crate) const REFER: HeaderName = HeaderName::from_static("glimpse-refer");

/// The request header with the ticket of a referral from the upstream.
pub(crate) const TICKET: HeaderName = HeaderName::from_static("glimpse-peer-ticket");

/// By how many bytes one source of a chunk must lead another to count as the faster one.
const CLEAR_LEAD_BYTES: usize = 64 << 10;

/// The state of an edge's exchange of chunks with its peers.
#[derive(Default)]
pub(crate) struct Sharing {
    pub(crate) relays: Relays,
    pub(crate) sender: Sender,
    pub(crate) window: Window,
    pub(crate) stall_check: StallCheck,
    history: History,
}

impl Sharing {
    /// Returns the time after which a fetch that a guest waits for counts as slow.
    pub(super) fn slow_urgent_fetch_time(&self) -> Duration {
        2 * self.history.check_interval(true)
    }
}
