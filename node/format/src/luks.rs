//! Detects LUKS, which is a big-endian header followed by an encrypted disk. Version 2 is rejected, because neither
//! this code nor QEMU understands what its header refers to.

use crate::{Format, Found, Violation, capture::bytes, header::Header};

const MAGIC: &[u8] = b"LUKS\xba\xbe";
/// Length of the header, including its eight key slots.
const LENGTH: usize = 592;
const PAYLOAD_OFFSET: usize = 104;

pub(crate) fn format() -> Box<dyn Format> {
    Header::boxed("luks", 0, LENGTH, MAGIC, |header| {
        let version = u16::from_be_bytes(bytes(header, MAGIC.len())?);
        let sectors = u32::from_be_bytes(bytes(header, PAYLOAD_OFFSET)?);
        let check = match version {
            1 => Ok(()),
            _ => Err(Violation::new("version", "its version is not 1")),
        };
        Some(Found::of_stream_size(u64::from(sectors) * 512).checked(check))
    })
}
