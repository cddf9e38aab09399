//! Finds the digests in an import request. Clients put them into various keys, all of which Glance ignores. Such a
//! request must not be refused, and its client must not take wrong data for verified.

use std::cmp::Reverse;

use glimpse_protocol::checksum::{Checksum, TASK_CHECKSUMS};
use serde_json::Value;

/// The keys in which clients pass a digest, or an object that has one in such a key.
const KEYS: [&str; 8] = [
    "checksum",
    "digest",
    "hash",
    "md5",
    "sha256",
    "sha512",
    "os_hash_value",
    "validation_data",
];

/// Returns the distinct digests in `objects`, the longest first. A value that is not a digest is ignored.
pub(crate) fn find_checksums(objects: &[&Value]) -> Vec<Checksum> {
    let mut searched = objects.to_vec();
    for &object in objects {
        for key in KEYS {
            searched.extend(object.get(key));
        }
    }

    let mut found: Vec<Checksum> = Vec::new();
    for object in searched {
        for key in KEYS {
            if let Some(checksum) = parse_key(object, key)
                && !found.contains(&checksum)
            {
                found.push(checksum);
            }
        }
    }
    found.sort_by_key(|checksum| Reverse(checksum.digest.len()));
    found
}

fn parse_key(object: &Value, key: &str) -> Option<Checksum> {
    let digest = object[key].as_str()?;
    if key == "os_hash_value"
        && let Some(algorithm) = object["os_hash_algo"].as_str()
    {
        return Checksum::parse_any(&format!("{algorithm}:{digest}"));
    }
    Checksum::parse_any(digest)
}

/// Adds the digests to the object `input` of a task. Its plan has a stored format without them.
pub(crate) fn add_to_task_input(input: &mut Value, checksums: &[Checksum]) {
    if checksums.is_empty() {
        return;
    }
    let texts = checksums
        .iter()
        .map(|checksum| format!("{}:{}", checksum.algorithm.as_str(), checksum.digest));
    input[TASK_CHECKSUMS] = Value::from_iter(texts);
}
