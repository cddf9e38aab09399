//! Reads and writes the small files of a data directory. Every write is atomic and durable.

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use rustix::fs::OFlags;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    checksum,
    error::{DataDirError, damaged_file_error, path_error},
};
use crate::durable;

/// Returns options that create a file for writing which only its owner can access. They refuse a symbolic link, which
/// could point anywhere.
pub(super) fn private_file_write_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).mode(0o600);
    options.custom_flags(OFlags::NOFOLLOW.bits() as i32);
    options
}

/// Converts the result of an operation on `path`, so that a missing file is `None` and other errors name the path.
pub(super) fn not_found_as_none<T>(
    path: &Path,
    result: io::Result<T>,
) -> Result<Option<T>, DataDirError> {
    match result {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(path_error(path)),
    }
}

/// Reads a text file, or returns `None` if it is missing. Invalid UTF-8 is replaced instead of causing an I/O error, so
/// that the caller's checks report the file as damaged.
pub(super) fn read_optional_text_file(path: &Path) -> Result<Option<String>, DataDirError> {
    let bytes = not_found_as_none(path, fs::read(path))?;
    Ok(bytes.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()))
}

/// Parses a TOML file in the data directory and verifies its checksum. Returns `None` if the file is missing.
pub fn read_checksummed_toml<T: DeserializeOwned>(
    root: &Path,
    name: &str,
) -> Result<Option<T>, DataDirError> {
    let path = root.join(name);
    let Some(text) = read_optional_text_file(&path)? else {
        return Ok(None);
    };
    let value = parse_toml(&path, &text)?;
    checksum::verify_checksum_line(&path, &text)?;
    Ok(Some(value))
}

pub(super) fn parse_toml<T: DeserializeOwned>(path: &Path, text: &str) -> Result<T, DataDirError> {
    toml::from_str(text).map_err(|cause| damaged_file_error(path, cause.message()))
}

/// Writes a checksummed TOML file in the data directory, atomically and durably.
pub fn write_checksummed_toml(
    root: &Path,
    name: &str,
    value: &impl Serialize,
) -> Result<(), DataDirError> {
    let text =
        toml::to_string(value).map_err(|cause| damaged_file_error(&root.join(name), cause))?;
    replace(root, name, &checksum::prepend_checksum_line(&text))
}

/// Durably removes a file from the data directory, if it exists.
pub(super) fn remove_durably(root: &Path, name: &str) -> Result<(), DataDirError> {
    let path = root.join(name);
    if not_found_as_none(&path, fs::remove_file(&path))?.is_some() {
        durable::sync_directory(root).map_err(path_error(root))?;
    }
    Ok(())
}

/// Replaces the content of a file in the data directory, atomically and durably.
pub fn replace(root: &Path, name: &str, text: &str) -> Result<(), DataDirError> {
    let path = root.join(name);
    let new = root.join(format!("{name}.new"));
    durable::replace(&path, &new, 0o600, text.as_bytes()).map_err(|cause| {
        // The temporary file remains only if it could not be opened, and then it is what the operator must fix.
        let is_in_the_way = new.symlink_metadata().is_ok();
        let path = if is_in_the_way { new } else { path };
        DataDirError::Io { path, cause }
    })
}

/// Durably creates a directory that only its owner can access. Does not create parent directories.
pub(super) fn create_private_directory(path: &Path) -> Result<(), DataDirError> {
    durable::create_directory(path, 0o700).map_err(path_error(path))
}
