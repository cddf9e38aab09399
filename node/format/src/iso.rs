//! Detects ISO 9660 and UDF from the first volume descriptor, which follows 32 KiB reserved for boot loaders. A hybrid
//! ISO that can boot as a disk also has a partition table, so [`crate::gpt`] detects it as well.

use crate::{
    Detection, Detector,
    capture::{bytes_at, le16, le32},
    header::HeaderDetector,
};

/// Offset of the first volume descriptor.
const DESCRIPTOR: u64 = 32 * 1024;
const PRIMARY: u8 = 1;
const VOLUME_BLOCKS: usize = 80;
const BLOCK_SIZE: usize = 128;

pub(crate) fn iso_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("iso", DESCRIPTOR, 2048, b"", |descriptor| {
        let [kind, signature @ ..] = bytes_at::<6>(descriptor, 0)?;
        if !matches!(&signature, b"CD001" | b"BEA01" | b"NSR02" | b"NSR03") {
            return None;
        }
        if kind != PRIMARY {
            return Some(Detection::unknown_size());
        }
        // Both fields are stored in both byte orders, little endian first.
        let blocks = le32(descriptor, VOLUME_BLOCKS)?;
        let block_size = le16(descriptor, BLOCK_SIZE)?;
        Some(Detection::from_size(blocks * block_size))
    })
}
