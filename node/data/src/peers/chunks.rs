//! Fetches a chunk from its owner, the node chosen to read it from the store, so that the cluster reads it only once.
//! `chunk_server` answers these requests.

use std::{io, pin::pin, sync::Arc};

use anyhow::{Context as _, ensure};
use axum::body::Body;
use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    future::{Either, select},
    stream::FuturesUnordered,
};
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, ChunkName, Permit, Source, Turn, Work};
use glimpse_cluster::{Cluster, MessageReader, Peer, RequestPurpose};
use http::{HeaderName, Request, StatusCode};
use tokio::time::{sleep, timeout};

use crate::{
    peers::hedge::HedgeTimer,
    plane::DataPlane,
    stores::read_limiter::{ReadLimiter, ReadPriority, Reader},
};

/// Response header with the ID of the node to ask instead.
pub(super) const REDIRECT_HEADER: HeaderName = HeaderName::from_static("node");
/// If no chunk has arrived after `cache.peer_timeout / HEDGE_DIVISOR`, peers that may have it cached are asked too.
const HEDGE_DIVISOR: u32 = 4;
/// A request to track or follow a fetch allows this many times `cache.peer_timeout` of silence, which a full link causes.
const FOLLOW_TIMEOUT_FACTOR: u32 = 3;
/// Maximum number of peers asked for a cached copy of a chunk.
const MAX_PEERS_ASKED: usize = 2;
/// How many peers may fail to read a chunk from its store before this node reads it itself.
const MAX_OWNERS_TRIED: usize = 2;

/// A request to a peer for one chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ChunkRequest {
    /// The chunk's digest.
    pub(crate) name: ChunkName,
    /// The chunk's length in bytes.
    pub(crate) length: u32,
    /// How much work the peer may do to get the chunk.
    pub(crate) effort: Effort,
    /// The client on whose behalf the chunk is read.
    pub(crate) reader: Reader,
}

/// How much work a node may do to serve a peer's request for a chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    /// Serve the chunk only if it is cached.
    CachedOnly,
    /// Serve the chunk if it is cached, or wait for a fetch of it that is in progress. A node asks for this only after
    /// the chunk's owner has redirected it. If any node could ask, two nodes might wait for each other's fetch and
    /// deadlock.
    AwaitFetch,
    /// Serve no data, but record the requester's fetch and redirect it to an earlier one, if it should follow that.
    Track {
        /// The backlog of the peer whose disk the requester would otherwise read. `None` for a store on a server.
        holder_backlog: Option<u64>,
    },
    /// Like `AwaitFetch`, after a redirect from `Track`. The requester decides how long to wait.
    Follow,
    /// Read the chunk from the image's store if necessary.
    ReadStore {
        /// The image that contains the chunk.
        image: ImageId,
        /// The chunk's byte offset in the image.
        offset: u64,
        /// Whether the peer must not answer with a redirect, because its earlier redirect did not yield the chunk.
        insists: bool,
    },
}

/// A chunk received from a peer.
pub(crate) struct PeerChunk {
    pub(crate) pieces: Vec<Bytes>,
    /// The peer's `node.name`.
    pub(crate) peer_name: String,
}

impl ChunkRequest {
    pub(super) fn with_effort(&self, effort: Effort) -> Self {
        Self {
            effort,
            ..self.clone()
        }
    }

    /// Returns the request path that encodes this request.
    fn uri(&self) -> String {
        let effort = match self.effort {
            Effort::CachedOnly => "held".to_owned(),
            Effort::AwaitFetch => "coming".to_owned(),
            Effort::Follow => "follow".to_owned(),
            Effort::Track { holder_backlog } => match holder_backlog {
                Some(bytes) => format!("track/{bytes}"),
                None => "track/server".to_owned(),
            },
            Effort::ReadStore {
                image,
                offset,
                insists,
            } => {
                let how = if insists { "insist" } else { "read" };
                format!("{how}/{image}/{offset}")
            }
        };
        let name = hex::encode(self.name.0);
        let length = self.length;
        let reader = self.reader.path();
        format!("/chunks/{name}/{length}/{effort}/{reader}")
    }

    /// Parses the path segments that [`ChunkRequest::uri`] writes after `/chunks/`.
    pub(crate) fn parse(mut parts: impl Iterator<Item = String>) -> Option<Self> {
        let name = blake3::Hash::from_hex(parts.next()?).ok()?;
        let length = parts.next()?.parse().ok()?;
        let effort = parts.next()?;
        let effort = match effort.as_str() {
            "held" => Effort::CachedOnly,
            "coming" => Effort::AwaitFetch,
            "follow" => Effort::Follow,
            "track" => Effort::Track {
                holder_backlog: parts.next()?.parse().ok(),
            },
            "read" | "insist" => Effort::ReadStore {
                image: parts.next()?.parse().ok()?,
                offset: parts.next()?.parse().ok()?,
                insists: effort == "insist",
            },
            _ => return None,
        };
        Some(Self {
            name: ChunkName(*name.as_bytes()),
            length,
            effort,
            reader: Reader::parse(parts),
        })
    }
}

/// Requests a chunk from `owners`, the peers chosen to read it for the cluster. The next one is asked whenever one
/// fails or is slow, and the first chunk to arrive wins. After a delay, peers that may have it cached are asked too.
pub(crate) async fn fetch_from_chunk_owners(
    plane: &Arc<DataPlane>,
    owners: &[Peer],
    wanted: &ChunkRequest,
    hedge: &HedgeTimer,
) -> Option<PeerChunk> {
    let cluster = plane.cluster.as_ref()?;
    let pending = pin!(async {
        let mut pending = FuturesUnordered::new();
        let (mut left, mut tried) = (owners.iter(), 0);
        loop {
            if let Some(node) = left.next() {
                hedge.record_request(node);
                pending.push(async move {
                    (
                        node,
                        request_chunk_following_redirect(cluster, node, wanted).await,
                    )
                });
            }
            let result = if left.len() == 0 {
                pending.next().await
            } else {
                let turn = pin!(hedge.wait_for_peer_timeouts(owners.len() - left.len()));
                let Either::Left((result, _)) = select(pending.next(), turn).await else {
                    continue;
                };
                result
            };

            let (node, result) = result?;
            let slow_peer = hedge.record_response(node);
            match result {
                Ok(Some(chunk)) => {
                    mark_peer_slow(plane, slow_peer, wanted);
                    return Some(chunk);
                }
                // The peer could not read the chunk. The failure may be transient, so ask one more peer before this
                // node reads the store itself.
                Ok(None) => tried += 1,
                Err(_) => {}
            }
            if tried == MAX_OWNERS_TRIED {
                return None;
            }
        }
    });

    let from_holders = pin!(async {
        sleep(cluster.peer_timeout() / HEDGE_DIVISOR).await;
        fetch_from_peer_caches(plane, wanted, false, hedge).await
    });
    match select(pending, from_holders).await {
        Either::Left((chunk, _)) => chunk,
        Either::Right((Some(chunk), _)) => Some(chunk),
        Either::Right((None, pending)) => pending.await,
    }
}

/// Marks `node` as slow because a source that was asked later delivered the chunk first.
pub(crate) fn mark_peer_slow(plane: &DataPlane, node: Option<Peer>, wanted: &ChunkRequest) {
    // Prefetches have the lowest priority on every node, so their delay says nothing about the peer.
    if wanted.reader.class == ReadPriority::Prefetch {
        return;
    }
    if let (Some(cluster), Some(node)) = (&plane.cluster, node) {
        cluster.record_slow(&node);
    }
}

/// Requests a chunk from peers that appear to have it cached. If the image is on an external server (`has_external`),
/// the peer chosen to compute its manifest is asked first, because it read the whole image and may still have it.
pub(crate) async fn fetch_from_peer_caches(
    plane: &Arc<DataPlane>,
    wanted: &ChunkRequest,
    has_external: bool,
    hedge: &HedgeTimer,
) -> Option<PeerChunk> {
    let cluster = plane.cluster.as_ref()?;
    let mut nodes = Vec::new();
    if let Effort::ReadStore { image, .. } = wanted.effort
        && has_external
    {
        nodes.extend(cluster.owners(&image.0).into_iter().next());
    }
    let inventories = &plane.data.peer_inventories;
    let mut holders = inventories.peers_caching_chunk(plane, wanted.name).await;
    holders.retain(|node| !nodes.contains(node));
    nodes.extend(holders);
    nodes.truncate(MAX_PEERS_ASKED);
    let held = wanted.with_effort(Effort::CachedOnly);
    for node in nodes {
        if let Ok(Ok(Some(chunk))) = timeout(
            hedge.timeout(),
            request_chunk_following_redirect(cluster, &node, &held),
        )
        .await
        {
            return Some(chunk);
        }
    }
    None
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
        let request = request_chunk_following_redirect(cluster, &node, &wanted);
        if nodes.contains(&node.raft_id)
            && let Ok(Ok(Some(chunk))) = timeout(cluster.request_timeout(), request).await
        {
            return Some(chunk.pieces);
        }
    }
    None
}

/// Requests a chunk from `node`, following one redirect. Returns `None` if the node neither has nor can read the chunk,
/// and an error if it does not respond.
async fn request_chunk_following_redirect(
    cluster: &Arc<Cluster>,
    node: &Peer,
    wanted: &ChunkRequest,
) -> io::Result<Option<PeerChunk>> {
    let result = request_chunk_once(cluster, node, wanted).await?;
    let ChunkResponse::Redirect(other) = result else {
        return Ok(result.into_chunk(node));
    };
    let others = cluster.others(None);
    if let Some(other) = others.into_iter().find(|peer| peer.raft_id == other)
        && let Ok(result) =
            request_chunk_once(cluster, &other, &wanted.with_effort(Effort::AwaitFetch)).await
        && let Some(chunk) = result.into_chunk(&other)
    {
        return Ok(Some(chunk));
    }
    let mut insisted = wanted.clone();
    let Effort::ReadStore { insists, .. } = &mut insisted.effort else {
        return Ok(None);
    };
    *insists = true;
    let result = request_chunk_once(cluster, node, &insisted).await?;
    Ok(result.into_chunk(node))
}

/// A peer's response to a chunk request.
pub(super) enum ChunkResponse {
    Chunk(Vec<Bytes>),
    Nothing,
    /// A redirect to the node with this ID.
    Redirect(u64),
}

impl ChunkResponse {
    pub(super) fn into_chunk(self, by: &Peer) -> Option<PeerChunk> {
        match self {
            Self::Chunk(pieces) => Some(PeerChunk {
                pieces,
                peer_name: by.name.clone(),
            }),
            Self::Nothing | Self::Redirect(_) => None,
        }
    }
}

pub(super) async fn request_chunk_once(
    cluster: &Arc<Cluster>,
    node: &Peer,
    wanted: &ChunkRequest,
) -> io::Result<ChunkResponse> {
    // The connections for data are kept open (`spare_connections`), and a timeout would close one.
    let (purpose, max_silence) = match wanted.effort {
        Effort::Track { .. } | Effort::Follow => (
            RequestPurpose::Data,
            cluster.peer_timeout().saturating_mul(FOLLOW_TIMEOUT_FACTOR),
        ),
        Effort::CachedOnly | Effort::AwaitFetch | Effort::ReadStore { .. } => {
            (RequestPurpose::Chunk, cluster.peer_timeout())
        }
    };

    let pending = async {
        let request = Request::get(wanted.uri()).extension(max_silence);
        let request = request.body(Body::empty()).map_err(io::Error::other)?;
        let response = cluster.call(node.raft_id, purpose, request).await?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::SEE_OTHER => {
                let header = response.headers().get(REDIRECT_HEADER);
                let other = header.and_then(|id| id.to_str().ok()?.parse().ok());
                let other = other.ok_or(io::ErrorKind::InvalidData)?;
                return Ok(ChunkResponse::Redirect(other));
            }
            _ => return Ok(ChunkResponse::Nothing),
        }
        let mut messages = MessageReader::new(response.into_body(), max_silence);
        let Some(pieces) = messages.next(CHUNK_SIZE as usize).await? else {
            return Ok(ChunkResponse::Nothing);
        };
        messages.end().await?;
        io::Result::Ok(ChunkResponse::Chunk(pieces))
    };
    let result = pending.await;
    cluster.record_response(node, result.as_ref().err());
    result
}

/// Returns a chunk from this node's cache without fetching it. Unless the request is [`Effort::CachedOnly`], a fetch
/// that is in progress counts too.
pub(super) async fn find_cached_chunk(
    plane: &DataPlane,
    wanted: &ChunkRequest,
) -> anyhow::Result<Bytes> {
    let cache = &plane.cache;
    let name = wanted.name;
    if let Some(bytes) = cache.get(name) {
        return Ok(bytes);
    }
    let is_available = if wanted.effort == Effort::CachedOnly {
        cache.count_held(&[name]) > 0
    } else {
        cache.is_cached_or_filling(name)
    };
    ensure!(is_available, "the chunk is not cached");
    let source = Arc::new(CacheOnlySource {
        verify_limiter: Arc::clone(&plane.data.checks),
        reader: wanted.reader.clone(),
    });
    let found = cache.chunk(name, wanted.length, source, Turn::Due);
    // Use a timeout: the disk may hang or the chunk may still be in flight, and the requester has other sources.
    let time_limit = if wanted.effort == Effort::Follow {
        plane.config.cache.fill_timeout
    } else {
        plane.config.cache.peer_timeout
    };
    let found = timeout(time_limit, found).await;
    Ok(found.context("the chunk is not available yet")??.bytes)
}

/// A chunk source that always fails, for requests that may be served only from the cache.
struct CacheOnlySource {
    verify_limiter: Arc<ReadLimiter>,
    reader: Reader,
}

impl Source for CacheOnlySource {
    async fn permit(&self, work: Work) -> Option<Permit> {
        match work {
            Work::Check => Some(Box::new(self.verify_limiter.take(&self.reader).await)),
            Work::Read => None,
        }
    }

    async fn read(&self, _len: u32) -> Result<Vec<Bytes>, String> {
        Err("the chunk is no longer cached".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunk_request_round_trips_through_uri() {
        let image = ImageId([7; 16]);
        let offset = 1 << 40;
        for effort in [
            Effort::CachedOnly,
            Effort::AwaitFetch,
            Effort::Follow,
            Effort::Track {
                holder_backlog: None,
            },
            Effort::Track {
                holder_backlog: Some(9),
            },
            Effort::ReadStore {
                image,
                offset,
                insists: false,
            },
            Effort::ReadStore {
                image,
                offset,
                insists: true,
            },
        ] {
            let wanted = ChunkRequest {
                name: ChunkName([3; 32]),
                length: 17,
                effort,
                reader: Reader::default(),
            };
            let uri = wanted.uri();
            let parts = uri.split('/').skip(2).map(str::to_owned);
            assert_eq!(ChunkRequest::parse(parts), Some(wanted), "{uri}");
        }
        for wrong in ["", "ab/1", &format!("{}/1/read", "0".repeat(64))] {
            assert_eq!(
                ChunkRequest::parse(wrong.split('/').map(str::to_owned)),
                None
            );
        }
    }
}
