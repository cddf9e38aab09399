//! The checksum in the first line of the data directory's TOML files.
//!
//! It is needed because a flipped bit in an ID or a path often leaves valid TOML. The checksum is a TOML comment.
//! Files without one, as older releases wrote them, are accepted.

use std::path::Path;

use super::error::{DataDirError, damaged_file_error};

const PREFIX: &str = "# crc32 ";

/// Returns `text` with its checksum as a new first line.
pub(super) fn prepend_checksum_line(text: &str) -> String {
    format!("{PREFIX}{:08x}\n{text}", crc32fast::hash(text.as_bytes()))
}

/// Fails if the content of the file begins with a checksum that does not match the rest.
pub(super) fn verify_checksum_line(path: &Path, text: &str) -> Result<(), DataDirError> {
    let (_, rest) = text.split_once('\n').unwrap_or_default();
    if !text.starts_with(PREFIX) || prepend_checksum_line(rest) == text {
        return Ok(());
    }
    let cause = "it does not match the checksum in its first line (after a deliberate edit, delete that line)";
    Err(damaged_file_error(path, cause))
}
