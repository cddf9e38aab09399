//! Fetches a chunk after a cache miss.
//!
//! In a cluster the chunk may come from a peer that reads it for several nodes (`peers`). Otherwise it comes
//! from the image's locations in order (`locations`). If a location fails or returns data that fails verification, the
//! next one is tried. If a server is slow, or a file stops delivering data, a hedged request goes to the next one.

use std::{
    collections::VecDeque,
    future,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::bail;
use bytes::Bytes;
use futures_util::{
    StreamExt,
    future::{Either, select},
    stream::{BoxStream, FuturesUnordered},
};
use glimpse_base::trace::{Span, TraceContext};
use glimpse_cache::{CHUNK_SIZE, ChunkName, Damage, Keep, Permit, Source, Work};
use glimpse_cluster::{Cluster, Peer};
use glimpse_http::outbound::redact_url;
use glimpse_store::{Pieces, StoreError};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    locations::{Locations, ReadLocation},
    outages::{ChunkRead, Outages},
    ranges::collect_chunk,
};
use crate::{
    peers::{chunks, follow::follow_earlier_fetch, hedge::HedgeTimer},
    plane::DataPlane,
    stores::read_limiter::{ReadLimiter, ReadPriority, Reader},
};

/// The maximum number of retries of unavailable locations for one chunk. A retry starts only while another read stalls.
const MAX_RETRIES: u32 = 4;

/// The source from which the cache fills one chunk of an image.
pub struct ChunkSource {
    plane: Arc<DataPlane>,
    locations: Arc<Locations>,
    chunk: ChunkName,
    offset: u64,
    /// The byte offset up to which one store request may extend, to also fetch following chunks that this node needs.
    run_end: u64,
    /// When the chunk was requested.
    began: Instant,
    /// Set for a prefetch, which waits for a read permit at the lowest priority. When a client needs the chunk, the
    /// token is cancelled, and the read then waits at the highest priority.
    prefetch_token: Option<CancellationToken>,
    /// The peers to ask for the chunk, best first. Empty if this node should read it from the store itself.
    owners: Vec<Peer>,
    /// Set if this node follows an earlier fetch in that cluster, or else reads the store itself. `owners` is then empty.
    follows_in: Option<Arc<Cluster>>,
    /// Whether a read has returned data that failed verification.
    failed_verification: AtomicBool,
    /// Indexes of the locations that returned corrupt data.
    damaged: Mutex<Vec<usize>>,
    /// Name of the peer that supplied the last read. `None` if a store did, or nothing has been read.
    supplied_by: Mutex<Option<String>>,
    /// Index of the location to try first on the next read. It is the one after the location that last returned data,
    /// because the cache reads again only if that data failed verification.
    next: AtomicUsize,
    /// Whether a file store has delivered part of the chunk since the last decision about a hedged request.
    has_progress: AtomicBool,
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
        let cluster = plane
            .cluster
            .as_ref()
            .filter(|_| !locations.is_first_local() && !locations.is_first_own_copy);
        let follows_in = cluster.filter(|it| locations.follows_peers(it)).cloned();
        let owners = cluster
            .filter(|_| follows_in.is_none())
            .map(|cluster| cluster.owners(&chunk.0));
        Self {
            owners: owners.unwrap_or_default(),
            follows_in,
            ..Self::for_peer(Arc::clone(&plane), locations, chunk, offset)
        }
    }

    /// Creates a source for a chunk that a peer has asked this node to read. It never asks another node to read the
    /// chunk from the store.
    pub fn for_peer(
        plane: Arc<DataPlane>,
        locations: Arc<Locations>,
        chunk: ChunkName,
        offset: u64,
    ) -> Self {
        Self {
            plane,
            locations,
            chunk,
            offset,
            run_end: offset,
            began: Instant::now(),
            prefetch_token: None,
            owners: Vec::new(),
            follows_in: None,
            failed_verification: AtomicBool::new(false),
            damaged: Mutex::default(),
            supplied_by: Mutex::default(),
            next: AtomicUsize::new(0),
            has_progress: AtomicBool::new(false),
            trace: TraceContext::current(),
        }
    }

    /// Allows the read to start a multi-chunk request (`runs`) that extends to the offset `run_end`.
    pub(crate) fn with_multi_chunk_end(self, run_end: u64) -> Self {
        Self { run_end, ..self }
    }

    /// Marks the read as a prefetch that no client has requested yet.
    pub(crate) fn into_prefetch(self) -> Self {
        Self {
            prefetch_token: Some(CancellationToken::new()),
            ..self
        }
    }

    fn chunk_request(&self, length: u32) -> chunks::ChunkRequest {
        chunks::ChunkRequest {
            name: self.chunk,
            length,
            effort: chunks::Effort::ReadStore {
                image: self.locations.image,
                offset: self.offset,
                insists: false,
            },
            reader: self.locations.reader.clone(),
        }
    }

    /// Fetches the chunk from a peer or a store. If the peers are slow, both are asked.
    async fn fetch(&self, len: u32) -> anyhow::Result<Vec<Bytes>> {
        if self.failed_verification.load(Ordering::Relaxed) || self.locations.is_first_local() {
            return self.read_from_any_location(len).await;
        }
        let limiter = self.locations.local_read_limiter().cloned();
        let hedge = HedgeTimer::new(limiter, self.plane.config.cache.peer_timeout);
        let wanted = self.chunk_request(len);
        if let Some(cluster) = &self.follows_in {
            return self.follow_or_read(cluster, &wanted, &hedge).await;
        }

        let nodes = pin!(self.fetch_from_peers(&wanted, &hedge));
        let turn = pin!(async {
            match self.owners.len() {
                // This node reads the store itself and asks peers only for cached copies, so there is nothing to hedge.
                0 => future::pending().await,
                owners => hedge.wait_for_peer_timeouts(owners).await,
            }
        });
        let nodes = match select(nodes, turn).await {
            Either::Left((Some(pieces), _)) => return Ok(pieces),
            Either::Left((None, _)) => return self.read_from_any_location(len).await,
            Either::Right(((), nodes)) => nodes,
        };
        match select(nodes, pin!(self.read_from_any_location(len))).await {
            Either::Left((Some(pieces), _)) => Ok(pieces),
            Either::Left((None, stores)) => stores.await,
            Either::Right((Ok(pieces), _)) => {
                chunks::mark_peer_slow(&self.plane, hedge.oldest_pending_peer(), &wanted);
                Ok(pieces)
            }
            Either::Right((Err(error), nodes)) => nodes.await.ok_or(error),
        }
    }

    /// Gets the chunk from a peer that fetched it earlier, or else from the store.
    async fn follow_or_read(
        &self,
        cluster: &Cluster,
        wanted: &chunks::ChunkRequest,
        hedge: &HedgeTimer,
    ) -> anyhow::Result<Vec<Bytes>> {
        let plane = &self.plane;
        let holder = self.locations.choose_holder(cluster);
        let backlog = holder.map(|holder| cluster.backlog_of(holder.raft_id));
        let time_limit = hedge.timeout().max(cluster.request_timeout());
        if let Some(chunk) = follow_earlier_fetch(plane, wanted, backlog, time_limit).await {
            return Ok(self.accept_from_peer(chunk));
        }

        // A peer's cache spares a server a read, but is no better than a holder's disk unless that fails or hangs.
        let from_caches =
            || chunks::fetch_from_peer_caches(plane, wanted, self.locations.has_external, hedge);
        if backlog.is_none()
            && let Some(chunk) = from_caches().await
        {
            return Ok(self.accept_from_peer(chunk));
        }
        let read = pin!(self.read_from_any_location(wanted.length));
        let late = pin!(async {
            sleep(time_limit).await;
            from_caches().await
        });
        let chunk = match select(read, late).await {
            Either::Left((Ok(pieces), _)) => return Ok(pieces),
            Either::Right((None, read)) => return read.await,
            Either::Right((Some(chunk), _)) => chunk,
            // The pending search must go on too, because this one may wait for the filters that it has requested.
            Either::Left((Err(error), late)) => {
                let now = pin!(from_caches());
                select(now, late).await.factor_first().0.ok_or(error)?
            }
        };
        Ok(self.accept_from_peer(chunk))
    }

    /// Records that a peer has supplied the chunk, and returns its data.
    fn accept_from_peer(&self, chunk: chunks::PeerChunk) -> Vec<Bytes> {
        let length: usize = chunk.pieces.iter().map(Bytes::len).sum();
        self.plane
            .data
            .metrics
            .cache_from_nodes
            .inc_by(length as u64);
        *self.supplied_by.lock() = Some(chunk.peer_name);
        chunk.pieces
    }

    /// Returns whether the fetch may wait for a peer's own fetch of the chunk.
    fn may_wait_for_peer(&self) -> bool {
        !self.owners.is_empty() || self.follows_in.is_some()
    }

    /// Returns the limiter for this node's reads of the first store. A download from a peer's disk has none, because
    /// the link's delay would lower the limit for this node's own disk.
    fn store_limiter(&self) -> Option<&Arc<ReadLimiter>> {
        let is_on_peer = self.follows_in.is_some() && self.locations.list.first()?.peer.is_some();
        self.locations.local_read_limiter().filter(|_| !is_on_peer)
    }

    /// Fetches the chunk from the peers chosen to read it for the cluster, or else from a peer that has it cached.
    async fn fetch_from_peers(
        &self,
        wanted: &chunks::ChunkRequest,
        hedge: &HedgeTimer,
    ) -> Option<Vec<Bytes>> {
        let plane = &self.plane;
        let has_external = self.locations.has_external;
        let request = async {
            match chunks::fetch_from_chunk_owners(plane, &self.owners, wanted, hedge).await {
                None => chunks::fetch_from_peer_caches(plane, wanted, has_external, hedge).await,
                fetched => fetched,
            }
        };
        // A peer could take forever, for example if its disk hangs.
        let fetched = timeout(self.plane.config.cache.fill_timeout, request).await;
        Some(self.accept_from_peer(fetched.ok()??))
    }

    /// Reads the chunk without the cache and verifies its digest. The error describes what is wrong.
    pub async fn verify(&self, len: u32) -> Result<(), String> {
        let _permit = self.permit(Work::Read).await;
        let pieces = self.read(len).await?;
        let named = glimpse_base::concurrency::spawn_blocking(move || ChunkName::of(&pieces)).await;
        if named.map_err(|error| error.to_string())? == self.chunk {
            return Ok(());
        }
        self.damaged(Damage::Source);
        Err(format!("the data is damaged at offset {}", self.offset))
    }

    /// Reads the chunk from whichever of the image's locations delivers it first.
    async fn read_from_any_location(&self, len: u32) -> anyhow::Result<Vec<Bytes>> {
        *self.supplied_by.lock() = None;
        // If peers were to read this chunk, the permit that the cache holds is for reads through a peer. Reading the
        // store from this node then needs a permit from the local limiter too.
        let _permit = match self.store_limiter().filter(|_| self.may_wait_for_peer()) {
            Some(limiter) => Some(limiter.take(&self.locations.reader).await),
            None => None,
        };

        let mut order = self.ordered_locations();
        let mut failed = VecDeque::<(usize, &ReadLocation)>::new();
        let mut retries = 0;
        let mut pending = Vec::<(usize, &ReadLocation)>::new();
        let mut reads = FuturesUnordered::new();
        let mut failure = "no configured store holds the image".to_owned();
        loop {
            let mut time_limit = None;
            // Do not hedge with a copy known to be corrupt: it could only win the race with bad data.
            let should_try =
                |(index, _): &(usize, _)| reads.is_empty() || !self.damaged.lock().contains(index);
            if let Some(position) = order.iter().position(should_try) {
                let (index, location) = order.remove(position);
                let read = self.read_from_location(index, location, len);
                reads.push(async move { (index, location, read.await) });
                pending.push((index, location));
                time_limit = location.health.hedge_after;
            } else if let Some((_, location)) = failed.front() {
                time_limit = location.health.hedge_after;
            }

            // While data arrives, a second request would only compete for the same link.
            let next = loop {
                let next = timeout(time_limit.unwrap_or(Duration::MAX), reads.next()).await;
                if next.is_ok() || !self.has_progress.swap(false, Ordering::Relaxed) {
                    break next;
                }
            };

            match next {
                Ok(Some((index, location, Ok(bytes)))) => {
                    for (_, earlier) in pending.iter().take_while(|(other, _)| *other != index) {
                        if earlier.name != location.name || earlier.peer != location.peer {
                            earlier.health.record_stall(earlier.peer.as_deref());
                        }
                    }
                    self.next.store(index.wrapping_add(1), Ordering::Relaxed);
                    return Ok(bytes);
                }
                Ok(Some((index, location, Err(cause)))) => {
                    pending.retain(|(other, _)| *other != index);
                    failure = format!("store {}: {cause}", location.name);
                    if retries < MAX_RETRIES
                        && matches!(cause.downcast_ref(), Some(StoreError::Unavailable(_)))
                    {
                        retries += 1;
                        failed.push_back((index, location));
                    }
                }
                Ok(None) => bail!(failure),
                // One failed connection to the healthy copy must not leave the fetch waiting for a hung one.
                Err(_late) => order.extend(failed.pop_front()),
            }
        }
    }

    /// Returns the locations and their indexes in the order to try them now.
    fn ordered_locations(&self) -> Vec<(usize, &ReadLocation)> {
        let mut order: Vec<_> = self.locations.iter().enumerate().collect();
        if let Some(cluster) = &self.follows_in
            && let Some(holder) = self.locations.choose_holder(cluster)
            && let Some(at) = order
                .iter()
                .position(|(_, copy)| copy.peer.as_ref() == Some(&holder.name))
        {
            // A retry must not continue after the last holder, because the copies before it may be untried.
            order.swap(0, at);
        } else {
            let first = self.next.load(Ordering::Relaxed).checked_rem(order.len());
            order.rotate_left(first.unwrap_or(0));
        }

        let damaged = self.damaged.lock().clone();
        // The sort is stable. A copy with corruption in another chunk may be intact here, but other copies are
        // preferred.
        order.sort_by_cached_key(|(index, location)| {
            let is_suspect = self
                .outage_table_for(location)
                .is_some_and(|(outages, request)| outages.is_copy_suspect(&request));
            let is_damaged = damaged.contains(index);
            let named = self.plane.stores.get(&location.name);
            let is_doubtful =
                named.is_some_and(|named| named.is_copy_doubtful(location.peer.as_deref()));
            (is_damaged, is_suspect, is_doubtful)
        });
        order
    }

    /// Reads the chunk from one location.
    async fn read_from_location(
        &self,
        index: usize,
        location: &ReadLocation,
        len: u32,
    ) -> anyhow::Result<Vec<Bytes>> {
        let (store, url) = (&location.store, &location.url);
        let outages = self.outage_table_for(location);
        // Skip the backoff if this fetch found the corruption itself: it may have happened in transit, so retry now.
        let backoff = outages.filter(|_| !self.damaged.lock().contains(&index));
        if let Some(cause) = backoff.and_then(|(outages, request)| outages.backoff_reason(&request))
        {
            bail!(cause);
        }

        let time_limit = self.plane.config.cache.fill_timeout;
        let began = Instant::now();
        let mut is_from_run = false;
        let read = timeout(time_limit, async {
            let runs = &self.plane.data.runs;
            let offset = self.offset;
            if store.capabilities().long_ranges
                && let Some(chunk) = runs.read(store, url, offset..self.run_end).await
            {
                is_from_run = true;
                return chunk;
            }
            let stream = store.get(url, offset..offset + u64::from(len)).await?;
            collect_chunk(self.watch_progress(location, stream), offset, len).await
        });
        let too_slow =
            || StoreError::Unavailable(format!("a chunk took longer than {time_limit:?}"));
        let read = read.await.unwrap_or_else(|_| Err(too_slow()));

        // From a writable store, `Unavailable` indicates overload. From the read-only store of external URLs, it only
        // means that one of many servers is down.
        let is_overloaded =
            store.capabilities().writable && matches!(read, Err(StoreError::Unavailable(_)));
        if is_overloaded {
            location.health.note_late();
        }

        let limiter = self.store_limiter();
        // Report the timing to the adaptive limiter only for the first location, whose store it limits, and only for a
        // full chunk with its own request, so that timings are comparable.
        if let Some(limiter) = limiter.filter(|_| index == 0) {
            if read.is_ok() && is_from_run {
                limiter.record_untimed_read();
            } else if is_overloaded || read.is_ok() && len == CHUNK_SIZE {
                limiter.record_read_result(read.is_ok().then(|| began.elapsed()));
            }
        }

        if let Some((outages, request)) = outages.filter(|_| !is_overloaded) {
            outages.record(&request, read.as_ref().err());
        }
        if matches!(read, Err(StoreError::NotFound | StoreError::Damaged(_)))
            || read.as_ref().is_err_and(StoreError::is_failed_disk_read)
        {
            location.report_as_suspect(self.locations.image, &self.plane);
        }

        let bytes = read.inspect_err(|error| {
            if self.passes_log_throttle("reading failed") {
                tracing::warn!(
                    image.id = %self.locations.image,
                    offset = self.offset,
                    store = location.name,
                    location = redact_url(url),
                    %error,
                    "reading a chunk failed"
                );
            }
        })?;
        if let Some(limiter) = limiter
            && self.owners.is_empty()
            && self.locations.reader.class != ReadPriority::Prefetch
            && self.prefetch_token.is_none()
        {
            limiter.record_latency(self.began.elapsed());
        }
        Ok(bytes)
    }

    /// Makes each piece from a file store set `has_progress`.
    fn watch_progress(
        &self,
        location: &ReadLocation,
        pieces: Pieces,
    ) -> BoxStream<'_, Result<Bytes, StoreError>> {
        if location.store.capabilities().is_remote() {
            return pieces;
        }
        pieces
            .inspect(move |_| self.has_progress.store(true, Ordering::Relaxed))
            .boxed()
    }

    /// Returns the table of recent failures and this read's key in it, if the location is on an external server. Other
    /// stores have no backoff.
    fn outage_table_for<'a>(
        &'a self,
        location: &'a ReadLocation,
    ) -> Option<(&'a Outages, ChunkRead<'a>)> {
        let request = ChunkRead {
            url: &location.url,
            version: self.locations.version,
            chunk: self.chunk,
        };
        let capabilities = location.store.capabilities();
        capabilities
            .is_remote()
            .then_some((&self.plane.data.outages, request))
    }

    /// Returns the name of the peer or store that supplied the last read, or `None` if nothing was read.
    pub(crate) fn supplier_name(&self) -> Option<String> {
        if let Some(node) = &*self.supplied_by.lock() {
            return Some(format!("node {node}"));
        }
        let read = self.next.load(Ordering::Relaxed) > 0;
        let location = self.last_read_location().filter(|_| read)?;
        Some(format!("store {}", location.name))
    }

    /// Returns the location that responded last.
    fn last_read_location(&self) -> Option<&ReadLocation> {
        self.locations.list.get(self.last_location_index())
    }

    fn last_location_index(&self) -> usize {
        let last = self.next.load(Ordering::Relaxed).wrapping_sub(1);
        last.checked_rem(self.locations.list.len()).unwrap_or(0)
    }

    /// Records that the location that responded last has corrupt data. Repeated reads are recorded only once.
    fn mark_last_location_damaged(&self) {
        let last = self.last_location_index();
        let mut damaged = self.damaged.lock();
        if damaged.contains(&last) {
            return;
        }
        damaged.push(last);
        let Some(location) = self.last_read_location() else {
            return;
        };
        location.report_as_suspect(self.locations.image, &self.plane);
        if let Some((outages, request)) = self.outage_table_for(location) {
            let error =
                StoreError::Damaged("the object does not match the image's data".to_owned());
            outages.record(&request, Some(&error));
        }
    }

    fn passes_log_throttle(&self, what: &'static str) -> bool {
        self.plane.data.said.should_log(self.locations.image, what)
    }
}

impl Source for ChunkSource {
    async fn permit(&self, work: Work) -> Option<Permit> {
        let limiter = match (work, &self.locations.limiters) {
            (Work::Check, _) => &self.plane.data.checks,
            (Work::Read, None) => return None,
            // Reads through a peer have their own limiter. Otherwise two nodes could deadlock, each holding all of its
            // permits while it waits for the other to read a chunk.
            (Work::Read, Some((local, _))) if !self.may_wait_for_peer() => local,
            (Work::Read, Some((_, remote))) => remote,
        };
        let reader = &self.locations.reader;
        let Some(token) = &self.prefetch_token else {
            return Some(Box::new(limiter.take(reader).await));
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
        Some(Box::new(select(queued, promoted).await.factor_first().0))
    }

    fn joined(&self) {
        if let Some(token) = &self.prefetch_token {
            token.cancel();
        }
    }

    fn is_large(&self) -> bool {
        let large_image_size = self.plane.config.cache.large_image_size;
        self.locations.should_skip_memory_tier(large_image_size)
    }

    fn keep(&self) -> Keep {
        match *self.supplied_by.lock() {
            Some(_) => self.locations.keep(),
            None => self
                .last_read_location()
                .map(|last| last.keep)
                .unwrap_or_default(),
        }
    }

    async fn read(&self, len: u32) -> Result<Vec<Bytes>, String> {
        let start = || Span::cache_fill(self.locations.image, self.offset);
        let mut span = self.trace.clone().sync_scope(start);
        let fetched = span.scope(pin!(self.fetch(len))).await;
        span.record(fetched).map_err(|error| error.to_string())
    }

    fn damaged(&self, damage: Damage) {
        if damage == Damage::Source {
            self.failed_verification.store(true, Ordering::Relaxed);
            self.plane.data.cached.note_damaged(self.locations.image);
            if self.supplied_by.lock().is_none() {
                self.mark_last_location_damaged();
            }
        }

        let image = self.locations.image;
        match damage {
            Damage::Slot { segment, slot } if self.passes_log_throttle("damaged slot") => {
                tracing::warn!(
                    image.id = %image,
                    offset = self.offset,
                    segment,
                    slot,
                    "a cached chunk was damaged on disk; fetching it again"
                )
            }
            Damage::Source if self.passes_log_throttle("damaged source") => {
                if let Some(name) = &*self.supplied_by.lock() {
                    return tracing::error!(
                        image.id = %image,
                        offset = self.offset,
                        peer.name = name,
                        "a peer returned damaged data"
                    );
                }
                let from = self.last_read_location();
                tracing::error!(
                    image.id = %image,
                    offset = self.offset,
                    store = from.map(|location| &location.name),
                    location = from.map(|location| redact_url(&location.url)),
                    "a store returned damaged data"
                );
            }
            Damage::Memory if self.passes_log_throttle("damaged memory") => tracing::error!(
                image.id = %image,
                offset = self.offset,
                "a cached chunk was damaged in memory; fetching it again"
            ),
            Damage::Memory | Damage::Slot { .. } | Damage::Source => {}
        }
    }
}
