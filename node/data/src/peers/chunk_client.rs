//! Sends one request for a chunk to a peer, and reads the response. `chunk_server` is the other side.

use std::{io, sync::Arc};

use axum::body::{Body, to_bytes};
use bytes::{Buf as _, Bytes};
use futures_util::StreamExt as _;
use glimpse_cache::ChunkName;
use glimpse_cluster::{Cluster, Peer, RequestPurpose};
use glimpse_protocol::batch;
use glimpse_sharing::{
    AHEAD_OF,
    failover::{self, Fault},
    relay::{Availability, Sink},
};
use http::{Request, StatusCode};
use tokio::time::timeout;

use super::{
    chunk_request::{ChunkRequest, Effort},
    chunk_server::find_cached_chunk,
};
use crate::{plane::DataPlane, stores::read_limiter::Reader};

/// A referral or a followed node's response may take this many times `cache.peer_timeout`, because a full link delays them.
const FULL_LINK_FACTOR: u32 = 3;
/// Maximum size in bytes of a list of referrals.
const MAX_REFERRAL_BYTES: usize = 256;

/// A peer, and what to ask of it.
pub(super) type Holder = (Peer, Effort);
pub(super) type Outcome = failover::Outcome<Holder, anyhow::Error>;

/// Returns the peers with these Raft ids, in that order, without those that have failed lately.
pub(super) fn healthy_holders(cluster: &Arc<Cluster>, ids: &[u64]) -> Vec<Holder> {
    let others = cluster.others(None);
    let peers = ids
        .iter()
        .filter_map(|id| others.iter().find(|peer| peer.raft_id == *id));
    let healthy =
        peers.filter(|peer| cluster.is_peer_healthy(peer) && !cluster.has_failed_probe(peer));
    healthy.map(|peer| (peer.clone(), Effort::Follow)).collect()
}

/// Makes one request, and notes whether the peer has responded.
pub(super) async fn exchange(
    cluster: &Arc<Cluster>,
    peer: &Peer,
    wanted: &ChunkRequest,
    ahead_of: Option<usize>,
    sink: Option<&Sink>,
) -> Outcome {
    let result = send_and_receive(cluster, peer, wanted, ahead_of, sink).await;
    cluster.record_response(peer, result.as_ref().err());
    result.unwrap_or(Outcome::Missing)
}

async fn send_and_receive(
    cluster: &Arc<Cluster>,
    peer: &Peer,
    wanted: &ChunkRequest,
    ahead_of: Option<usize>,
    sink: Option<&Sink>,
) -> io::Result<Outcome> {
    // The connections for data are kept open (`spare_connections`), and a timeout would close one.
    let purpose = match wanted.effort {
        Effort::Refer | Effort::Follow => RequestPurpose::Data,
        Effort::CachedOnly | Effort::ReadStore { .. } => RequestPurpose::Chunk,
    };
    let mut request = Request::get(wanted.uri())
        .extension(cluster.peer_timeout().saturating_mul(FULL_LINK_FACTOR));
    if let Some(bytes) = ahead_of {
        request = request.header(AHEAD_OF, bytes);
    }
    let request = request.body(Body::empty()).map_err(io::Error::other)?;
    let (head, body) = cluster
        .call(peer.raft_id, purpose, request)
        .await?
        .into_parts();

    match (head.status, Availability::from_headers(&head.headers)) {
        (StatusCode::OK, Some(availability)) => {
            sink.inspect(|sink| sink.record_response(availability));
            receive_chunk(body, wanted.length as usize, sink).await
        }
        (StatusCode::MULTIPLE_CHOICES, _) => {
            let ids = timeout(
                cluster.request_timeout(),
                to_bytes(body, MAX_REFERRAL_BYTES),
            )
            .await?;
            let ids: Vec<u64> = serde_json::from_slice(&ids.map_err(io::Error::other)?)?;
            Ok(Outcome::Referrals(healthy_holders(cluster, &ids)))
        }
        (StatusCode::NO_CONTENT, _) => Ok(Outcome::NotAhead),
        _ => Ok(Outcome::Missing),
    }
}

/// Reads the plain frame of a chunk of `len` bytes.
async fn receive_chunk(body: Body, len: usize, sink: Option<&Sink>) -> io::Result<Outcome> {
    let mut body = body.into_data_stream();
    let (mut pieces, mut received) = (Vec::new(), 0);
    while let Some(piece) = body.next().await {
        let mut piece = piece.map_err(io::Error::other)?;
        let header_left = batch::HEADER_BYTES.saturating_sub(received);
        received += piece.len();
        if received > batch::HEADER_BYTES + len {
            return Ok(Outcome::PeerFailed(Fault::WrongData));
        }
        piece.advance(header_left.min(piece.len()));
        sink.inspect(|sink| sink.append_plain(&piece));
        pieces.push(piece);
    }
    Ok(match received {
        0 => Outcome::Missing,
        _ if received < batch::HEADER_BYTES + len => Outcome::Restart,
        _ => Outcome::Chunk(pieces),
    })
}

/// Looks for a chunk in the caches of this node and of `nodes`. Used when no store can supply the chunk any more.
pub async fn find_in_caches(
    plane: &Arc<DataPlane>,
    name: ChunkName,
    length: u32,
    nodes: &[u64],
) -> Option<Vec<Bytes>> {
    let wanted = ChunkRequest {
        name,
        length,
        effort: Effort::CachedOnly,
        reader: Reader::BACKGROUND,
    };
    if let Ok(bytes) = find_cached_chunk(plane, &wanted).await {
        return Some(vec![bytes]);
    }
    let cluster = plane.cluster.as_ref()?;
    for node in cluster.others(None) {
        let request = exchange(cluster, &node, &wanted, None, None);
        if nodes.contains(&node.raft_id)
            && let Ok(Outcome::Chunk(pieces)) = timeout(cluster.request_timeout(), request).await
        {
            return Some(pieces);
        }
    }
    None
}
