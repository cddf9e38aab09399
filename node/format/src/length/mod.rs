//! Finds the minimum length that a file's own tables demand, to recognize a file that has lost its end.
//!
//! The result is always a lower bound, so that no sound file is rejected. It leaves out padding, the part of a last
//! block that lies beyond the virtual disk, and tables that cannot be read in one pass ([`walk`]).

mod blocks;
mod qcow;
mod raw;
mod vhdx;
mod vmdk;
mod walk;

use walk::MinLength;

use crate::{
    FormatError,
    capture::{be32, be64, le16, le32, le64},
    safety_check_waiver_hint,
};

const SECTOR: u64 = 512;

/// Follows the tables of whichever format a stream is in.
pub struct LengthCheck {
    /// The first format that is recognized decides, so formats that can contain others come first.
    formats: Vec<(&'static str, Box<dyn MinLength>)>,
}

impl Default for LengthCheck {
    fn default() -> Self {
        Self {
            formats: vec![
                ("qcow2", qcow::qcow2_length_parser()),
                ("qcow", qcow::qcow1_length_parser()),
                ("vhd", blocks::vhd_length_parser()),
                ("vhdx", vhdx::vhdx_length_parser()),
                ("vmdk", vmdk::vmdk_length_parser()),
                ("vdi", blocks::vdi_length_parser()),
                ("ploop", blocks::ploop_length_parser()),
                ("luks", raw::luks_length_parser()),
                ("tar", raw::tar_length_parser()),
                ("iso", raw::iso_length_parser()),
                ("gpt", raw::partitioned_disk_length_parser()),
            ],
        }
    }
}

impl LengthCheck {
    /// Returns the offset of the next byte of a table, or `None` if all tables have been read. After the first piece,
    /// a caller with random access may skip the bytes before it.
    pub fn next_offset(&self) -> Option<u64> {
        self.formats
            .iter()
            .filter_map(|(_, format)| format.next_offset())
            .min()
    }

    /// Examines the next piece of the stream, which starts at offset `at`.
    pub fn update(&mut self, at: u64, piece: &[u8]) {
        for (_, format) in &mut self.formats {
            format.update(at, piece);
        }
    }

    /// Fails if the tables refer to bytes beyond `length`.
    pub fn finish(&self, length: u64, checks_partitions: bool) -> Result<(), FormatError> {
        let recognized = self
            .formats
            .iter()
            .filter(|(name, _)| checks_partitions || *name != "gpt")
            .map(|(name, format)| (*name, format.min_length()))
            .find(|(_, required)| *required > 0);
        match recognized {
            Some((name, required)) if required > length => Err(FormatError(format!(
                "Image data is truncated: it has {length} bytes, but its {name} tables need {required}, so at least \
                 {} bytes are missing{}{}",
                required - length,
                padding_hint(name, required),
                safety_check_waiver_hint(name, true)
            ))),
            Some(_) | None => Ok(()),
        }
    }
}

/// Some image builders omit the unused end of the last partition. Only the uploader can tell that from a cut.
fn padding_hint(format: &str, required: u64) -> String {
    if format != "gpt" {
        return String::new();
    }
    format!(
        "; if the file is complete and only omits the unused end of its last partition, pad it with \
         `truncate -s {required} FILE`, after unpacking it if it is compressed"
    )
}

/// The size of a virtual disk and of the blocks in which a file stores it, in bytes.
#[derive(Default, Clone, Copy)]
struct Geometry {
    disk: u64,
    block: u64,
}

impl Geometry {
    /// Returns where the disk's block number `index` ends in the file if it is stored at `start`. Bytes beyond the
    /// virtual disk do not count, and a block that has only such bytes gives `None`.
    fn block_end(self, start: u64, index: u64) -> Option<u64> {
        let rest = self.disk.checked_sub(index.checked_mul(self.block)?)?;
        (rest > 0).then_some(start.saturating_add(rest.min(self.block)))
    }

    /// Returns the number of blocks in the disk, or `None` if the block size is 0.
    fn block_count(self) -> Option<u64> {
        (self.block > 0).then(|| self.disk.div_ceil(self.block))
    }
}
