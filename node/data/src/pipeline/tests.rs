//! Tests the upload pipeline against an in-memory store that can be made to fail.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use async_trait::async_trait;
use bytes::Bytes;
use glimpse_cache::ManifestBuilder;
use glimpse_config::DEFAULT_UPLOAD_WINDOW;
use glimpse_format::{InspectionRules, Inspector};
use glimpse_protocol::hashes::Algorithm;
use glimpse_store::{Result as StoreResult, StoreError, Stored, Write, buffer::DIRECT_ALIGNMENT};
use http_body::{Body, Frame};
use parking_lot::Mutex;
use proptest::prelude::*;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::{
    PIECE_BYTES, QuotaReservation, Received, TooSlow, TransferError, UploadLimits, receive,
};

/// A window in which all buffers have the size [`PIECE_BYTES`].
const SMALL_WINDOW: usize = 4 * PIECE_BYTES;

/// A body that yields the given frames and then behaves as `end` specifies.
struct Frames {
    frames: VecDeque<Bytes>,
    /// The wait before each frame.
    gap: Duration,
    end: End,
    next: Option<Pin<Box<tokio::time::Sleep>>>,
    given: Arc<AtomicU64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Clean,
    Cut,
    Silence,
    /// Sends an occasional byte forever.
    Drip,
}

impl Frames {
    fn poll_sleep(&mut self, time: Duration, cx: &mut Context<'_>) -> Poll<()> {
        let start = || Box::pin(tokio::time::sleep(time));
        std::task::ready!(self.next.get_or_insert_with(start).as_mut().poll(cx));
        self.next = None;
        Poll::Ready(())
    }
}

impl Body for Frames {
    type Data = Bytes;
    type Error = &'static str;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, &'static str>>> {
        if !self.gap.is_zero() && !self.frames.is_empty() {
            let gap = self.gap;
            std::task::ready!(self.poll_sleep(gap, cx));
        }
        match self.frames.pop_front() {
            Some(data) => {
                self.given.fetch_add(data.len() as u64, Ordering::SeqCst);
                Poll::Ready(Some(Ok(Frame::data(data))))
            }
            None => match self.end {
                End::Clean => Poll::Ready(None),
                End::Cut => Poll::Ready(Some(Err("connection reset"))),
                End::Silence => Poll::Pending,
                End::Drip => {
                    std::task::ready!(self.poll_sleep(Duration::from_millis(10), cx));
                    self.given.fetch_add(1, Ordering::SeqCst);
                    Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"x")))))
                }
            },
        }
    }
}

/// A store that accepts up to `full_at` bytes. Each write consumes one permit from `gate`.
#[derive(Clone)]
struct MemoryStore {
    written: Arc<Mutex<Vec<Bytes>>>,
    full_at: usize,
    gate: Arc<Semaphore>,
    waiting: Arc<AtomicUsize>,
}

impl MemoryStore {
    fn new() -> Self {
        Self {
            written: Arc::default(),
            full_at: usize::MAX,
            gate: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            waiting: Arc::default(),
        }
    }
    fn content(&self) -> Vec<u8> {
        self.written.lock().concat()
    }
}

#[async_trait]
impl Write for MemoryStore {
    async fn write(&mut self, data: Bytes) -> StoreResult<()> {
        self.waiting.fetch_add(1, Ordering::SeqCst);
        self.gate.acquire().await.unwrap().forget();
        let mut written = self.written.lock();
        assert!(data.as_ptr().addr().is_multiple_of(DIRECT_ALIGNMENT));
        // Copy the piece, because its buffer is needed for the next one.
        written.push(Bytes::copy_from_slice(&data));
        let len: usize = written.iter().map(Bytes::len).sum();
        if len > self.full_at {
            return Err(StoreError::Full);
        }
        Ok(())
    }
    async fn finish(self: Box<Self>) -> StoreResult<Stored> {
        unreachable!("the pipeline does not commit")
    }
    async fn abort(self: Box<Self>) -> StoreResult<()> {
        Ok(())
    }
}

/// A quota of a fixed number of bytes.
struct FixedQuota(u64);

impl QuotaReservation for FixedQuota {
    async fn reserve(&self, total: u64) -> Result<(), TransferError> {
        if total <= self.0 {
            Ok(())
        } else {
            Err(TransferError::Fault("no room".to_owned()))
        }
    }
}

struct PipelineRun {
    frames: Vec<Bytes>,
    gap: Duration,
    end: End,
    declared: Option<u64>,
    cap: u64,
    idle: Duration,
    min_rate: u64,
    room: u64,
    window: usize,
    algorithm: Algorithm,
    store: MemoryStore,
    lost: CancellationToken,
    given: Arc<AtomicU64>,
}

impl PipelineRun {
    fn from_frames(frames: Vec<Bytes>) -> Self {
        Self {
            frames,
            gap: Duration::ZERO,
            end: End::Clean,
            declared: None,
            cap: u64::MAX,
            idle: Duration::from_secs(60),
            min_rate: 1024,
            room: u64::MAX,
            window: SMALL_WINDOW,
            algorithm: Algorithm::Sha512,
            store: MemoryStore::new(),
            lost: CancellationToken::new(),
            given: Arc::default(),
        }
    }

    async fn run(self) -> Result<Received, TransferError> {
        let mut body = Frames {
            frames: self.frames.into(),
            gap: self.gap,
            end: self.end,
            next: None,
            given: self.given,
        };
        let mut writer = self.store;
        let bounds = UploadLimits {
            declared: self.declared,
            cap: self.cap,
            idle: self.idle,
            min_rate: self.min_rate,
            window: self.window,
            algorithm: Some(self.algorithm),
            signature: None,
        };
        let inspector = Inspector::new(InspectionRules {
            disk_format: "raw".to_owned(),
            // This container format is not inspected.
            container_format: "docker".to_owned(),
            vmdk_allowed_types: Vec::new(),
            require_match: false,
            gpt_nonfatal: Vec::new(),
        });
        let room = FixedQuota(self.room);
        receive(&mut body, &mut writer, inspector, bounds, &room, &self.lost).await
    }
}

fn digest(algorithm: Algorithm, data: &[u8]) -> String {
    let mut hash = algorithm.start();
    hash.update(data);
    hex::encode(hash.finalize())
}

fn ten_frames(length: usize) -> Vec<Bytes> {
    vec![Bytes::from(vec![7u8; length]); 10]
}

#[tokio::test]
async fn digests_match_known_vectors() {
    let empty = PipelineRun::from_frames(Vec::new()).run().await.unwrap();
    assert_eq!(empty.size, 0);
    assert_eq!(empty.digests.md5, "d41d8cd98f00b204e9800998ecf8427e");
    assert_eq!(
        empty.digests.hash,
        "cf83e1357eefb8bdf1542850d66d8007d620e4050b5715dc83f4a921d36ce9ce\
         47d0d13c5d85f2b0ff8318d2877eec2f63b931bd47417a81a538327af927da3e"
    );
    // The expected digests come from an independent library.
    let table = [
        ("md5", "900150983cd24fb0d6963f7d28e17f72"),
        ("sha1", "a9993e364706816aba3e25717850c26c9cd0d89d"),
        (
            "sha224",
            "23097d223405d8228642a477bda255b32aadbce4bda0b3f7e36c9da7",
        ),
        (
            "sha256",
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad",
        ),
        (
            "sha384",
            "cb00753f45a35e8bb5a03d699ac65007272c32ab0eded1631a8b605a43ff5bed8086072ba1e7cc2358baeca134c825a7",
        ),
        (
            "sha512",
            "ddaf35a193617abacc417349ae20413112e6fa4e89a97ea20a9eeee64b55d39a2192992a274fc1a836ba3c23a3feebbd454d4423643ce80e2a9ac94fa54ca49f",
        ),
        (
            "sha512_224",
            "4634270f707b6a54daae7530460842e20e37ed265ceee9a43e8924aa",
        ),
        (
            "sha512_256",
            "53048e2681941ef99b2e29b76b4c7dabe4c2d0c634fc6d46e0e2f13107e7af23",
        ),
        (
            "sha3_224",
            "e642824c3f8cf24ad09234ee7d3c766fc9a3a5168d0c94ad73b46fdf",
        ),
        (
            "sha3_256",
            "3a985da74fe225b2045c172d6bd390bd855f086e3e9d525b46bfe24511431532",
        ),
        (
            "sha3_384",
            "ec01498288516fc926459f58e2c6ad8df9b473cb0fc08c2596da7cf0e49be4b298d88cea927ac7f539f1edf228376d25",
        ),
        (
            "sha3_512",
            "b751850b1a57168a5693cd924b6b096e08f621827444f70d884f5d0240d2712e10e116e9192af3c91a7ec57647e3934057340b4cf408d5a56592f8274eec53f0",
        ),
        (
            "blake2b",
            "ba80a53f981c4d0d6a2797b69f12f6e94c212f14685ac4b74b12bb6fdbffa2d17d87c5392aab792dc252d5de4533cc9518d38aa8dbf1925ab92386edd4009923",
        ),
        (
            "blake2s",
            "508c5e8c327c14e2e1a72ba34eeb452f37458b209ed63a294d999b4c86675982",
        ),
    ];
    assert_eq!(table.len(), Algorithm::ALL.len());
    for (name, hash) in table {
        let mut run =
            PipelineRun::from_frames(vec![Bytes::from_static(b"a"), Bytes::from_static(b"bc")]);
        let algorithm = Algorithm::parse(name).unwrap();
        run.algorithm = algorithm;
        let received = run.run().await.unwrap();
        assert_eq!(received.digests.md5, "900150983cd24fb0d6963f7d28e17f72");
        assert_eq!(received.digests.hash, hash, "{name}");
        assert_eq!(hash.len(), algorithm.hex_digits(), "{name}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn digests_are_independent_of_frame_sizes(seed: u64) {
        let mut random = StdRng::seed_from_u64(seed);
        let length = random.random_range(0..3_000_000usize);
        let mut data = vec![0u8; length];
        // Sometimes leave the data as all-zero chunks.
        if random.random_bool(0.8) {
            random.fill(data.as_mut_slice());
        }
        let data = Bytes::from(data);
        let longest = [100_000, PIECE_BYTES, 2_000_000][random.random_range(0..3usize)];
        let mut frames = Vec::new();
        let mut at = 0;
        while at < length {
            let end = (at + random.random_range(0..longest)).min(length);
            frames.push(data.slice(at..end));
            at = end;
        }
        let algorithm = Algorithm::ALL[random.random_range(0..Algorithm::ALL.len())];
        let mut run = PipelineRun::from_frames(frames);
        run.algorithm = algorithm;
        run.declared = random.random_bool(0.5).then_some(length as u64);
        let store = run.store.clone();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let received = runtime.block_on(run.run()).unwrap();

        prop_assert_eq!(received.size, length as u64);
        prop_assert_eq!(received.digests.md5, digest(Algorithm::Md5, &data));
        prop_assert_eq!(received.digests.hash, digest(algorithm, &data));
        prop_assert!(store.content() == data, "the store has other bytes");
        let mut manifest = ManifestBuilder::new();
        manifest.update(&data);
        prop_assert!(received.digests.manifest == manifest.finish(), "another manifest");
    }
}

#[tokio::test]
async fn store_receives_large_aligned_pieces() {
    let mut frames = vec![Bytes::from(vec![1u8; 1000]); 1000];
    frames.push(Bytes::from(vec![2u8; 2 * PIECE_BYTES]));
    let run = PipelineRun::from_frames(frames);
    let store = run.store.clone();
    run.run().await.unwrap();
    let written = store.written.lock();
    let (last, full) = written.split_last().unwrap();
    assert_eq!(last.len(), 1_000_000 % PIECE_BYTES);
    assert_eq!(full.len(), 2);
    assert!(full.iter().all(|piece| piece.len() == PIECE_BYTES));
}

#[tokio::test]
async fn wrong_declared_size_is_rejected() {
    for (declared, end, more) in [
        (999, End::Clean, true),
        (0, End::Clean, true),
        (1001, End::Clean, false),
        (999, End::Silence, true),
    ] {
        let mut run = PipelineRun::from_frames(ten_frames(100));
        run.declared = Some(declared);
        run.end = end;
        let error = run.run().await.unwrap_err();
        assert!(
            matches!(error, TransferError::WrongSize { more: got, .. } if got == more),
            "{declared}: {error}"
        );
    }
    let mut run = PipelineRun::from_frames(ten_frames(100));
    run.declared = Some(1000);
    assert_eq!(run.run().await.unwrap().size, 1000);
}

#[tokio::test]
async fn upload_size_cap_is_exact() {
    for (cap, fits) in [(1000, true), (999, false), (0, false)] {
        let mut run = PipelineRun::from_frames(ten_frames(100));
        run.cap = cap;
        match run.run().await {
            Ok(received) => assert!(fits && received.size == 1000),
            Err(error) => assert!(
                !fits && matches!(error, TransferError::TooLarge { .. }),
                "{error}"
            ),
        }
    }
}

#[tokio::test]
async fn interrupted_upload_reports_specific_cause() {
    let mut cut = PipelineRun::from_frames(ten_frames(100));
    cut.end = End::Cut;
    let error = cut.run().await.unwrap_err();
    assert!(
        matches!(&error, TransferError::Cut { received: 1000, cause } if cause == "connection reset"),
        "{error}"
    );

    let mut silent = PipelineRun::from_frames(ten_frames(100));
    silent.end = End::Silence;
    silent.idle = Duration::from_millis(10);
    let error = silent.run().await.unwrap_err();
    assert!(matches!(error, TransferError::Idle(_)), "{error}");

    assert!(matches!(
        error,
        TransferError::Idle(TooSlow::Silent(idle)) if idle == Duration::from_millis(10)
    ));

    let mut lost = PipelineRun::from_frames(ten_frames(100));
    lost.end = End::Silence;
    lost.lost.cancel();
    let error = lost.run().await.unwrap_err();
    assert!(matches!(error, TransferError::Lost), "{error}");

    let mut poor = PipelineRun::from_frames(ten_frames(100));
    poor.room = 999;
    let error = poor.run().await.unwrap_err();
    assert_eq!(error.to_string(), "no room");
}

#[tokio::test]
async fn client_below_minimum_rate_is_disconnected() {
    const IDLE: Duration = Duration::from_secs(1);
    let mut drip = PipelineRun::from_frames(ten_frames(100));
    drip.end = End::Drip;
    drip.idle = IDLE;
    drip.min_rate = 1 << 20;
    drip.cap = 3000;
    let given = Arc::clone(&drip.given);
    let error = drip.run().await.unwrap_err();
    let TransferError::Idle(TooSlow::Drip { bytes, time, .. }) = error else {
        panic!("{error}");
    };
    assert_eq!(bytes, given.load(Ordering::SeqCst));
    assert!(time >= IDLE && bytes > 1000, "{bytes} in {time:?}");

    // Sending much data at once satisfies the minimum rate only for that period, so a later trickle is still rejected.
    let mut burst = PipelineRun::from_frames(vec![Bytes::from(vec![1; 64 << 20])]);
    burst.end = End::Drip;
    burst.idle = IDLE;
    burst.min_rate = 1 << 20;
    burst.cap = (64 << 20) + 2000;
    let error = burst.run().await.unwrap_err();
    assert!(
        matches!(error, TransferError::Idle(TooSlow::Drip { bytes, .. }) if bytes < 64 << 20),
        "{error}"
    );

    // A client that meets the minimum rate is accepted, as is any client if there is no minimum.
    for min_rate in [0, 1] {
        let mut drip = PipelineRun::from_frames(Vec::new());
        drip.end = End::Drip;
        drip.idle = IDLE;
        drip.min_rate = min_rate;
        drip.cap = 200;
        let error = drip.run().await.unwrap_err();
        assert!(matches!(error, TransferError::TooLarge { .. }), "{error}");
    }
}

/// Time spent waiting for the store does not count against the client's rate.
#[tokio::test]
async fn slow_store_does_not_trigger_minimum_rate() {
    let mut run = PipelineRun::from_frames(vec![Bytes::from(vec![1; PIECE_BYTES]); 40]);
    run.idle = Duration::from_millis(100);
    run.min_rate = 1 << 40;
    run.store.gate = Arc::new(Semaphore::new(0));
    let gate = Arc::clone(&run.store.gate);
    let feeding = async move {
        for _ in 0..40 {
            tokio::time::sleep(Duration::from_millis(10)).await;
            gate.add_permits(1);
        }
    };
    let (result, ()) = tokio::join!(run.run(), feeding);
    assert_eq!(result.unwrap().size, 40 * PIECE_BYTES as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancellation_interrupts_stalled_upload() {
    let mut run = PipelineRun::from_frames(vec![Bytes::from(vec![1; PIECE_BYTES]); 40]);
    run.store.gate = Arc::new(Semaphore::new(0));
    let gate = Arc::clone(&run.store.gate);
    let given = Arc::clone(&run.given);
    let lost = run.lost.clone();
    let written = Arc::clone(&run.store.written);
    let waiting = Arc::clone(&run.store.waiting);
    let task = tokio::spawn(run.run());
    let deadline = Instant::now() + Duration::from_secs(30);
    while given.load(Ordering::SeqCst) < SMALL_WINDOW as u64 || waiting.load(Ordering::SeqCst) == 0
    {
        assert!(Instant::now() < deadline, "the body is not read");
        tokio::task::yield_now().await;
    }
    lost.cancel();
    // The write in progress completes, and no further write starts.
    gate.add_permits(40);
    let error = task.await.unwrap().unwrap_err();
    assert!(matches!(error, TransferError::Lost), "{error}");
    assert_eq!(written.lock().len(), 1);
}

#[tokio::test]
async fn store_failure_stops_reading_body() {
    let mut run = PipelineRun::from_frames(vec![Bytes::from(vec![1; PIECE_BYTES]); 400]);
    run.store.full_at = 2 * PIECE_BYTES;
    let given = Arc::clone(&run.given);
    let error = run.run().await.unwrap_err();
    assert!(
        matches!(error, TransferError::Store(StoreError::Full)),
        "{error}"
    );
    let given = given.load(Ordering::SeqCst);
    assert!(
        given <= (SMALL_WINDOW + 4 * PIECE_BYTES) as u64,
        "{given} bytes read"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_store_applies_backpressure_within_window() {
    const FRAME: usize = 1 << 20;
    let mut run = PipelineRun::from_frames(vec![Bytes::from(vec![1; FRAME]); 40]);
    run.store.gate = Arc::new(Semaphore::new(0));
    let gate = Arc::clone(&run.store.gate);
    let given = Arc::clone(&run.given);
    let waiting = Arc::clone(&run.store.waiting);
    let task = tokio::spawn(run.run());
    let deadline = Instant::now() + Duration::from_secs(30);
    // While the store is blocked, the pipeline reads the body until it has buffered `SMALL_WINDOW` bytes.
    while given.load(Ordering::SeqCst) < SMALL_WINDOW as u64 || waiting.load(Ordering::SeqCst) == 0
    {
        assert!(Instant::now() < deadline, "the body is not read");
        tokio::task::yield_now().await;
    }
    // The pipeline is never ahead of the store by more than `SMALL_WINDOW` plus the current body frame.
    for written in 1..=40u64 {
        gate.add_permits(1);
        while waiting.load(Ordering::SeqCst) as u64 <= written && written < 40 {
            assert!(Instant::now() < deadline, "the store gets nothing");
            let ahead = given.load(Ordering::SeqCst) - (written - 1) * FRAME as u64;
            assert!(
                ahead <= (SMALL_WINDOW + 2 * FRAME) as u64,
                "{ahead} bytes ahead"
            );
            tokio::task::yield_now().await;
        }
    }
    assert_eq!(task.await.unwrap().unwrap().size, 40 * FRAME as u64);
}

#[tokio::test(start_paused = true)]
async fn fast_upload_uses_largest_pieces_that_fit_window() {
    let mut data = vec![0u8; (21 << 20) + 5];
    StdRng::seed_from_u64(1).fill(data.as_mut_slice());
    let data = Bytes::from(data);
    let hash = digest(Algorithm::Sha512, &data);
    for (window, largest) in [
        (256 << 10, 64 << 10),
        ((8 << 20) - 1, 1 << 20),
        (9 << 20, 2 << 20),
        (DEFAULT_UPLOAD_WINDOW, 2 << 20),
    ] {
        let mut run = PipelineRun::from_frames(vec![data.clone()]);
        run.window = window;
        let store = run.store.clone();
        assert_eq!(run.run().await.unwrap().digests.hash, hash);
        assert!(store.content() == data, "the store has other bytes");
        let longest = store.written.lock().iter().map(Bytes::len).max();
        assert_eq!(longest, Some(largest), "window of {window} bytes");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_upload_keeps_small_pieces() {
    for (gap, largest) in [(10, 2 * PIECE_BYTES), (100, PIECE_BYTES)] {
        let mut run = PipelineRun::from_frames(ten_frames(PIECE_BYTES));
        run.window = DEFAULT_UPLOAD_WINDOW;
        run.gap = Duration::from_millis(gap);
        let store = run.store.clone();
        run.run().await.unwrap();
        let longest = store.written.lock().iter().map(Bytes::len).max();
        assert_eq!(longest, Some(largest), "a frame every {gap} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_store_lets_upload_buffer_exactly_one_window() {
    let mut run = PipelineRun::from_frames(vec![Bytes::from(vec![1; PIECE_BYTES]); 40]);
    run.window = DEFAULT_UPLOAD_WINDOW;
    run.store.gate = Arc::new(Semaphore::new(0));
    let gate = Arc::clone(&run.store.gate);
    let given = Arc::clone(&run.given);
    let task = tokio::spawn(run.run());
    // One more frame waits for a free buffer.
    let expected = (DEFAULT_UPLOAD_WINDOW + PIECE_BYTES) as u64;
    let deadline = Instant::now() + Duration::from_secs(30);
    while given.load(Ordering::SeqCst) < expected {
        assert!(Instant::now() < deadline, "the window does not fill");
        tokio::task::yield_now().await;
    }
    assert_eq!(given.load(Ordering::SeqCst), expected);
    gate.add_permits(40);
    assert_eq!(task.await.unwrap().unwrap().size, 40 * PIECE_BYTES as u64);
}
