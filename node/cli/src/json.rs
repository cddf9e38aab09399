//! Lenient accessors for JSON responses, in which a missing value or one of another type reads as empty.

use serde_json::Value;

/// Iterates over a JSON array. Any other value yields nothing.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the text of a JSON string, or an empty string for any other value.
pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns an unsigned JSON integer, or 0 for any other value.
pub(crate) fn u64_or_zero(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}
