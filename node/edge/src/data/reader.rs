//! Gets one chunk for an authorized client, trying the cache, then the other edges of the site, then the upstream.
//! Concurrent readers of a chunk share one fetch.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use glimpse_cache::{CHUNK_SIZE, Cache, ChunkName, ChunkRef, Damage, Keep, Permit, Source, Work};
use glimpse_config::Unverified;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Image, Way, origin};
use crate::{
    Edge, Failure,
    caller::Caller,
    upstream::{Priority, Turn},
};

/// Minimum number of attempts for a chunk while the upstream is reachable. A shared fetch may have failed only because
/// of another client's token.
const TRIES: u32 = 3;

/// The delay between attempts grows by this much after each attempt.
const PAUSE: Duration = Duration::from_millis(50);

/// Reads one image on behalf of one authorized client. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Reader {
    pub(crate) edge: Arc<Edge>,
    pub(crate) caller: Arc<Caller>,
    pub(crate) image: Arc<Image>,
    pub(crate) priority: Priority,
    /// True if the request came from another edge of the site. Such a request is not delegated again.
    pub(crate) for_peer: bool,
}

impl Reader {
    pub(crate) fn new(
        edge: Arc<Edge>,
        caller: Arc<Caller>,
        image: Arc<Image>,
        priority: Priority,
    ) -> Self {
        Self {
            edge,
            caller,
            image,
            priority,
            for_peer: false,
        }
    }

    /// Returns a copy of this reader with a different priority.
    pub(crate) fn at(&self, priority: Priority) -> Self {
        Self {
            priority,
            ..self.clone()
        }
    }

    /// Waits until the image's data may be served. Depending on `edge.unverified`, this may require verifying the whole
    /// image first.
    pub(crate) async fn ready(&self) -> Result<(), Failure> {
        self.image.check()?;
        match self.edge.config.edge.unverified {
            Unverified::Hold if self.image.proof().is_none() => self.prove().await,
            Unverified::Hold | Unverified::Serve => Ok(()),
        }
    }

    /// Returns the indexes of the chunks that cover a byte range.
    pub(crate) fn indexes(bytes: &Range<u64>) -> Range<u32> {
        let size = u64::from(CHUNK_SIZE);
        (bytes.start / size) as u32..bytes.end.div_ceil(size) as u32
    }

    /// Counts how many of these chunks are cached or all zeros, and so need no network access.
    pub(crate) fn held(&self, indexes: impl Iterator<Item = u32>) -> usize {
        self.edge.held(&self.image, indexes)
    }

    /// Returns the chunk at `index` if it is available without waiting.
    pub(crate) fn at_hand(&self, index: u32) -> Option<Bytes> {
        let len = self.image.len(index) as usize;
        match self.image.chunk(index)? {
            ChunkRef::Zero => Some(Cache::zeros(len)),
            ChunkRef::Data(name) => self.edge.cache.get(name).filter(|bytes| bytes.len() == len),
        }
    }

    /// Returns the chunk at `index`. If the link fails, retries for up to `edge.link.patience`.
    pub(crate) async fn chunk(&self, index: u32) -> Result<Bytes, Failure> {
        self.chunk_within(index, self.edge.config.edge.link.patience)
            .await
    }

    /// Returns the chunk at `index`. If the link fails, retries for up to `patience`.
    pub(crate) async fn chunk_within(
        &self,
        index: u32,
        patience: Duration,
    ) -> Result<Bytes, Failure> {
        let (mut deadline, mut tries) = (None, 0);
        loop {
            let failure = match self.try_chunk(index).await {
                Ok(bytes) => return Ok(bytes),
                Err(failure) => failure,
            };
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + patience);
            tries += 1;
            let goes_on = match &failure {
                Failure::Mismatch(_) | Failure::Unfit(_) => false,
                Failure::CutOff => timeout_at(deadline, self.edge.upstream.connected())
                    .await
                    .is_ok(),
                Failure::Silent => Instant::now() < deadline,
                Failure::Wrong(_) => tries < TRIES,
                Failure::Refused(_) if failure.is_denial() => tries < TRIES,
                Failure::Refused(_) | Failure::Unreachable(_) | Failure::Busy => {
                    tries < TRIES || Instant::now() < deadline
                }
            };
            if !goes_on {
                if failure.is_denial() {
                    self.edge.rights.doubt_caller(self.image.id, &self.caller);
                } else if let Failure::Wrong(_) = failure {
                    self.edge.rights.reread(self.image.id);
                }
                return Err(failure);
            }
            sleep((PAUSE * tries).mul_f64(rand::random_range(0.5..1.5))).await;
        }
    }

    pub(crate) async fn try_chunk(&self, index: u32) -> Result<Bytes, Failure> {
        match self.at_hand(index) {
            Some(bytes) => Ok(bytes),
            None => self.try_as(index, None).await,
        }
    }

    /// Makes one attempt to get the chunk at `index`. `told` is the chunk's digest, if another edge supplied it.
    pub(crate) async fn try_as(
        &self,
        index: u32,
        told: Option<ChunkName>,
    ) -> Result<Bytes, Failure> {
        self.image.check()?;
        if let Some(bytes) = self.overtake(index).await {
            return Ok(bytes);
        }
        let known = || told.map(ChunkRef::Data).or_else(|| self.image.chunk(index));
        // Take the link permit before starting a fill, so that a boot's read never joins a fill that waits at the back
        // of the queue.
        let needs_link = || !self.is_coming(index, known()) && self.image.way() != Way::Whole;
        let is_ours = || {
            self.for_peer
                || self
                    .edge
                    .site
                    .as_ref()
                    .is_none_or(|site| site.is_ours(&self.image, index))
        };
        let turn = match needs_link() && is_ours() && !self.edge.upstream.is_cut() {
            true => Some(self.edge.upstream.link.turn(self.priority).await),
            false => None,
        };
        let turn = turn.filter(|_| needs_link());
        match known() {
            Some(ChunkRef::Zero) => Ok(Cache::zeros(self.image.len(index) as usize)),
            Some(ChunkRef::Data(name)) => self.named(name, index, turn).await,
            None => {
                let (reader, key) = (self.clone(), self.key(index));
                let landed = || self.at_hand(index).map(Ok);
                let fill = || async move { reader.first_fill(index, turn).await };
                self.edge
                    .images
                    .fills
                    .answer(key, landed, fill)
                    .await
                    .or(Err(Failure::Busy))?
            }
        }
    }

    /// Requests a chunk from its owner again if the request in progress has a lower priority, and so may be far back in
    /// the owner's queue. Returns `None` if this does not apply or fails.
    async fn overtake(&self, index: u32) -> Option<Bytes> {
        let asked_as = self.image.at_site.lock().get(&index).copied();
        // A request from another edge is never delegated again, which prevents cycles.
        asked_as.filter(|theirs| self.priority < *theirs && !self.for_peer)?;
        let reader = self.clone();
        let fetch = || async move {
            let came = reader.edge.site.as_ref()?.fetch(&reader, index).await?;
            reader.learn(index, came.clone()).await.ok().map(|()| came)
        };
        let key = blake3::keyed_hash(&self.key(index), &[self.priority as u8]);
        let landed = || self.at_hand(index).map(Ok);
        let fetch = || fetch().map(|came| came.ok_or(Failure::Busy));
        let answer = self.edge.images.fills.answer(key.into(), landed, fetch);
        answer.await.ok()?.ok()
    }

    fn key(&self, index: u32) -> [u8; 32] {
        let place = [index.to_le_bytes(), self.image.strikes.to_le_bytes()];
        blake3::keyed_hash(&self.image.tag, place.as_flattened()).into()
    }

    /// Returns true if the chunk is all zeros, is cached, or is already being fetched.
    fn is_coming(&self, index: u32, known: Option<ChunkRef>) -> bool {
        match known {
            Some(ChunkRef::Zero) => true,
            Some(ChunkRef::Data(name)) => self.edge.cache.has_or_gets(name),
            None => self.edge.images.fills.has(&self.key(index)),
        }
    }

    /// Gets a chunk through the cache, which verifies it against the digest `name`.
    async fn named(
        &self,
        name: ChunkName,
        index: u32,
        turn: Option<Turn>,
    ) -> Result<Bytes, Failure> {
        let fill = Arc::new(Fill {
            reader: self.clone(),
            index,
            turn: Mutex::new(turn),
            failure: Mutex::default(),
            // After a mismatch, skip the site, because another edge may still have the corrupt data.
            asks_site: AtomicBool::new(self.image.strikes == 0),
        });
        let (len, now) = (self.image.len(index), glimpse_cache::Turn::Due);
        let error = match self
            .edge
            .cache
            .chunk(name, len, Arc::clone(&fill), now)
            .await
        {
            Ok(found) => return Ok(found.bytes),
            Err(error) => error,
        };
        let failure = fill.failure.lock().take();
        Err(
            match (error == glimpse_cache::Error::Damaged, self.image.proof()) {
                (true, None) if !self.for_peer => self.edge.discard(&self.image),
                (true, _) => Failure::Wrong("a chunk is not that of its name"),
                (false, _) => failure.unwrap_or(Failure::Busy),
            },
        )
    }

    /// Fetches a chunk whose digest is not known yet, and records its digest.
    async fn first_fill(&self, index: u32, turn: Option<Turn>) -> Result<Bytes, Failure> {
        let bytes = self.fetch(index, turn, self.image.strikes == 0).await?;
        self.learn(index, bytes.clone()).await?;
        Ok(bytes)
    }

    /// Caches the bytes that were fetched for `index` and records their digest. Fails if a different digest is already
    /// recorded.
    pub(super) async fn learn(&self, index: u32, bytes: Bytes) -> Result<(), Failure> {
        let chunk = self
            .edge
            .cache
            .keep(vec![bytes], Keep::Both)
            .await
            .or(Err(Failure::Busy))?;
        if self.image.learn(index, chunk) {
            self.prove_aside();
        }
        match (self.image.chunk(index) == Some(chunk), self.image.proof()) {
            (true, _) => Ok(()),
            (false, None) => Err(self.edge.discard(&self.image)),
            (false, Some(_)) => Err(Failure::Wrong("a chunk is not that of its name")),
        }
    }

    async fn fetch(
        &self,
        index: u32,
        turn: Option<Turn>,
        asks_site: bool,
    ) -> Result<Bytes, Failure> {
        if let Some(site) = self.edge.site.as_ref().filter(|_| asks_site) {
            // A reader with a link permit owns the chunk, so it does not wait in another edge's queue.
            if turn.is_none() && self.image.way() != Way::Whole {
                self.image.at_site.lock().insert(index, self.priority);
            }
            let came = site.fetch(self, index).await;
            self.image.at_site.lock().remove(&index);
            if let Some(bytes) = came {
                return Ok(bytes);
            }
        }
        origin::fetch(self, index, turn).await
    }
}

impl Edge {
    /// Returns true if the whole image can be expected to stay in the cache for a while, which means that it needs at
    /// most half the cache.
    pub(super) fn has_room_for(&self, image: &Image) -> bool {
        image.size() <= self.config.cache.size / 2
    }

    /// Counts how many of these chunks are cached or all zeros, and so need no network access.
    pub(crate) fn held(&self, image: &Image, indexes: impl Iterator<Item = u32>) -> usize {
        let (mut zeros, mut names) = (0, smallvec::SmallVec::<[_; 2]>::new());
        for chunk in indexes.filter_map(|index| image.chunk(index)) {
            match chunk {
                ChunkRef::Zero => zeros += 1,
                ChunkRef::Data(name) => names.push(name),
            }
        }
        zeros + self.cache.count_held(&names)
    }
}

/// The source from which the cache fills one chunk.
struct Fill {
    reader: Reader,
    index: u32,
    turn: Mutex<Option<Turn>>,
    /// The typed error of the last failed fetch. The cache passes on only the error's text.
    failure: Mutex<Option<Failure>>,
    asks_site: AtomicBool,
}

impl Source for Fill {
    /// Bypasses the cache's read permits, because the link has its own. Two edges that wait for each other's chunks
    /// could otherwise exhaust the cache's permits.
    async fn permit(&self, work: Work) -> Option<Permit> {
        (work == Work::Read).then(|| Box::new(()) as Permit)
    }

    async fn read(&self, _: u32) -> Result<Vec<Bytes>, String> {
        let turn = self.turn.lock().take();
        let fetched = self
            .reader
            .fetch(self.index, turn, self.asks_site.load(Ordering::Relaxed))
            .await;
        fetched
            .map(|bytes| vec![bytes])
            .map_err(|failure| self.failure.lock().insert(failure).to_string())
    }

    fn damaged(&self, damage: Damage) {
        tracing::warn!(image.id = %self.reader.image.id, chunk = self.index, ?damage, "a chunk is not that of its name");
        if damage == Damage::Source {
            self.asks_site.store(false, Ordering::Relaxed);
        }
    }
}
