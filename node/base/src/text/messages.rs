//! Rewords the errors in a configuration, which come from serde and the standard library, for people who do not know
//! Rust.

/// Phrases of the libraries, each with its replacement.
const PHRASES: &[(&str, &str)] = &[
    ("invalid type: sequence", "found a list"),
    ("invalid type: map", "found a table"),
    ("invalid type: unit value", "found nothing"),
    (
        "invalid type: unit variant, expected string only",
        "expected a string",
    ),
    ("expected path string", "expected a path in quotes"),
    ("invalid type: floating point", "found the number"),
    ("invalid type: ", "found "),
    ("invalid value: integer", "found integer"),
    ("unknown variant `", "unknown value `"),
    ("unknown field `", "unknown key `"),
    ("missing field `", "missing key `"),
    ("expected a sequence", "expected a list"),
    ("expected a boolean", "expected true or false"),
    ("expected u8", "expected a whole number from 0 to 255"),
    ("expected u16", "expected a whole number from 0 to 65535"),
    (
        "expected u32",
        "expected a whole number from 0 to 4294967295",
    ),
    ("expected u64", "expected a whole number, 0 or more"),
    ("expected usize", "expected a whole number, 0 or more"),
    ("expected i64", "expected a whole number"),
    ("expected f64", "expected a number"),
    (
        "invalid socket address syntax",
        "expected an IP address and a port",
    ),
];

/// Returns `message` without Rust's type names and error numbers.
pub fn simplify_library_error_message(message: &str) -> String {
    let mut text = message.to_owned();
    for (phrase, plain) in PHRASES {
        text = text.replace(phrase, plain);
    }
    if let Some(start) = text.strip_suffix("expected a map") {
        text = format!("{start}expected a table");
    }
    let text = replace_delimited_words(&text, "expected struct ", "", "expected a table");
    replace_delimited_words(&text, " (os error ", ")", "")
}

/// Replaces each `before`, together with the word and the `after` that follow it.
fn replace_delimited_words(text: &str, before: &str, after: &str, replacement: &str) -> String {
    let mut parts = text.split(before);
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(char::is_alphanumeric);
        result += replacement;
        result += rest.strip_prefix(after).unwrap_or(rest);
    }
    result
}
