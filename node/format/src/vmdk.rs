//! Detects VMware's VMDK with a sparse header, in the types monolithicSparse and streamOptimized. A little-endian
//! header points to a text descriptor. QEMU acts on the descriptor, so every line of it is checked. Standalone
//! descriptor files, which refer to other files for their data, are recognized and rejected ([`text`]).
//!
//! Unlike Glance, this detector also rejects anything that QEMU would interpret differently from these checks:
//! - A descriptor that names a parent or has a second createType, even in a comment, because QEMU searches for those
//!   words anywhere.
//! - A descriptor whose end QEMU would read past.
//! - A capacity of 0, which makes QEMU follow the descriptor instead of the header.
//! - A footer that is not where QEMU looks for it.
//! - The older ESX header, after which QEMU also searches for a parent.

mod text;

use text::{KeywordScanner, ScanResult};

use crate::{
    Detection, Detector, Step, VMDK_TYPES, Violation,
    capture::{MAX_REGION, Region, Tail, bytes_at, le64},
};

const MAGIC: &[u8] = b"KDMV";
/// The magic number of ESX sparse files.
const MAGIC_ESX: &[u8] = b"COWD";
const HEADER_LENGTH: usize = 512;
const SECTOR: u64 = 512;
/// Number of bytes after the header in which QEMU searches for a parent, up to the first NUL, regardless of the
/// descriptor size in the header.
const QEMU_DESCRIPTOR: usize = 20 * 512;
/// The value of the header's grain directory offset which means that the real offset is in a footer.
const AT_END: u64 = u64::MAX;
/// Length of the last three sectors: the footer marker, the footer and the end-of-stream marker.
const FOOTER_LENGTH: usize = 3 * 512;
const MARKER_FOOTER: u32 = 3;
const MARKER_END: u32 = 0;
const STANDALONE: &str = "a descriptor without its data is not allowed";
const NO_FOOTER: &str = "it is truncated: at least the end of its footer is missing";

enum Vmdk {
    /// Capturing the first sector, which decides the next state.
    Start { header: Region, types: Vec<String> },
    /// The file has no sparse header, but may be a standalone descriptor.
    Text(KeywordScanner),
    /// The file has a sparse header.
    Sparse(SparseVmdk),
}

struct SparseVmdk {
    header: SparseHeader,
    descriptor: Region,
    descriptor_is_safe: bool,
    tail: Option<Tail>,
    /// Number of bytes seen so far. It is counted only if a footer is expected.
    length: u64,
    types: Vec<String>,
}

/// The fields of the header, or of the footer, that the checks need.
#[derive(Clone, Copy, PartialEq, Eq)]
struct SparseHeader {
    magic: [u8; 4],
    version: u32,
    capacity: u64,
    descriptor_offset: u64,
    descriptor_sectors: u64,
    grain_directory: u64,
}

/// Creates a VMDK detector. `types` lists the allowed createType values. Any type other than the two sparse ones is
/// rejected even if it is listed.
pub(crate) fn vmdk_detector(types: &[String]) -> Box<dyn Detector> {
    Box::new(Vmdk::Start {
        header: Region::new(0, HEADER_LENGTH),
        types: types.iter().map(|name| name.to_ascii_lowercase()).collect(),
    })
}

impl Detector for Vmdk {
    fn name(&self) -> &'static str {
        "vmdk"
    }

    fn update(&mut self, at: u64, piece: &[u8]) -> Step {
        loop {
            match self {
                Self::Start { header, types } => {
                    header.capture(at, piece);
                    let data = header.data();
                    if data.starts_with(MAGIC_ESX) {
                        return Step::Match(vmdk_descriptor_rejection(
                            "ESX sparse files are not allowed",
                        ));
                    }
                    if !header.is_complete() {
                        return Step::NeedMore;
                    }

                    if !data.starts_with(MAGIC) {
                        if text::starts_like_vmdk_descriptor(data) {
                            return Step::Match(vmdk_descriptor_rejection(STANDALONE));
                        }
                        let mut word = KeywordScanner::new();
                        match word.scan(0, data) {
                            ScanResult::Found => {
                                return Step::Match(vmdk_descriptor_rejection(STANDALONE));
                            }
                            ScanResult::Ended => return Step::NoMatch,
                            ScanResult::NeedMore => *self = Self::Text(word),
                        }
                        continue;
                    }

                    match SparseVmdk::new(data, std::mem::take(types)) {
                        Ok(sparse) => *self = Self::Sparse(sparse),
                        Err(reason) => return Step::Match(vmdk_descriptor_rejection(reason)),
                    }
                }
                Self::Text(word) => {
                    return match word.scan(at, piece) {
                        ScanResult::NeedMore => Step::NeedMore,
                        ScanResult::Found => Step::Match(vmdk_descriptor_rejection(STANDALONE)),
                        ScanResult::Ended => Step::NoMatch,
                    };
                }
                Self::Sparse(sparse) => return sparse.update(at, piece),
            }
        }
    }

    fn finish(&mut self) -> Option<Detection> {
        match self {
            Self::Start { header, .. } if header.data().starts_with(MAGIC) => {
                Some(Detection::truncated())
            }
            Self::Start { header, .. } => {
                let data = header.data();
                (text::starts_like_vmdk_descriptor(data)
                    || KeywordScanner::new().scan(0, data) == ScanResult::Found)
                    .then(|| vmdk_descriptor_rejection(STANDALONE))
            }
            Self::Text(_) => None,
            Self::Sparse(sparse) => Some(sparse.finish()),
        }
    }

    fn buffered_bytes(&self) -> usize {
        match self {
            Self::Start { header, .. } => header.data().len(),
            Self::Text(_) => 0,
            Self::Sparse(sparse) => {
                sparse.descriptor.data().len()
                    + sparse.tail.as_ref().map_or(0, Tail::buffered_bytes)
            }
        }
    }

    fn next_offset(&self, position: u64) -> Option<u64> {
        let needs_only_footer = matches!(self, Self::Sparse(sparse) if sparse.descriptor_is_safe);
        (!needs_only_footer).then_some(position)
    }
}

fn vmdk_descriptor_rejection(reason: &'static str) -> Detection {
    Detection::rejected(Violation::new("descriptor", reason))
}

impl SparseHeader {
    fn parse(sector: &[u8]) -> Option<Self> {
        Some(Self {
            magic: bytes_at(sector, 0)?,
            version: u32::from_le_bytes(bytes_at(sector, 4)?),
            capacity: le64(sector, 12)?,
            descriptor_offset: le64(sector, 28)?,
            descriptor_sectors: le64(sector, 36)?,
            grain_directory: le64(sector, 56)?,
        })
    }
}

impl SparseVmdk {
    fn new(sector: &[u8], types: Vec<String>) -> Result<Self, &'static str> {
        let header = SparseHeader::parse(sector).ok_or("the header is truncated")?;
        if !matches!(header.version, 1..=3) {
            return Err("its version is not 1, 2 or 3");
        }
        if header.capacity == 0 || header.capacity.checked_mul(SECTOR).is_none() {
            return Err("its capacity is invalid");
        }
        if header.descriptor_offset != 1 {
            return Err("its descriptor is not in the second sector");
        }
        let length = header.descriptor_sectors.checked_mul(SECTOR);
        let length = length.and_then(|length| usize::try_from(length).ok());
        let Some(length) = length.filter(|length| (1..=MAX_REGION).contains(length)) else {
            return Err("its descriptor is empty, or 1 MiB or larger");
        };
        Ok(Self {
            header,
            descriptor: Region::new(SECTOR, length),
            descriptor_is_safe: false,
            tail: (header.grain_directory == AT_END).then(|| Tail::new(FOOTER_LENGTH)),
            length: 0,
            types,
        })
    }

    fn update(&mut self, at: u64, piece: &[u8]) -> Step {
        if let Some(tail) = &mut self.tail {
            tail.capture(piece);
            self.length = at.saturating_add(piece.len() as u64);
        }
        if !self.descriptor_is_safe {
            self.descriptor.capture(at, piece);
            if !self.descriptor.is_complete() {
                return Step::NeedMore;
            }
            if let Err(reason) = validate_vmdk_descriptor(self.descriptor.data(), &self.types) {
                return Step::Match(vmdk_descriptor_rejection(reason));
            }
            self.descriptor_is_safe = true;
            self.descriptor = Region::new(SECTOR, 0);
        }
        match self.tail {
            Some(_) => Step::NeedMore,
            None => Step::Match(self.detection()),
        }
    }

    fn detection(&self) -> Detection {
        Detection::from_size(self.header.capacity.saturating_mul(SECTOR))
    }

    fn finish(&self) -> Detection {
        if !self.descriptor_is_safe {
            return Detection::truncated();
        }
        match self.tail.as_ref().map(Tail::data) {
            None => self.detection(),
            Some(None) => Detection::truncated(),
            // The file ends within a sector. QEMU would look for the footer at a different offset, so reject the file.
            Some(Some(_)) if !self.length.is_multiple_of(SECTOR) => Detection::truncated(),
            Some(Some(tail)) => {
                let checked = validate_vmdk_footer(&self.header, tail);
                // Without a footer, a reader has only the header and the descriptor, which have passed their checks.
                let checked = checked.map_err(|reason| {
                    Violation::new("footer", reason).harmless_if(reason == NO_FOOTER)
                });
                self.detection().with_safety_check_result(checked)
            }
        }
    }
}

/// Validates the footer, which a VMDK reader uses in place of the header. The two must therefore agree.
fn validate_vmdk_footer(header: &SparseHeader, tail: &[u8]) -> Result<(), &'static str> {
    let invalid = "it is invalid";
    let (marker, rest) = tail.split_at_checked(512).ok_or(invalid)?;
    let (sector, end) = rest.split_at_checked(512).ok_or(invalid)?;
    let found = SparseHeader::parse(sector).ok_or(invalid)?;
    if !sector.starts_with(MAGIC) && !is_vmdk_marker_sector(marker, MARKER_FOOTER) {
        return Err(NO_FOOTER);
    }
    if found.grain_directory == AT_END {
        return Err("it points to another footer");
    }
    let same = SparseHeader {
        grain_directory: header.grain_directory,
        ..found
    };
    if same != *header {
        return Err("it differs from the header");
    }
    if !is_vmdk_marker_sector(marker, MARKER_FOOTER) {
        return Err("its marker is invalid");
    }
    // In the end-of-stream marker, the first field (the value) must also be 0.
    if !is_vmdk_marker_sector(end, MARKER_END) || bytes_at(end, 0) != Some([0; 8]) {
        return Err("the end-of-stream marker is invalid");
    }
    Ok(())
}

/// Returns true if `sector` is a marker of type `kind`, with a size of 0 and only zeros after the type.
fn is_vmdk_marker_sector(sector: &[u8], kind: u32) -> bool {
    bytes_at(sector, 8) == Some([0; 4])
        && bytes_at(sector, 12) == Some(kind.to_le_bytes())
        && sector.iter().skip(16).all(|byte| *byte == 0)
}

/// Returns true if `text` has only the characters allowed in the key of a `key=value` descriptor line. With whitespace
/// in a key, QEMU could parse the line as an extent, which names a data file.
fn is_valid_vmdk_descriptor_key(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

/// Converts the descriptor to lower case. Non-ASCII bytes are allowed only inside quotes, where the file's own name and
/// its creator's comments appear. QEMU gives them no meaning there, and they are replaced by `?`. Returns `None` if one
/// occurs elsewhere.
fn lowercase_vmdk_descriptor(text: &[u8]) -> Option<String> {
    let mut is_quoted = false;
    let mut lower = String::with_capacity(text.len());
    for &byte in text {
        is_quoted = byte != b'\n' && is_quoted != (byte == b'"');
        if byte.is_ascii() {
            lower.push(char::from(byte.to_ascii_lowercase()));
        } else if is_quoted {
            lower.push('?');
        } else {
            return None;
        }
    }
    Some(lower)
}

/// Validates a descriptor. Every line must be of a kind that is known to be harmless.
fn validate_vmdk_descriptor(data: &[u8], types: &[String]) -> Result<(), &'static str> {
    // A descriptor ends at the first NUL.
    let text = data.split(|byte| *byte == 0).next().unwrap_or_default();
    if text.len() == data.len() && data.len() < QEMU_DESCRIPTOR {
        return Err("it does not end with a NUL");
    }
    let text = lowercase_vmdk_descriptor(text).ok_or("it is not ASCII")?;

    let mut kinds = text.split("createtype").skip(1);
    let kind = match (kinds.next(), kinds.next()) {
        (Some(rest), None) => rest
            .strip_prefix("=\"")
            .and_then(|rest| rest.split_once('"')),
        (Some(_), Some(_)) => return Err("it has more than one createType"),
        (None, _) => None,
    };
    let Some((kind, _)) = kind else {
        return Err("it has no createType");
    };
    if !VMDK_TYPES
        .iter()
        .any(|known| known.eq_ignore_ascii_case(kind))
    {
        return Err("its createType is not allowed");
    }
    if !types.iter().any(|allowed| allowed == kind) {
        return Err("its createType is not allowed by image_format.vmdk_allowed_types");
    }
    if text.contains("parentfilenamehint") {
        return Err("it refers to a parent disk");
    }

    let mut extents = 0;
    for line in text.split('\n').map(str::trim_ascii) {
        if line.is_empty() || line.starts_with('#') || line.starts_with("ddb") {
            continue;
        }
        if line
            .split_once('=')
            .is_some_and(|(key, _)| is_valid_vmdk_descriptor_key(key))
        {
            continue;
        }
        let access = line.split(' ').next().unwrap_or_default();
        if !matches!(access, "rw" | "rdonly" | "noaccess") {
            return Err("it has an unrecognized line");
        }
        if line.contains('/') {
            return Err("an extent refers to a path");
        }
        extents += 1;
    }

    match extents {
        0 => Err("it has no extent"),
        _ => Ok(()),
    }
}
