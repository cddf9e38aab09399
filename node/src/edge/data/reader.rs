//! The way of one chunk to one who may have it: the cache, the site, the upstream; once for all who wait.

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
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Image, Way, origin};
use crate::{
    config::Unverified,
    edge::{
        Edge, Failure,
        caller::Caller,
        upstream::{Priority, Turn},
    },
};

/// A chunk is tried so often at least, while the upstream is there: one that was shared may have failed by another's token.
const TRIES: u32 = 3;

/// The pause after a try grows by this.
const PAUSE: Duration = Duration::from_millis(50);

/// Reads one image in the name of one caller, who has the right. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Reader {
    pub(in crate::edge) edge: Arc<Edge>,
    pub(in crate::edge) caller: Arc<Caller>,
    pub(crate) image: Arc<Image>,
    pub(in crate::edge) priority: Priority,
    /// Another edge of the site has passed the work on to this one, which does not pass it on again.
    pub(in crate::edge) for_peer: bool,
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

    /// The same for other work.
    pub(in crate::edge) fn at(&self, priority: Priority) -> Self {
        Self {
            priority,
            ..self.clone()
        }
    }

    /// Waits until bytes of the image may be served (`edge.unverified`).
    pub(crate) async fn ready(&self) -> Result<(), Failure> {
        self.image.check()?;
        match self.edge.config.edge.unverified {
            Unverified::Hold if self.image.proof().is_none() => self.prove().await,
            Unverified::Hold | Unverified::Serve => Ok(()),
        }
    }

    /// The chunks that these bytes lie in.
    pub(in crate::edge) fn indexes(bytes: &Range<u64>) -> Range<u32> {
        let size = u64::from(CHUNK_SIZE);
        (bytes.start / size) as u32..bytes.end.div_ceil(size) as u32
    }

    /// How many of these chunks need no network.
    pub(in crate::edge) fn held(&self, indexes: impl Iterator<Item = u32>) -> usize {
        self.edge.held(&self.image, indexes)
    }

    /// The chunk, if nothing has to be waited for.
    pub(crate) fn at_hand(&self, index: u32) -> Option<Bytes> {
        let len = self.image.len(index) as usize;
        match self.image.chunk(index)? {
            ChunkRef::Zero => Some(Cache::zeros(len)),
            ChunkRef::Data(name) => self.edge.cache.get(name).filter(|bytes| bytes.len() == len),
        }
    }

    /// The chunk; a link that fails is waited for (`edge.link.patience`).
    pub(crate) async fn chunk(&self, index: u32) -> Result<Bytes, Failure> {
        self.chunk_within(index, self.edge.config.edge.link.patience)
            .await
    }

    /// The same with so much patience.
    pub(in crate::edge) async fn chunk_within(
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

    pub(in crate::edge) async fn try_chunk(&self, index: u32) -> Result<Bytes, Failure> {
        match self.at_hand(index) {
            Some(bytes) => Ok(bytes),
            None => self.try_as(index, None).await,
        }
    }

    /// One try for a chunk whose name another edge may have `told`.
    pub(in crate::edge) async fn try_as(
        &self,
        index: u32,
        told: Option<ChunkName>,
    ) -> Result<Bytes, Failure> {
        self.image.check()?;
        if let Some(bytes) = self.overtake(index).await {
            return Ok(bytes);
        }
        let known = || told.map(ChunkRef::Data).or_else(|| self.image.chunk(index));
        // Before a fill is begun: so a boot's read never joins one that stands at the end of the line.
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

    /// The fill that is under way may stand far back in the line of the chunk's owner: who comes before it asks that one anew.
    async fn overtake(&self, index: u32) -> Option<Bytes> {
        let asked_as = self.image.at_site.lock().get(&index).copied();
        // Work only ever goes up the line.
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

    /// Whether it is held, or somebody fetches it.
    fn is_coming(&self, index: u32, known: Option<ChunkRef>) -> bool {
        match known {
            Some(ChunkRef::Zero) => true,
            Some(ChunkRef::Data(name)) => self.edge.cache.has_or_gets(name),
            None => self.edge.images.fills.has(&self.key(index)),
        }
    }

    /// A chunk that must have this name.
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
            // An edge of the site may still have what was wrong.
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

    /// A chunk whose name nobody knows.
    async fn first_fill(&self, index: u32, turn: Option<Turn>) -> Result<Bytes, Failure> {
        let bytes = self.fetch(index, turn, self.image.strikes == 0).await?;
        self.learn(index, bytes.clone()).await?;
        Ok(bytes)
    }

    /// Names and keeps what came for `index`.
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
            // Who has a turn owns the chunk, and stands in nobody's line.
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
    /// Whether all of an image can be counted on to stay in the cache for a while.
    pub(super) fn has_room_for(&self, image: &Image) -> bool {
        image.size() <= self.config.cache.size / 2
    }

    /// How many of these chunks need no network.
    pub(in crate::edge) fn held(&self, image: &Image, indexes: impl Iterator<Item = u32>) -> usize {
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

/// What the cache fills a chunk from.
struct Fill {
    reader: Reader,
    index: u32,
    turn: Mutex<Option<Turn>>,
    /// The cache keeps only its text.
    failure: Mutex<Option<Failure>>,
    asks_site: AtomicBool,
}

impl Source for Fill {
    /// The link has its own turns. With the cache's, two edges that wait for each other's chunks could use up all.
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
