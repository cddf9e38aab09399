//! The format of an edge's state files: a line with a BLAKE3 hash, followed by the JSON that it covers.

use std::{io, path::Path};

use glimpse_base::data_dir;
use serde::{Serialize, de::DeserializeOwned};

const HASH_DIGITS: usize = 2 * blake3::OUT_LEN;

/// Reads a state file. Returns `None` if it is missing or damaged.
pub fn read_checksummed_json<T: DeserializeOwned>(folder: &Path, name: &str) -> Option<T> {
    parse_checksummed_json(&std::fs::read(folder.join(name)).ok()?)
}

/// Parses a state file's contents. Returns `None` if they are damaged.
pub fn parse_checksummed_json<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (hash, json) = text.split_once('\n')?;
    if blake3::hash(json.as_bytes()).to_hex().as_str() == hash {
        serde_json::from_str(json).ok()
    } else {
        None
    }
}

/// Replaces a state file durably.
pub fn write_checksummed_json(folder: &Path, name: &str, value: &impl Serialize) -> io::Result<()> {
    // The JSON may have a large manifest, so it is written behind room for the hash and not copied.
    let mut text = vec![b'\n'; HASH_DIGITS + 1];
    serde_json::to_writer(&mut text, value)?;
    let hash = blake3::hash(&text[HASH_DIGITS + 1..]).to_hex();
    text[..HASH_DIGITS].copy_from_slice(hash.as_bytes());
    let text = String::from_utf8(text).map_err(io::Error::other)?;
    data_dir::replace(folder, name, &text).map_err(io::Error::other)
}

/// Returns the names in `folder`, without those that cannot be read.
pub fn list_file_names(folder: &Path) -> impl Iterator<Item = String> + use<> {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files.filter_map(|file| file.file_name().into_string().ok())
}
