//! Detects VirtualBox's VDI, which has a little-endian header after 64 bytes of text.

use crate::{
    Detection, Detector,
    capture::{le32, le64},
    header::HeaderDetector,
};

const SIGNATURE: usize = 0x40;
const DISK_SIZE: usize = 0x170;

pub(crate) fn vdi_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("vdi", 0, 512, b"", |header| {
        if le32(header, SIGNATURE)? != 0xbeda_107f {
            return None;
        }
        let size = le64(header, DISK_SIZE)?;
        Some(Detection::from_size(size))
    })
}
