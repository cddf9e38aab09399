//! Images as read-only block devices, by the NBD protocol (`doc/proto.md` of the Network Block Device project): fixed
//! newstyle, structured replies, `base:allocation`. An export's name is its image's id.
//!
//! NBD says nothing of who asks: whoever can connect reads as the identity that the listener was given.

mod answer;
mod handshake;
mod listener;
mod remote;
mod requests;
mod transmission;

use std::{net::IpAddr, ops::Range, sync::Arc};

use bytes::Bytes;
use glimpse_cache::CHUNK_SIZE;
use glimpse_registry::image::ImageId;

pub(crate) use listener::{Counters, Listener, Server};
pub(crate) use remote::Remote;

/// The size of a chunk, to reckon with offsets.
const CHUNK: u64 = CHUNK_SIZE as u64;

/// An image that a client has opened.
pub(crate) trait Disk: Sized + Send + Sync + 'static {
    /// Where the images of a listener come from.
    type Source: Send + Sync + 'static;

    /// Opens one, if it may be read.
    fn open(
        source: &Arc<Self::Source>,
        id: ImageId,
        client: IpAddr,
    ) -> impl Future<Output = Result<Self, Refusal>> + Send;

    /// Its bytes.
    fn size(&self) -> u64;

    /// Whether it may still be read.
    fn check(&self) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Whether that chunk is known to be all zeros.
    fn is_zero(&self, index: u32) -> bool;

    /// The bytes of a range that lies within it and is not empty, if it may still be read: a piece for each of
    /// [`spans`].
    fn read(&self, range: Range<u64>) -> impl Future<Output = Result<Vec<Bytes>, Refusal>> + Send;
}

/// Why an image is not read, in words for the client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// It is not there, or not for this identity.
    #[error("{0}")]
    Denied(String),
    /// It cannot be had now.
    #[error("{0}")]
    Failed(String),
}

/// The chunks that a range touches, each with what of it is meant.
pub(crate) fn spans(range: Range<u64>) -> impl Iterator<Item = (u32, Range<usize>)> {
    (range.start / CHUNK..range.end.div_ceil(CHUNK)).map(move |index| {
        let start = index * CHUNK;
        let within = |at: u64| at.saturating_sub(start).min(CHUNK) as usize;
        (index as u32, within(range.start)..within(range.end))
    })
}

/// The beginning of a message for the client, as long as strings of the protocol should be.
fn shortened(message: &str) -> Vec<u8> {
    let letters = message.chars().filter(|letter| *letter != '\0');
    letters.take(256).collect::<String>().into_bytes()
}
