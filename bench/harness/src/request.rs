//! Types that describe a request to an image service: its image, its timings and its cause of failure.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use super::{
    content::ImageData,
    existing::{self, Blocks},
};

/// The number of bytes that must have arrived to complete the `first-mib` phase.
const FIRST_MIB_BYTES: u64 = 1 << 20;

/// An image that the harness has created, and whose data it generates.
#[derive(Debug, Clone)]
pub(crate) struct NewImage {
    pub(crate) id: String,
    pub(crate) size: u64,
    pub(crate) data: ImageData,
}

/// An image that the harness can read and verify.
#[derive(Debug, Clone)]
pub(crate) struct Image {
    pub(crate) id: String,
    pub(crate) size: u64,
    pub(crate) expected: Expected,
}

/// What a read of an image is compared with.
#[derive(Debug, Clone)]
pub(crate) enum Expected {
    Generated(ImageData),
    /// The digest of each block of an existing image.
    Digests(Arc<[u64]>),
}

impl From<NewImage> for Image {
    fn from(image: NewImage) -> Self {
        Self {
            id: image.id,
            size: image.size,
            expected: Expected::Generated(image.data),
        }
    }
}

/// Verifies the pieces of one response.
pub(crate) struct Verifier<'a> {
    expected: &'a Expected,
    offset: u64,
    blocks: Blocks,
}

impl<'a> Verifier<'a> {
    pub(crate) fn new(image: &'a Image, offset: u64) -> Self {
        Self {
            expected: &image.expected,
            offset,
            blocks: Blocks::new(offset, image.size),
        }
    }

    /// Counts the wrong bytes in the next piece. If a block's digest differs, all its bytes count.
    pub(crate) fn count_mismatches(&mut self, piece: &[u8]) -> u64 {
        let mut wrong = 0;
        match self.expected {
            Expected::Generated(data) => wrong = data.count_mismatches(self.offset, piece),
            Expected::Digests(digests) => self.blocks.feed(piece, |index, block| {
                if digests.get(index) != Some(&existing::digest(block)) {
                    wrong += block.len() as u64;
                }
            }),
        }
        self.offset += piece.len() as u64;
        wrong
    }
}

/// Why a request failed.
#[derive(Debug)]
pub(crate) struct Failure {
    /// A short description that is always the same for the same cause. Failures are counted by it.
    pub(crate) kind: String,
    /// Whether the request may succeed at another endpoint.
    pub(crate) is_retryable: bool,
}

impl Failure {
    pub(crate) fn new(kind: impl Into<String>) -> Self {
        Self {
            kind: kind.into(),
            is_retryable: false,
        }
    }

    /// Creates a failure after which the request may be retried at another endpoint.
    pub(crate) fn retryable(kind: impl Into<String>) -> Self {
        Self {
            kind: kind.into(),
            is_retryable: true,
        }
    }
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        Self::retryable(if error.is_connect() {
            "no connection"
        } else {
            "connection cut"
        })
    }
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.kind)
    }
}

impl std::error::Error for Failure {}

/// The timings of one request, measured from its due time.
#[derive(Debug)]
pub(crate) struct RequestTimings {
    pub(crate) due: Instant,
    pub(crate) first_byte: Option<Duration>,
    /// Time until the first [`FIRST_MIB_BYTES`] bytes had arrived.
    pub(crate) first_mib: Option<Duration>,
}

impl RequestTimings {
    pub(crate) fn from_due_time(due: Instant) -> Self {
        Self {
            due,
            first_byte: None,
            first_mib: None,
        }
    }

    /// Updates the timings, given that `bytes` bytes have arrived in total.
    pub(crate) fn record_progress(&mut self, bytes: u64) {
        if bytes > 0 && self.first_byte.is_none() {
            self.first_byte = Some(self.due.elapsed());
        }
        if bytes >= FIRST_MIB_BYTES && self.first_mib.is_none() {
            self.first_mib = Some(self.due.elapsed());
        }
    }
}

/// Cumulative traffic counters of the harness.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// Bytes of image data received.
    pub(crate) received: AtomicU64,
    /// Bytes of image data sent.
    pub(crate) sent: Arc<AtomicU64>,
    /// Received bytes that did not match the image's content.
    pub(crate) corrupt_bytes: AtomicU64,
    /// Number of times a request was retried at another endpoint after a failure.
    pub(crate) retries: AtomicU64,
}
