//! Keeps connections for image data open to each peer before they are needed.
//!
//! Linux sizes a connection's packet batches by the shortest round trip of its last five minutes, and lets it queue only
//! a few batches at the network device. A connection that has only ever seen a full link therefore gets a small part of
//! the share of an older one. A chunk that many clients wait for would arrive far more slowly than one client's download.

use std::{sync::Arc, time::Duration};

use axum::body::Body;
use futures_util::future::join_all;
use http::Request;
use tokio::time::{sleep, timeout};

use crate::{Cluster, RequestPurpose};

/// The number of connections to each peer. It is the smallest default of `cache.max_fills`.
/// `glimpse_http::serve::open_files` reserves their file descriptors.
const CONNECTIONS: usize = 16;
/// How often to check whether the connections are due to be used.
const POLL: Duration = Duration::from_secs(1);
/// After this many polls they are used again, which measures their round trip and replaces those that have closed.
const POLLS_PER_USE: u32 = 15;

/// Keeps the connections to a peer open for as long as it is a member.
pub(crate) async fn keep_open(raft_id: u64, cluster: &Arc<Cluster>) {
    let mut polls_left = 0_u32;
    while let Some(peer) = cluster.members.get(raft_id) {
        polls_left = polls_left.saturating_sub(1);
        if peer.is_on_loopback() || cluster.condition_of(raft_id).is_none() {
            polls_left = 0;
        } else if polls_left == 0 && cluster.pools.running(raft_id, RequestPurpose::Data) == 0 {
            let count = CONNECTIONS.min(cluster.config.requests / 2);
            join_all(Vec::from_iter(
                (0..count).map(|_| use_connection(raft_id, cluster)),
            ))
            .await;
            polls_left = POLLS_PER_USE;
        }
        sleep(POLL).await;
    }
}

async fn use_connection(raft_id: u64, cluster: &Arc<Cluster>) {
    if let Ok(request) = Request::head("/").body(Body::empty()) {
        // The probes report a peer that does not answer.
        let call = cluster.call(raft_id, RequestPurpose::Data, request);
        drop(timeout(cluster.config.timeout, call).await);
    }
}
