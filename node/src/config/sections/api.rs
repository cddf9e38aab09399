//! `[api]`: how the Image API is served.

use std::{path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    config::{CorsConfig, Tls, values},
    data::hashes::Algorithm,
};

/// `[api]`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiConfig {
    /// Address to serve on.
    pub listen: String,
    /// Base of absolute URLs; empty: from the request.
    pub public_endpoint: String,
    /// Take that base from what a proxy forwards of the request.
    pub enable_proxy_headers_parsing: bool,
    /// `/healthcheck` answers 503 while this file is there.
    #[serde(with = "values::optional_path")]
    pub healthcheck_disable_file: Option<PathBuf>,
    /// `/healthcheck` answers 503 while one of these files is missing.
    pub healthcheck_enable_files: Vec<PathBuf>,
    /// Networks that `/healthcheck` answers; none: all.
    pub healthcheck_allowed_sources: Vec<String>,
    /// `/healthcheck` does not answer what came through a proxy.
    pub healthcheck_ignore_proxied: bool,
    /// `[api.cors]`
    pub cors: CorsConfig,
    /// `[api.tls]`
    pub tls: Tls,
    /// Show `direct_url`.
    pub show_image_direct_url: bool,
    /// Show `locations`.
    pub show_multiple_locations: bool,
    /// Compress JSON answers for clients that accept gzip.
    pub gzip: bool,
    /// How the filter `name=` compares names.
    pub name_match: NameMatch,
    /// The hash beside MD5 of every upload.
    pub hashing_algorithm: Algorithm,
    /// Offer what is below `glimpse/v1/` to edges and other sites.
    pub chunks: bool,
    /// `[api.events]`
    pub events: EventsConfig,
}

/// `api.name_match`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NameMatch {
    /// Character for character.
    Exact,
    /// As MySQL's default collation does: letter case, most accents and trailing spaces are ignored.
    Mysql,
}

/// `[api.events]`: the streams by which edges hear of changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default)]
pub struct EventsConfig {
    /// At once.
    pub max_streams: usize,
    /// Changes are looked for so often.
    #[serde(with = "values::duration")]
    pub interval: Duration,
    /// A stream ends when a look takes longer.
    #[serde(with = "values::duration")]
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
            healthcheck_disable_file: None,
            healthcheck_enable_files: Vec::new(),
            healthcheck_allowed_sources: Vec::new(),
            healthcheck_ignore_proxied: false,
            cors: CorsConfig::default(),
            tls: Tls::default(),
            show_image_direct_url: false,
            show_multiple_locations: false,
            gzip: false,
            name_match: NameMatch::Exact,
            hashing_algorithm: Algorithm::Sha512,
            chunks: true,
            events: EventsConfig::default(),
        }
    }
}
