//! `[tracing]`: which requests are traced, and the OpenTelemetry collector that receives their spans.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};

/// Maximum size of `tracing.headers_file`.
const MAX_HEADERS_FILE_BYTES: u64 = 16 << 10;

/// The path at which an OTLP/HTTP collector receives traces.
const TRACES_PATH: &str = "/v1/traces";

/// The `[tracing]` section of the configuration: OpenTelemetry traces.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TracingConfig {
    /// The collector's OTLP/HTTP URL; `/v1/traces` is appended if missing. If empty, tracing is off.
    pub endpoint: String,
    /// The share of requests that are traced, from 0 to 1.
    pub sample_ratio: f64,
    /// Let the sampled flag of a client's `traceparent` decide instead of `sample_ratio`.
    pub trust_sampled_flag: bool,
    /// Maximum number of requests per second that are traced because of that flag.
    pub max_trusted_per_second: u32,
    /// The `service.name` of the spans.
    pub service_name: String,
    /// A file with one `Name: value` header per line, which are sent to the collector.
    #[serde(with = "values::optional_path")]
    pub headers_file: Option<PathBuf>,
    /// PEM file of the CAs that sign the collector's certificate. `None` uses the system's CAs.
    #[serde(with = "values::optional_path")]
    pub ca_file: Option<PathBuf>,
    /// Maximum number of finished spans that wait for export.
    pub max_queued_spans: usize,
    /// Time between exports.
    #[serde(with = "values::duration")]
    pub export_interval: Duration,
    /// Timeout for one request to the collector.
    #[serde(with = "values::duration")]
    pub timeout: Duration,
    /// Maximum time that the last export may add to a shutdown.
    #[serde(with = "values::duration")]
    pub shutdown_timeout: Duration,
}

impl Default for TracingConfig {
    fn default() -> Self {
        Self {
            endpoint: String::new(),
            sample_ratio: 0.01,
            trust_sampled_flag: true,
            max_trusted_per_second: 200,
            service_name: "glimpse".to_owned(),
            headers_file: None,
            ca_file: None,
            max_queued_spans: 8192,
            export_interval: Duration::from_secs(1),
            timeout: Duration::from_secs(10),
            shutdown_timeout: Duration::from_secs(2),
        }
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
        let text = glimpse_text::read_at_most(path, MAX_HEADERS_FILE_BYTES);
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
    let mut value = HeaderValue::from_str(value.trim()).ok()?;
    value.set_sensitive(true);
    Some((name.parse().ok()?, value))
}
