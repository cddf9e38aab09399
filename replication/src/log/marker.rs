//! The sync marker: a file beside the segments that holds the sequence number of the last durable frame.
//!
//! The segments alone cannot show whether a bad last frame was acknowledged, or whether frames are missing at the end.
//! The log overwrites the marker after each fdatasync and before it acknowledges the frame. The marker itself is not
//! synced, so a power cut may leave an older number, but never a newer one. A missing or unreadable marker proves
//! nothing.
//!
//! The file holds the id of the log (8 bytes), the sequence number (8) and a CRC-32 of both (4), all little-endian.

use std::io;

use crate::disk::{Disk, File};

/// The name of the marker file in the directory of the log.
pub const SYNC_MARKER: &str = "synced";

const MARKER_BYTES: usize = 20;

/// The last frame of a log that is known to have been durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SyncedFrame {
    pub(super) log: u64,
    pub(super) sequence: u64,
}

impl SyncedFrame {
    fn encode(self) -> [u8; MARKER_BYTES] {
        let mut bytes = [0; MARKER_BYTES];
        bytes[..8].copy_from_slice(&self.log.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.sequence.to_le_bytes());
        let crc = crc32fast::hash(&bytes[..16]);
        bytes[16..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; MARKER_BYTES]) -> Option<Self> {
        let (log, rest) = bytes.split_first_chunk()?;
        let synced = Self {
            log: u64::from_le_bytes(*log),
            sequence: u64::from_le_bytes(*rest.first_chunk()?),
        };
        (synced.encode() == *bytes).then_some(synced)
    }
}

/// Reads the marker. Returns `None` if it is missing, too short or damaged.
pub(super) fn read_sync_marker(disk: &dyn Disk) -> io::Result<Option<SyncedFrame>> {
    let file = match disk.open(SYNC_MARKER, false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    if file.len()? < MARKER_BYTES as u64 {
        return Ok(None);
    }
    let mut bytes = [0; MARKER_BYTES];
    file.read_at(0, &mut bytes)?;
    Ok(SyncedFrame::decode(&bytes))
}

/// Writes the marker, and creates its file at the first write.
#[derive(Default)]
pub(super) struct MarkerWriter(Option<Box<dyn File>>);

impl MarkerWriter {
    /// Records a durable frame. A full disk is not an error, because the log must still accept deletes; the marker then
    /// lags behind.
    pub(super) fn write(&mut self, disk: &dyn Disk, synced: SyncedFrame) -> io::Result<()> {
        let mut write = || {
            let file = match &mut self.0 {
                Some(file) => file,
                closed => closed.insert(disk.open(SYNC_MARKER, true)?),
            };
            file.write_at(0, &synced.encode())
        };
        match write() {
            Err(error) if super::is_disk_full(&error) => Ok(()),
            written => written,
        }
    }
}
