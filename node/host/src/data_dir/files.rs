//! Reads and writes the small files of a data directory. Every write is atomic and durable.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use rustix::fs::OFlags;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    checksum,
    error::{DataDirError, damaged, path_error},
};

/// The open flag that prevents writing through a symbolic link, which could point anywhere.
pub(super) const NO_FOLLOW: i32 = OFlags::NOFOLLOW.bits() as i32;

/// Reads a text file, or returns `None` if it is missing. Invalid UTF-8 is replaced instead of causing an I/O error, so
/// that the caller's checks report the file as damaged.
pub(super) fn read_text(path: &Path) -> Result<Option<String>, DataDirError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(cause) => Err(path_error(path)(cause)),
    }
}

/// Parses a TOML file in the data directory and verifies its checksum. Returns `None` if the file is missing.
pub(super) fn read<T: DeserializeOwned>(
    root: &Path,
    name: &str,
) -> Result<Option<T>, DataDirError> {
    let path = root.join(name);
    let Some(text) = read_text(&path)? else {
        return Ok(None);
    };
    let value = parse(&path, &text)?;
    checksum::verify(&path, &text)?;
    Ok(Some(value))
}

pub(super) fn parse<T: DeserializeOwned>(path: &Path, text: &str) -> Result<T, DataDirError> {
    toml::from_str(text).map_err(|cause| damaged(path, cause.message()))
}

/// Writes a checksummed TOML file in the data directory, atomically and durably.
pub(super) fn write(root: &Path, name: &str, value: &impl Serialize) -> Result<(), DataDirError> {
    let text = toml::to_string(value).map_err(|cause| damaged(&root.join(name), cause))?;
    replace(root, name, &checksum::prepend(&text))
}

/// Durably removes a file from the data directory, if it exists.
pub(super) fn remove(root: &Path, name: &str) -> Result<(), DataDirError> {
    match fs::remove_file(root.join(name)) {
        Ok(()) => sync_folder(root),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(cause) => Err(path_error(&root.join(name))(cause)),
    }
}

/// Replaces the content of a file in the data directory, atomically and durably.
pub fn replace(root: &Path, name: &str, text: &str) -> Result<(), DataDirError> {
    let path = root.join(name);
    let new = root.join(format!("{name}.new"));
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .custom_flags(NO_FOLLOW)
        .open(&new)
        .map_err(path_error(&new))?;
    file.write_all(text.as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(path_error(&new))?;
    fs::rename(&new, &path).map_err(path_error(&path))?;
    sync_folder(root)
}

/// Durably creates a directory that only its owner can access. Does not create parent directories.
pub(super) fn make_folder(path: &Path) -> Result<(), DataDirError> {
    glimpse_store::file::disk::make_folder(path, 0o700).map_err(path_error(path))
}

pub(super) fn sync_folder(path: &Path) -> Result<(), DataDirError> {
    File::open(path)
        .and_then(|folder| folder.sync_all())
        .map_err(path_error(path))
}
