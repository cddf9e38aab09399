//! Gets one chunk from the other nodes or from the image's stores. `glimpse_sharing::failover` chooses the requests, and
//! this module makes them, with `chunk_client` or `store_read`.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use anyhow::anyhow;
use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Either, select},
};
use glimpse_base::concurrency::spawn_blocking;
use glimpse_cache::ChunkName;
use glimpse_cluster::{Cluster, Peer};
use glimpse_sharing::{
    failover::{Failover, Fault, STALL_TIMES, Source, Timing, Transport},
    relay::{Availability, Relay, Sink},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    chunk_client::{Holder, Outcome, exchange, healthy_holders},
    chunk_request::{ChunkRequest, Effort},
};
use crate::{
    download::store_read::StoreRead,
    plane::DataPlane,
    stores::{locations::Locations, read_limiter::ReadPriority},
};

/// A peer counts as slow after this many times the store's usual time for a chunk. A store that is always slow is thus
/// still read only once.
const LATE_FACTOR: u32 = 8;
/// Maximum number of owners that are asked to read a chunk, and of peers that are asked for a cached one.
const MAX_PEERS_ASKED: usize = 2;

/// Who reads a chunk from its store if no node has it.
pub(crate) enum Route {
    /// This node.
    Direct,
    /// The first node that wants it, so that it crosses only the links of the nodes that need it.
    FirstCaller,
    /// The first of these owners that can. It is for a server that not every node may reach, or that takes long ranges.
    Owners(Vec<Peer>),
}

impl Route {
    pub(crate) fn choose(plane: &DataPlane, locations: &Locations, chunk: ChunkName) -> Self {
        let is_near = locations.is_first_local() || locations.is_first_own_copy;
        let cluster = if is_near {
            None
        } else {
            plane.cluster.as_ref()
        };
        match cluster {
            None => Self::Direct,
            Some(cluster) if locations.follows_peers(cluster) => Self::FirstCaller,
            Some(cluster) => match cluster.owners(&chunk.0) {
                owners if owners.is_empty() => Self::Direct,
                owners => Self::Owners(owners),
            },
        }
    }

    /// Returns true if the fetch may wait for a peer's own fetch of the chunk.
    pub(crate) fn may_wait_for_peer(&self) -> bool {
        !matches!(self, Self::Direct)
    }
}

/// Fetches a chunk, and passes it on to other nodes meanwhile. Also returns the name of the peer that has supplied it, if
/// one has. The caller must check the digest.
pub(crate) async fn fetch_chunk(
    cluster: &Arc<Cluster>,
    stores: &StoreRead,
    route: &Route,
    len: u32,
) -> anyhow::Result<(Vec<Bytes>, Option<String>)> {
    let StoreRead {
        plane,
        locations,
        chunk,
        offset,
        ..
    } = stores;
    let peer_timeout = cluster.peer_timeout();
    let store_time = locations
        .local_read_limiter()
        .and_then(|limiter| limiter.average_latency());
    let mut patience = peer_timeout.max(
        store_time
            .unwrap_or(peer_timeout)
            .saturating_mul(LATE_FACTOR),
    );

    let upstream = Source::Upstream { may_refer: false };
    let origins = match route {
        Route::Direct => vec![Source::Search, upstream],
        Route::FirstCaller => {
            patience = patience.max(cluster.request_timeout());
            vec![Source::Upstream { may_refer: true }]
        }
        Route::Owners(owners) => {
            let read = Effort::ReadStore {
                image: locations.image,
                offset: *offset,
                may_refer: true,
            };
            let owners = owners
                .iter()
                .take(MAX_PEERS_ASKED)
                .map(|owner| Source::Owner {
                    peer: (owner.clone(), read),
                    may_refer: true,
                });
            owners.chain([Source::Search, upstream]).collect()
        }
    };
    let timing = Timing {
        check_interval: patience,
        stall_time: patience + rand::random_range(STALL_TIMES),
        waits_for_link: false,
        upstream_has_ranges: true,
        // This node may be unable to read the store.
        skips_to_upstream: false,
    };

    // No node is referred to a direct read, so its data need not be kept for followers.
    let mut relay = Relay::new(0, len, Some(*chunk));
    if route.may_wait_for_peer() {
        relay = plane.data.sharing.relays.open(*chunk, || relay);
    } else {
        relay.withhold();
    }

    let requests = Requests {
        cluster,
        stores,
        route,
        len,
        relay: Arc::clone(&relay),
        patience,
        deadline: Instant::now() + plane.config.cache.fill_timeout,
        has_found_caches: AtomicBool::new(false),
        awaited: Mutex::default(),
        supplier: Mutex::default(),
        is_from_peers_store_read: AtomicBool::new(false),
    };
    let fetched = Failover::new(&requests, relay, timing, origins).run().await;
    let (pieces, _) =
        fetched.map_err(|error| error.unwrap_or_else(|| anyhow!("no source has the chunk")))?;

    let supplier = requests.supplier.lock().take();
    if supplier.is_some() {
        plane.data.metrics.cache_from_nodes.inc_by(u64::from(len));
    }

    // The failover does not blame a peer whose own read of the store may be slow. But a later read of the store, by this
    // node or by the next owner, shows that the store is not the cause.
    let is_from_store =
        supplier.is_none() || requests.is_from_peers_store_read.load(Ordering::Relaxed);
    if is_from_store && let Some(overtaken) = requests.awaited.lock().take() {
        requests.record_slow(&overtaken);
    }
    Ok((pieces, supplier))
}

/// The requests for one chunk.
struct Requests<'a> {
    cluster: &'a Arc<Cluster>,
    stores: &'a StoreRead,
    route: &'a Route,
    len: u32,
    relay: Arc<Relay>,
    /// How long a source may take before another is tried.
    patience: Duration,
    /// When this node stops waiting for peers, which could take forever, for example if a disk hangs.
    deadline: Instant,
    /// True once a search has named peers. Another search would only name them again.
    has_found_caches: AtomicBool,
    /// The first peer whose response has not ended.
    awaited: Mutex<Option<Peer>>,
    /// The name of the peer that has sent the chunk.
    supplier: Mutex<Option<String>>,
    /// True if that peer is an owner that did not have the chunk yet, and so has read it from the store.
    is_from_peers_store_read: AtomicBool,
}

impl Transport for Requests<'_> {
    type Peer = Holder;
    type Error = anyhow::Error;

    fn request(
        &self,
        source: Source<Holder>,
        ahead_of: Option<usize>,
        sink: Sink,
    ) -> BoxFuture<'_, Outcome> {
        let request = match source {
            Source::Holder((peer, effort)) => {
                self.request_from_peer(peer, effort, ahead_of, sink).boxed()
            }
            Source::Owner {
                peer: (peer, mut effort),
                may_refer,
            } => {
                if let Effort::ReadStore {
                    may_refer: allowed, ..
                } = &mut effort
                {
                    *allowed = may_refer;
                }
                self.request_from_peer(peer, effort, None, sink).boxed()
            }
            Source::Search => self
                .search_caches()
                .map(|found| found.unwrap_or(Outcome::Missing))
                .boxed(),
            Source::Upstream { may_refer: true } => self.follow_or_read(sink).boxed(),
            Source::Upstream { may_refer: false } => self.read_or_search(sink).boxed(),
        };
        request
            .then(|outcome| self.withhold_if_damaged(outcome))
            .boxed()
    }

    fn report_fault(&self, (peer, _): &Holder, _: Fault) {
        self.record_slow(peer);
    }
}

impl Requests<'_> {
    fn record_slow(&self, peer: &Peer) {
        // Prefetches have the lowest priority on every node, so their delay says nothing about the peer.
        if self.stores.locations.reader.class != ReadPriority::Prefetch {
            self.cluster.record_slow(peer);
        }
    }

    fn chunk_request(&self, effort: Effort) -> ChunkRequest {
        ChunkRequest {
            name: self.stores.chunk,
            length: self.len,
            effort,
            reader: self.stores.locations.reader.clone(),
        }
    }

    /// Keeps wrong data from reaching the followers in full, who would blame this node. The cache verifies the chunk in
    /// any case, but too late for them.
    async fn withhold_if_damaged(&self, outcome: Outcome) -> Outcome {
        if let Outcome::Chunk(pieces) = &outcome
            && self.relay.has_followers()
        {
            let pieces = pieces.clone();
            let digest = spawn_blocking(move || ChunkName::of(&pieces)).await;
            if digest.ok() != Some(self.stores.chunk) {
                self.relay.withhold();
            }
        }
        outcome
    }

    /// Names the nodes that have asked for the chunk earlier. If there are none, reads it.
    async fn follow_or_read(&self, sink: Sink) -> Outcome {
        let earlier = self.earlier_callers().await;
        let copy = self.stores.locations.choose_holder(self.cluster);

        // The second caller may read a copy too, so that links with less to send get the work. Later callers may not,
        // because idle nodes with copies would then have to serve the whole cluster.
        let backlog = |peer: &Peer| self.cluster.backlog_of(peer.raft_id);
        let should_follow = match (&earlier[..], &copy) {
            ([], _) => false,
            ([(first, _)], Some(copy)) => backlog(first) <= backlog(copy),
            _ => true,
        };
        if should_follow {
            return Outcome::Referrals(earlier);
        }

        // A peer's cache spares a server a read, but is no better than a peer's disk.
        if copy.is_none()
            && let Some(found) = self.search_caches().await
        {
            return found;
        }
        self.read_or_search(sink).await
    }

    /// Reads the chunk from the stores. If they fail or hang, names the peers whose caches may still have it.
    async fn read_or_search(&self, sink: Sink) -> Outcome {
        let sink = self.route.may_wait_for_peer().then_some(&sink);
        let read = self.stores.read(self.len, sink);
        let read = pin!(read.map(|read| read.map_or_else(Outcome::UpstreamFailed, Outcome::Chunk)));
        let late_search = pin!(sleep(self.patience).then(|()| self.search_caches()));
        match select(read, late_search).await {
            Either::Left((chunk @ Outcome::Chunk(_), _)) => chunk,
            Either::Left((failure, _)) => self.search_caches().await.unwrap_or(failure),
            Either::Right((Some(found), _)) => found,
            Either::Right((None, read)) => read.await,
        }
    }

    /// Registers this fetch with the chunk's owner, and returns its referrals. An owner that is down gives none.
    async fn earlier_callers(&self) -> Vec<Holder> {
        let StoreRead { plane, chunk, .. } = self.stores;
        let owners = self.cluster.owners(&chunk.0);
        let Some(owner) = owners
            .iter()
            .find(|peer| !self.cluster.has_failed_probe(peer))
        else {
            return healthy_holders(
                self.cluster,
                &plane.data.sharing.refer(*chunk, plane.registry.node()),
            );
        };
        let request = self.chunk_request(Effort::Refer);
        let response = exchange(self.cluster, owner, &request, None, None).await;
        let Outcome::Referrals(holders) = response else {
            return Vec::new();
        };
        holders
    }

    /// Returns referrals to the peers that appear to have the chunk cached, if there are any.
    async fn search_caches(&self) -> Option<Outcome> {
        let StoreRead {
            plane,
            locations,
            chunk,
            ..
        } = self.stores;

        // The peer that computed the manifest of an image on an external server has read all of it, and may still have it.
        let mut peers = Vec::new();
        if locations.has_external {
            peers.extend(self.cluster.owners(&locations.image.0).into_iter().next());
        }
        let mut listed = plane
            .data
            .sharing
            .inventories
            .peers_caching_chunk(plane, *chunk)
            .await;
        listed.retain(|peer| !peers.contains(peer));

        let peers = peers.into_iter().chain(listed).take(MAX_PEERS_ASKED);
        let holders = Vec::from_iter(peers.map(|peer| (peer, Effort::CachedOnly)));
        let is_first_result =
            !holders.is_empty() && !self.has_found_caches.swap(true, Ordering::Relaxed);
        is_first_result.then_some(Outcome::Referrals(holders))
    }

    async fn request_from_peer(
        &self,
        peer: Peer,
        effort: Effort,
        ahead_of: Option<usize>,
        sink: Sink,
    ) -> Outcome {
        self.awaited.lock().get_or_insert_with(|| peer.clone());
        let request = self.chunk_request(effort);
        let outcome = exchange(self.cluster, &peer, &request, ahead_of, Some(&sink));
        let outcome = timeout_at(self.deadline, outcome).await;
        let outcome = outcome.unwrap_or(Outcome::Missing);

        self.awaited.lock().take_if(|awaited| *awaited == peer);
        if matches!(outcome, Outcome::Chunk(_)) {
            *self.supplier.lock() = Some(peer.name);
            let has_read_store = matches!(effort, Effort::ReadStore { .. })
                && sink.progress().response == Some(Availability::Arriving);
            self.is_from_peers_store_read
                .store(has_read_store, Ordering::Relaxed);
        }
        outcome
    }
}
