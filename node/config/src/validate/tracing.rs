//! Validates `[tracing]`.

use crate::{Config, Problems, problems::is_url};

/// The maximum of `tracing.max_queued_spans`. The queue's slots are allocated at startup.
const MAX_QUEUED_SPANS: usize = 1_000_000;

impl Config {
    pub(super) fn check_tracing(&self, found: &mut Problems) {
        let settings = &self.tracing;
        if let Some(url) = settings.url() {
            // The URL is logged, so it must have no place for a credential.
            let is_valid = is_url(&url) && reqwest::Url::parse(&url).is_ok();
            if !is_valid || url.contains(['@', '?', '#']) {
                let message = "must be a URL such as \"http://collector.example.org:4318\", or empty; put \
                               credentials in tracing.headers_file";
                found.add("tracing.endpoint", message);
            }
        }
        if !(0.0..=1.0).contains(&settings.sample_ratio) {
            found.add("tracing.sample_ratio", "must be between 0 and 1");
        }
        if settings.service_name.is_empty() {
            found.add("tracing.service_name", "must not be empty");
        }
        if !(1..=MAX_QUEUED_SPANS).contains(&settings.max_queued_spans) {
            let message = format!("must be between 1 and {MAX_QUEUED_SPANS}");
            found.add("tracing.max_queued_spans", message);
        }
        found.require_ok("tracing.headers_file", settings.read_headers());
        found.require_readable("tracing.ca_file", settings.ca_file.as_deref());
    }
}
