//! Detects QEMU's qcow2 (<https://www.qemu.org/docs/master/interop/qcow2.html>) from its big-endian header.
//!
//! An image is rejected if it has a backing file or an external data file, because those refer to files on the host.
//! Versions other than 2 and 3 are rejected too, as is every incompatible feature that is not known to be harmless. A
//! valid version 1 header is reported as the separate format `qcow`.

use super::header::{Header, MAGIC, feature};
use crate::{Detection, Detector, Violation, header::HeaderDetector};

/// The incompatible features that are safe.
const HARMLESS_FEATURES: u64 =
    feature::DIRTY | feature::CORRUPT | feature::COMPRESSION_TYPE | feature::EXTENDED_L2;

pub(crate) fn qcow2_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("qcow2", 0, 512, MAGIC, detect_qcow2)
}

pub(crate) fn qcow1_detector() -> Box<dyn Detector> {
    HeaderDetector::boxed("qcow", 0, 512, b"", detect_qcow1)
}

/// The backing file is the only way in which version 1 can refer to another file.
fn detect_qcow1(start: &[u8]) -> Option<Detection> {
    let header = Header::parse(start)?;
    let [cluster_bits, l2_bits] = header.v1_table_bits()?;
    if !(9..=16).contains(&cluster_bits) || !(6..=13).contains(&l2_bits) {
        return None;
    }
    let check = match header.backing_file_offset {
        0 => Ok(()),
        _ => Err(Violation::new("backing_file", "it has a backing file")),
    };
    Some(Detection::from_size(header.size).with_safety_check_result(check))
}

fn detect_qcow2(start: &[u8]) -> Option<Detection> {
    if detect_qcow1(start).is_some() {
        return None;
    }
    let header = Header::parse(start)?;
    Some(Detection::from_size(header.size).with_safety_check_result(check_qcow2_safety(&header)))
}

fn check_qcow2_safety(header: &Header<'_>) -> Result<(), Violation> {
    let (check, reason) = if !matches!(header.version, 2 | 3) {
        ("unknown_features", "its version is not 2 or 3")
    } else if header.backing_file_offset != 0 {
        ("backing_file", "it has a backing file")
    } else if header.incompatible_features & feature::DATA_FILE != 0 {
        ("data_file", "it has an external data file")
    } else if header.incompatible_features & !HARMLESS_FEATURES != 0 {
        ("unknown_features", "it has unknown incompatible features")
    } else {
        return Ok(());
    };
    Err(Violation::new(check, reason))
}
