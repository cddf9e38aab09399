//! Finds the digests in an import request. Clients put them into various keys, all of which Glance ignores. A client
//! must not take wrong data for verified, so each digest is either verified or refused.

use std::cmp::Reverse;

use glimpse_protocol::checksum::{Checksum, TASK_CHECKSUMS};
use serde_json::Value;

use crate::{ApiError, ApiResult};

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

/// Returns the distinct digests in `objects`, the longest first. Fails with 400 if one of the keys holds anything but
/// a digest or null.
pub(crate) fn find_checksums(objects: &[&Value]) -> ApiResult<Vec<Checksum>> {
    let mut found: Vec<Checksum> = Vec::new();
    for &object in objects {
        for key in KEYS {
            for checksum in parse_digest_or_object(object, key)? {
                if !found.contains(&checksum) {
                    found.push(checksum);
                }
            }
        }
    }
    found.sort_by_key(|checksum| Reverse(checksum.digest.len()));
    Ok(found)
}

fn parse_digest_or_object(object: &Value, key: &str) -> ApiResult<Vec<Checksum>> {
    let Some(members) = object[key].as_object() else {
        return Ok(Vec::from_iter(parse_digest(object, key)?));
    };

    let mut found = Vec::new();
    for inner in KEYS {
        found.extend(parse_digest(&object[key], inner)?);
    }
    // The object probably has its digest under an unknown name.
    if found.is_empty() && !members.values().all(Value::is_null) {
        return Err(malformed_digest_error(key));
    }
    Ok(found)
}

fn parse_digest(object: &Value, key: &str) -> ApiResult<Option<Checksum>> {
    if object[key].is_null() {
        return Ok(None);
    }

    let digest = object[key].as_str().unwrap_or_default();
    let checksum = match object["os_hash_algo"].as_str() {
        Some(algorithm) if key == "os_hash_value" => {
            Checksum::parse_any(&format!("{algorithm}:{digest}"))
        }
        _ => Checksum::parse_any(digest),
    };
    checksum
        .map(Some)
        .ok_or_else(|| malformed_digest_error(key))
}

fn malformed_digest_error(key: &str) -> ApiError {
    ApiError::bad_request(format!(
        "'{key}' must be a hexadecimal digest of a supported algorithm, such as SHA-256 or SHA-512."
    ))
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
