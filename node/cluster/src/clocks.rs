//! Reads the clocks of the peers, from headers of the response to `HEAD /`.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{body::Body, response::Response};
use futures_util::future::join_all;
use glimpse_http::fields;
use glimpse_registry::{Registry, clock::Reading};
use http::{HeaderMap, HeaderName, Request};
use tokio::time::timeout;

use crate::{Cluster, Peer, RequestPurpose};

/// The peer's system clock, in milliseconds since the Unix epoch.
const SYSTEM_HEADER: HeaderName = HeaderName::from_static("system-time");

/// The peer's trusted time, in the same unit.
const TRUSTED_HEADER: HeaderName = HeaderName::from_static("trusted-time");

/// A slower response says too little about the peer's clock.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(2);

/// Adds this node's clocks to its response to a probe.
pub(crate) fn with_clock_headers(mut response: Response, registry: &Registry) -> Response {
    if let Some(own) = registry.trusted_clock().map(|clock| clock.read()) {
        for (name, time) in [
            (SYSTEM_HEADER, Some(own.system)),
            (TRUSTED_HEADER, own.trusted),
        ] {
            if let Some(millis) = time.and_then(|time| u64::try_from(time.as_millis()).ok()) {
                response.headers_mut().insert(name, millis.into());
            }
        }
    }
    response
}

fn parse_reading(headers: &HeaderMap) -> Option<Reading> {
    let time = |name: HeaderName| fields::integer(headers, &name).map(Duration::from_millis);
    Some(Reading::new(time(SYSTEM_HEADER)?, time(TRUSTED_HEADER)))
}

impl Cluster {
    /// Returns what each peer's clocks show now, by its name, or `None` for a peer that does not answer in time.
    pub async fn read_peer_clocks(self: &Arc<Self>) -> BTreeMap<String, Option<Reading>> {
        let peers = self.others(None);
        let answers = join_all(peers.iter().map(|peer| self.read_peer_clock(peer))).await;
        let mut clocks = BTreeMap::new();
        for (peer, answer) in peers.into_iter().zip(answers) {
            clocks.insert(
                peer.name,
                answer.map(|(reading, at)| reading.after(at.elapsed())),
            );
        }
        clocks
    }

    async fn read_peer_clock(self: &Arc<Self>, peer: &Peer) -> Option<(Reading, Instant)> {
        let request = Request::head("/").body(Body::empty()).ok()?;
        let sent_at = Instant::now();
        let call = self.call(peer.raft_id, RequestPurpose::Probe, request);
        let response = timeout(MAX_ROUND_TRIP, call).await.ok()?.ok()?;
        let reading = parse_reading(response.headers())?;
        // The timeout does not fire if this process was stopped while the response arrived.
        (sent_at.elapsed() <= MAX_ROUND_TRIP).then(|| (reading, Instant::now()))
    }
}
