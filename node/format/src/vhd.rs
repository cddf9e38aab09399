//! Detects Microsoft's VHD, which QEMU calls vpc. A dynamic VHD starts with a copy of its big-endian footer. A fixed
//! VHD is a raw disk followed by the footer, and is recognized only in data that is declared as `vhd`.
//!
//! Every disk type other than fixed and dynamic is rejected. An example is a differencing disk, which refers to a
//! parent file on the host. Some readers use the copy at the start and others the footer at the end, so both are
//! checked.

use crate::{
    Detection, Detector, Step, Violation,
    capture::{Region, Tail, be64, bytes_at},
};

const MAGIC: &[u8] = b"conectix";
const FOOTER: usize = 512;
/// Offset of the current size, which is the disk size that a reader sees. Glance reports the original size instead,
/// which is stored eight bytes earlier (Virtual Hard Disk Image Format Specification, "Hard Disk Footer Format").
const CURRENT_SIZE: usize = 48;
const DISK_TYPE: usize = 60;
const FIXED: u32 = 2;
const DYNAMIC: u32 = 3;
const DIFFERENCING: u32 = 4;

struct Vhd {
    copy: Region,
    footer: Tail,
}

/// The internal name under which a fixed VHD is listed among the detected formats.
pub(crate) const FIXED_NAME: &str = "fixed vhd";

/// Detects a fixed VHD by the footer in its last sector. Data that starts with a copy of the footer is left to `Vhd`.
struct FixedVhd {
    start: Region,
    footer: Tail,
    length: u64,
}

pub(crate) fn fixed_vhd_detector() -> Box<dyn Detector> {
    Box::new(FixedVhd {
        start: Region::new(0, MAGIC.len()),
        footer: Tail::new(FOOTER),
        length: 0,
    })
}

impl Detector for FixedVhd {
    fn name(&self) -> &'static str {
        FIXED_NAME
    }

    fn update(&mut self, at: u64, piece: &[u8]) -> Step {
        self.start.capture(at, piece);
        if self.start.data() == MAGIC {
            return Step::NoMatch;
        }
        self.footer.capture(piece);
        self.length = at.saturating_add(piece.len() as u64);
        Step::NeedMore
    }

    fn finish(&mut self) -> Option<Detection> {
        let footer = self.footer.data().filter(|data| data.starts_with(MAGIC))?;
        let size = be64(footer, CURRENT_SIZE)?;
        let is_fixed = bytes_at(footer, DISK_TYPE) == Some(FIXED.to_be_bytes());
        Some(match check_vhd_disk_type(footer) {
            Ok(()) if !is_fixed => {
                detect_size_from_vhd_footer(footer).with_safety_check_result(Err(Violation::new(
                    "disk_type",
                    "it is dynamic but does not begin with a copy of its footer",
                )))
            }
            Ok(()) if size > self.length.saturating_sub(FOOTER as u64) => Detection::truncated(),
            checked => detect_size_from_vhd_footer(footer).with_safety_check_result(checked),
        })
    }

    fn buffered_bytes(&self) -> usize {
        self.start.data().len() + self.footer.buffered_bytes()
    }
}

pub(crate) fn vhd_detector() -> Box<dyn Detector> {
    Box::new(Vhd {
        copy: Region::new(0, FOOTER),
        footer: Tail::new(FOOTER),
    })
}

impl Detector for Vhd {
    fn name(&self) -> &'static str {
        "vhd"
    }

    fn update(&mut self, at: u64, piece: &[u8]) -> Step {
        let was_complete = self.copy.is_complete();
        self.copy.capture(at, piece);
        let copy = self.copy.data();
        let seen = MAGIC.len().min(copy.len());
        if copy.get(..seen) != MAGIC.get(..seen) {
            return Step::NoMatch;
        }
        self.footer.capture(piece);
        // Reject at once if the copy of the footer at the start is unsafe. Otherwise keep reading, because the real
        // footer at the end must be checked too.
        if !was_complete
            && self.copy.is_complete()
            && let Err(violation) = check_vhd_disk_type(copy)
        {
            return Step::Match(
                detect_size_from_vhd_footer(copy).with_safety_check_result(Err(violation)),
            );
        }
        Step::NeedMore
    }

    fn finish(&mut self) -> Option<Detection> {
        let copy = self.copy.data();
        if !copy.starts_with(MAGIC) {
            return None;
        }
        if !self.copy.is_complete() {
            return Some(Detection::truncated());
        }
        let footer = self.footer.data().unwrap_or_default();
        let checked = if footer.starts_with(MAGIC) {
            check_vhd_disk_type(footer)
        } else {
            // The last sector lacks the magic number, so no VHD reader would use it as a footer and it needs no check.
            Ok(())
        };
        Some(detect_size_from_vhd_footer(copy).with_safety_check_result(checked))
    }

    fn buffered_bytes(&self) -> usize {
        self.copy.data().len() + self.footer.buffered_bytes()
    }
}

fn detect_size_from_vhd_footer(copy: &[u8]) -> Detection {
    be64(copy, CURRENT_SIZE).map_or(Detection::unknown_size(), Detection::from_size)
}

fn check_vhd_disk_type(footer: &[u8]) -> Result<(), Violation> {
    match bytes_at(footer, DISK_TYPE).map(u32::from_be_bytes) {
        Some(FIXED | DYNAMIC) => Ok(()),
        Some(DIFFERENCING) => Err(Violation::new("backing_file", "it has a parent disk")),
        _ => Err(Violation::new(
            "disk_type",
            "its type is neither fixed nor dynamic",
        )),
    }
}
