//! Reads and writes the JSON columns of Glance's tables, and names the problems that are found in a row's columns.

use serde_json::Value;

/// Descriptions of the inconsistencies in the rows of one record. A child row is identified by its table and ID.
pub(super) type Inconsistencies = Vec<String>;

/// Escapes the non-ASCII characters in JSON text, as Python does. The result fits MySQL's three-byte UTF-8 columns.
pub(super) fn escape_non_ascii(json: &str) -> String {
    let mut text = String::with_capacity(json.len());
    for character in json.chars() {
        if character.is_ascii() {
            text.push(character);
        } else {
            for unit in character.encode_utf16(&mut [0; 2]) {
                text += &format!("\\u{unit:04x}");
            }
        }
    }
    text
}

/// Parses a JSON object, treating `null` as empty. Returns `None` for any other text.
pub(super) fn parse_json_object(text: &str) -> Option<serde_json::Map<String, Value>> {
    serde_json::from_str::<Option<_>>(text)
        .ok()
        .map(Option::unwrap_or_default)
}
