//! Makes the edges of a site act as one cache. Each chunk has an owner, which every edge can compute on its own by
//! rendezvous hashing, as in a cluster. Only the owner fetches the chunk over the link, using the token of the client
//! that needs it. `peer_service` describes the protocol, and `membership` finds out which edges are up.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::Arc,
};

use arc_swap::ArcSwap;
use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_config::peer_tls::site::SiteTls;
use glimpse_protocol::rendezvous;
use http::{HeaderValue, Method, Request, StatusCode, header::CACHE_CONTROL};
use rustls::ClientConfig;
use tokio::{net::lookup_host, time::timeout};

use super::{
    EdgePlane, FetchMethod, Image, Reader,
    membership::{self, MemberList, Peer},
    revocation_sync::RevocationSync,
};
use crate::{
    caller,
    error::EdgeError,
    upstream::{self, Endpoint, PoolKind},
};

pub(crate) const ONLY_IF_CACHED: &str = "only-if-cached";
pub(crate) const REVOCATIONS_PATH: &str = "/v1/revocations";

/// This edge's view of its site: its own id and the other edges.
pub(crate) struct Site {
    /// This edge's id for rendezvous hashing. It is tied to the data directory, and therefore to the cached chunks.
    pub(crate) id: u64,
    pub(crate) tls: SiteTls,
    pub(super) peers: ArcSwap<Vec<Peer>>,
    pub(crate) member_list: ArcSwap<MemberList>,
}

impl Site {
    pub(crate) fn new(id: u64, tls: SiteTls) -> Self {
        Self {
            id,
            tls,
            peers: ArcSwap::default(),
            member_list: ArcSwap::default(),
        }
    }

    /// Returns the other edges of the site, and whether each is up.
    pub(crate) fn other_peers(&self) -> Vec<(Peer, bool)> {
        let peers = self.peers.load();
        let others = peers.iter().filter(|peer| peer.id != Some(self.id));
        others.map(|peer| (peer.clone(), peer.is_up())).collect()
    }

    /// Ranks the other reachable edges as owners of a chunk, best first. Also returns how many outrank this edge.
    fn rank_peers_for_chunk(&self, image: &Image, index: u32) -> (Vec<Peer>, usize) {
        let key = match (image.fetch_method(), image.chunk_digest(index)) {
            (FetchMethod::Whole, _) => image.tag,
            // Rank by digest, because fetches of identical chunks are merged by digest. Otherwise two edges could each
            // join a fetch that waits for the other edge.
            (FetchMethod::Chunks | FetchMethod::Ranges, Some(name)) => name.0,
            (FetchMethod::Chunks | FetchMethod::Ranges, None) => {
                blake3::keyed_hash(&image.tag, &index.to_le_bytes()).into()
            }
        };
        let others = self.other_peers().into_iter();
        let mut peers: Vec<_> = others.filter_map(|(peer, up)| up.then_some(peer)).collect();
        let above = rendezvous::rank(&key, self.id, &mut peers, |peer| peer.id.unwrap_or(0));
        (peers, above)
    }

    /// Returns true if this edge owns the chunk at `index`, which means that it fetches the chunk for the whole site.
    pub(crate) fn owns_chunk(&self, image: &Image, index: u32) -> bool {
        self.rank_peers_for_chunk(image, index).1 == 0
    }

    /// Fetches a chunk from another edge. Returns `None` if this edge has to fetch it over the link itself.
    pub(crate) async fn fetch_chunk_from_peers(
        &self,
        reader: &Reader,
        index: u32,
    ) -> Option<Bytes> {
        let (peers, above) = self.rank_peers_for_chunk(&reader.image, index);
        let may_delegate = !(reader.for_peer || reader.plane.upstream.is_offline());
        // Fetches are only ever delegated to higher-ranked edges, so two edges never wait for each other.
        for owner in &peers[..above] {
            // It may have been found to be down while this fetch waited for another edge.
            if may_delegate
                && owner.is_up()
                && let Some(bytes) =
                    fetch_chunk_from_peer(&owner.endpoint, reader, index, false).await
            {
                return Some(bytes);
            }
        }
        // Any other edge may still have the chunk, if the image was uploaded through it or it fetched the chunk as a
        // former owner.
        let holder = find_peer_with_chunk(&peers, reader, index).await?;
        fetch_chunk_from_peer(&holder, reader, index, true).await
    }
}

fn build_peer_chunk_request(
    method: Method,
    reader: &Reader,
    index: u32,
    only_cached: bool,
) -> Request<Body> {
    let image = &reader.image;
    let id = image.id;
    let tag = hex::encode(image.tag);
    let len = image.chunk_len(index);
    let name = image.chunk_digest(index);
    let name = name.map_or("-".to_owned(), |name| hex::encode(name.0));
    let path = format!("/v1/chunks/{id}/{tag}/{index}/{name}?{len}");
    if !only_cached {
        return reader.build_get_request(&path);
    }
    let mut request = caller::anonymous_request(method, &path);
    let directive = HeaderValue::from_static(ONLY_IF_CACHED);
    request.headers_mut().insert(CACHE_CONTROL, directive);
    request
}

/// Returns the first of `peers` to report that it has the chunk cached, waiting at most `cache.peer_timeout`.
async fn find_peer_with_chunk(
    peers: &[Peer],
    reader: &Reader,
    index: u32,
) -> Option<Arc<Endpoint>> {
    let interval = reader.plane.config.edge.health_interval;
    let mut checks = FuturesUnordered::new();
    for peer in peers {
        let endpoint = Arc::clone(&peer.endpoint);
        let request = build_peer_chunk_request(Method::HEAD, reader, index, true);
        // The request outlives this search, so that a silent peer is found to be down and delays no further searches.
        checks.push(glimpse_concurrency::spawn(glimpse_trace::propagate(
            async move {
                let sent = endpoint.send(request, PoolKind::Own);
                let response = endpoint
                    .await_with_health_checks(interval, sent)
                    .await
                    .ok()?;
                (response.status() == StatusCode::OK).then_some(endpoint)
            },
        )));
    }
    let first = async {
        loop {
            if let Ok(Some(holder)) = checks.next().await? {
                return Some(holder);
            }
        }
    };
    timeout(reader.plane.config.cache.peer_timeout, first)
        .await
        .ok()?
}

async fn fetch_chunk_from_peer(
    peer: &Arc<Endpoint>,
    reader: &Reader,
    index: u32,
    only_cached: bool,
) -> Option<Bytes> {
    let len = reader.image.chunk_len(index) as usize;
    let interval = reader.plane.config.edge.health_interval;
    let fetched = loop {
        let request = build_peer_chunk_request(Method::GET, reader, index, only_cached);
        let sent = peer.send(request, PoolKind::Own);
        match peer.await_with_health_checks(interval, sent).await {
            Ok(response) if response.status() == StatusCode::OK => {
                let body = response.into_body().read_all(len);
                break peer.await_with_health_checks(interval, body).await;
            }
            Ok(_) => return None,
            // Ask the same edge again. Its full download of the image may not have reached this chunk yet, and a new
            // download by another edge would be no faster.
            Err(failed)
                if failed.cause == EdgeError::Timeout
                    && reader.image.fetch_method() == FetchMethod::Whole => {}
            Err(failed) => break Err(failed.cause),
        }
    };
    if fetched.is_err() {
        peer.check_health(None).await;
    }
    let bytes = fetched.ok().filter(|bytes| bytes.len() == len)?;
    reader.plane.metrics.edge_from_site.inc_by(len as u64);
    Some(bytes)
}

/// Periodically resolves the site's addresses and checks the health of peers, for as long as the edge runs.
pub(crate) async fn monitor_peers(plane: Arc<EdgePlane>) {
    let Some(site) = &plane.site else {
        return;
    };
    let mut addresses: HashMap<&str, Vec<SocketAddr>> = HashMap::new();
    let mut revocations = RevocationSync::default();
    tracing::info!(id = site.tls.id, "loaded the site certificate");
    loop {
        revocations.sync_once(&plane, site).await;
        let config = &plane.config.edge;
        // Forget the peers that a reload has removed.
        addresses.retain(|name, _| config.site.peers.iter().any(|peer| peer.as_str() == *name));
        for name in &config.site.peers {
            // If a name cannot be resolved, as when the link is down, keep its last addresses.
            if let Ok(Ok(found)) = timeout(config.health_timeout, lookup_host(name)).await {
                addresses.insert(name, found.collect());
            }
        }
        let all = addresses.values().flatten();
        let urls: BTreeSet<_> = all.map(|address| format!("https://{address}")).collect();
        let known = site.peers.load_full();
        let peers = urls.iter().filter_map(|url| {
            // The known peers are sorted, because they come from such a set.
            if let Ok(at) = known.binary_search_by(|peer| peer.endpoint.url.cmp(url)) {
                return Some(known[at].clone());
            }
            let tls = ClientConfig::clone(&site.tls.client);
            Endpoint::new(url, tls, config, None).ok().map(Peer::new)
        });
        site.peers.store(Arc::new(peers.collect()));
        membership::check_peer_health(site, config.health_timeout).await;
        upstream::sleep_health_interval(config).await;
    }
}
