//! Validates a configuration beyond the types of its values.

mod bounds;
mod cluster;
mod edge;
mod images;
mod listeners;
mod nbd;
mod placement;
mod sites;
mod stores;

use crate::{Config, Problem};

/// The message for a feature that this version does not implement.
const NOT_IMPLEMENTED: &str = "is not built yet in this version";

impl Config {
    /// Returns all errors that would prevent the node from starting with this configuration.
    pub fn problems(&self) -> Vec<Problem> {
        let mut found = Vec::new();
        self.check_node(&mut found);
        self.check_remote(&mut found);
        self.check_proxies(&mut found);
        self.check_listeners(&mut found);
        self.check_keystone(&mut found);
        self.check_unified_limits(&mut found);
        self.check_key_manager(&mut found);
        self.check_maintenance(&mut found);
        self.check_pinned_sets(&mut found);
        self.check_unimplemented(&mut found);
        self.check_database(&mut found);
        self.check_cluster(&mut found);
        self.check_edge(&mut found);
        self.check_stores(&mut found);
        self.check_placement(&mut found);
        self.check_sites(&mut found);
        self.check_local_readers(&mut found);
        self.check_formats(&mut found);
        self.check_import(&mut found);
        self.check_cors_and_healthcheck(&mut found);
        self.check_plugins(&mut found);
        self.check_bounds(&mut found);
        if let Err(cause) = glimpse_host::telemetry::parse_level(&self.log.level) {
            found.push(Problem::new("log.level", cause));
        }
        found
    }

    fn check_node(&self, found: &mut Vec<Problem>) {
        let name = &self.node.name;
        if name.is_empty()
            || name.len() > 255
            || name.contains(|c: char| c == '@' || c.is_whitespace() || c.is_control())
        {
            found.push(Problem::new(
                "node.name",
                "must be 1 to 255 bytes without spaces and '@'",
            ));
        }
        if self.node.data_dir.as_os_str().is_empty() {
            found.push(Problem::new("node.data_dir", "must not be empty"));
        }
        let endpoint = &self.api.public_endpoint;
        if !endpoint.is_empty() && !is_url(endpoint) {
            found.push(Problem::new(
                "api.public_endpoint",
                "must be a URL such as \"https://images.example.org\", or empty",
            ));
        }
        if let Some(path) = &self.auth.policy_file
            && let Err(cause) = std::fs::File::open(path)
        {
            found.push(Problem::new(
                "auth.policy_file",
                format!("{}: {cause}", path.display()),
            ));
        }
    }

    fn check_remote(&self, found: &mut Vec<Problem>) {
        let remote = &self.auth.remote;
        if remote.ssl_client_crt_file.is_some() != remote.ssl_client_key_file.is_some() {
            found.push(Problem::new(
                "auth.remote.ssl_client_crt_file",
                "must be set together with auth.remote.ssl_client_key_file",
            ));
        }
    }

    fn check_proxies(&self, found: &mut Vec<Problem>) {
        for (key, proxy) in [
            ("outbound.http_proxy", &self.outbound.http_proxy),
            ("outbound.https_proxy", &self.outbound.https_proxy),
        ] {
            if !(proxy.is_empty() || is_url(proxy.reveal())) {
                let message = "must be a URL such as \"http://proxy.example.org:3128\"";
                found.push(Problem::new(key, message));
            }
        }
    }

    fn check_unimplemented(&self, found: &mut Vec<Problem>) {
        if !self.cache.enabled {
            found.push(Problem::new(
                "cache.enabled",
                format!("a node without a cache {NOT_IMPLEMENTED}"),
            ));
        }
    }

    /// Loads the Keystone secrets that are configured as files.
    pub(crate) fn read_secrets(&mut self) -> Vec<Problem> {
        let mut found = self.auth.keystone.read_secrets();
        found.extend(self.limits.keystone.read_secrets());
        found
    }
}

/// Returns true if `text` is an HTTP or HTTPS URL that can be put in headers and links without escaping.
pub(crate) fn is_url(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_graphic() && !matches!(byte, b'"' | b'\\' | b'<' | b'>');
    ["http://", "https://"]
        .iter()
        .filter_map(|scheme| text.strip_prefix(scheme))
        .any(|host| !host.is_empty() && host.bytes().all(plain))
}
