//! Makes the edges of a site act as one cache. Each chunk has an owner, which every edge can compute on its own by
//! rendezvous hashing, as in a cluster. Only the owner fetches the chunk over the link, using the token of the client
//! that needs it. If many edges want the chunk at once, the owner refers them to each other. `sharing` moves the
//! chunks, `peer_service` describes the protocol, and `membership` finds out which edges are up.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use arc_swap::ArcSwap;
use axum::body::Body;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use glimpse_config::peer_tls::site::SiteTls;
use glimpse_protocol::rendezvous;
use glimpse_sharing::tracker::{MAX_REFERRALS, Tracker};
use http::{HeaderValue, Method, Request, StatusCode, header::CACHE_CONTROL};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::{
    net::lookup_host,
    time::{Instant, timeout},
};

use super::{
    EdgePlane, FetchMethod, Image, Reader,
    membership::{self, MemberList, Peer},
    revocation_sync::RevocationSync,
    sharing::send::ChunkRequest,
};
use crate::{
    caller,
    upstream::{self, Endpoint, PoolKind},
};

pub(crate) const ONLY_IF_CACHED: &str = "only-if-cached";
pub(crate) const REVOCATIONS_PATH: &str = "/v1/revocations";

/// For how long an owner refers callers to earlier ones, and for how many chunks. It serves a later caller itself.
const REFERRAL_PERIOD: Duration = Duration::from_secs(10);
const MAX_REFERRED_CHUNKS: usize = 4096;

/// This edge's view of its site: its own id and the other edges.
pub(crate) struct Site {
    /// This edge's id for rendezvous hashing. It is tied to the data directory, and therefore to the cached chunks.
    pub(crate) id: u64,
    pub(crate) tls: SiteTls,
    pub(super) peers: ArcSwap<Vec<Peer>>,
    pub(crate) member_list: ArcSwap<MemberList>,
    /// The callers of the chunks that this edge owns.
    tracker: Mutex<Tracker>,
    /// Since when at least one other edge has been up.
    has_peers_since: Mutex<Option<Instant>>,
}

impl Site {
    pub(crate) fn new(id: u64, tls: SiteTls) -> Self {
        Self {
            id,
            tls,
            peers: ArcSwap::default(),
            member_list: ArcSwap::default(),
            tracker: Mutex::default(),
            has_peers_since: Mutex::default(),
        }
    }

    /// Returns the other edges of the site.
    pub(crate) fn other_peers(&self) -> Vec<Peer> {
        let peers = self.peers.load();
        let others = peers.iter().filter(|peer| peer.id != Some(self.id));
        others.cloned().collect()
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
        let mut peers: Vec<_> = others.filter(Peer::is_up).collect();
        let above = rendezvous::rank(&key, self.id, &mut peers, |peer| peer.id.unwrap_or(0));
        (peers, above)
    }

    /// Returns true if this edge owns the chunk at `index`, which means that it fetches the chunk for the whole site.
    pub(crate) fn owns_chunk(&self, image: &Image, index: u32) -> bool {
        self.rank_peers_for_chunk(image, index).1 == 0
    }

    /// Returns the reachable edges that outrank this one as owners of a chunk, best first.
    pub(super) fn higher_ranked_peers(&self, image: &Image, index: u32) -> Vec<Arc<Endpoint>> {
        let (peers, above) = self.rank_peers_for_chunk(image, index);
        let owners = peers.into_iter().take(above);
        owners.map(|peer| peer.endpoint).collect()
    }

    /// Returns the reachable edge with the next higher id. Every edge is the next one for some other edge.
    pub(super) fn next_peer(&self) -> Option<Arc<Endpoint>> {
        let peers = self.peers.load();
        let neighbours = membership::neighbour_peer_indexes(self.id, &peers);
        let next = peers.get(*neighbours.first()?)?;
        Some(Arc::clone(&next.endpoint))
    }

    /// Returns the other edge with this id if it is up.
    pub(super) fn find_peer(&self, id: u64) -> Option<Arc<Endpoint>> {
        let peers = self.peers.load();
        let found = peers
            .iter()
            .find(|peer| peer.id == Some(id) && peer.is_up());
        if id == self.id {
            None
        } else {
            found.map(|peer| Arc::clone(&peer.endpoint))
        }
    }

    /// Records that the edge `caller` asks this one, the owner, for a chunk. Returns the ids of the edges from which it
    /// should get the chunk, separated by spaces, or `None` if this edge has to send it.
    pub(crate) fn refer(
        &self,
        request: &ChunkRequest,
        caller: u64,
        is_cached: bool,
    ) -> Option<String> {
        let key = blake3::keyed_hash(&request.tag, &request.index.to_le_bytes()).into();
        let mut tracker = self.tracker.lock();
        tracker.expire(REFERRAL_PERIOD, MAX_REFERRED_CHUNKS);

        // A prefetch can wait for the link for any length of time, and only a request that this edge serves overtakes it.
        let is_urgent = request.priority.is_urgent();
        if is_urgent && !is_cached {
            tracker.forget_background_callers(key);
        }
        let earlier = tracker.refer(key, caller, is_urgent, |id| self.find_peer(id).is_some());

        // The owner heads the chain.
        let chain = earlier.iter().chain([&self.id]).take(MAX_REFERRALS);
        let ids = Vec::from_iter(chain.map(u64::to_string));
        (!earlier.is_empty()).then(|| ids.join(" "))
    }

    /// Returns true if another edge has been up during all of the last `period`.
    pub(crate) fn has_had_peers_for(&self, period: Duration) -> bool {
        let since = *self.has_peers_since.lock();
        since.is_some_and(|since| since.elapsed() >= period)
    }

    fn record_whether_peers_are_up(&self) {
        let has_peers = self.other_peers().iter().any(Peer::is_up);
        let mut since = self.has_peers_since.lock();
        *since = has_peers.then(|| since.unwrap_or_else(Instant::now));
    }
}

/// Builds a request for a chunk to another edge. It has the reader's credentials unless it is `only_cached`.
pub(super) fn build_chunk_request(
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

/// Returns the first other edge to report that it has the chunk cached, waiting at most `cache.peer_timeout`.
pub(super) async fn find_peer_with_chunk(reader: &Reader, index: u32) -> Option<Arc<Endpoint>> {
    let peers = reader.plane.peers.site()?.other_peers();
    let interval = reader.plane.config.edge.health_interval;
    let mut checks = FuturesUnordered::new();
    for peer in peers.into_iter().filter(Peer::is_up) {
        let endpoint = peer.endpoint;
        let request = build_chunk_request(Method::HEAD, reader, index, true);
        // The request outlives this search, so that a silent peer is found to be down and delays no further searches.
        checks.push(glimpse_base::concurrency::spawn(
            glimpse_base::trace::propagate(async move {
                let sent = endpoint.send(request, PoolKind::Own);
                let response = endpoint
                    .await_with_health_checks(interval, sent)
                    .await
                    .ok()?;
                (response.status() == StatusCode::OK).then_some(endpoint)
            }),
        ));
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

/// Periodically resolves the site's addresses and checks the health of peers, for as long as the edge runs.
pub(crate) async fn monitor_peers(plane: Arc<EdgePlane>) {
    let Some(site) = plane.peers.site() else {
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
            let endpoint = Endpoint::for_peer(url, &config.site.name, tls, config);
            endpoint.ok().map(Peer::new)
        });
        site.peers.store(Arc::new(peers.collect()));
        membership::check_peer_health(site, config.health_timeout).await;
        site.record_whether_peers_are_up();
        upstream::sleep_health_interval(config).await;
    }
}
