//! `[api]`: how the Image API is served.

use std::{path::PathBuf, time::Duration};

use glimpse_base::values;
use glimpse_model::query::{Filter, ListQuery, TextColumn};
use glimpse_protocol::hashes::Algorithm;
use serde::{Deserialize, Serialize};

use crate::{ApiTls, CorsConfig, TempUrlsConfig};

glimpse_base::section! {
    /// The `[api]` section of the configuration.
    pub struct ApiConfig {
        /// IP address and port of the Image API.
        pub listen: String = "127.0.0.1:9292".to_owned() => common;
        /// Base URL for links in responses. Empty derives it from the request.
        pub public_endpoint: String => common, node_reloads, edge_reloads;
        /// Derive the base URL from Forwarded and X-Forwarded-Proto, -Host and -Prefix. Safe only behind a proxy that
        /// sets or removes all four.
        pub enable_proxy_headers_parsing: bool = false => common, node_reloads;
        /// Load balancers (addresses or networks) whose connections must begin with a PROXY protocol v1 or v2 header.
        pub proxy_protocol_sources: Vec<String>;
        /// /healthcheck returns 503 while this file exists, which takes the node out of a load balancer.
        pub healthcheck_disable_file: Option<PathBuf>, with "values::optional_path" => node_reloads;
        /// /healthcheck returns 503 while any of these files is missing, as with a missing mount.
        pub healthcheck_enable_files: Vec<PathBuf>;
        /// Networks that may call /healthcheck, such as "10.0.0.0/8". Others get 404. Empty allows all.
        pub healthcheck_allowed_sources: Vec<String>;
        /// Return 404 for health checks with `X-Forwarded-*` headers.
        pub healthcheck_ignore_proxied: bool = false;
        /// Access for web pages from other origins, such as dashboards. See docs/openstack.md.
        pub cors: CorsConfig => table;
        /// TLS 1.2 and 1.3 for the API. See docs/openstack.md.
        pub tls: ApiTls => table;
        /// Show `direct_url` to all who see the image, unless the policy overrides `get_image_location`. Unsafe if end
        /// users reach this listener. Under `/raw`, services see RBD locations without it.
        pub show_image_direct_url: bool = false => common, node_reloads;
        /// Show `locations` like `direct_url`, and let the policy allow PATCH on them. Unsafe if end users reach this
        /// listener.
        pub show_multiple_locations: bool = false => common, node_reloads;
        /// Compress successful JSON responses, never image data, for clients that accept gzip.
        pub gzip: bool = false => node_reloads;
        /// How `name=` filters compare: "exact", or "mysql" (utf8mb3_general_ci), which ignores case, most accents and
        /// trailing spaces.
        pub name_match: NameMatch = NameMatch::Exact => node_reloads, edge_reloads;
        /// Hash of uploads besides MD5: md5, sha1, sha224, sha256, sha384, sha512, sha512_224, sha512_256, sha3_224,
        /// sha3_256, sha3_384, sha3_512, blake2b or blake2s.
        pub hashing_algorithm: Algorithm = Algorithm::Sha512;
        /// Serve manifests, chunks, deltas, boot sets and events under `glimpse/v1/`. If false (404), edges and sites
        /// see a plain Image API.
        pub chunks: bool = true;
        /// How long from its start a download through an edge may outlive its token. Image access is still checked per
        /// chunk. "0s" disables it.
        pub continuation_ttl: Duration = Duration::from_secs(24 * 3600), with "values::duration_or_zero";
        /// How long the hold of a silent host lasts, with which its guests can still read an image that is deleted,
        /// deactivated or made private. "0s" disables holds. See docs/reference/nova.md.
        pub hold_ttl: Duration = Duration::from_hours(4 * 24), with "values::duration_or_zero";
        /// Number of parallel ranges that /v2/info/stores advises a client to request. It is not enforced.
        pub max_concurrent_range_requests: u32 = 8 => min(1);
        /// Streams that tell edges to recheck an authorization before `edge.authorization_ttl` ends. See
        /// docs/reference/edge.md.
        pub events: EventsConfig => table;
        /// Signed URLs in Swift's format, with which Ironic's agents and other clients download without a token.
        pub temp_urls: TempUrlsConfig => table;
    }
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

glimpse_base::section! {
    /// The `[api.events]` section of the configuration.
    pub struct EventsConfig {
        /// Maximum concurrent streams (503), within `limits.connections`. Anonymous clients get at most half, one
        /// project three quarters.
        pub max_streams: usize = 1024 => min(1);
        /// How often the registry is polled. Changes are reported within twice this time.
        pub interval: Duration = Duration::from_millis(100), with "values::duration";
        /// Timeout for one poll. It closes the stream if the node lacks quorum or is overloaded.
        pub timeout: Duration = Duration::from_secs(2), with "values::duration";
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
