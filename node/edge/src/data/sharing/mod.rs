//! Moves chunks between edges. A hand-made site and a sharing group use the same code, and differ only in who refers
//! an edge to its peers: the chunk's owner in a site, and the upstream in a group. `glimpse_sharing` makes the decisions.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `fetch` | Gets one chunk from the peers or the upstream, over HTTP. |
//! | `send` | Sends a chunk to another edge. |
//! | `window` | Holds back new prefetches while an earlier one is slow. |
//! | `group` | This host's identity in its group, and its contact with the upstream. |
//! | `stall_check` | Finds out whether large responses from a peer arrive. |

mod fetch;
pub(crate) mod group;
pub(crate) mod send;
pub(crate) mod stall_check;
mod window;

use std::{sync::Arc, time::Duration};

use glimpse_sharing::{
    history::History,
    relay::{Relay, Relays},
};
use http::HeaderName;

pub(super) use self::fetch::fetch_chunk;
pub(crate) use self::group::Group;
use self::{send::Sender, stall_check::StallCheck, window::Window};
use crate::data::{Image, image::DataTag};

/// The request header with the caller's id in its site. It allows the chunk's owner to answer with referrals.
pub(crate) const REFER: HeaderName = HeaderName::from_static("glimpse-refer");

/// The request header with the ticket of a referral from the upstream.
pub(crate) const TICKET: HeaderName = HeaderName::from_static("glimpse-peer-ticket");

/// The state of an edge's exchange of chunks with its peers.
#[derive(Default)]
pub(crate) struct Sharing {
    /// The chunks that this edge is fetching, by their image and index.
    relays: Relays<(DataTag, u32)>,
    pub(crate) sender: Sender,
    pub(crate) window: Window,
    pub(crate) stall_check: StallCheck,
    history: History,
}

impl Sharing {
    /// Returns the relay of a chunk that this edge is about to fetch.
    pub(crate) fn open_relay(&self, image: &Image, index: u32) -> Arc<Relay> {
        let new = || Relay::new(index, image.chunk_len(index), image.chunk_digest(index));
        self.relays.open((image.tag, index), new)
    }

    /// Returns the time after which a fetch that a guest waits for counts as slow.
    pub(super) fn slow_urgent_fetch_time(&self) -> Duration {
        2 * self.history.check_interval(true)
    }
}
