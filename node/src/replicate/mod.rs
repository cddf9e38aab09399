//! Images from one site to another, over the Image API v2 of either kind of service: for `glimpse replicate` and the
//! worker `site-replicator`.
//!
//! Nothing is remembered of a copy that is under way. What the target has says what is left to do (`plan.rs`), so any
//! run may be broken off at any point.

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

/// Image data as it comes.
pub(crate) type Pieces = BoxStream<'static, Result<Bytes, Broken>>;

/// Where the data of images is read: a service, a dump, or this node.
#[async_trait]
pub(crate) trait Source: Sync {
    /// The bytes from `start` on; those from `end` on need not come.
    async fn read(&self, image: &Record, start: u64, end: Option<u64>) -> Result<Pieces, Broken>;

    /// The names of the chunks, where the source knows such.
    async fn manifest(&self, _image: &Record) -> Result<Option<Manifest>, Broken> {
        Ok(None)
    }
}
