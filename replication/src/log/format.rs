//! The on-disk format of the log, version 1. Any change to it requires a new version number.
//!
//! The log is a sequence of files called *segments*, each named by a number of 16 hex digits (`0000000000000001.log`).
//! A segment is preallocated and reads as zeros where nothing was written. It contains a sequence of *frames*. Each
//! frame starts at a multiple of 512 bytes, so that no later write touches a sector of a frame that is already durable.
//! A frame takes one write and one fdatasync, and is written only after the previous frame is durable. All integers are
//! little-endian.
//!
//! | offset | bytes | field |
//! | --- | --- | --- |
//! | 0 | 4 | magic `GLOG` |
//! | 4 | 4 | format version |
//! | 8 | 8 | ID of this log, chosen at creation; a command cannot know it, so it cannot forge a frame |
//! | 16 | 8 | sequence number: one more than in the previous frame, across segments |
//! | 24 | 4 | payload length in bytes |
//! | 28 | 4 | CRC-32 (IEEE) of the payload |
//! | 32 | 4 | zero |
//! | 36 | 4 | CRC-32 of the preceding 36 bytes |
//! | 40 | | payload: records, then zeros up to the next multiple of 512 |
//!
//! The header has the same layout in all versions, so that an unknown version can be distinguished from corruption. The
//! records are described in [`super::record`].
//!
//! The next segment is preallocated as a file named `spare`, which is renamed when it comes into use. Its contents are
//! ignored until then.
//!
//! The first frame of each segment repeats all state except the entries (hard state, membership, compaction point).
//! Earlier segments can therefore be removed once their entries are compacted.
//!
//! At startup, frames are read in order until one is bad or missing. That frame was durable if a header with a later
//! sequence number follows it, or if the sync marker ([`super::marker`]) has reached it. In that case the log is
//! damaged, and nothing is changed. Otherwise the frame counts as a torn write: it is saved ([`super::torn`]) and
//! overwritten with zeros.

use std::{fs, io, os::unix::fs::FileExt as _, path::Path};

use bytes::Buf as _;

/// The unit in bytes that a disk writes atomically. Frames start at multiples of it.
pub(crate) const SECTOR: usize = 512;
/// Size of a frame header in bytes.
pub(crate) const HEADER_BYTES: usize = 40;
/// The log format version that this build writes, and the only one that it reads.
pub const LOG_FORMAT: u32 = 1;
/// The first bytes of every frame.
pub(crate) const MAGIC: [u8; 4] = *b"GLOG";

/// A frame header whose own checksum is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) version: u32,
    pub(crate) log: u64,
    pub(crate) sequence: u64,
    pub(crate) length: u32,
    pub(crate) payload_crc: u32,
}

impl Header {
    /// Reads the header at the beginning of `bytes`; `None` if there is no valid one.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        let mut fields = bytes.strip_prefix(&MAGIC)?;
        if !bytes.ends_with(&crc32fast::hash(&bytes[..36]).to_le_bytes()) {
            return None;
        }
        Some(Self {
            version: fields.get_u32_le(),
            log: fields.get_u64_le(),
            sequence: fields.get_u64_le(),
            length: fields.get_u32_le(),
            payload_crc: fields.get_u32_le(),
        })
    }

    fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..8].copy_from_slice(&self.version.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.log.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.length.to_le_bytes());
        bytes[28..32].copy_from_slice(&self.payload_crc.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..36]);
        bytes[36..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Returns the frame's size on disk in bytes, including header and padding.
    pub(crate) fn frame_bytes(&self) -> u64 {
        (HEADER_BYTES as u64 + u64::from(self.length)).next_multiple_of(SECTOR as u64)
    }
}

/// Starts a frame by clearing `buffer` and reserving space for the header. The caller then appends the payload and
/// calls [`write_frame_header_and_padding`].
pub(crate) fn reserve_frame_header(buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.resize(HEADER_BYTES, 0);
}

/// Completes the frame in `buffer` by writing its header and padding. Returns false if the payload is too long for the
/// format.
pub(crate) fn write_frame_header_and_padding(
    buffer: &mut Vec<u8>,
    log: u64,
    sequence: u64,
) -> bool {
    let payload = buffer.get(HEADER_BYTES..).unwrap_or_default();
    let Ok(length) = u32::try_from(payload.len()) else {
        return false;
    };
    let header = Header {
        version: LOG_FORMAT,
        log,
        sequence,
        length,
        payload_crc: crc32fast::hash(payload),
    };
    buffer[..HEADER_BYTES].copy_from_slice(&header.encode());
    buffer.resize(buffer.len().next_multiple_of(SECTOR), 0);
    true
}

/// The file name of the preallocated next segment, which has no number yet. It is removed at startup, which frees
/// enough space to start on a full disk.
pub(crate) const SPARE_SEGMENT: &str = "spare";

/// The file name of a segment.
pub(crate) fn segment_name(number: u64) -> String {
    format!("{number:016x}.log")
}

/// The number in a segment's file name; `None` for other files.
pub(crate) fn parse_segment_file_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log")?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    (segment_name(number) == name).then_some(number)
}

/// Returns the format version of the segments in `dir`, or `None` if none has a valid header. If they differ, returns a
/// version other than [`LOG_FORMAT`]. Reads only each segment's first header, and writes nothing.
pub fn stored_format(dir: &Path) -> io::Result<Option<u32>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    let mut found = None;
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_str().and_then(parse_segment_file_name).is_none() {
            continue;
        }
        let mut header = [0; HEADER_BYTES];
        let read = fs::File::open(entry.path()).and_then(|f| f.read_exact_at(&mut header, 0));
        // Skip an unreadable header here. Opening the log deals with it.
        if let (Ok(()), Some(header)) = (read, Header::decode(&header))
            && (found.is_none() || header.version != LOG_FORMAT)
        {
            found = Some(header.version);
        }
    }
    Ok(found)
}
