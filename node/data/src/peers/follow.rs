//! Gets a chunk from a node that has fetched it or is fetching it. The chunk's owner knows those nodes (`tracker`), but
//! does not carry the data, so a chunk crosses only the links of the nodes that need it.

use std::{sync::Arc, time::Duration};

use glimpse_cluster::Cluster;
use tokio::time::timeout;

use super::chunks::{
    ChunkRequest, ChunkResponse, Effort, PeerChunk, mark_peer_slow, request_chunk_once,
};
use crate::plane::DataPlane;

/// How often the owner is asked before this node reads the store in any case.
const MAX_ATTEMPTS: usize = 3;

/// Returns the chunk from an earlier fetch, or `None` if this node should read the store. Each followed node may take
/// up to `time_limit`. `holder_backlog` is as in [`Effort::Track`].
pub(crate) async fn follow_earlier_fetch(
    plane: &DataPlane,
    wanted: &ChunkRequest,
    holder_backlog: Option<u64>,
    time_limit: Duration,
) -> Option<PeerChunk> {
    let cluster = plane.cluster.as_ref()?;
    let follow = wanted.with_effort(Effort::Follow);
    for _ in 0..MAX_ATTEMPTS {
        let id = ask_owner(plane, cluster, wanted, holder_backlog).await?;
        let peer = cluster.others(None).into_iter().find(|it| it.raft_id == id);
        let Some(peer) =
            peer.filter(|peer| cluster.is_peer_healthy(peer) && !cluster.has_failed_probe(peer))
        else {
            continue;
        };

        let response = timeout(time_limit, request_chunk_once(cluster, &peer, &follow)).await;
        match response {
            Ok(Ok(chunk @ ChunkResponse::Chunk(_))) => return chunk.into_chunk(&peer),
            Ok(_) => {}
            Err(_) => mark_peer_slow(plane, Some(peer), wanted),
        }
    }
    None
}

/// Returns the Raft id of the node to follow. An owner that is down names none.
async fn ask_owner(
    plane: &DataPlane,
    cluster: &Arc<Cluster>,
    wanted: &ChunkRequest,
    holder_backlog: Option<u64>,
) -> Option<u64> {
    let owners = cluster.owners(&wanted.name.0);
    let Some(owner) = owners.iter().find(|peer| !cluster.has_failed_probe(peer)) else {
        return assign(plane, wanted, plane.registry.node(), holder_backlog);
    };
    let track = wanted.with_effort(Effort::Track { holder_backlog });
    match request_chunk_once(cluster, owner, &track).await.ok()? {
        ChunkResponse::Redirect(id) => Some(id),
        ChunkResponse::Chunk(_) | ChunkResponse::Nothing => None,
    }
}

/// Decides, as the chunk's owner, whom `node` should follow.
pub(super) fn assign(
    plane: &DataPlane,
    wanted: &ChunkRequest,
    node: u64,
    holder_backlog: Option<u64>,
) -> Option<u64> {
    let cluster = plane.cluster.as_ref()?;
    let tracker = &plane.data.fetch_tracker;
    tracker.assign(wanted.name, node, holder_backlog, |id| {
        cluster.backlog_of(id)
    })
}
