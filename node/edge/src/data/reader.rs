//! Gets one chunk for an authorized client, trying the cache, then other edges, then the upstream.
//! Concurrent readers of a chunk share one fetch.

use std::{pin::pin, sync::Arc, time::Duration};

use axum::body::Body;
use backon::{BackoffBuilder as _, ExponentialBuilder};
use bytes::Bytes;
use glimpse_base::{concurrency::spawn_blocking, trace::Span};
use glimpse_cache::{Cache, ChunkName, ChunkRef, Error::Damaged, FillError, Keep, Turn};
use glimpse_protocol::{
    image_use,
    sharing::BOOT_WAITING,
    tickets::{CONTINUATION, boolean_header_value},
};
use glimpse_sharing::relay::Sink;
use http::{Method, Request, Response};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    EdgePlane, FetchMethod, Image, ImageFile,
    batches::Batcher,
    fill::{ChunkFill, FetchedChunk},
    origin, sharing,
    transfer::Transfer,
};
use crate::{
    caller::Caller,
    error::EdgeError,
    upstream::{LinkPermit, Priority, UpstreamBody},
};

/// Minimum number of attempts to get a chunk while the upstream is reachable. Clients share fetches, so an attempt may
/// fail only because it used another client's token.
const MIN_ATTEMPTS: u32 = 3;

/// The delays between attempts for a chunk. Jitter lengthens each delay by up to its own length.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(40))
    .with_factor(1.25)
    .with_max_delay(Duration::from_secs(1))
    .with_jitter()
    .without_max_times();

/// The error for a chunk that fails verification.
pub const WRONG_CHUNK: EdgeError = EdgeError::InvalidResponse("a chunk does not match its digest");

/// Reads one image on behalf of one authorized client. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    /// The cache and the sources of chunks.
    pub plane: Arc<EdgePlane>,
    /// The client whose credentials are sent to the upstream.
    pub caller: Arc<Caller>,
    /// The image to read.
    pub image: Arc<Image>,
    /// The rank of this reader's fetches on a busy link.
    pub priority: Priority,
    /// The file of this image to which fetched chunks are written, instead of the cache.
    pub destination: Option<Arc<ImageFile>>,
    /// False if the upstream is to send parts of a chunk even if other hosts of the group could share all of it.
    pub shares_parts: bool,
    /// True if the request came from another edge of the site. This edge then asks no third edge to fetch the chunk.
    pub(crate) for_peer: bool,
    /// Collects this reader's chunk requests into batches. Only a read-ahead has one.
    pub(super) batcher: Option<Arc<Batcher>>,
    /// True if the upstream may name other hosts instead of sending a chunk.
    pub(super) takes_referrals: bool,
    /// Where a chunk from the upstream is put while it arrives, if other edges may want it.
    pub(super) sink: Option<Sink>,
    pub(super) _transfer: Transfer,
}

impl Reader {
    /// Returns a reader of `image` for `caller`.
    pub fn new(
        plane: &Arc<EdgePlane>,
        caller: &Arc<Caller>,
        image: Arc<Image>,
        priority: Priority,
    ) -> Self {
        Self {
            plane: Arc::clone(plane),
            caller: Arc::clone(caller),
            _transfer: Transfer::start(&image),
            image,
            priority,
            destination: None,
            shares_parts: true,
            for_peer: false,
            batcher: None,
            takes_referrals: false,
            sink: None,
        }
    }

    /// Returns a copy of this reader with a different priority.
    pub(crate) fn with_priority(&self, priority: Priority) -> Self {
        Self {
            priority,
            ..self.clone()
        }
    }

    /// Waits for a permit to fetch one chunk over the link, on behalf of the client's project.
    pub async fn acquire_upstream_permit(&self, priority: Priority) -> LinkPermit {
        let link = &self.plane.upstream.link;
        let acquire = || link.acquire(priority, self.caller.project.get());

        // A reader with a sink belongs to a fetch that is already running, and must not wait for itself.
        if priority != Priority::Prefetch || !self.plane.peers.is_group() || self.sink.is_some() {
            return acquire().await;
        }
        let window = &self.plane.sharing.window;
        window.admit(acquire, || link.concurrency_limit()).await
    }

    /// Builds a `GET` request with the client's credentials and this reader's priority.
    pub(super) fn build_get_request(&self, path: &str) -> Request<Body> {
        let mut request = self.caller.build_authenticated_request(Method::GET, path);
        let priority = self.priority.header_value();
        request.headers_mut().insert("priority", priority);
        if self.priority != Priority::Prefetch {
            request.headers_mut().remove(image_use::HEADER);
        }
        request
    }

    /// Builds a request to a Glimpse upstream's chunk API, with the download's continuation token if there is one.
    pub(super) fn chunk_request(&self, query: &str) -> Request<Body> {
        let id = self.image.id;
        let mut request =
            self.build_get_request(&format!("/v2/images/{id}/glimpse/v1/chunks?{query}"));
        if let Some(token) = self.continuation_token() {
            request.headers_mut().insert(CONTINUATION, token);
        }

        let headers = request.headers_mut();
        headers.extend(self.plane.upstream.link.upstream_compression_header());
        if self.plane.peers.is_site() {
            headers.insert(BOOT_WAITING, boolean_header_value(true));
        }
        request
    }

    /// Sends a request to the upstream. If no response starts within `edge.health_timeout`, calls `release_permits` and
    /// keeps waiting, so that one image for which the upstream is slow does not hold up the fetches of all others.
    pub(super) async fn send_upstream(
        &self,
        make: impl Fn() -> Request<Body>,
        release_permits: impl FnOnce(),
    ) -> Result<Response<UpstreamBody>, EdgeError> {
        let mut sending = pin!(self.plane.upstream.request(make));
        if let Ok(result) = timeout(self.plane.config.edge.health_timeout, &mut sending).await {
            return result;
        }
        release_permits();
        sending.await
    }

    /// Counts how many of these chunks are cached or all zeros, and so need no network access.
    pub(crate) fn count_cached_chunks(&self, indexes: impl Iterator<Item = u32>) -> usize {
        self.plane.count_cached_chunks(&self.image, indexes)
    }

    /// Returns true if the chunk at `index` is cached or all zeros.
    pub(crate) fn is_cached(&self, index: u32) -> bool {
        self.plane.is_cached(&self.image, index)
    }

    /// Returns the chunk at `index` if it is available without waiting.
    pub(crate) fn chunk_if_ready(&self, index: u32) -> Option<Bytes> {
        let len = self.image.chunk_len(index) as usize;
        match self.image.known_chunk_entry(index)? {
            ChunkRef::Zero => Some(Cache::zeros(len)),
            ChunkRef::Data(name) => self
                .plane
                .cache
                .get(name)
                .filter(|bytes| bytes.len() == len),
        }
    }

    /// Returns the chunk at `index`. If the link fails, retries for up to `retry_timeout`.
    pub async fn read_chunk_with_retries(
        &self,
        index: u32,
        retry_timeout: Duration,
    ) -> Result<Bytes, EdgeError> {
        self.with_retries(retry_timeout, || self.read_chunk_once(index))
            .await
    }

    /// Repeats `attempt` until it succeeds or another try cannot help. If the link fails, retries for up to
    /// `retry_timeout`.
    pub(super) async fn with_retries<T, F: Future<Output = Result<T, EdgeError>>>(
        &self,
        retry_timeout: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, EdgeError> {
        let mut deadline = None;
        let mut tries = 0;
        let mut delays = BACKOFF.build();
        loop {
            let failure = match attempt().await {
                Ok(value) => return Ok(value),
                Err(failure) => failure,
            };

            let deadline = *deadline.get_or_insert_with(|| Instant::now() + retry_timeout);
            tries += 1;
            let should_retry = match &failure {
                EdgeError::Mismatch(_)
                | EdgeError::Uncacheable(_)
                | EdgeError::Unverified
                | EdgeError::TooManyNewCallers => false,
                EdgeError::Offline => timeout_at(deadline, self.plane.upstream.wait_until_online())
                    .await
                    .is_ok(),
                EdgeError::Timeout => Instant::now() < deadline,
                EdgeError::InvalidResponse(_) => tries < MIN_ATTEMPTS,
                EdgeError::UpstreamStatus(_) if failure.is_denial() => tries < MIN_ATTEMPTS,
                EdgeError::UpstreamStatus(_) | EdgeError::Unreachable(_) | EdgeError::Busy => {
                    tries < MIN_ATTEMPTS || Instant::now() < deadline
                }
            };

            if !should_retry {
                let authorizations = &self.plane.authorizations;
                if failure.is_denial() {
                    authorizations.invalidate_caller(self.image.id, &self.caller);
                } else if let EdgeError::InvalidResponse(_) = failure {
                    authorizations.force_image_record_refetch(self.image.id);
                }
                return Err(failure);
            }
            sleep(delays.next().unwrap_or_default()).await;
        }
    }

    pub(crate) async fn read_chunk_once(&self, index: u32) -> Result<Bytes, EdgeError> {
        match self.chunk_if_ready(index) {
            Some(bytes) => Ok(bytes),
            None => self.read_chunk_once_with_digest(index, None).await,
        }
    }

    /// Makes one attempt to get the chunk at `index`. `digest` is the chunk's digest, if another edge supplied it.
    pub(crate) async fn read_chunk_once_with_digest(
        &self,
        index: u32,
        digest: Option<ChunkName>,
    ) -> Result<Bytes, EdgeError> {
        self.image.check_not_corrupt()?;
        if self.plane.peers.is_site() && self.priority == Priority::Prefetch && !self.for_peer {
            return Box::pin(self.prefetch_through_site(index)).await;
        }

        let may_overtake = if self.plane.peers.is_group() {
            self.priority == Priority::Boot
        } else {
            self.is_requested_at_lower_priority(index)
        };
        if !may_overtake {
            return self.join_or_start_fetch(index, digest).await;
        }

        // The earlier request may be nearly complete, so wait for it too.
        tokio::select! {
            Some(bytes) = Box::pin(self.refetch_at_higher_priority(index)) => Ok(bytes),
            fetched = Box::pin(self.join_or_start_fetch(index, digest)) => fetched,
        }
    }

    /// Prefetches a chunk once there is room for it. Each owner limits only its own fetches, so a site's owners together
    /// would otherwise fill the link with a whole read-ahead, and leave a boot only a small share of it.
    async fn prefetch_through_site(&self, index: u32) -> Result<Bytes, EdgeError> {
        let needs_link =
            || !self.is_cached_or_filling(index) && self.image.fetch_method() != FetchMethod::Whole;
        let link = &self.plane.upstream.link;
        let mut permit = None;
        if needs_link() {
            let acquire = || link.acquire_site_prefetch(self.caller.project.get());
            let window = &self.plane.sharing.window;
            permit = Some(window.admit(acquire, || link.site_prefetch_limit()).await);
        }

        let mut fetch = pin!(self.join_or_start_fetch(index, None));
        if permit.is_some() && !needs_link() {
            permit = None;
        }
        let Some(permit) = permit else {
            return fetch.await;
        };
        let began = Instant::now();
        let ended = timeout(self.plane.config.edge.health_timeout, &mut fetch).await;
        if !matches!(ended, Ok(Err(_))) {
            link.adapt_site_prefetches_to_latency(began.elapsed());
        }

        // A chunk for which the upstream or an owner is slow must not hold up all others.
        drop(permit);
        match ended {
            Ok(result) => result,
            Err(_) => fetch.await,
        }
    }

    async fn join_or_start_fetch(
        &self,
        index: u32,
        digest: Option<ChunkName>,
    ) -> Result<Bytes, EdgeError> {
        let known = || {
            digest
                .map(ChunkRef::Data)
                .or_else(|| self.image.known_chunk_entry(index))
        };
        // Wait for the permit to use the upstream link before starting a shared fetch. Otherwise a booting machine's
        // read could join a low-priority fetch that is still waiting for its permit.
        let needs_link = || {
            !self.is_cached_or_pending(index, known())
                && self.image.fetch_method() != FetchMethod::Whole
        };
        let site = self.plane.peers.site();
        let is_owner =
            || self.for_peer || site.is_none_or(|site| site.owns_chunk(&self.image, index));
        let mut permit = if needs_link() && is_owner() && !self.plane.upstream.is_offline() {
            self.select_delta_base(index).await;
            Some(self.acquire_upstream_permit(self.priority).await)
        } else {
            None
        };
        self.expedite_batched_chunk(index);
        if permit.is_some() && !needs_link() {
            permit = None;
        }

        match known() {
            Some(ChunkRef::Zero) => Ok(Cache::zeros(self.image.chunk_len(index) as usize)),
            Some(ChunkRef::Data(name)) => self.get_or_fetch_by_digest(name, index, permit).await,
            None => {
                let reader = self.clone();
                let key = self.single_flight_key(index);
                let cached = || self.chunk_if_ready(index).map(Ok);
                let fill =
                    || async move { reader.fetch_chunk_and_record_digest(index, permit).await };
                let flight = self.plane.images.fills.run(key, cached, fill);
                flight.await.or(Err(EdgeError::Busy))?
            }
        }
    }

    /// Returns true if this chunk has already been requested from another edge at a lower priority than this reader's.
    fn is_requested_at_lower_priority(&self, index: u32) -> bool {
        let pending = self.image.requested_from_peers.lock().get(&index).copied();
        // Never pass another edge's request on to a third edge, or requests could go in circles.
        !self.for_peer && pending.is_some_and(|pending| self.priority < pending)
    }

    /// Requests a chunk again at this reader's priority, so as not to wait at the back of another edge's queue.
    async fn refetch_at_higher_priority(&self, index: u32) -> Option<Bytes> {
        // In a group, a prefetch is already under way, and a second transfer would share the link with it.
        if self.plane.peers.is_group() {
            sleep(self.plane.sharing.slow_urgent_fetch_time()).await;
            if !self.is_requested_at_lower_priority(index) {
                return None;
            }
        }

        let reader = self.clone();
        let fetch = || async move {
            let bytes = sharing::fetch_chunk(&reader, index, None).await?.bytes;
            let stored = reader.store_chunk(index, bytes.clone()).await;
            stored.map(|()| bytes).or(Err(EdgeError::Busy))
        };
        let key = blake3::keyed_hash(&self.single_flight_key(index), &[self.priority as u8]);
        let cached = || self.chunk_if_ready(index).map(Ok);
        let flight = self.plane.images.fills.run(key.into(), cached, fetch);
        flight.await.ok()?.ok()
    }

    fn single_flight_key(&self, index: u32) -> [u8; 32] {
        let position = [index.to_le_bytes(), self.image.mismatches.to_le_bytes()];
        blake3::keyed_hash(&self.image.tag, position.as_flattened()).into()
    }

    /// Returns true if the chunk is all zeros, is cached, or is already being fetched.
    pub fn is_cached_or_filling(&self, index: u32) -> bool {
        self.is_cached_or_pending(index, self.image.known_chunk_entry(index))
    }

    fn is_cached_or_pending(&self, index: u32, known: Option<ChunkRef>) -> bool {
        match known {
            Some(ChunkRef::Zero) => true,
            Some(ChunkRef::Data(name)) => self.plane.has_or_is_fetching(name),
            None => self
                .plane
                .images
                .fills
                .is_in_flight(&self.single_flight_key(index)),
        }
    }

    /// Gets a chunk through the cache, which verifies it against the digest `name`.
    async fn get_or_fetch_by_digest(
        &self,
        name: ChunkName,
        index: u32,
        permit: Option<LinkPermit>,
    ) -> Result<Bytes, EdgeError> {
        let fill = ChunkFill::new(self, index, name, permit);
        let cache = &self.plane.cache;
        let len = self.image.chunk_len(index);
        match cache
            .read_chunk_with_typed_error(name, len, fill, Turn::Due)
            .await
        {
            Ok(found) => Ok(found.bytes),
            Err(FillError::Cache(Damaged)) if self.for_peer => Err(WRONG_CHUNK),
            Err(FillError::Cache(Damaged)) => Err(self.handle_digest_mismatch()),
            Err(FillError::Cache(_)) => Err(EdgeError::Busy),
            Err(FillError::Source(error)) => Err(error
                .downcast_ref::<EdgeError>()
                .cloned()
                .unwrap_or(EdgeError::Busy)),
        }
    }

    /// Fetches a chunk whose digest is not known yet, and records its digest.
    async fn fetch_chunk_and_record_digest(
        &self,
        index: u32,
        permit: Option<LinkPermit>,
    ) -> Result<Bytes, EdgeError> {
        let bytes = self
            .fetch_chunk_traced(index, permit, self.image.mismatches == 0)
            .await?
            .bytes;
        self.store_chunk(index, bytes.clone()).await?;
        Ok(bytes)
    }

    /// Caches the bytes that were fetched for `index` and records their digest. Fails if a different digest is already
    /// recorded.
    pub(super) async fn store_chunk(&self, index: u32, bytes: Bytes) -> Result<(), EdgeError> {
        if let Some(destination) = self.destination.clone() {
            let (digest, chunk) = (self.image.chunk_digest(index), bytes.clone());
            let write = move || {
                Some(ChunkName::of([&chunk])) == digest
                    && destination.file.write(index, &chunk).is_ok()
            };
            if spawn_blocking(write).await.unwrap_or(false) {
                return Ok(());
            }
        }

        let kept = self.plane.cache.keep(vec![bytes], Keep::Both);
        let chunk = kept.await.or(Err(EdgeError::Busy))?;
        if self.image.record_chunk_digest(index, chunk) {
            self.verify_in_background();
        }
        if self.image.known_chunk_entry(index) == Some(chunk) {
            return Ok(());
        }
        Err(self.handle_digest_mismatch())
    }

    /// Returns the error for a chunk that contradicts its digest, and discards the image unless it is verified.
    fn handle_digest_mismatch(&self) -> EdgeError {
        match self.image.verification_and_etag() {
            None => self.plane.discard_corrupt_image(&self.image),
            Some(_) => WRONG_CHUNK,
        }
    }

    /// Fetches a chunk that is not cached, and records that as a span.
    pub(super) async fn fetch_chunk_traced(
        &self,
        index: u32,
        permit: Option<LinkPermit>,
        tries_peers: bool,
    ) -> Result<FetchedChunk, EdgeError> {
        let mut span = Span::cache_fill(self.image.id, glimpse_cache::chunk_offset(index));
        let fetch = pin!(self.fetch_from_peers_or_upstream(index, permit, tries_peers));
        let fetched = span.scope(fetch).await;
        span.record(fetched)
    }

    async fn fetch_from_peers_or_upstream(
        &self,
        index: u32,
        permit: Option<LinkPermit>,
        tries_peers: bool,
    ) -> Result<FetchedChunk, EdgeError> {
        let is_in_site = self.plane.peers.is_site();
        let group = self.plane.peers.group();
        // Nothing but the digest protects against a host of the group. An image from before a switch from Glance may
        // have none.
        let is_in_group = group.is_some_and(|group| group.applies_to(&self.caller))
            && self.image.fetch_method() == FetchMethod::Chunks
            && self.image.chunk_digest(index).is_some();
        if !(tries_peers && (is_in_site || is_in_group)) {
            let bytes = origin::fetch_upstream_chunk(self, index, permit).await?;
            return Ok(FetchedChunk {
                bytes,
                digest: None,
            });
        }

        // Record the request's priority, so that a more urgent reader can ask the other edge again. In a site, a caller
        // with a link permit need not: this edge then owns the chunk, so the request waits in no other edge's queue. In
        // a group, the fetch records it once it has been referred to a peer.
        let requested = &self.image.requested_from_peers;
        if is_in_site && permit.is_none() && self.image.fetch_method() != FetchMethod::Whole {
            requested.lock().insert(index, self.priority);
        }
        let fetched = Box::pin(sharing::fetch_chunk(self, index, permit)).await;
        requested.lock().remove(&index);
        fetched
    }
}
