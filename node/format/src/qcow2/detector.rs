//! Detects QEMU's qcow2 (<https://www.qemu.org/docs/master/interop/qcow2.html>) from its big-endian header.
//!
//! An image is rejected if it has a backing file or an external data file, because those refer to files on the host.
//! Versions other than 2 and 3 are rejected too, as is every incompatible feature that is not known to be harmless. A
//! valid version 1 header is reported as the separate format `qcow`.

use crate::{
    Detection, Detector, Violation,
    capture::{be64, bytes_at},
    header::HeaderDetector,
};

const MAGIC: &[u8] = b"QFI\xfb";
const BACKING_FILE_OFFSET: usize = 8;
const SIZE: usize = 24;
const V1_CLUSTER_BITS: usize = 32;
const INCOMPATIBLE_FEATURES: usize = 72;
/// The incompatible feature bits that are safe: dirty, corrupt, compression type and extended L2 entries.
const HARMLESS_FEATURES: u64 = 0b1_1011;
const DATA_FILE_FEATURE: u64 = 0b0100;

pub(crate) fn qcow2_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("qcow2", 0, 512, MAGIC, parse_qcow2_header)
}

pub(crate) fn qcow1_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("qcow", 0, 512, b"", parse_qcow1_header)
}

/// Parses a version 1 header. It has the backing file and the size at the same offsets as version 2, and no other way
/// to refer to a file.
fn parse_qcow1_header(header: &[u8]) -> Option<Detection> {
    let [cluster_bits, l2_bits] = bytes_at(header, V1_CLUSTER_BITS)?;
    let is_valid = header.starts_with(b"QFI\xfb\0\0\0\x01")
        && (9..=16).contains(&cluster_bits)
        && (6..=13).contains(&l2_bits);
    if !is_valid {
        return None;
    }
    let check = match be64(header, BACKING_FILE_OFFSET)? {
        0 => Ok(()),
        _ => Err(Violation::new("backing_file", "it has a backing file")),
    };
    Some(Detection::from_size(be64(header, SIZE)?).with_safety_check_result(check))
}

fn parse_qcow2_header(header: &[u8]) -> Option<Detection> {
    if parse_qcow1_header(header).is_some() {
        return None;
    }
    let size = be64(header, SIZE)?;
    Some(Detection::from_size(size).with_safety_check_result(check_qcow2_safety(header)?))
}

fn check_qcow2_safety(header: &[u8]) -> Option<Result<(), Violation>> {
    let version = u32::from_be_bytes(bytes_at(header, MAGIC.len())?);
    let backing_file = be64(header, BACKING_FILE_OFFSET)?;
    let features = match version {
        // The field was added in version 3. Version 2 has other data at that offset.
        2 => 0,
        _ => be64(header, INCOMPATIBLE_FEATURES)?,
    };
    let violation = |check, reason| Some(Err(Violation::new(check, reason)));
    if !matches!(version, 2 | 3) {
        violation("unknown_features", "its version is not 2 or 3")
    } else if backing_file != 0 {
        violation("backing_file", "it has a backing file")
    } else if features & DATA_FILE_FEATURE != 0 {
        violation("data_file", "it has an external data file")
    } else if features & !HARMLESS_FEATURES != 0 {
        violation("unknown_features", "it has unknown incompatible features")
    } else {
        Some(Ok(()))
    }
}
