//! Detects LUKS, which is a big-endian header followed by an encrypted disk. Only version 1 passes the check, because
//! QEMU reads no other. No version names another file: a detached header or payload is given by whoever opens the disk.

use crate::{Detection, Detector, Violation, capture::bytes_at, header::HeaderDetector};

pub(crate) const MAGIC: &[u8] = b"LUKS\xba\xbe";
/// Length of the header, including its eight key slots.
const LENGTH: usize = 592;
const PAYLOAD_OFFSET: usize = 104;

pub(crate) fn luks_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("luks", 0, LENGTH, MAGIC, |header| {
        let version = u16::from_be_bytes(bytes_at(header, MAGIC.len())?);
        let sectors = u32::from_be_bytes(bytes_at(header, PAYLOAD_OFFSET)?);
        let check = match version {
            1 => Ok(()),
            _ => Err(Violation::new("version", "its version is not 1")),
        };
        Some(Detection::from_stream_size(u64::from(sectors) * 512).with_safety_check_result(check))
    })
}
