//! QEMU's qcow2 (<https://www.qemu.org/docs/master/interop/qcow2.html>): its [`Header`], and what it takes to show a file
//! as a raw disk. The [`Layout`] finds the tables, a table gives an [`Extent`], and that makes the disk's bytes.
//!
//! A migrated guest may get Nova's own conversion as its backing file. The disk therefore equals the output of
//! `qemu-img convert`, or the file is refused. Each entry is checked when it is used, so a file is known to be valid
//! only once all of its extents have been made. Nothing here does I/O: it names ranges of the file, and the caller
//! supplies their bytes.

mod compression;
pub(crate) mod detector;
mod extent;
mod header;
mod layout;
mod tables;
#[cfg(test)]
mod tests;

pub(crate) use self::header::feature;
pub use self::{
    extent::{Cluster, Extent},
    header::Header,
    layout::Layout,
};

/// The size of the chunks in which the raw disk is read. It is also the largest supported cluster.
pub const CHUNK_SIZE: u64 = 1 << 20;

const SECTOR_BYTES: u64 = 512;
const ENTRY_BYTES: u64 = 8;

/// The parts of a table entry.
const COPIED_FLAG: u64 = 1 << 63;
pub(crate) const COMPRESSED_FLAG: u64 = 1 << 62;
pub(crate) const ZERO_FLAG: u64 = 1;
pub(crate) const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

/// The reason why a file cannot be shown as a raw disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Qcow2Error {
    /// The file has a feature that the reader lacks.
    #[error("a qcow2 image with {0} cannot be lazy")]
    Unsupported(&'static str),
    /// The named structure is damaged.
    #[error("its qcow2 data has an invalid {0}")]
    Invalid(&'static str),
}
