//! Fetches, verifies and caches image data at an edge.
//!
//! A Glimpse upstream provides a manifest with each image, so every chunk is verified on its own. With any other
//! upstream, each chunk's digest is computed as it arrives, and the complete image is then verified against the hash in
//! its record (see `verification`).

mod batches;
pub(crate) mod boots;
mod continuation;
mod delta;
mod description;
mod files;
mod fill;
mod holds;
mod image;
mod images;
mod local;
pub(crate) mod membership;
mod origin;
mod peers;
mod plane;
mod ranges;
mod read_ahead;
mod reader;
pub(crate) mod revocation_sync;
pub(crate) mod sharing;
pub(crate) mod site;
mod splitter;
mod sweep;
mod tee;
mod transfer;
pub(crate) mod use_reports;
mod verification;

pub use self::{
    batches::MISSING_CHUNK,
    files::{ChunkFile, ImageFile, ImageFiles},
    image::{DataAttributes, FetchMethod, Image, SavedImage, VerifiedBy},
    plane::EdgePlane,
    read_ahead::ChunkStream,
    reader::{Reader, WRONG_CHUNK},
    verification::ImageHasher,
};
pub(crate) use self::{
    images::{DownloadHeaders, ImageTable, adopt_upstream_manifest, get_or_add_image},
    peers::Peers,
    tee::Tee,
    verification::DownloadVerifier,
};
