//! Validates `[edge]`, and warns about its insecure settings.

use std::net::SocketAddr;

use http::Uri;

use super::is_url;
use crate::{AuthMode, Config, Problem};

impl Config {
    pub(super) fn check_edge(&self, found: &mut Vec<Problem>) {
        let edge = &self.edge;
        let mut refuse = |key: &str, message: &str| found.push(Problem::new(key, message));
        if !edge.is_on() {
            if !(edge.fallbacks.is_empty() && edge.site.listen.is_empty()) {
                refuse(
                    "edge.upstream",
                    "must be set where other keys of an edge are",
                );
            }
            return;
        }
        for (key, urls) in [
            ("edge.upstream", std::slice::from_ref(&edge.upstream)),
            ("edge.fallbacks", &edge.fallbacks),
            ("edge.allowed_redirects", &edge.allowed_redirects),
        ] {
            let is_plain = |url: &String| {
                is_url(url) && !url.contains(['@', '?', '#']) && Uri::try_from(url).is_ok()
            };
            if !urls.iter().all(is_plain) {
                refuse(
                    key,
                    "must be a URL such as \"https://images.example.org:9292\", without a user or a query",
                );
            } else if urls
                .iter()
                .any(|url| url.trim_end_matches('/').ends_with("/v2"))
            {
                refuse(
                    key,
                    "must be the endpoint without its version: leave out \"/v2\"",
                );
            }
        }
        if let Err(cause) = crate::sections::edge::upstream_tls_config(edge) {
            refuse("edge.ca_file", &cause);
        }
        if !self.cluster.listen.is_empty() {
            refuse(
                "cluster.listen",
                "an edge is no member of a cluster; edges share by [edge.site]",
            );
        }
        for (key, count) in [
            ("edge.max_rights", edge.max_rights),
            ("edge.max_images", edge.max_images),
            ("edge.link.max_parallel", edge.link.max_parallel),
            ("edge.boot_sets.max_boots", edge.boot_sets.max_boots),
        ] {
            if !(1..=1 << 24).contains(&count) {
                refuse(key, "must be from 1 to 16777216");
            }
        }
        let site = &edge.site;
        if site.listen.is_empty() {
            if !site.peers.is_empty() {
                refuse(
                    "edge.site.listen",
                    "must be set where there are edge.site.peers",
                );
            }
            return;
        }
        if site.listen.parse::<SocketAddr>().is_err() {
            refuse(
                "edge.site.listen",
                "must be an IP address and a port, such as \"0.0.0.0:9394\"",
            );
        }
        let has_port = |peer: &String| {
            peer.rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        if !site.peers.iter().all(has_port) {
            refuse(
                "edge.site.peers",
                "must be hosts with ports, such as \"edges.example.org:9394\"",
            );
        }
        if site.tls.is_empty() {
            refuse(
                "edge.site.tls",
                "is needed: edges know each other by certificates (`glimpse edge up --site-ca`)",
            );
        } else if let Err(cause) = crate::peer_tls::check(&site.tls) {
            refuse("edge.site.tls", &cause.to_string());
        } else if !crate::peer_tls::is_issued_for(&site.tls, &site.name) {
            refuse(
                "edge.site.name",
                "is not what the certificate of edge.site.tls is for",
            );
        }
    }

    /// Returns warnings about an edge's insecure settings.
    pub(crate) fn edge_warnings(&self) -> Vec<Problem> {
        let mut found = Vec::new();
        let is_near =
            |host: &str| host == "localhost" || host == "[::1]" || host.starts_with("127.");
        let is_open = |url: &String| {
            let uri = Uri::try_from(url).unwrap_or_default();
            uri.scheme_str() == Some("http") && !uri.host().is_some_and(is_near)
        };
        if self
            .edge
            .fallbacks
            .iter()
            .chain([&self.edge.upstream])
            .any(is_open)
        {
            found.push(Problem::new(
                "edge.upstream",
                "tokens and images cross the link in plain HTTP",
            ));
        }
        if self.auth.mode == AuthMode::TrustedHeaders {
            let message = "identity headers are passed on: nobody but an authenticating proxy may reach this edge";
            found.push(Problem::new("auth.mode", message));
        }
        found
    }
}
