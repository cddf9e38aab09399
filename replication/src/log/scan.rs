//! Reads a log back from its segments, and distinguishes a torn tail from corruption. Never writes.

use std::io;

use bytes::Bytes;
use glimpse_base::formats::LOG_FORMAT;

use super::{
    format::{HEADER_BYTES, Header, SECTOR, parse_segment_file_name, segment_name},
    marker,
    record::Record,
    state::State,
};
use crate::{
    StartError,
    disk::{Disk, File},
};

/// Number of bytes read from a segment at a time.
const CHUNK: usize = 1 << 20;

/// The sequence number of a log's first frame.
pub(crate) const FIRST_SEQUENCE: u64 = 1;
/// The number of a log's first segment.
pub(crate) const FIRST_SEGMENT: u64 = 1;

/// A segment of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    /// The highest entry index in the segment, or 0 if it has no entries.
    pub(crate) last_index: u64,
}

/// The result of scanning a log on disk.
pub(crate) struct Scanned {
    pub(crate) state: State,
    /// The log's ID, which every frame contains.
    pub(crate) log: u64,
    /// The sequence number of the next frame.
    pub(crate) sequence: u64,
    /// All segments with frames, oldest first. New frames go to the last one.
    pub(crate) segments: Vec<Segment>,
    /// The offset of the next frame in the last segment.
    pub(crate) end: u64,
    /// The segment number and offset of non-zero bytes after the last valid frame, if there are any.
    pub(crate) torn: Option<(u64, u64)>,
    /// The number of a last segment without any valid frame, left by a power failure while it was being started.
    pub(crate) empty_segment: Option<u64>,
}

/// Numbers of the segments in `disk`, in order.
pub(crate) fn list_log_segment_numbers(disk: &dyn Disk) -> io::Result<Vec<u64>> {
    let names = disk.list()?;
    let mut numbers = Vec::from_iter(
        names
            .iter()
            .filter_map(|name| parse_segment_file_name(name)),
    );
    numbers.sort_unstable();
    Ok(numbers)
}

pub(crate) fn damaged_log_error(what: impl ToString) -> StartError {
    StartError::Damaged(what.to_string())
}

/// A buffered sequential reader for a segment. It reads large chunks, because most frames are small.
struct SegmentReader<'a> {
    file: &'a dyn File,
    len: u64,
    /// The file offset of the buffered chunk.
    buffer_offset: u64,
    buffer: Vec<u8>,
}

impl<'a> SegmentReader<'a> {
    fn new(file: &'a dyn File) -> io::Result<Self> {
        Ok(Self {
            file,
            len: file.len()?,
            buffer_offset: 0,
            buffer: Vec::new(),
        })
    }

    /// Returns the number of bytes from offset `at` to the end of the file.
    fn remaining(&self, at: u64) -> u64 {
        self.len.saturating_sub(at)
    }

    /// Returns `size` bytes from offset `at`, or fewer at the end of the file.
    fn read_bytes(&mut self, at: u64, size: usize) -> io::Result<&[u8]> {
        let left = usize::try_from(self.remaining(at)).unwrap_or(usize::MAX);
        let size = size.min(left);
        let buffered = at
            .checked_sub(self.buffer_offset)
            .and_then(|from| usize::try_from(from).ok())
            .filter(|from| from.saturating_add(size) <= self.buffer.len());
        let from = match buffered {
            Some(from) => from,
            None => {
                self.buffer = vec![0; size.max(CHUNK.min(left))];
                self.buffer_offset = at;
                self.file.read_at(at, &mut self.buffer)?;
                0
            }
        };
        Ok(&self.buffer[from..from + size])
    }
}

/// Reads the frame at offset `at`. Returns `None` if there is none, or an incomplete or corrupt one.
fn read_frame(
    reader: &mut SegmentReader<'_>,
    at: u64,
) -> Result<Option<(Header, Bytes)>, StartError> {
    let Some(header) = Header::decode(reader.read_bytes(at, HEADER_BYTES)?) else {
        return Ok(None);
    };
    if header.version != LOG_FORMAT {
        return Err(StartError::Format {
            found: header.version,
            known: LOG_FORMAT,
        });
    }
    let at = at + HEADER_BYTES as u64;
    if u64::from(header.length) > reader.remaining(at) {
        return Ok(None);
    }
    let payload = reader.read_bytes(at, header.length as usize)?;
    if crc32fast::hash(payload) != header.payload_crc {
        return Ok(None);
    }
    // Copy the payload, so that retained entries do not keep a whole chunk in memory.
    Ok(Some((header, Bytes::copy_from_slice(payload))))
}

/// Calls `visit` with the offset and contents of each chunk from `from` on that is not all zeros, until it returns
/// false. Every chunk except the file's last is a whole number of sectors.
pub(crate) fn visit_nonzero_chunks(
    file: &dyn File,
    from: u64,
    mut visit: impl FnMut(u64, &[u8]) -> io::Result<bool>,
) -> io::Result<()> {
    let len = file.len()?;
    let mut at = from;
    let size_at = |at| {
        usize::try_from(len.saturating_sub(at))
            .unwrap_or(CHUNK)
            .min(CHUNK)
    };
    let mut buffer = vec![0; size_at(at)];
    while at < len {
        let size = size_at(at);
        let chunk = &mut buffer[..size];
        file.read_at(at, chunk)?;
        if !glimpse_base::sparse::is_zero(chunk) && !visit(at, chunk)? {
            break;
        }
        at += size as u64;
    }
    Ok(())
}

/// What follows the last valid frame of a segment.
#[derive(PartialEq, Eq)]
enum Tail {
    /// Only zeros.
    Zeros,
    /// Non-zero bytes but no later frame, which indicates an incomplete write.
    Torn,
    /// A header with a higher sequence number than the frame expected at this position.
    LaterFrame,
}

/// Classifies the bytes from offset `from` on, where the frame with sequence number `bad` was expected.
fn classify_log_segment_tail(
    file: &dyn File,
    from: u64,
    log: Option<u64>,
    bad: u64,
) -> io::Result<Tail> {
    let mut tail_kind = Tail::Zeros;
    visit_nonzero_chunks(file, from, |_, chunk| {
        let later = chunk
            .chunks(SECTOR)
            .filter_map(Header::decode)
            .any(|header| log.is_none_or(|log| log == header.log) && header.sequence > bad);
        tail_kind = if later { Tail::LaterFrame } else { Tail::Torn };
        Ok(!later)
    })?;
    Ok(tail_kind)
}

/// Reads the log. Returns `None` if there is none, or if its creation was interrupted before the first frame. `applied`
/// is the last entry that the state machine has applied.
pub(crate) fn scan_log_segments(
    disk: &dyn Disk,
    applied: u64,
) -> Result<Option<Scanned>, StartError> {
    let numbers = list_log_segment_numbers(disk)?;
    let Some(&first) = numbers.first() else {
        return Ok(None);
    };
    for pair in numbers.windows(2) {
        if let [before, after] = pair
            && before.checked_add(1) != Some(*after)
        {
            return Err(damaged_log_error(format!(
                "segments between {} and {} are missing",
                segment_name(*before),
                segment_name(*after)
            )));
        }
    }

    let mut log = None;
    let mut sequence = FIRST_SEQUENCE;
    let mut state = State::default();
    let mut segments: Vec<Segment> = Vec::new();
    let mut end = 0;
    let mut torn = None;
    let mut empty_segment = None;
    for &number in &numbers {
        let name = segment_name(number);
        if let Some(empty) = empty_segment {
            return Err(damaged_log_error(format!(
                "{} contains no frame, but the later segment {name} exists",
                segment_name(empty)
            )));
        }

        let file = disk.open(&name, false)?;
        let mut reader = SegmentReader::new(file.as_ref())?;
        let mut segment = Segment {
            number,
            last_index: 0,
        };
        let mut at = 0;
        while let Some((header, mut payload)) = read_frame(&mut reader, at)? {
            if *log.get_or_insert(header.log) != header.log {
                return Err(damaged_log_error(format!("{name} belongs to another log")));
            }
            if segments.is_empty() && at == 0 {
                sequence = header.sequence;
            }
            if header.sequence != sequence {
                return Err(damaged_log_error(format!(
                    "{name} at {at}: found frame {}, expected {sequence}",
                    header.sequence
                )));
            }

            while !payload.is_empty() {
                let record = Record::decode(&mut payload).map_err(|bad| {
                    damaged_log_error(format!("{name}: frame {sequence}: {}", bad.0))
                })?;
                if let Record::Entry(entry) = &record {
                    segment.last_index = segment.last_index.max(entry.index);
                }
                state.apply_log_record(record).map_err(|what| {
                    damaged_log_error(format!("{name}: frame {sequence}: {what}"))
                })?;
            }

            sequence = sequence
                .checked_add(1)
                .ok_or_else(|| damaged_log_error("the sequence numbers are exhausted"))?;
            at += header.frame_bytes();
        }

        // No later frame of this log may follow in this segment. The log may continue only in the next segment, whose
        // first frame must then have the next sequence number.
        let tail_kind = classify_log_segment_tail(file.as_ref(), at, log, sequence)?;
        if tail_kind == Tail::LaterFrame {
            return Err(damaged_log_error(format!(
                "{name}: frame {sequence} at {at} is corrupt, but a later frame follows"
            )));
        }

        let tail = (tail_kind == Tail::Torn).then_some((number, at));
        if at == 0 {
            empty_segment = Some(number);
            torn = tail.or(torn);
        } else {
            segments.push(segment);
            (end, torn) = (at, tail);
        }
    }

    let Some(log) = log else {
        // A first segment without frames means that the log's creation was interrupted. Any other segment number means
        // corruption.
        return if first == FIRST_SEGMENT {
            Ok(None)
        } else {
            Err(damaged_log_error(format!(
                "{} contains no frame, and the earlier segments are missing",
                segment_name(first)
            )))
        };
    };

    // The frames alone cannot distinguish an interrupted write from the loss of a durable frame. The sync marker can.
    let synced = marker::read_sync_marker(disk)?;
    if let Some(synced) = synced.filter(|synced| synced.log == log && synced.sequence >= sequence) {
        let last = segments.last().map_or(first, |segment| segment.number);
        // If the state machine has applied entries that the log has lost, the node cannot start from what is left of
        // the log, so report it as damaged. Otherwise only the end of the log is lost.
        let error = if applied > state.last_position().index {
            StartError::Damaged
        } else {
            StartError::LostWrites
        };
        return Err(error(format!(
            "frames up to {} were durable, but frame {sequence} is unreadable or missing, at byte {end} of {} or at the start of {}",
            synced.sequence,
            segment_name(last),
            segment_name(last.saturating_add(1)),
        )));
    }

    state.check_after_replay().map_err(damaged_log_error)?;
    Ok(Some(Scanned {
        state,
        log,
        sequence,
        segments,
        end,
        torn,
        empty_segment,
    }))
}
