//! The source from which the cache fills a missing chunk: the other nodes of the cluster (`peers::fetch`), or the
//! image's stores (`store_read`).
//!
//! A fill that may wait for a peer holds a permit of the store's second limiter, and needs one of the first only while
//! it reads the store. No peer ever waits for the second limiter: if one joins a fill that is queued there, the fill
//! leaves the queue and reads the store. The peers' own permits bound the number of such fills.

use std::{
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use bytes::Bytes;
use futures_util::future::select;
use glimpse_base::trace::{Span, TraceContext};
use glimpse_cache::{ChunkName, Damage, Keep, Permit, Source, Work};
use glimpse_http::outbound::redact_url;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::store_read::StoreRead;
use crate::{
    peers::fetch::{Route, fetch_chunk},
    plane::DataPlane,
    stores::{
        locations::Locations,
        read_limiter::{ReadLimiter, ReadPermit, ReadPriority, Reader},
    },
};

/// The source from which the cache fills one chunk of an image.
pub struct ChunkSource {
    stores: StoreRead,
    route: Route,
    /// When the chunk was requested.
    began: Instant,
    /// Set for a prefetch, which waits for a read permit at the lowest priority. When a client needs the chunk, the
    /// token is cancelled, and the read then waits at the highest priority.
    prefetch_token: Option<CancellationToken>,
    /// Cancelled when a peer joins the fill while it is queued. `None` if the route is direct anyway.
    peer_token: Option<CancellationToken>,
    /// Whether a read has returned data that failed verification.
    failed_verification: AtomicBool,
    /// Name of the peer that supplied the last read. `None` if a store did, or nothing has been read.
    supplied_by: Mutex<Option<String>>,
    /// The trace of the request that missed the chunk. The cache runs the fill in another task.
    trace: TraceContext,
}

impl ChunkSource {
    /// Creates a source for the chunk that starts at `offset`.
    pub fn from_plane(
        plane: Arc<DataPlane>,
        locations: Arc<Locations>,
        chunk: ChunkName,
        offset: u64,
    ) -> Self {
        let route = Route::choose(&plane, &locations, chunk);
        Self::for_peer(plane, locations, chunk, offset).with_route(route)
    }

    fn with_route(mut self, route: Route) -> Self {
        self.stores.needs_permit = route.may_wait_for_peer();
        self.peer_token = route.may_wait_for_peer().then(CancellationToken::new);
        Self { route, ..self }
    }

    /// Creates a source for a chunk that a peer has asked this node to read. It never waits for another node's fetch.
    pub fn for_peer(
        plane: Arc<DataPlane>,
        locations: Arc<Locations>,
        chunk: ChunkName,
        offset: u64,
    ) -> Self {
        Self {
            stores: StoreRead::new(plane, locations, chunk, offset),
            route: Route::Direct,
            began: Instant::now(),
            prefetch_token: None,
            peer_token: None,
            failed_verification: AtomicBool::new(false),
            supplied_by: Mutex::default(),
            trace: TraceContext::current(),
        }
    }

    /// Allows the read to start a multi-chunk request (`runs`) that extends to the offset `run_end`.
    pub(crate) fn with_multi_chunk_end(mut self, run_end: u64) -> Self {
        self.stores.run_end = run_end;
        self
    }

    /// Marks the read as a prefetch that no client has requested yet.
    pub(crate) fn into_prefetch(self) -> Self {
        Self {
            prefetch_token: Some(CancellationToken::new()),
            ..self
        }
    }

    /// Waits for a permit of `limiter` at the priority of this read.
    async fn wait_for_turn(&self, limiter: &Arc<ReadLimiter>) -> ReadPermit {
        let reader = &self.stores.locations.reader;
        let Some(token) = &self.prefetch_token else {
            return limiter.take(reader).await;
        };
        let with_class = |class| Reader {
            class,
            ..reader.clone()
        };
        let lowest = with_class(ReadPriority::Prefetch);
        let highest = with_class(ReadPriority::Part);
        let queued = pin!(limiter.take(&lowest));
        let promoted = pin!(async {
            token.cancelled().await;
            limiter.take(&highest).await
        });
        select(queued, promoted).await.factor_first().0
    }

    /// Fetches the chunk from a peer or a store.
    async fn fetch(&self, len: u32) -> anyhow::Result<Vec<Bytes>> {
        let StoreRead {
            plane, locations, ..
        } = &self.stores;
        self.supplied_by.lock().take();

        // After wrong data, only the stores are read, because a peer might pass on the same data again.
        let asks_peers =
            !self.failed_verification.load(Ordering::Relaxed) && !locations.is_first_local();
        let cluster = if asks_peers {
            plane.cluster.as_ref()
        } else {
            None
        };
        // Another route could lead to the very peer that waits for this fill.
        let direct = Route::Direct;
        let route = match &self.peer_token {
            Some(token) if token.is_cancelled() => &direct,
            Some(_) | None => &self.route,
        };
        let (pieces, peer) = match cluster {
            Some(cluster) => fetch_chunk(cluster, &self.stores, route, len).await?,
            None => (self.stores.read(len, None).await?, None),
        };

        // The usual time of the store decides how long this node waits for peers, so it leaves out the waits for owners.
        let is_prefetch =
            locations.reader.class == ReadPriority::Prefetch || self.prefetch_token.is_some();
        let is_typical = peer.is_none() && !is_prefetch && !matches!(self.route, Route::Owners(_));
        if let Some(limiter) = self.stores.limiter()
            && is_typical
        {
            limiter.record_latency(self.began.elapsed());
        }
        *self.supplied_by.lock() = peer;
        Ok(pieces)
    }

    /// Reads the chunk without the cache. The caller must verify it.
    pub(super) async fn read_unverified(&self, len: u32) -> Result<Bytes, String> {
        let _permit = self.permit(Work::Read).await;
        Ok(match self.read(len).await?.as_slice() {
            [only] => only.clone(),
            several => Bytes::from(several.concat()),
        })
    }

    /// Reads the chunk without the cache and verifies its digest. The error describes what is wrong.
    pub async fn verify(&self, len: u32) -> Result<(), String> {
        let _permit = self.permit(Work::Read).await;
        let pieces = self.read(len).await?;
        let named = glimpse_base::concurrency::spawn_blocking(move || ChunkName::of(&pieces)).await;
        if named.map_err(|error| error.to_string())? == self.stores.chunk {
            return Ok(());
        }
        self.damaged(Damage::Source);
        Err(format!(
            "the data is damaged at offset {}",
            self.stores.offset
        ))
    }

    /// Returns the name of the peer or store that supplied the last read, or `None` if nothing was read.
    pub(crate) fn supplier_name(&self) -> Option<String> {
        if let Some(node) = &*self.supplied_by.lock() {
            return Some(format!("node {node}"));
        }
        let location = self.stores.last_read_location()?;
        self.stores
            .has_read()
            .then(|| format!("store {}", location.name))
    }
}

impl Source for ChunkSource {
    async fn permit(&self, work: Work) -> Option<Permit> {
        let limiter = match (work, &self.stores.locations.limiters) {
            (Work::Check, _) => &self.stores.plane.data.downloads.checks,
            (Work::Read, None) => return None,
            // Reads through a peer have their own limiter. Otherwise two nodes could deadlock, each holding all of its
            // permits while it waits for the other to read a chunk.
            (Work::Read, Some((local, _))) if !self.route.may_wait_for_peer() => local,
            (Work::Read, Some((_, remote))) => remote,
        };
        let permit = self.wait_for_turn(limiter);
        match &self.peer_token {
            Some(token) if work == Work::Read => {
                Some(Box::new(token.run_until_cancelled(permit).await))
            }
            Some(_) | None => Some(Box::new(permit.await)),
        }
    }

    fn joined(&self) {
        if let Some(token) = &self.prefetch_token {
            token.cancel();
        }
        let sharing = &self.stores.plane.data.sharing;
        if let Some(token) = &self.peer_token
            && sharing.has_waiting_peer(self.stores.chunk)
        {
            token.cancel();
        }
    }

    fn is_large(&self) -> bool {
        let large_image_size = self.stores.plane.config.cache.large_image_size;
        self.stores
            .locations
            .should_skip_memory_tier(large_image_size)
    }

    fn keep(&self) -> Keep {
        match *self.supplied_by.lock() {
            Some(_) => self.stores.locations.keep(),
            None => self
                .stores
                .last_read_location()
                .map(|last| last.keep)
                .unwrap_or_default(),
        }
    }

    async fn read(&self, len: u32) -> Result<Vec<Bytes>, String> {
        let start = || Span::cache_fill(self.stores.locations.image, self.stores.offset);
        let mut span = self.trace.clone().sync_scope(start);
        let fetched = span.scope(pin!(self.fetch(len))).await;
        span.record(fetched).map_err(|error| error.to_string())
    }

    fn damaged(&self, damage: Damage) {
        if damage == Damage::Source {
            self.failed_verification.store(true, Ordering::Relaxed);
            self.stores
                .plane
                .data
                .cached
                .note_damaged(self.stores.locations.image);
            if self.supplied_by.lock().is_none() {
                self.stores.mark_last_location_damaged();
            }
        }

        let image = self.stores.locations.image;
        match damage {
            Damage::Slot { segment, slot } if self.stores.passes_log_throttle("damaged slot") => {
                tracing::warn!(
                    image.id = %image,
                    offset = self.stores.offset,
                    segment,
                    slot,
                    "a cached chunk was damaged on disk; fetching it again"
                )
            }
            Damage::Source if self.stores.passes_log_throttle("damaged source") => {
                if let Some(name) = &*self.supplied_by.lock() {
                    return tracing::error!(
                        image.id = %image,
                        offset = self.stores.offset,
                        peer.name = name,
                        "a peer returned damaged data"
                    );
                }
                let from = self.stores.last_read_location();
                tracing::error!(
                    image.id = %image,
                    offset = self.stores.offset,
                    store = from.map(|location| &location.name),
                    location = from.map(|location| redact_url(&location.url)),
                    "a store returned damaged data"
                );
            }
            Damage::Memory if self.stores.passes_log_throttle("damaged memory") => tracing::error!(
                image.id = %image,
                offset = self.stores.offset,
                "a cached chunk was damaged in memory; fetching it again"
            ),
            Damage::Memory | Damage::Slot { .. } | Damage::Source => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use glimpse_cache::{CHUNK_SIZE, Turn};
    use http::HeaderMap;
    use http_body_util::BodyExt as _;

    use super::*;
    use crate::{
        peers::{chunk_request::ChunkRequest, chunk_server::serve_chunk_request},
        testing::{Fixture, MIB},
    };

    #[tokio::test]
    async fn peer_does_not_wait_for_fills_that_wait_for_peers() {
        for is_follower in [true, false] {
            let node = Fixture::open();
            let plane = &node.services.plane;
            let (id, data) = (node.image().await, Bytes::from(vec![7_u8; MIB]));
            node.upload(id, data.clone()).await.unwrap();
            let name = ChunkName::of([&data]);
            let locations = Arc::new(Locations::of(&node.record(id), &plane.stores, &[]));

            // These permits stand for fills that wait for the peer.
            let (_, remote) = locations.limiters.clone().unwrap();
            let mut held = Vec::new();
            for _ in 0..remote.usage().0 {
                held.push(remote.take(&Reader::default()).await);
            }
            let source = ChunkSource::for_peer(Arc::clone(plane), locations, name, 0);
            let source = Arc::new(source.with_route(Route::FirstCaller));
            let cache = Arc::clone(&plane.cache);
            let own = tokio::spawn(async move {
                let found = cache.chunk(name, CHUNK_SIZE, source, Turn::Due).await;
                found.unwrap().bytes
            });
            node.wait_until("the fill is queued", async || remote.waiting() == 1)
                .await;

            let effort = if is_follower {
                "follow".to_owned()
            } else {
                format!("read/{id}/0/false")
            };
            let path = format!("{}/{MIB}/{effort}", hex::encode(name.0));
            let request = ChunkRequest::parse(path.split('/').map(str::to_owned)).unwrap();
            let response = serve_chunk_request(plane, request, &HeaderMap::new(), 2);
            let frame = response.into_body().collect();
            let frame = tokio::time::timeout(Duration::from_secs(30), frame).await;

            assert!(frame.unwrap().unwrap().to_bytes().ends_with(&data));
            assert!(own.await.unwrap() == data);
            assert_eq!(plane.cache.stats().misses, 1);
            assert!(!plane.data.sharing.has_waiting_peer(name));
        }
    }
}
