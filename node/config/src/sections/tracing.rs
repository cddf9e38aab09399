//! `[tracing]`: which requests are traced, and the OpenTelemetry collector that receives their spans.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;
use http::{HeaderMap, HeaderName, HeaderValue};

/// Maximum size of `tracing.headers_file`.
const MAX_HEADERS_FILE_BYTES: u64 = 16 << 10;

/// The path at which an OTLP/HTTP collector receives traces.
const TRACES_PATH: &str = "/v1/traces";

glimpse_base::section! {
    /// The `[tracing]` section of the configuration.
    #[derive(PartialEq)]
    pub struct TracingConfig {
        /// OTLP/HTTP collector, such as `http://collector.example.org:4318`; /v1/traces is optional. Empty disables it.
        pub endpoint: String => common;
        /// Share of requests that are traced, from 0 to 1.
        pub sample_ratio: f64 = 0.01 => require(|ratio| (0.0..=1.0).contains(ratio), "must be between 0 and 1");
        /// Let traceparent's sampled flag override `sample_ratio`. Nodes need this to continue an edge's traces.
        pub trust_sampled_flag: bool = true;
        /// Maximum requests per second traced by `trust_sampled_flag`. Others follow `sample_ratio`.
        pub max_trusted_per_second: u32 = 200;
        /// The service.name of the spans.
        pub service_name: String = "glimpse".to_owned() => require(|name| !name.is_empty(), "must not be empty");
        /// File with headers for the collector, such as credentials: one "Name: value" per line.
        pub headers_file: Option<PathBuf>, with "values::optional_path";
        /// Trusted CAs (PEM file). Empty uses the system's.
        pub ca_file: Option<PathBuf>, with "values::optional_path";
        /// Maximum spans awaiting export, allocated at startup. Others are dropped and counted.
        pub max_queued_spans: usize = 8192
            => require(|spans| (1..=1_000_000).contains(spans), "must be between 1 and 1000000");
        /// Time between exports.
        pub export_interval: Duration = Duration::from_secs(1), with "values::duration";
        /// Timeout for one request to the collector.
        pub timeout: Duration = Duration::from_secs(10), with "values::duration";
        /// Maximum time that the last export may add to a shutdown.
        pub shutdown_timeout: Duration = Duration::from_secs(2), with "values::duration";
    }
}

impl TracingConfig {
    /// Returns the URL that spans are posted to, or `None` if tracing is off.
    pub fn url(&self) -> Option<String> {
        let base = self.endpoint.trim_end_matches('/');
        let base = base.strip_suffix(TRACES_PATH).unwrap_or(base);
        (!self.endpoint.is_empty()).then(|| format!("{base}{TRACES_PATH}"))
    }

    /// Reads `headers_file`. The error never quotes the file's contents. Does blocking I/O.
    pub fn read_headers(&self) -> Result<HeaderMap, String> {
        let mut headers = HeaderMap::new();
        let Some(path) = &self.headers_file else {
            return Ok(headers);
        };
        let file = path.display();
        let text = glimpse_base::text::read_at_most(path, MAX_HEADERS_FILE_BYTES);
        let text = text.map_err(|cause| format!("{file}: {cause}"))?;
        for (index, line) in text.lines().map(str::trim).enumerate() {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let Some((name, value)) = parse_header(line) else {
                let number = index + 1;
                return Err(format!(
                    "{file}: line {number} is not a header of the form \"Name: value\""
                ));
            };
            headers.insert(name, value);
        }
        Ok(headers)
    }
}

fn parse_header(line: &str) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_once(':')?;
    let mut value = HeaderValue::from_bytes(value.trim().as_bytes()).ok()?;
    value.set_sensitive(true);
    Some((name.parse().ok()?, value))
}
