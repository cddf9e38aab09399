//! Recognizes what arrives in place of a disk when a download or a command has gone wrong. Raw data has no header to
//! check, and small files such as boot configurations are stored as raw on purpose, so only known mistakes are named.

/// The number of bytes that [`describe_mistake`] examines.
pub(crate) const HEAD_BYTES: usize = 64 << 10;
/// The number of bytes that are read as text. No error message is longer.
const TEXT_BYTES: usize = 1024;
/// An error message names its error within this many characters.
const ERROR_TITLE_CHARS: usize = 64;

/// One random byte in 85 is a zero or a line end, so this many never lack all of them by chance.
const MIN_STRIPPED_BYTES: usize = 4096;
/// Text in UTF-8 and fill patterns have fewer different bytes than this.
const MIN_BINARY_VALUES: usize = 200;

const HTTP_VERSIONS: [&str; 3] = ["http/1.0 ", "http/1.1 ", "http/2 "];
/// The last one is from the error documents of object stores.
const PAGE_TAGS: [&str; 3] = ["<!doctype html", "<html", "<error>"];
const JSON_ERROR_STARTS: [&str; 2] = ["{\"error", "{\"message\""];
const ERROR_PHRASES: [&str; 10] = [
    "bad request",
    "unauthorized",
    "forbidden",
    "access denied",
    "not found",
    "too many requests",
    "internal server error",
    "bad gateway",
    "service unavailable",
    "gateway timeout",
];

/// Says what data that begins with `head` is, if it is plainly no disk.
pub(crate) fn describe_mistake(head: &[u8]) -> Option<&'static str> {
    if has_lost_zeros_and_line_ends(head) {
        return Some(
            "binary data without its zeros and line ends, as `curl -d` sends it (use `curl -T FILE`)",
        );
    }

    let start = head.get(..TEXT_BYTES).unwrap_or(head);
    let text = String::from_utf8_lossy(start).to_ascii_lowercase();
    let text = text.trim_start_matches('\u{feff}').trim_start();

    // The disk itself may follow these two, so they come before the test for binary data.
    if text.starts_with("--") && text.contains("\ncontent-disposition: ") {
        return Some("a form, as `curl -F` sends it (use `curl -T FILE`)");
    }
    if HTTP_VERSIONS.iter().any(|start| text.starts_with(start)) {
        return Some("an HTTP response with its headers");
    }
    if text.contains('\0') {
        return None;
    }

    if text.starts_with('<') && PAGE_TAGS.iter().any(|tag| text.contains(tag)) {
        Some("a web page")
    } else if text.starts_with("version https://git-lfs.") {
        Some("a Git LFS pointer")
    } else if head.len() <= TEXT_BYTES && is_error_message(text) {
        Some("a server's error message")
    } else {
        None
    }
}

fn has_lost_zeros_and_line_ends(head: &[u8]) -> bool {
    let mut is_present = [false; 256];
    for &byte in head {
        if matches!(byte, 0 | b'\n' | b'\r') {
            return false;
        }
        is_present[usize::from(byte)] = true;
    }
    let values = is_present.iter().filter(|present| **present).count();
    head.len() >= MIN_STRIPPED_BYTES && values >= MIN_BINARY_VALUES
}

/// `text` is in lower case.
fn is_error_message(text: &str) -> bool {
    let first_line = text.lines().next().unwrap_or_default();
    let title: String = first_line.chars().take(ERROR_TITLE_CHARS).collect();
    let compact: String = text.split_whitespace().collect();
    ERROR_PHRASES.iter().any(|phrase| title.contains(phrase))
        || JSON_ERROR_STARTS
            .iter()
            .any(|start| compact.starts_with(start))
}
