//! Validates a configuration beyond the types of its values.

mod bounds;
pub(crate) mod cluster;
mod edge;
mod images;
mod key_manager;
mod keystone;
mod listeners;
mod maintenance;
mod nbd;
mod notifications;
mod nova;
mod placement;
mod sites;
mod stores;
mod tracing;

use glimpse_base::telemetry::parse_level;

use crate::{Config, Problem, Problems, problems::is_header_safe_http_url};

impl Config {
    /// Returns all errors that would prevent the node from starting with this configuration.
    pub fn problems(&self) -> Vec<Problem> {
        let mut found = Problems::default();
        self.check_node(&mut found);
        self.check_remote_policy_settings(&mut found);
        self.check_proxies(&mut found);
        self.check_listeners(&mut found);
        self.check_keystone(&mut found);
        self.check_unified_limits(&mut found);
        self.check_key_manager(&mut found);
        self.check_snapshotter(&mut found);
        self.check_pinned_sets(&mut found);
        self.check_registry(&mut found);
        self.check_cluster(&mut found);
        self.check_edge(&mut found);
        self.check_stores(&mut found);
        self.check_placement(&mut found);
        self.check_sites(&mut found);
        self.check_notifications(&mut found);
        self.check_socket_and_nbd(&mut found);
        self.check_nova(&mut found);
        self.check_temp_urls(&mut found);
        self.validate_format_safety_settings(&mut found);
        self.validate_import_methods(&mut found);
        self.check_cors_and_healthcheck(&mut found);
        self.validate_import_plugins(&mut found);
        self.check_bounds(&mut found);
        self.check_tracing(&mut found);
        found.add_if_error("log.level", parse_level(&self.log.level));
        if self.log.journal && self.log.file.is_some() {
            found.add("log.journal", "cannot be combined with log.file");
        }
        found.0
    }

    fn check_registry(&self, found: &mut Problems) {
        let registry = &self.registry;
        found.add_if_invalid_url(
            "registry.worker_self_reference_url",
            &registry.worker_self_reference_url,
            "http://10.0.0.1:9292",
        );
        if registry.is_database() && !self.cluster.bootstrap.is_empty() {
            let message =
                "must be empty: nodes that share a database discover each other through it";
            found.add("cluster.bootstrap", message);
        }
    }

    fn check_node(&self, found: &mut Problems) {
        let name = &self.node.name;
        if name.is_empty()
            || name.len() > 255
            || name.contains(|c: char| c == '@' || c.is_whitespace() || c.is_control())
        {
            found.add("node.name", "must be 1 to 255 bytes without spaces or '@'");
        }
        if self.node.data_dir.as_os_str().is_empty() {
            found.add("node.data_dir", "must not be empty");
        }
        let example = "https://images.example.org";
        found.add_if_invalid_url("api.public_endpoint", &self.api.public_endpoint, example);
        found.add_if_file_unreadable("auth.policy_file", self.auth.policy_file.as_deref());
    }

    fn check_remote_policy_settings(&self, found: &mut Problems) {
        let remote = &self.auth.remote;
        if remote.ssl_client_crt_file.is_some() != remote.ssl_client_key_file.is_some() {
            let message = "must be set together with auth.remote.ssl_client_key_file";
            found.add("auth.remote.ssl_client_crt_file", message);
        }
    }

    fn check_proxies(&self, found: &mut Problems) {
        for (key, proxy) in [
            ("outbound.http_proxy", &self.outbound.http_proxy),
            ("outbound.https_proxy", &self.outbound.https_proxy),
        ] {
            if !(proxy.is_empty() || is_header_safe_http_url(proxy.reveal())) {
                let message = "must be a URL such as \"http://proxy.example.org:3128\"";
                found.add(key, message);
            }
        }
    }
}
