//! Validates `[tracing]`.

use crate::{Config, Problems, problems::is_header_safe_http_url};

impl Config {
    pub(super) fn check_tracing(&self, found: &mut Problems) {
        let settings = &self.tracing;
        if let Some(url) = settings.url() {
            // The URL is logged, so it must have no place for a credential.
            let is_valid = is_header_safe_http_url(&url) && reqwest::Url::parse(&url).is_ok();
            if !is_valid || url.contains(['@', '?', '#']) {
                let message = "must be a URL such as \"http://collector.example.org:4318\", or empty; put \
                               credentials in tracing.headers_file";
                found.add("tracing.endpoint", message);
            }
        }
        found.add_if_error("tracing.headers_file", settings.read_headers());
        found.add_if_file_unreadable("tracing.ca_file", settings.ca_file.as_deref());
    }
}
