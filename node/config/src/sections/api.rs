//! `[api]`: how the Image API is served.

use std::{path::PathBuf, time::Duration};

use glimpse_host::values;
use glimpse_protocol::hashes::Algorithm;
use glimpse_registry::query::{Filter, ListQuery, TextColumn};
use serde::{Deserialize, Serialize};

use crate::{ApiTls, CorsConfig};

/// The `[api]` section of the configuration: the Image API's listener and behavior.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiConfig {
    /// The address that the API listens on.
    pub listen: String,
    /// The base of absolute URLs in responses. If empty, it is derived from the request.
    pub public_endpoint: String,
    /// Derive the base URL from the forwarding headers set by a proxy.
    pub enable_proxy_headers_parsing: bool,
    /// Networks whose connections must begin with a PROXY protocol header.
    pub proxy_protocol_sources: Vec<String>,
    /// `/healthcheck` returns 503 while this file exists.
    #[serde(with = "values::optional_path")]
    pub healthcheck_disable_file: Option<PathBuf>,
    /// `/healthcheck` returns 503 while any of these files is missing.
    pub healthcheck_enable_files: Vec<PathBuf>,
    /// Networks that may call `/healthcheck`. An empty list allows all.
    pub healthcheck_allowed_sources: Vec<String>,
    /// Return 404 for `/healthcheck` requests that came through a proxy.
    pub healthcheck_ignore_proxied: bool,
    /// The `[api.cors]` section of the configuration: cross-origin requests from browsers.
    pub cors: CorsConfig,
    /// The `[api.tls]` section of the configuration: TLS on the API listener.
    pub tls: ApiTls,
    /// Include `direct_url` in image responses.
    pub show_image_direct_url: bool,
    /// Include `locations` in image responses.
    pub show_multiple_locations: bool,
    /// Compress JSON responses for clients that accept gzip.
    pub gzip: bool,
    /// How the `name=` filter compares names.
    pub name_match: NameMatch,
    /// The hash that is computed for every upload in addition to MD5.
    pub hashing_algorithm: Algorithm,
    /// Enable the extension routes under `glimpse/v1/`, which edges and other sites use.
    pub chunks: bool,
    /// How long a download through an edge may continue without a valid auth token, counted from its start. 0 means
    /// that the download ends when its token expires.
    #[serde(with = "values::duration_or_zero")]
    pub continuation_ttl: Duration,
    /// How long an edge can still read an image that its guests run on, at most, after the image is deleted,
    /// deactivated or made private. 0 disables these holds.
    #[serde(with = "values::duration_or_zero")]
    pub hold_ttl: Duration,
    /// The `[api.events]` section of the configuration: the event streams that notify edges of changes.
    pub events: EventsConfig,
}

/// How the name filter of an image listing compares names (`api.name_match`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NameMatch {
    /// Names must match exactly.
    Exact,
    /// Names are compared as in MySQL's default collation, ignoring case, most accents and trailing spaces.
    Mysql,
}

/// `[api.events]`: the event streams that notify edges of changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct EventsConfig {
    /// Maximum number of concurrent event streams. Anonymous clients may use at most half of them.
    pub max_streams: usize,
    /// How often the registry is polled for changes.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// Timeout for one poll of the registry. When it expires, the event stream is closed.
    #[serde(with = "values::duration")]
    #[serde(rename = "timeout", alias = "patience")]
    pub patience: Duration,
}

impl Default for EventsConfig {
    fn default() -> Self {
        Self {
            max_streams: 1024,
            interval: Duration::from_millis(100),
            patience: Duration::from_secs(2),
        }
    }
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            listen: "127.0.0.1:9292".to_owned(),
            public_endpoint: String::new(),
            enable_proxy_headers_parsing: false,
            proxy_protocol_sources: Vec::new(),
            healthcheck_disable_file: None,
            healthcheck_enable_files: Vec::new(),
            healthcheck_allowed_sources: Vec::new(),
            healthcheck_ignore_proxied: false,
            cors: CorsConfig::default(),
            tls: ApiTls::default(),
            show_image_direct_url: false,
            show_multiple_locations: false,
            gzip: false,
            name_match: NameMatch::Exact,
            hashing_algorithm: Algorithm::Sha512,
            chunks: true,
            continuation_ttl: Duration::from_secs(24 * 3600),
            hold_ttl: Duration::from_secs(6 * 3600),
            events: EventsConfig::default(),
        }
    }
}

/// Applies the `api.name_match` comparison mode to a query's name filter.
pub fn apply_name_match(query: &mut ListQuery, name_match: NameMatch) {
    for filter in &mut query.filters {
        if name_match == NameMatch::Mysql
            && let Filter::Text(TextColumn::Name, names) = filter
        {
            *filter = Filter::CollatedName(std::mem::take(names));
        }
    }
}
