//! The file names and frame headers of the Raft log. They show the log's format, which is checked before anything in a
//! data directory is changed. `glimpse-replication` describes the log itself.

use std::{fs, io, os::unix::fs::FileExt as _, path::Path};

use bytes::Buf as _;

use crate::formats::LOG_FORMAT;

/// The unit in bytes that a disk writes atomically. Frames start at multiples of it.
pub const SECTOR: usize = 512;

/// Size of a frame header in bytes.
pub const HEADER_BYTES: usize = 40;

/// The first bytes of every frame.
pub const MAGIC: [u8; 4] = *b"GLOG";

/// A frame header whose own checksum is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The format of the log.
    pub version: u32,
    /// The ID of the log that the frame belongs to.
    pub log: u64,
    /// The frame's position in the log.
    pub sequence: u64,
    /// The length of the payload in bytes.
    pub length: u32,
    /// The CRC-32 of the payload.
    pub payload_crc: u32,
}

impl Header {
    /// Reads the header at the beginning of `bytes`; `None` if there is no valid one.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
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

    /// Returns the header's bytes, which end with their checksum.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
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
    pub fn frame_bytes(&self) -> u64 {
        (HEADER_BYTES as u64 + u64::from(self.length)).next_multiple_of(SECTOR as u64)
    }
}

/// The file name of a segment.
pub fn segment_name(number: u64) -> String {
    format!("{number:016x}.log")
}

/// The number in a segment's file name; `None` for other files.
pub fn parse_segment_file_name(name: &str) -> Option<u64> {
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
