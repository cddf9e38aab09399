//! Exports images as read-only block devices over the NBD protocol (`doc/proto.md` of the Network Block Device
//! project). The fixed newstyle handshake, structured replies and `base:allocation` are supported. An export's name is
//! its image's id.
//!
//! NBD carries no client identity, so anyone who can connect reads with the credentials that the listener was given.

mod handshake;
mod listener;
mod remote;
mod reply;
mod requests;
mod transmission;

use std::{net::IpAddr, ops::Range, sync::Arc};

use bytes::Bytes;
use glimpse_base::ImageId;
use glimpse_cache::{CHUNK_SIZE, overlapping_chunks, range_in_chunk};
pub use listener::{Counters, Listener, Server};
pub use remote::RemoteDisk;

/// An image that an NBD client has opened.
pub trait Disk: Sized + Send + Sync + 'static {
    /// The source from which a listener opens images.
    type Source: Send + Sync + 'static;

    /// Opens the image `id`, if it may be read.
    fn open(
        source: &Arc<Self::Source>,
        id: ImageId,
        client: IpAddr,
    ) -> impl Future<Output = Result<Self, DiskError>> + Send;

    /// Returns the image's size in bytes.
    fn size(&self) -> u64;

    /// Checks that the image may still be read.
    fn check(&self) -> impl Future<Output = Result<(), DiskError>> + Send;

    /// Returns true if the chunk at `index` is known to be all zeros.
    fn is_zero(&self, index: u32) -> bool;

    /// Reads a non-empty range that is within the image, if the image may still be read. Returns one buffer for each
    /// chunk that the range overlaps.
    fn read(&self, range: Range<u64>)
    -> impl Future<Output = Result<Vec<Bytes>, DiskError>> + Send;
}

/// The reason why an image cannot be read, as a message for the client.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The image does not exist, or the listener's credentials do not allow reading it.
    #[error("{0}")]
    Denied(String),
    /// The image is currently unavailable.
    #[error("{0}")]
    Failed(String),
}

/// Returns the index of each chunk that `range` overlaps, with the overlapping byte range within that chunk.
pub(crate) fn split_range_by_chunk(range: Range<u64>) -> impl Iterator<Item = (u32, Range<usize>)> {
    overlapping_chunks(&range)
        .map(move |index| (index, range_in_chunk(&range, index, CHUNK_SIZE as usize)))
}

/// Converts an error message to a string that NBD allows, by removing NULs and truncating it to 256 characters.
fn sanitize_nbd_message(message: &str) -> Vec<u8> {
    let letters = message.chars().filter(|letter| *letter != '\0');
    letters.take(256).collect::<String>().into_bytes()
}
