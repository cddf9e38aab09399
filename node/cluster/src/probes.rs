//! Finds out which peers this node can reach, and how far each has applied the log. Raft cannot tell: only its leader
//! hears from all members, and a database backend has no Raft at all.
//!
//! One task per peer sends `HEAD /` over a pooled connection. Reports read the last result, so they never wait for a
//! peer.

use std::{
    collections::HashMap,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use futures_util::future::join_all;
use glimpse_registry::Registry;
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::{
    Cluster, RequestPurpose, activity::LastActivity, condition::Condition, peer_client::Peer,
};

/// The pause between two probes of a peer.
const INTERVAL: Duration = Duration::from_secs(1);

/// Response header with the index of the last log entry that the peer has applied.
const APPLIED_HEADER: HeaderName = HeaderName::from_static("applied-index");

/// Response header with the reason why the peer's registry has stopped.
const STOPPED_HEADER: HeaderName = HeaderName::from_static("registry-stopped");

/// Response header with the reason why the peer's registry is unavailable.
const UNAVAILABLE_HEADER: HeaderName = HeaderName::from_static("registry-unavailable");

/// Response header with the peer's [`Condition`] in JSON.
const CONDITION_HEADER: HeaderName = HeaderName::from_static("node-condition");

/// The maximum number of faults in that header.
const MAX_FAULTS: usize = 64;

/// The maximum length of a reason in a header.
const MAX_REASON_CHARS: usize = 300;

/// The result of the last probe of a peer.
#[derive(Debug, Clone)]
pub(crate) struct Probe {
    pub(crate) sent_at: Instant,
    /// What the peer said about itself.
    pub(crate) condition: Option<Arc<Condition>>,
    /// Why the peer is unreachable, or `None` if it answered.
    pub(crate) error: Option<String>,
    /// `None` if the peer did not report its position in the log.
    pub(crate) lag: Option<Lag>,
    /// Why the peer serves no requests, although it answered.
    pub(crate) not_serving: Option<String>,
    /// Whether the peer's registry has stopped, so that it cannot vote.
    pub(crate) is_stopped: bool,
}

/// How far a peer is behind the entries that this node knows to be committed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lag {
    /// The number of entries that the peer has not applied.
    pub(crate) entries: u64,
    /// For how long the peer is known to lack a committed entry. Unlike `entries`, it does not depend on the write
    /// rate.
    pub(crate) time: Duration,
    /// The index that the peer has to reach next, and when that index was known to be committed.
    target: (u64, Instant),
}

impl Lag {
    fn measure(before: Option<Self>, applied: u64, committed: u64, now: Instant) -> Self {
        let missed = before.filter(|lag| applied < lag.target.0);
        let target = missed.map_or((committed, now), |lag| lag.target);
        Self {
            entries: committed.saturating_sub(applied),
            time: now.saturating_duration_since(target.1),
            target,
        }
    }
}

/// The last probe and the last activity of each peer, by Raft id.
#[derive(Default)]
pub(crate) struct Probes {
    results: Mutex<HashMap<u64, Probe>>,
    activity: Mutex<HashMap<u64, LastActivity>>,
}

impl Probes {
    /// Returns the record of a peer's last activity.
    pub(crate) fn activity(&self, raft_id: u64) -> LastActivity {
        Arc::clone(self.activity.lock().entry(raft_id).or_default())
    }

    /// Returns the last probe of a peer, or `None` if the first one has not ended yet.
    pub(crate) fn last(&self, raft_id: u64) -> Option<Probe> {
        self.results.lock().get(&raft_id).cloned()
    }
}

/// Answers another node's probe.
pub(crate) fn build_health_probe_response(cluster: &Cluster, registry: &Registry) -> Response {
    let status = registry.status();
    let mut response = StatusCode::OK.into_response();
    // A node with a database backend has no log.
    if status.run > 0 {
        let applied = HeaderValue::from(status.applied);
        response.headers_mut().insert(APPLIED_HEADER, applied);
    }
    for (name, reason) in [
        (STOPPED_HEADER, status.stopped.as_deref()),
        (UNAVAILABLE_HEADER, status.away.as_deref()),
    ] {
        if let Some(value) = reason.and_then(encode_reason_header) {
            response.headers_mut().insert(name, value);
        }
    }
    if let Some(value) = encode_condition_header(cluster.condition()) {
        response.headers_mut().insert(CONDITION_HEADER, value);
    }
    response
}

fn encode_condition_header(mut condition: Condition) -> Option<HeaderValue> {
    condition.faults.truncate(MAX_FAULTS);
    for fault in &mut condition.faults {
        fault.cause = encode_reason_header(&fault.cause)?
            .to_str()
            .ok()?
            .to_owned();
    }
    HeaderValue::from_bytes(&serde_json::to_vec(&condition).ok()?).ok()
}

fn parse_condition_header(headers: &HeaderMap) -> Option<Condition> {
    serde_json::from_slice(headers.get(CONDITION_HEADER)?.as_bytes()).ok()
}

/// Shortens a reason, and replaces the characters that a header cannot carry with spaces.
fn encode_reason_header(reason: &str) -> Option<HeaderValue> {
    let chars = reason.chars().take(MAX_REASON_CHARS);
    let text = String::from_iter(chars.map(|c| if c.is_ascii_graphic() { c } else { ' ' }));
    HeaderValue::from_str(text.trim()).ok()
}

/// Returns why the peer that sent these headers serves no requests.
fn parse_peer_unavailable_reason(headers: &HeaderMap) -> Option<String> {
    let text = |name: HeaderName| headers.get(name)?.to_str().ok();
    let stopped = text(STOPPED_HEADER).map(|why| format!("its registry has stopped: {why}"));
    stopped.or_else(|| {
        text(UNAVAILABLE_HEADER).map(|why| format!("its registry is unavailable: {why}"))
    })
}

/// Probes a peer for as long as it is a member.
pub(crate) async fn probe_peer_periodically(raft_id: u64, cluster: &Arc<Cluster>) {
    while cluster.members.get(raft_id).is_some() {
        probe_peer(cluster, raft_id).await;
        sleep(INTERVAL).await;
    }
    cluster.probes.results.lock().remove(&raft_id);
    cluster.probes.activity.lock().remove(&raft_id);
    cluster.backlogs.forget(raft_id);
}

async fn probe_peer(cluster: &Arc<Cluster>, raft_id: u64) {
    let sent_at = Instant::now();
    let committed = cluster.raft_status().committed;
    let answer = timeout(cluster.config.timeout, send_probe_request(cluster, raft_id)).await;
    let answer = answer.unwrap_or_else(|_| {
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "no response within cluster.timeout",
        ))
    });

    // A peer that has moved data in the meantime is reachable, so its previous answer stands.
    let is_late = answer.as_ref().is_err_and(|error| {
        matches!(
            error.kind(),
            io::ErrorKind::TimedOut | io::ErrorKind::ResourceBusy
        )
    });
    let last_activity = *cluster.probes.activity(raft_id).lock();
    if is_late && last_activity > Some(sent_at) {
        return;
    }

    let error = answer.as_ref().err().map(ToString::to_string);
    let headers = answer.unwrap_or_default();
    let applied = glimpse_http::fields::integer(&headers, &APPLIED_HEADER);
    if let Some(applied) = applied {
        cluster.members.record_applied(raft_id, applied);
    }

    let mut probes = cluster.probes.results.lock();
    let before = probes.get(&raft_id);
    if before.is_some_and(|before| before.sent_at > sent_at) {
        return;
    }
    // A peer exits after its registry has failed, so keep the cause until it answers again.
    let stopped = before.filter(|before| before.is_stopped && error.is_some());
    let last_cause = stopped.and_then(|before| before.not_serving.clone());
    let before = before.and_then(|before| before.lag);
    let probe = Probe {
        sent_at,
        condition: parse_condition_header(&headers).map(Arc::new),
        error,
        lag: applied.map(|applied| Lag::measure(before, applied, committed, sent_at)),
        is_stopped: last_cause.is_some() || headers.contains_key(STOPPED_HEADER),
        not_serving: last_cause.or_else(|| parse_peer_unavailable_reason(&headers)),
    };
    probes.insert(raft_id, probe);
}

pub(crate) async fn send_probe_request(
    cluster: &Arc<Cluster>,
    raft_id: u64,
) -> io::Result<HeaderMap> {
    let request = Request::head("/").body(Body::empty());
    let request = request.map_err(io::Error::other)?;
    let response = cluster
        .call(raft_id, RequestPurpose::Probe, request)
        .await?;
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        return Err(io::Error::other("the peer does not serve this node"));
    }
    Ok(response.into_parts().0.headers)
}

impl Cluster {
    /// Probes all peers now, so that [`Cluster::health`] is up to date. Takes at most `cluster.timeout`.
    pub async fn probe_peers(self: &Arc<Self>) {
        let peers = self.others(None);
        join_all(peers.iter().map(|peer| probe_peer(self, peer.raft_id))).await;
    }

    /// Probes a peer now, and returns true if it answers or moves data within `cluster.timeout`.
    pub async fn answers_probe(self: &Arc<Self>, peer: &Peer) -> bool {
        probe_peer(self, peer.raft_id).await;
        !self.has_failed_probe(peer)
    }

    /// Returns true if the last probe of a peer failed.
    pub fn has_failed_probe(&self, peer: &Peer) -> bool {
        let last = self.probes.last(peer.raft_id);
        last.is_some_and(|probe| probe.error.is_some())
    }

    /// Waits until a peer fails a probe or leaves the cluster, and returns the reason.
    pub(crate) async fn wait_until_unreachable(&self, raft_id: u64) -> io::Error {
        let since = Instant::now();
        while self.members.get(raft_id).is_some() {
            // An earlier failure does not count, because the peer may just have returned.
            if let Some(probe) = self.probes.last(raft_id)
                && probe.sent_at > since
                && let Some(cause) = probe.error
            {
                return io::Error::other(cause);
            }
            sleep(INTERVAL).await;
        }
        io::Error::other("the peer has left the cluster")
    }

    /// Returns the names of the peers whose last probe failed.
    pub fn unreachable_peers(&self) -> Vec<String> {
        let mut peers = self.others(None);
        peers.retain(|peer| self.has_failed_probe(peer));
        peers.into_iter().map(|peer| peer.name).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_reasons_survive_header_encoding() {
        let mut headers = HeaderMap::new();
        assert_eq!(parse_peer_unavailable_reason(&headers), None);
        headers.insert(
            UNAVAILABLE_HEADER,
            encode_reason_header("no\nroute").unwrap(),
        );
        assert_eq!(
            parse_peer_unavailable_reason(&headers).unwrap(),
            "its registry is unavailable: no route"
        );
        headers.insert(
            STOPPED_HEADER,
            encode_reason_header("disk\u{e9}error").unwrap(),
        );
        assert_eq!(
            parse_peer_unavailable_reason(&headers).unwrap(),
            "its registry has stopped: disk error"
        );
    }

    #[test]
    fn only_stuck_peers_accumulate_lag_time() {
        let start = Instant::now();
        let seconds_behind = |positions: [(u64, u64); 3]| {
            let mut lag = None;
            for (second, (applied, committed)) in (0..).zip(positions) {
                let now = start + Duration::from_secs(second);
                lag = Some(Lag::measure(lag, applied, committed, now));
            }
            lag.unwrap().time.as_secs()
        };
        assert_eq!(seconds_behind([(4, 5), (4, 5), (4, 5)]), 2);
        assert_eq!(seconds_behind([(4, 5), (4, 5), (5, 5)]), 0);
        assert_eq!(
            seconds_behind([(0, 5000), (9000, 14_000), (18_000, 23_000)]),
            0
        );
    }
}
