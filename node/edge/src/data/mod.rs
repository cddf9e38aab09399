//! Fetches, verifies and caches image data at an edge.
//!
//! A Glimpse upstream provides a manifest with each image, so every chunk is verified on its own. With any other
//! upstream, each chunk's digest is computed as it arrives, and the complete image is then verified against the hash in
//! its record (see `verification`).

mod image;
mod images;
mod origin;
mod read_ahead;
mod reader;
mod splitter;
mod sweep;
mod tee;
mod verification;

pub(crate) use self::{image::Image, reader::Reader};
pub(crate) use self::{
    image::{DataTag, FetchMethod, VerifiedBy},
    images::{DownloadHeaders, ImageTable, get_or_add_image},
    read_ahead::ChunkStream,
    tee::Tee,
    verification::DownloadVerifier,
};
