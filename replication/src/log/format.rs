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

use glimpse_base::formats::LOG_FORMAT;
pub(crate) use glimpse_base::log_header::{
    HEADER_BYTES, Header, SECTOR, parse_segment_file_name, segment_name,
};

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
