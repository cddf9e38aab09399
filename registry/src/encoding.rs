//! Encodes and decodes everything that the registry writes.
//!
//! A value is a version byte followed by postcard. Values in the tables also end with a little-endian CRC-32, because
//! redb does not verify pages on read and a record with a flipped bit may still decode.
//!
//! An unknown version is always a fault, because it means that a newer node wrote the value. A checksum mismatch is a
//! fault too.

use std::fmt::Display;

use glimpse_base::formats::RECORD_FORMAT;
use glimpse_replication::Fault;
use postcard::{DecodeError, DeserializerError, UnexpectedEnd};
use serde::{Serialize, de::DeserializeOwned};

/// Zero bytes that are appended to a value written before its type gained new fields at the end. The missing fields
/// then decode as zero, `None` or empty.
const APPENDED_FIELD_PADDING: [u8; 2] = [0; 2];

/// Initial capacity of the buffer for a table value. Growing it from one byte would take seven reallocations per image.
const TABLE_VALUE_CAPACITY: usize = 512;

/// Returns a closure that converts an error into a fault: `.map_err(fault("what was being done"))`.
pub(crate) fn fault<E: Display>(what: &'static str) -> impl Fn(E) -> Fault {
    move |error| Fault::new(what, error)
}

/// Encodes a table value, with a version byte and a checksum.
pub(crate) fn encode_table_value<T: Serialize>(value: &T) -> Result<Vec<u8>, Fault> {
    let buffer = Vec::with_capacity(TABLE_VALUE_CAPACITY);
    encode_versioned(RECORD_FORMAT, value, buffer).map(append_checksum)
}

/// Returns the length of [`encode_table_value`]'s result, or 0 if that fails.
pub(crate) fn table_value_size<T: Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).map_or(0, |body| size_of::<u8>() + body + size_of::<u32>())
}

/// Verifies and decodes a table value.
pub(crate) fn decode_table_value<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
) -> Result<T, Fault> {
    decode_versioned(RECORD_FORMAT, what, verify_checksum(what, bytes)?)
}

/// Appends a CRC-32 to a value.
pub(crate) fn append_checksum(mut value: Vec<u8>) -> Vec<u8> {
    let sum = crc32fast::hash(&value);
    value.extend_from_slice(&sum.to_le_bytes());
    value
}

/// Verifies a value's CRC-32 and returns the value without it.
pub(crate) fn verify_checksum<'a>(what: &'static str, bytes: &'a [u8]) -> Result<&'a [u8], Fault> {
    let damaged = || fault(what)("the value in the tables is damaged");
    let (value, sum) = bytes.split_last_chunk().ok_or_else(damaged)?;
    if crc32fast::hash(value) == u32::from_le_bytes(*sum) {
        Ok(value)
    } else {
        Err(damaged())
    }
}

/// Appends the version byte and the value to `buffer`.
pub(crate) fn encode_versioned<T: Serialize>(
    version: u8,
    value: &T,
    mut buffer: Vec<u8>,
) -> Result<Vec<u8>, Fault> {
    buffer.push(version);
    postcard::to_extend(value, &mut buffer).map_err(fault("encoding"))?;
    Ok(buffer)
}

/// Decodes a value, which must have the version `known`.
pub(crate) fn decode_versioned<T: DeserializeOwned>(
    known: u8,
    what: &'static str,
    bytes: &[u8],
) -> Result<T, Fault> {
    let Some((version, body)) = bytes.split_first() else {
        return Err(fault(what)("empty"));
    };
    if *version != known {
        return Err(fault(what)(format!(
            "format version {version} is not supported (this build supports {known})"
        )));
    }
    let (value, rest) = match postcard::take_from_bytes::<T>(body) {
        // Checksums have ruled out truncation, so the value was written before its type gained fields. Pad it.
        Err(DeserializerError::Decode(DecodeError::Pop(UnexpectedEnd))) => {
            let longer = [body, &APPENDED_FIELD_PADDING].concat();
            return postcard::from_bytes(&longer).map_err(|error| decoding_fault(what, &error));
        }
        read => read.map_err(|error| decoding_fault(what, &error))?,
    };
    if !rest.is_empty() {
        return Err(fault(what)(format!(
            "{} unexpected trailing bytes",
            rest.len()
        )));
    }
    Ok(value)
}

/// Converts a decoding error into a fault. postcard's own messages are only the names of its variants, such as `Pop`.
fn decoding_fault(what: &'static str, error: &DeserializerError<UnexpectedEnd, !>) -> Fault {
    if matches!(error, DeserializerError::Decode(DecodeError::Pop(_))) {
        Fault::new(what, "the value is too short")
    } else {
        Fault::new(what, format!("the value cannot be decoded: {error}"))
    }
}
