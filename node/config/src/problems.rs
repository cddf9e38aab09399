//! Collects the errors or warnings about a configuration, and has the checks that many keys share.

use std::{fs::File, path::Path};

use glimpse_host::values::format_size;

use crate::{Problem, validate::is_url};

/// The problems found so far, in the order in which they are reported.
#[derive(Default)]
pub(crate) struct Problems(pub(crate) Vec<Problem>);

impl Problems {
    pub(crate) fn add(&mut self, key: impl Into<String>, message: impl Into<String>) {
        self.0.push(Problem::new(key, message));
    }

    /// Reports the error of `result`, if there is one.
    pub(crate) fn require_ok<T>(&mut self, key: &str, result: Result<T, impl ToString>) {
        if let Err(cause) = result {
            self.add(key, cause.to_string());
        }
    }

    /// Reports a count of 0.
    pub(crate) fn require_nonzero(&mut self, key: &str, count: usize) {
        if count == 0 {
            self.add(key, "must be at least 1");
        }
    }

    /// Reports a size in bytes that is below `min`.
    pub(crate) fn require_size(&mut self, key: &str, size: u64, min: u64) {
        if size < min {
            self.add(key, format!("must be at least {}", format_size(min)));
        }
    }

    /// Reports a file that is configured but cannot be opened.
    pub(crate) fn require_readable(&mut self, key: &str, file: Option<&Path>) {
        if let Some(path) = file
            && let Err(cause) = File::open(path)
        {
            self.add(key, format!("{}: {cause}", path.display()));
        }
    }

    /// Reports a value that is neither empty nor a URL. The message shows `example`.
    pub(crate) fn require_url_or_empty(&mut self, key: &str, url: &str, example: &str) {
        if !url.is_empty() && !is_url(url) {
            self.add(key, format!("must be a URL such as {example:?}, or empty"));
        }
    }
}
