//! Errors and warnings about a configuration, and the checks that many keys share.

use std::{fs::File, path::Path};

use glimpse_base::Problem;

/// The problems found so far, in the order in which they are reported.
#[derive(Default)]
pub(crate) struct Problems(pub(crate) Vec<Problem>);

impl Problems {
    pub(crate) fn add(&mut self, key: impl Into<String>, message: impl Into<String>) {
        self.0.push(Problem::new(key, message));
    }

    /// Reports the error of `result`, if there is one.
    pub(crate) fn add_if_error<T>(&mut self, key: &str, result: Result<T, impl ToString>) {
        if let Err(cause) = result {
            self.add(key, cause.to_string());
        }
    }

    /// Reports a file that is configured but cannot be opened.
    pub(crate) fn add_if_file_unreadable(&mut self, key: &str, file: Option<&Path>) {
        if let Some(path) = file
            && let Err(cause) = File::open(path)
        {
            self.add(key, format!("{}: {cause}", path.display()));
        }
    }

    /// Reports a value that is neither empty nor a URL. The message shows `example`.
    pub(crate) fn add_if_invalid_url(&mut self, key: &str, url: &str, example: &str) {
        if !url.is_empty() && !is_header_safe_http_url(url) {
            self.add(key, format!("must be a URL such as {example:?}, or empty"));
        }
    }
}

/// Returns true if `text` is an HTTP or HTTPS URL that can be put in headers and links without escaping.
pub(crate) fn is_header_safe_http_url(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\' | b'<' | b'>');
    ["http://", "https://"]
        .iter()
        .filter_map(|scheme| text.strip_prefix(scheme))
        .any(|host| !host.is_empty() && host.bytes().all(plain))
}
