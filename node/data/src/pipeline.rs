//! Streams the body of an upload through the format inspector, and then to the hashers and the store in parallel. The
//! image's signature, if any, is verified at the end.
//!
//! A window limits the bytes that have been read but not yet hashed and stored, so the slowest consumer applies
//! backpressure to the client through TCP. Nothing is committed here: the writer is left unfinished or is aborted.

use std::{future::Future, sync::Arc, time::Duration};

use bytes::Bytes;
use glimpse_auth::signatures::Signature;
use glimpse_base::{concurrency::min_rate::MinRateMeter, sparse};
use glimpse_format::{FormatError, Inspection, Inspector};
use glimpse_protocol::hashes::{Algorithm, Digests, Hashers};
use glimpse_store::{
    StoreError, Write,
    buffer::{BLOCK, Buffer, Buffers, DIRECT_ALIGNMENT, HUGE_PAGE_BYTES},
};
use http_body::Body;
use http_body_util::BodyExt;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::plane::DataPlane;

/// Size of the first buffers passed to the hashers and the store, unless four of them would exceed
/// `limits.upload_window`.
pub const PIECE_BYTES: usize = BLOCK;

/// Minimum number of buffers per upload: one being filled, one being hashed, one being stored and one queued.
const MIN_PIECES: usize = 4;

/// An upload switches to its largest buffers once it fills this many within [`FAST_FILL_TIME`]. Small uploads thus take
/// no huge pages. Nor do slow clients, whose data would wait twice as long before the store or a peer gets it.
const SMALL_PIECES: u64 = 4;
const FAST_FILL_TIME: Duration = Duration::from_millis(250);

/// The limits and checks that apply to one upload.
#[derive(Debug, Clone, Copy)]
pub struct UploadLimits<'a> {
    /// The size that the client declared.
    pub declared: Option<u64>,
    /// The maximum image size in bytes (`limits.image_size_cap`).
    pub cap: u64,
    /// How long the client may send no data (`limits.upload_idle_timeout`).
    pub idle: Duration,
    /// The minimum rate in bytes per second at which the client must send (`limits.upload_min_rate`).
    pub min_rate: u64,
    /// The maximum number of bytes that are received but not yet hashed and stored (`limits.upload_window`).
    pub window: usize,
    /// The whole-image hash to compute (`api.hashing_algorithm`), or `None` if hashes are not needed or already known.
    /// With `None`, only the chunk digests are computed, at a tenth of the cost.
    pub algorithm: Option<Algorithm>,
    /// The signature to verify, if the image is signed.
    pub signature: Option<&'a Arc<Signature>>,
}

impl UploadLimits<'_> {
    /// Returns the configured limits, with neither hashes nor a signature.
    pub(crate) fn for_node(plane: &DataPlane, declared: Option<u64>) -> Self {
        let limits = &plane.config.limits;
        // A declared size has been admitted already. The default cap may be lower after a restart, which must not end a
        // resumable upload.
        let cap = match declared {
            Some(_) => limits.max_image_size(),
            None => plane.image_size_cap(),
        };
        Self {
            declared,
            cap,
            idle: limits.upload_idle_timeout,
            min_rate: limits.upload_min_rate,
            window: limits.upload_window,
            algorithm: None,
            signature: None,
        }
    }

    /// Fails if `received` exceeds the declared size or the maximum image size.
    pub fn check(&self, received: u64) -> Result<(), TransferError> {
        if let Some(declared) = self.declared.filter(|declared| received > *declared) {
            return Err(TransferError::WrongSize {
                declared,
                received: declared,
                more: true,
            });
        }
        if received > self.cap {
            Err(TransferError::TooLarge { cap: self.cap })
        } else {
            Ok(())
        }
    }
}

/// Reserves quota for data of unknown size as it arrives. It is a trait so that the pipeline can run without a
/// registry.
pub trait QuotaReservation {
    /// Ensures that `total` bytes are reserved.
    fn reserve(&self, total: u64) -> impl Future<Output = Result<(), TransferError>> + Send;
}

/// A quota check that always passes, for data whose space is already reserved.
pub struct PreReservedQuota;

impl QuotaReservation for PreReservedQuota {
    async fn reserve(&self, _total: u64) -> Result<(), TransferError> {
        Ok(())
    }
}

/// The result of an upload whose data arrived completely and passed all checks.
#[derive(Debug)]
pub struct Received {
    /// The size in bytes.
    pub size: u64,
    /// The result of the format inspection.
    pub verdict: Inspection,
    /// The whole-image hashes and the chunk digests.
    pub digests: Digests,
}

/// The client is sending data too slowly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TooSlow {
    /// No data arrived within `limits.upload_idle_timeout`.
    #[error("no data arrived for {0:?}")]
    Silent(Duration),
    /// The rate fell below `limits.upload_min_rate`.
    #[error(
        "only {bytes} bytes arrived within {time:?}; the minimum rate is {min_rate} bytes per second"
    )]
    Drip {
        /// Bytes received during the measured period.
        bytes: u64,
        /// Length of the measured period.
        time: Duration,
        /// The required rate in bytes per second.
        min_rate: u64,
    },
}

/// Why an upload's data was incomplete or was rejected.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The client sent more or less than it declared (400).
    #[error("the size of the data is not the declared size of {declared} bytes (received {received}{})", if *.more { " and more" } else { "" })]
    WrongSize {
        /// The declared size in bytes.
        declared: u64,
        /// The number of bytes received.
        received: u64,
        /// Whether reading stopped at the declared size although more data followed.
        more: bool,
    },
    /// The data exceeds the maximum image size (413).
    #[error("the image exceeds the largest allowed size of {cap} bytes (limits.image_size_cap)")]
    TooLarge {
        /// The maximum image size in bytes (`limits.image_size_cap`).
        cap: u64,
    },
    /// The data is unsafe, incomplete or no disk, or does not match its declared format (415).
    #[error(transparent)]
    Refused(#[from] FormatError),
    /// The data does not match the image's signature (400).
    #[error("Signature verification failed: the data does not match the signature")]
    NotSigned,
    /// The data does not match the hashes that the client supplied (400).
    #[error("the data does not match the supplied hashes")]
    NotExpected,
    /// The connection broke.
    #[error("the upload was interrupted after {received} bytes: {cause}")]
    Cut {
        /// The number of bytes received.
        received: u64,
        /// The connection's error message.
        cause: String,
    },
    /// The client stalled or sent data too slowly (408).
    #[error(transparent)]
    Idle(#[from] TooSlow),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The registry refused more quota or has abandoned the upload.
    #[error(transparent)]
    Registry(#[from] glimpse_registry::Error),
    /// The image was deleted or the lease was lost during the upload.
    #[error("the image was deleted during the upload")]
    Lost,
    /// An internal error on this node.
    #[error("{0}")]
    Fault(String),
    /// Too few nodes could store a copy (503).
    #[error("the image needs {needed} copies on different nodes, but {causes}")]
    TooFewCopies {
        /// The number of copies that must be durable before the image becomes active.
        needed: usize,
        /// Why the other nodes have no copy.
        causes: String,
    },
}

/// Streams a whole body through the inspector and the hashers into `writer`. Cancelling `lost` aborts the transfer.
///
/// The body is borrowed so that the caller can drain the rest of it after an early failure.
pub async fn receive<B>(
    body: &mut B,
    writer: &mut dyn Write,
    mut inspector: Inspector,
    limits: UploadLimits<'_>,
    quota: &impl QuotaReservation,
    lost: &CancellationToken,
) -> Result<Received, TransferError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let signed = limits.signature.map(|signature| signature.method());
    // Each queue can hold the whole window, so that the hashers keep working while the store stalls, and vice versa.
    let capacity = (limits.window / PIECE_BYTES).max(MIN_PIECES);
    let hashers = Hashers::start_with_capacity(limits.algorithm, signed, capacity)
        .map_err(|error| TransferError::Fault(format!("cannot start hash threads: {error}")))?;
    let buffers = create_upload_buffers(&limits);
    let (pieces, mut queue) = mpsc::channel::<Bytes>(capacity);

    // Returning closes the queue, which stops the reading of the request body.
    let writing = async move {
        while let Some(piece) = queue.recv().await
            && !lost.is_cancelled()
        {
            writer.write(piece).await?;
        }
        Ok::<_, StoreError>(())
    };

    // Cancellation also interrupts waits for the store or the registry.
    let reading = lost.run_until_cancelled(async {
        let mut out = PipelineSink {
            buffers,
            filling: None,
            largest_piece: max_upload_buffer_bytes(limits.window),
            sent_pieces: 0,
            timed_since: Instant::now(),
            hashers,
            pieces,
        };
        let size = read_upload_body(body, &mut inspector, limits, quota, &mut out).await?;
        out.flush().await?;
        Ok::<_, TransferError>((size, out.hashers))
    });

    let (read, written) = tokio::join!(reading, writing);
    // Check for cancellation first: the read or the write may have failed only because cancellation stopped the other.
    if lost.is_cancelled() {
        return Err(TransferError::Lost);
    }
    // A store error comes before the read's error, because a failed write closes the queue and so fails the read too.
    written?;
    let (size, hashers) = read.unwrap_or(Err(TransferError::Lost))?;

    let verdict = inspector.finish()?;
    let digests = hashers
        .finish()
        .await
        .map_err(|error| TransferError::Fault(error.to_string()))?;
    if let Some(signature) = limits.signature {
        verify_signature(Arc::clone(signature), digests.signed.clone()).await?;
    }
    Ok(Received {
        size,
        verdict,
        digests,
    })
}

/// Verifies the signature against the data's digest. Runs on the blocking pool because a large key takes milliseconds.
async fn verify_signature(signature: Arc<Signature>, hash: Vec<u8>) -> Result<(), TransferError> {
    let fits =
        glimpse_base::concurrency::spawn_blocking(move || signature.matches_hash(&hash)).await;
    let fits =
        fits.map_err(|error| TransferError::Fault(format!("verifying the signature: {error}")))?;
    fits.then_some(()).ok_or(TransferError::NotSigned)
}

/// Reads the body to its end and returns its size.
async fn read_upload_body<B>(
    body: &mut B,
    inspector: &mut Inspector,
    limits: UploadLimits<'_>,
    quota: &impl QuotaReservation,
    out: &mut PipelineSink,
) -> Result<u64, TransferError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    let mut received = 0u64;
    let mut rate_meter = MinRateMeter::default();
    while let Some(data) = next_body_bytes(body, received, &limits, &mut rate_meter).await? {
        received = received.saturating_add(data.len() as u64);
        limits.check(received)?;
        quota.reserve(received).await?;
        inspector.update(&data)?;
        out.push(data).await?;
    }
    match limits.declared.filter(|declared| received != *declared) {
        Some(declared) => Err(TransferError::WrongSize {
            declared,
            received,
            more: false,
        }),
        None => Ok(received),
    }
}

/// Returns the next bytes of a body, or `None` at its end. `received` is the number of bytes read so far. Fails if the
/// client is too slow.
pub(crate) async fn next_body_bytes<B>(
    body: &mut B,
    received: u64,
    limits: &UploadLimits<'_>,
    rate_meter: &mut MinRateMeter,
) -> Result<Option<Bytes>, TransferError>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    loop {
        let started = Instant::now();
        let frame = tokio::time::timeout(limits.idle, body.frame()).await;
        let waited = started.elapsed();
        let Some(frame) = frame.map_err(|_| TooSlow::Silent(limits.idle))? else {
            return Ok(None);
        };
        let frame = frame.map_err(|error| TransferError::Cut {
            received,
            cause: error.to_string(),
        })?;
        // Trailers are ignored.
        if let Ok(data) = frame.into_data() {
            let min_rate = limits.min_rate;
            rate_meter
                .add(waited, data.len(), limits.idle, min_rate)
                .map_err(|MinRateMeter { bytes, time }| TooSlow::Drip {
                    bytes,
                    time,
                    min_rate,
                })?;
            return Ok(Some(data));
        }
    }
}

/// Returns the size of a fast upload's buffers: a huge page if enough of them fit in `window`.
pub(crate) fn max_upload_buffer_bytes(window: usize) -> usize {
    let share = window / MIN_PIECES;
    if share >= HUGE_PAGE_BYTES {
        HUGE_PAGE_BYTES
    } else {
        share
            .clamp(1, PIECE_BYTES)
            .next_multiple_of(DIRECT_ALIGNMENT)
    }
}

/// Creates as many buffers as fit in `limits.upload_window`. They are smaller if that or the declared size is small.
fn create_upload_buffers(limits: &UploadLimits<'_>) -> Buffers {
    let longest = max_upload_buffer_bytes(limits.window).min(PIECE_BYTES);
    let size = match limits.declared.map(usize::try_from) {
        Some(Ok(declared)) => longest.min(declared),
        _ => longest,
    };
    let size = size.max(1).next_multiple_of(DIRECT_ALIGNMENT);
    Buffers::new((limits.window / size).max(MIN_PIECES), size)
}

/// Collects body frames into buffers and passes each full buffer to the hashers and the store. If no buffer is free, it
/// waits for the slowest consumer.
struct PipelineSink {
    buffers: Buffers,
    filling: Option<Buffer>,
    /// The size of the buffers of a fast upload.
    largest_piece: usize,
    sent_pieces: u64,
    /// When the current group of [`SMALL_PIECES`] began.
    timed_since: Instant,
    hashers: Hashers,
    pieces: mpsc::Sender<Bytes>,
}

impl PipelineSink {
    async fn push(&mut self, mut data: Bytes) -> Result<(), TransferError> {
        // A whole piece of zeros needs neither a buffer nor a copy.
        if self.filling.is_none() && data.len() == PIECE_BYTES && sparse::is_zero(&data) {
            return self.send(sparse::zeros(PIECE_BYTES)).await;
        }

        while !data.is_empty() {
            let mut buffer = match self.filling.take() {
                Some(buffer) => buffer,
                None => self.buffers.take().await,
            };
            buffer.fill(&mut data);
            if buffer.is_full() {
                self.send(buffer.freeze()).await?
            } else {
                self.filling = Some(buffer);
            }
        }
        Ok(())
    }

    /// Sends the last, partly filled buffer.
    async fn flush(&mut self) -> Result<(), TransferError> {
        match self.filling.take() {
            Some(buffer) => self.send(buffer.freeze()).await,
            None => Ok(()),
        }
    }

    async fn send(&mut self, piece: Bytes) -> Result<(), TransferError> {
        self.sent_pieces += 1;
        if self.sent_pieces.is_multiple_of(SMALL_PIECES) {
            if self.timed_since.elapsed() < FAST_FILL_TIME {
                self.buffers.set_buffer_size(self.largest_piece);
            }
            self.timed_since = Instant::now();
        }

        let hashed = self.hashers.update(&piece).await;
        hashed.map_err(|error| TransferError::Fault(error.to_string()))?;
        let stored = self.pieces.send(piece).await;
        stored.map_err(|_| {
            TransferError::Fault("the write to the store ended unexpectedly".to_owned())
        })
    }
}

#[cfg(test)]
mod tests;
