//! Copies images between sites over the Image API v2. Either site may run Glimpse or Glance. Used by `glimpse
//! replicate` and the `site-replicator` worker.
//!
//! No state is kept about a copy in progress. The remaining work is derived from what the target has (`plan.rs`), so a
//! run can be interrupted at any point.

mod catalog;
pub(crate) mod copier;
pub(crate) mod dump;
pub(crate) mod endpoint;
pub(crate) mod meter;
mod parts;
pub(crate) mod plan;
mod reading;
pub(crate) mod record;
pub(crate) mod report;
mod send;
pub(crate) mod tries;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use glimpse_cache::Manifest;

use self::record::Record;
use crate::client::transfer::Broken;

/// A stream of image data.
pub(crate) type Pieces = BoxStream<'static, Result<Bytes, Broken>>;

/// A source of image data: a remote service, a dump, or this node.
#[async_trait]
pub(crate) trait Source: Sync {
    /// Streams the data from offset `start`. The stream may stop at `end`, but does not have to.
    async fn read(&self, image: &Record, start: u64, end: Option<u64>) -> Result<Pieces, Broken>;

    /// Returns the image's chunk manifest, if the source has one.
    async fn manifest(&self, _image: &Record) -> Result<Option<Manifest>, Broken> {
        Ok(None)
    }
}
