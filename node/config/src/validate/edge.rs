//! Validates `[edge]`, and warns about its insecure settings.

use std::net::SocketAddr;

use http::Uri;

use crate::{
    AuthMode, Config, Problems, peer_tls, problems::is_header_safe_http_url, upstream_tls_config,
};

impl Config {
    pub(super) fn check_edge(&self, found: &mut Problems) {
        let edge = &self.edge;
        if !edge.is_on() {
            if !(edge.fallbacks.is_empty() && edge.site.listen.is_empty()) {
                let message = "must be set if edge.fallbacks or edge.site.listen is set";
                found.add("edge.upstream", message);
            }
            return;
        }

        for (key, urls) in [
            ("edge.upstream", std::slice::from_ref(&edge.upstream)),
            ("edge.fallbacks", &edge.fallbacks),
            ("edge.allowed_redirects", &edge.allowed_redirects),
        ] {
            let is_plain = |url: &String| {
                is_header_safe_http_url(url)
                    && !url.contains(['@', '?', '#'])
                    && Uri::try_from(url).is_ok()
            };
            if !urls.iter().all(is_plain) {
                let message = "must be a URL such as \"https://images.example.org:9292\", without a user or a query";
                found.add(key, message);
            } else if urls
                .iter()
                .any(|url| url.trim_end_matches('/').ends_with("/v2"))
            {
                let message = "must be the endpoint without its version: leave out \"/v2\"";
                found.add(key, message);
            }
        }
        found.add_if_error("edge.ca_file", upstream_tls_config(edge));

        if !self.cluster.listen.is_empty() {
            let message = "must be empty on an edge; use [edge.site] to share chunks between edges";
            found.add("cluster.listen", message);
        }

        for (key, count) in [
            ("edge.max_authorizations", edge.max_authorizations),
            ("edge.max_images", edge.max_images),
            ("edge.link.max_parallel", edge.link.max_parallel),
            ("edge.boot_sets.max_boots", edge.boot_sets.max_boots),
        ] {
            if !(1..=1 << 24).contains(&count) {
                found.add(key, "must be from 1 to 16777216");
            }
        }

        let site = &edge.site;
        if site.listen.is_empty() {
            if !site.peers.is_empty() {
                found.add("edge.site.listen", "must be set if edge.site.peers is set");
            }
            return;
        }
        if site.listen.parse::<SocketAddr>().is_err() {
            let message = "must be an IP address and a port, such as \"0.0.0.0:9394\"";
            found.add("edge.site.listen", message);
        }
        let has_port = |peer: &String| {
            peer.rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        if !site.peers.iter().all(has_port) {
            let message =
                "each entry must be a host and a port, such as \"edges.example.org:9394\"";
            found.add("edge.site.peers", message);
        }

        if site.tls.is_empty() {
            let message = "must be set: edges authenticate each other with certificates (`glimpse edge up --site-ca`)";
            found.add("edge.site.tls", message);
        } else if let Err(cause) = peer_tls::check(&site.tls) {
            found.add("edge.site.tls", cause.to_string());
        } else if !peer_tls::certificate_file_has_name(&site.tls, &site.name) {
            let message = "does not match the name in the certificate of edge.site.tls";
            found.add("edge.site.name", message);
        }
    }

    /// Warns about an edge's insecure or unused settings.
    pub(crate) fn warn_edge(&self, found: &mut Problems) {
        let nova = &self.edge.nova;
        if nova.instances_path.is_none() && nova.credentials.is_some() {
            let cause = nova.explain_missing_instances_path();
            let message = format!("is empty, so the edge does nothing for Nova; {cause}");
            found.add("edge.nova.instances_path", message);
        }

        let is_loopback =
            |host: &str| host == "localhost" || host == "[::1]" || host.starts_with("127.");
        let is_unencrypted = |url: &String| {
            let uri = Uri::try_from(url).unwrap_or_default();
            uri.scheme_str() == Some("http") && !uri.host().is_some_and(is_loopback)
        };
        if is_unencrypted(&self.edge.upstream) || self.edge.fallbacks.iter().any(is_unencrypted) {
            let message = "tokens and images are sent over plain HTTP; use https URLs";
            found.add("edge.upstream", message);
        }
        if self.auth.mode == AuthMode::TrustedHeaders {
            let message = "this edge forwards identity headers, so allow only an authenticating proxy to connect to it";
            found.add("auth.mode", message);
        }
    }
}
