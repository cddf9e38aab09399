//! Detects VirtualBox's VDI, which has a little-endian header after 64 bytes of text.

use crate::{Detection, Detector, capture::bytes_at, header::HeaderDetector};

const SIGNATURE: usize = 0x40;
const DISK_SIZE: usize = 0x170;

pub(crate) fn new_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("vdi", 0, 512, b"", |header| {
        if u32::from_le_bytes(bytes_at(header, SIGNATURE)?) != 0xbeda_107f {
            return None;
        }
        let size = u64::from_le_bytes(bytes_at(header, DISK_SIZE)?);
        Some(Detection::from_size(size))
    })
}
