//! Copies images between sites over the Image API v2. Either site may run Glimpse or Glance. Used by `glimpse
//! replicate` and the `site-replicator` worker.
//!
//! No state is kept about a copy in progress. The remaining work is derived from what the target has (`plan.rs`), so a
//! copy can be interrupted at any point.

mod catalog;
pub mod copier;
pub mod dump;
pub mod meter;
pub mod plan;
mod range_reader;
pub mod report;
pub mod retry;
mod send;
mod site;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use glimpse_base::ImageId;
use glimpse_cache::Manifest;

use crate::{Record, transfer::TransferError};

/// A stream of image data.
pub type DataStream = BoxStream<'static, Result<Bytes, TransferError>>;

/// A source of image data: a remote service, a dump, or this node.
#[async_trait]
pub trait Source: Sync {
    /// Streams the data from offset `start`. The stream may stop at `end`, but does not have to.
    async fn read(
        &self,
        image: &Record,
        start: u64,
        end: Option<u64>,
    ) -> Result<DataStream, TransferError>;

    /// Returns the image's chunk manifest, if the source has one.
    async fn manifest(&self, _image: &Record) -> Result<Option<Manifest>, TransferError> {
        Ok(None)
    }

    /// Returns the image's manifest, unless a download should be a single request that skips nothing.
    async fn manifest_for_skipping(&self, _image: &Record) -> Option<Manifest> {
        None
    }

    /// Returns true if the source can encode the image as block deltas against the image `base`, and that is
    /// worthwhile. May wait for the source to index `base`.
    async fn accepts_base(&self, _image: &Record, _base: ImageId) -> bool {
        false
    }

    /// Returns the frame (see `glimpse_protocol::batch`) of the chunk at `index`, as a block delta against `base` if
    /// possible. Returns `None` on any failure, and the chunk is then read as usual.
    async fn frame(&self, _image: &Record, _base: ImageId, _index: u32) -> Option<Bytes> {
        None
    }
}
