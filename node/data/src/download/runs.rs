//! Reads consecutive chunks with one request (a "run"), for stores where a request costs more than transferring a
//! chunk.
//!
//! The cache still fetches each chunk separately (a "fill"). The first fill that knows the following chunks will be
//! needed requests all of them, and the other fills take their chunks from that response. A fill that arrives out of
//! order reads up to its own chunk and buffers the earlier ones, so no fill waits for one that has not started.
//!
//! A gateway reads much of a range before it sends the first byte, which takes longer than the read-ahead window lasts.
//! A fast download therefore sends the next request while it still reads the current response. Only the first chunk of
//! the next response is read at once; the rest waits in the socket or the store.

use std::{
    collections::{HashMap, VecDeque},
    mem,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use glimpse_cache::{CHUNK_SIZE, ChunkBuffer};
use glimpse_config::Config;
use glimpse_store::{Pieces, Store, StoreError};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use crate::stores::locations::ReadLocation;

/// Maximum number of chunks that one store request (a "run") covers. A run also ends at every chunk index that is a
/// multiple of this number, which aligns runs with the segments of a segmented object.
pub(crate) const MAX_RUN_CHUNKS: u32 = 16;
/// Length of a run of [`MAX_RUN_CHUNKS`] whole chunks.
pub(super) const MAX_RUN_BYTES: u64 = MAX_RUN_CHUNKS as u64 * CHUNK_SIZE as u64;

/// Maximum number of open multi-chunk requests. Each holds a connection and at worst buffers all of its chunks. Beyond
/// this limit, a chunk is read with a request of its own.
const MAX_OPEN_RUNS: usize = 16;
/// How long a multi-chunk request stays open while no cache fill takes a chunk from it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A download that takes longer than this for a run sends no early request, which might expire before it is needed.
const MAX_FAST_RUN_TIME: Duration = Duration::from_secs(3);

/// Returns whether a location is healthy, and its store allows so many calls that an early request cannot take the last
/// one from a chunk that is needed first.
pub(super) fn allows_early_requests(config: &Config, location: &ReadLocation) -> bool {
    let mut stores = config.stores.iter();
    stores.any(|store| store.name == location.name && store.concurrent_calls > MAX_OPEN_RUNS)
        && !location.health.is_doubtful()
}

/// The open store requests that each cover several consecutive chunks.
#[derive(Default)]
pub(crate) struct MultiChunkReads {
    open: Arc<Mutex<Vec<Arc<MultiChunkRead>>>>,
    /// The URLs and start offsets of recent store reads. Chunks are fetched in any order, so a new multi-chunk request
    /// is cut short where one of these began, to avoid reading data twice.
    recent_starts: Mutex<VecDeque<(String, u64)>>,
}

struct MultiChunkRead {
    url: String,
    range: Range<u64>,
    response: tokio::sync::Mutex<RunResponse>,
    opened_at: Instant,
    /// The idle deadline, at which the request is closed. Reading a chunk from the response resets it.
    expires_at: Mutex<Instant>,
}

/// The progress of a multi-chunk response. It is kept here and not in the future that reads the response, so that no
/// data is lost if that future is cancelled.
struct RunResponse {
    pieces: Pieces,
    /// The remaining byte range, from the start of the chunk being read.
    remaining: Range<u64>,
    chunk: ChunkBuffer,
    /// Bytes received beyond the current chunk.
    piece: Bytes,
    /// Chunks that have been received completely but that no caller has asked for yet, by offset.
    unclaimed: HashMap<u64, Vec<Bytes>>,
    failure: Option<StoreError>,
}

impl MultiChunkReads {
    /// Reads the first chunk of the byte range `wanted`, unverified, from a shared request that also covers later
    /// chunks. Returns `None` if the caller should read the chunk with its own request.
    pub(crate) async fn read(
        &self,
        store: &Arc<dyn Store>,
        url: &str,
        wanted: Range<u64>,
    ) -> Option<Result<Vec<Bytes>, StoreError>> {
        let offset = wanted.start;
        let run = self.join_or_start_request(store, url, wanted)?;
        let mut response = run.response.lock().await;
        response.read_through(offset).await;
        let chunk = response.unclaimed.remove(&offset);
        if response.failure.is_some()
            || response.remaining.is_empty() && response.unclaimed.is_empty()
        {
            self.open.lock().retain(|other| !Arc::ptr_eq(other, &run));
        }
        match (chunk, &response.failure) {
            (Some(chunk), _) => {
                *run.expires_at.lock() = Instant::now() + IDLE_TIMEOUT;
                Some(Ok(chunk))
            }
            (None, Some(error @ StoreError::Unavailable(_))) => Some(Err(error.clone())),
            // The chunk was already taken, or the failure may concern another chunk, so the caller reads it separately.
            (None, _) => None,
        }
    }

    /// Sends the request for `range` before a fill needs it, if one of the two runs before it is open and recent. Leaves
    /// half of [`MAX_OPEN_RUNS`] to the requests that fills are waiting for.
    pub(super) fn request_early(&self, store: &Arc<dyn Store>, url: &str, range: Range<u64>) {
        let offset = range.start;
        let is_recent_predecessor = |run: &Arc<MultiChunkRead>| {
            run.url == url
                && (offset.saturating_sub(MAX_RUN_BYTES)..=offset).contains(&run.range.end)
                && run.opened_at.elapsed() < MAX_FAST_RUN_TIME
        };
        let is_useful = {
            let runs = self.open.lock();
            runs.len() < MAX_OPEN_RUNS / 2 && runs.iter().any(is_recent_predecessor)
        };
        if range.is_empty() || !is_useful {
            return;
        }
        let Some(run) = self.join_or_start_request(store, url, range) else {
            return;
        };
        let all = Arc::clone(&self.open);
        let request = timeout(IDLE_TIMEOUT, async move {
            let mut response = run.response.lock().await;
            response.read_through(offset).await;
            // The store may have recovered by the time a fill needs the run.
            if response.failure.is_some() {
                all.lock().retain(|other| !Arc::ptr_eq(other, &run));
            }
        });
        glimpse_base::concurrency::spawn(glimpse_base::trace::propagate(request));
    }

    fn join_or_start_request(
        &self,
        store: &Arc<dyn Store>,
        url: &str,
        mut range: Range<u64>,
    ) -> Option<Arc<MultiChunkRead>> {
        let mut runs = self.open.lock();
        let covers_start =
            |run: &&Arc<MultiChunkRead>| run.url == url && run.range.contains(&range.start);
        if let Some(run) = runs.iter().find(covers_start) {
            return Some(Arc::clone(run));
        }

        let mut starts = self.recent_starts.lock();
        let later = starts
            .iter()
            .filter(|(other_url, at)| other_url == url && *at > range.start);
        range.end = later.map(|(_, at)| *at).fold(range.end, u64::min);
        starts.truncate(2 * MAX_OPEN_RUNS);
        starts.push_front((url.to_owned(), range.start));
        if runs.len() >= MAX_OPEN_RUNS || range.end - range.start <= CHUNK_SIZE.into() {
            return None;
        }

        let run = Arc::new(MultiChunkRead {
            url: url.to_owned(),
            response: RunResponse::new(Arc::clone(store), url.to_owned(), range.clone()).into(),
            range,
            opened_at: Instant::now(),
            expires_at: Mutex::new(Instant::now() + IDLE_TIMEOUT),
        });
        runs.push(Arc::clone(&run));

        let all = Arc::clone(&self.open);
        let this = Arc::downgrade(&run);
        glimpse_base::concurrency::spawn(async move {
            let expiry = || this.upgrade().map(|run| *run.expires_at.lock());
            while let Some(at) = expiry().filter(|at| *at > Instant::now()) {
                sleep_until(at).await;
            }
            all.lock().retain(|run| Arc::as_ptr(run) != this.as_ptr());
        });
        Some(run)
    }
}

impl RunResponse {
    /// Prepares a request for `range`. It is not sent until the first chunk is read.
    fn new(store: Arc<dyn Store>, url: String, range: Range<u64>) -> Self {
        Self {
            remaining: range.clone(),
            pieces: stream::once(async move { store.get(&url, range).await })
                .try_flatten()
                .boxed(),
            chunk: ChunkBuffer::default(),
            piece: Bytes::new(),
            unclaimed: HashMap::new(),
            failure: None,
        }
    }

    /// Reads until the chunk at `offset` has been received or the response fails.
    async fn read_through(&mut self, offset: u64) {
        while self.remaining.start <= offset && self.failure.is_none() {
            self.failure = self.read_chunk().await.err();
        }
    }

    async fn read_chunk(&mut self) -> Result<(), StoreError> {
        let len = (self.remaining.end - self.remaining.start).min(CHUNK_SIZE.into()) as u32;
        while !self.chunk.fill_from(&mut self.piece, len) {
            let short = || StoreError::Damaged("the object ends too early".to_owned());
            self.piece = self.pieces.try_next().await?.ok_or_else(short)?;
        }
        let pieces = mem::take(&mut self.chunk).into_pieces();
        self.unclaimed.insert(self.remaining.start, pieces);
        self.remaining.start += u64::from(len);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use glimpse_store::{
        file::{Config, FileStore},
        layers::{Meter, around},
        testing::put,
    };

    use super::*;

    const MIB: usize = CHUNK_SIZE as usize;

    /// A stored object of six chunks, with an open run for the first two.
    struct OpenRun {
        runs: MultiChunkReads,
        store: Arc<dyn Store>,
        meter: Arc<Meter>,
        url: String,
        data: Bytes,
        _dir: tempfile::TempDir,
    }

    fn byte_range(chunks: Range<usize>) -> Range<u64> {
        (chunks.start * MIB) as u64..(chunks.end * MIB) as u64
    }

    impl OpenRun {
        /// Creates the object and the run. Pauses the clock, so that the run stays recent on a busy machine.
        async fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let meter = Arc::<Meter>::default();
            let files = FileStore::open(Config::new(dir.path())).unwrap();
            let store = around(Arc::new(files), Arc::clone(&meter));
            let data: Bytes = (0..6 * MIB).map(|at| (at % 251) as u8).collect();
            let url = put(&*store, "a", None, &data, MIB).await.unwrap().url;
            tokio::time::pause();
            let runs = MultiChunkReads::default();
            let first = runs.join_or_start_request(&store, &url, byte_range(0..2));
            assert!(first.is_some());
            Self {
                runs,
                store,
                meter,
                url,
                data,
                _dir: dir,
            }
        }

        /// Returns whether an early request for `chunks` opens a run.
        fn request_early(&self, chunks: Range<usize>) -> bool {
            let before = self.runs.open.lock().len();
            self.runs
                .request_early(&self.store, &self.url, byte_range(chunks));
            self.runs.open.lock().len() > before
        }

        fn store_requests(&self) -> u64 {
            let readings: HashMap<_, _> = self.meter.readings().collect();
            readings["get"].calls
        }
    }

    /// Polls `condition` without letting the paused clock advance.
    async fn wait_until(condition: impl Fn() -> bool) {
        let began = std::time::Instant::now();
        while !condition() {
            assert!(began.elapsed() < Duration::from_secs(30));
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn early_request_serves_later_fills() {
        let open = OpenRun::new().await;
        assert!(open.request_early(2..6));
        assert!(!open.request_early(2..6), "a second client shares it");
        wait_until(|| open.store_requests() == 1).await;
        tokio::time::resume();
        for index in [3, 2, 5, 4] {
            let read = open.runs.read(&open.store, &open.url, byte_range(index..6));
            let chunk = read.await.unwrap().unwrap();
            assert!(chunk.concat() == open.data.chunks(MIB).nth(index).unwrap());
        }
        assert_eq!(open.store_requests(), 1);
    }

    #[tokio::test]
    async fn failed_early_request_is_forgotten() {
        let open = OpenRun::new().await;
        assert!(open.request_early(8..12));
        wait_until(|| open.runs.open.lock().len() == 1).await;
    }

    #[tokio::test]
    async fn early_request_needs_recent_preceding_run() {
        let open = OpenRun::new().await;
        assert!(!open.request_early(32..48));
        tokio::time::advance(MAX_FAST_RUN_TIME).await;
        assert!(!open.request_early(2..6));
    }

    #[tokio::test]
    async fn early_requests_leave_runs_for_fills() {
        let open = OpenRun::new().await;
        for run in 1..MAX_OPEN_RUNS {
            let is_opened = open.request_early(2 * run..2 * run + 2);
            assert_eq!(is_opened, run < MAX_OPEN_RUNS / 2);
        }
    }

    #[tokio::test]
    async fn unordered_chunks_share_store_requests() {
        let dir = tempfile::tempdir().unwrap();
        let meter = Arc::<Meter>::default();
        let files = FileStore::open(Config::new(dir.path())).unwrap();
        let store = around(Arc::new(files), Arc::clone(&meter));
        let data: Bytes = (0..5 * MIB + 7).map(|at| (at % 251) as u8).collect();
        let url = put(&*store, "a", None, &data, MIB).await.unwrap().url;
        let runs = MultiChunkReads::default();
        let read =
            |index: usize, end: usize| runs.read(&store, &url, (index * MIB) as u64..end as u64);
        // A read that is cancelled while it waits for the disk must not lose any data.
        let early = read(2, data.len()).now_or_never().flatten();
        for index in [4, 0, 2, 5, 1, 3] {
            let chunk = read(index, data.len())
                .await
                .or(early.clone())
                .unwrap()
                .unwrap();
            assert!(
                chunk.concat() == data.chunks(MIB).nth(index).unwrap(),
                "{index}"
            );
        }
        let readings: HashMap<_, _> = meter.readings().collect();
        assert_eq!(
            (readings["get"].calls, readings["read"].bytes),
            (2, data.len() as u64)
        );
        assert!(runs.open.lock().is_empty());

        assert!(read(0, MIB).await.is_none(), "one chunk is no run");
        assert!(read(1, 2 * MIB).await.is_none());
        assert!(read(0, 4 * MIB).await.is_none(), "the next was read alone");
        assert!(read(4, 8 * MIB).await.unwrap().is_ok());
        assert!(
            read(4, 8 * MIB).await.is_none(),
            "refused bytes are read anew"
        );
        assert!(
            read(6, 8 * MIB).await.is_none(),
            "damage is found chunk by chunk"
        );
        assert!(runs.open.lock().is_empty());
    }
}
