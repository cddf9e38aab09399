//! Finds out whether large responses from a peer arrive. With a wrong MTU, a network passes small packets and drops
//! large ones, so all health checks succeed although no chunk ever arrives.
//!
//! The fetches of chunks cannot show this reliably: a healthy peer may be slow because of its rate limit, and after a
//! repair there may be no fetch for days. Each edge therefore asks one peer regularly for a response of padding.

use std::{sync::Arc, time::Duration};

use backon::BackoffBuilder as _;
use http::Method;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::group::PAUSES;
use crate::{caller, data::EdgePlane, upstream::Endpoint};

pub(crate) const PADDING_PATH: &str = "/v1/padding";

/// The body of the response. It fills several jumbo frames.
pub(crate) static PADDING: [u8; 32 << 10] = [0; 32 << 10];

/// How long each request of a check may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The result of the latest check.
#[derive(Default)]
pub(crate) struct StallCheck {
    stalled_peer: Mutex<Option<String>>,
}

impl StallCheck {
    /// Returns the URL of the peer that was checked last, if its large responses stall.
    pub(crate) fn stalled_peer(&self) -> Option<String> {
        self.stalled_peer.lock().clone()
    }

    /// Checks a peer. Without one, it only forgets the last result.
    pub(super) async fn run(&self, peer: Option<Arc<Endpoint>>) {
        let mut stalled = None;
        if let Some(peer) = peer
            && only_large_responses_stall(&peer).await
        {
            stalled = Some(peer.url.clone());
        }

        let before = std::mem::replace(&mut *self.stalled_peer.lock(), stalled.clone());
        if let (None, Some(url)) = (before, stalled) {
            tracing::warn!(url, "large responses from a peer stall; check the MTU");
        }
    }
}

/// The small request and the repetition rule out a peer that is frozen, or that was frozen for a moment.
async fn only_large_responses_stall(peer: &Arc<Endpoint>) -> bool {
    if !padding_stalls(peer).await {
        return false;
    }
    let responds = matches!(timeout(TIMEOUT, peer.probe(None)).await, Ok(Ok(_)));
    responds && padding_stalls(peer).await
}

/// Only a timeout counts. A peer that refuses the request says nothing about the network.
async fn padding_stalls(peer: &Arc<Endpoint>) -> bool {
    let request = caller::anonymous_request(Method::GET, PADDING_PATH);
    let padding = peer.fetch_body(request, PADDING.len());
    timeout(TIMEOUT, padding).await.is_err()
}

/// Checks the next edge of the site for as long as this edge runs. A host of a group does that when it announces itself.
pub(crate) async fn check_site_periodically(plane: Arc<EdgePlane>) {
    let Some(site) = plane.peers.site() else {
        return;
    };
    for pause in PAUSES.build() {
        sleep(pause).await;
        plane.sharing.stall_check.run(site.next_peer()).await;
    }
}
