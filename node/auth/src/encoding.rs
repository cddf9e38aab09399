//! Percent-encoding for the values in requests to Keystone and to remote policy servers.

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// Percent-encodes text for a URL or a form.
pub(crate) fn url_encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}
