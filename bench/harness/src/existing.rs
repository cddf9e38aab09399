//! Reads of an image that the harness did not create. The harness downloads it once, checks it against its checksum,
//! and keeps a digest of each block to verify the later reads.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use glimpse_client::escape;
use md5::{Digest as _, Md5};
use reqwest::Method;
use tokio::time::timeout;
use twox_hash::XxHash3_64;

use super::{
    boot, progress,
    request::{Expected, Image},
    target::Target,
};

/// The unit of verification. Every read of an existing image consists of whole blocks.
const BLOCK_BYTES: u64 = 4 << 10;

/// The largest image that can be read. Its digests take 512 MiB of memory.
const MAX_SIZE: u64 = 256 << 30;

/// How long the service may send nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The record of an existing image.
pub(crate) struct ExistingImage {
    /// The ID, escaped for use in a path.
    id: String,
    pub(crate) size: u64,
    /// The MD5 digest, which an image that was registered by its location may lack.
    checksum: Option<String>,
}

impl ExistingImage {
    /// Fetches the record, and checks that the image can be read.
    pub(crate) async fn find(target: &Target, id: &str) -> Result<Self> {
        let id = escape(id);
        let path = format!("/v2/images/{id}");
        let record = timeout(IDLE_TIMEOUT, target.call(Method::GET, &path, None)).await?;
        let record = record.with_context(|| format!("--image {id}"))?;

        ensure!(record["status"] == "active", "image {id} is not active");
        let size = record["size"].as_u64().unwrap_or(0);
        ensure!(
            (1..=MAX_SIZE).contains(&size),
            "image {id} must have between 1 byte and {} GiB",
            MAX_SIZE >> 30
        );
        let checksum = record["checksum"].as_str().map(str::to_owned);
        Ok(Self { id, size, checksum })
    }

    /// Downloads the image, and returns it with the digests of its blocks.
    pub(crate) async fn read_digests(&self, target: &Target) -> Result<Image> {
        let bar = progress::step_bar("reading the image once, MiB", self.size >> 20);
        let mut response = timeout(IDLE_TIMEOUT, target.open_download(&self.id)).await??;
        let mut blocks = Blocks::new(0, self.size);
        let mut digests = Vec::new();
        let mut md5 = Md5::new();
        let mut received = 0;
        while received <= self.size
            && let Some(piece) = timeout(IDLE_TIMEOUT, response.chunk()).await??
        {
            md5.update(&piece);
            blocks.feed(&piece, |_, block| digests.push(digest(block)));
            received += piece.len() as u64;
            bar.set_position(received >> 20);
        }
        bar.finish_and_clear();

        ensure!(received == self.size, "its size differs from its record");
        match &self.checksum {
            Some(checksum) => ensure!(
                checksum.eq_ignore_ascii_case(&hex::encode(md5.finalize())),
                "its data does not match its checksum"
            ),
            None => progress::say(
                "The image has no checksum, so reads are only compared with this first one.",
            ),
        }
        Ok(Image {
            id: self.id.clone(),
            size: self.size,
            expected: Expected::Digests(digests.into()),
        })
    }

    /// Widens a read to whole blocks.
    pub(crate) fn align(&self, (offset, length): boot::Read) -> boot::Read {
        let start = offset - offset % BLOCK_BYTES;
        let end = (offset + length).next_multiple_of(BLOCK_BYTES);
        (start, end.min(self.size) - start)
    }
}

/// Returns the digest of one block.
pub(crate) fn digest(block: &[u8]) -> u64 {
    XxHash3_64::oneshot(block)
}

/// Splits the pieces of a response into blocks.
pub(crate) struct Blocks {
    /// The offset of the block that `partial` begins.
    start: u64,
    image_size: u64,
    partial: Vec<u8>,
}

impl Blocks {
    /// Starts at `offset`, which is the beginning of a block.
    pub(crate) fn new(offset: u64, image_size: u64) -> Self {
        Self {
            start: offset,
            image_size,
            partial: Vec::new(),
        }
    }

    /// Calls `each` with the index and the data of every block that `piece` completes. Ignores data beyond the image.
    pub(crate) fn feed(&mut self, mut piece: &[u8], mut each: impl FnMut(usize, &[u8])) {
        while !piece.is_empty() && self.start < self.image_size {
            let length = (self.image_size - self.start).min(BLOCK_BYTES) as usize;
            let (head, rest) = piece.split_at(piece.len().min(length - self.partial.len()));
            self.partial.extend_from_slice(head);
            piece = rest;

            if self.partial.len() == length {
                each((self.start / BLOCK_BYTES) as usize, &self.partial);
                self.partial.clear();
                self.start += length as u64;
            }
        }
    }
}
