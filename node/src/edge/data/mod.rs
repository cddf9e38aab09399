//! Image data at an edge.
//!
//! Of a Glimpse upstream an image comes with its manifest, and each chunk proves itself. Of any other, chunks are named as
//! they come, and all of them together are compared with the record's hash (`proof`).

mod cutter;
mod image;
mod images;
mod origin;
mod proof;
mod read_ahead;
mod reader;
mod sweep;
mod tee;

pub(crate) use self::{image::Image, reader::Reader};
pub(super) use self::{
    image::{Proof, Tag, Way},
    images::{Images, Offer, meet},
    proof::Witness,
    read_ahead::Run,
    tee::Tee,
};
