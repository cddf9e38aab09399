//! Saved copies of torn writes.
//!
//! Bytes after the last valid frame are usually a write that a power cut interrupted. They can also be an acknowledged
//! frame that was damaged while the sync marker was behind. The log copies them to a file before it erases them, and
//! the node reports that file until an operator removes it.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use super::{format::segment_name, scan};
use crate::disk::Disk;

const PREFIX: &str = "torn-";

/// Copies the non-zero bytes of a segment from `offset` on into a durable file, and returns its name. `sequence` is the
/// number of the frame that belongs at `offset`. On a full disk the file may stay incomplete.
pub(super) fn save_torn_write(
    disk: &dyn Disk,
    segment: u64,
    offset: u64,
    sequence: u64,
) -> io::Result<String> {
    let name = format!("{PREFIX}{sequence:016x}");
    let from = disk.open(&segment_name(segment), false)?;
    let to = disk.open(&name, true)?;
    let copied = scan::visit_nonzero_chunks(from.as_ref(), offset, |at, chunk| {
        let used = chunk.iter().rposition(|byte| *byte != 0);
        to.write_at(at - offset, &chunk[..used.map_or(0, |last| last + 1)])?;
        Ok(true)
    });
    match copied.and_then(|()| to.sync_data()) {
        Err(error) if super::is_disk_full(&error) => {}
        copied => copied?,
    }
    disk.sync_dir()?;
    Ok(name)
}

/// Lists the saved torn writes in the directory of a log, oldest first.
pub fn torn_writes(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut paths = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            paths.push(entry.path());
        }
    }
    paths.sort();
    Ok(paths)
}
