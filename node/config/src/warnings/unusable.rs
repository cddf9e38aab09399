//! Warns about values that name nothing or cannot work, on any machine. They are not errors, because releases have
//! started with them.

use std::net::{IpAddr, SocketAddr};

use reqwest::Url;

use crate::{Config, Problem, Problems, UriFilter};

const HTTP_METHODS: [&str; 7] = ["GET", "HEAD", "PUT", "POST", "DELETE", "PATCH", "OPTIONS"];

impl Config {
    /// Returns those of [`Self::warnings`] that are about values which name nothing or cannot work.
    pub fn unusable_value_warnings(&self) -> Vec<Problem> {
        let mut found = Problems::default();
        self.warn_likely_mistakes(&mut found);
        self.warn_unusable_urls(&mut found);
        self.warn_cors(&mut found);
        self.warn_image_settings(&mut found);
        self.warn_cluster(&mut found);
        warn_ineffective_url_filter("import", &self.import.uri_filter, &mut found);
        warn_ineffective_url_filter("notifications", &self.notifications.uri_filter, &mut found);
        found.0
    }

    fn warn_unusable_urls(&self, found: &mut Problems) {
        let public = &self.api.public_endpoint;
        let keystone = &self.auth.keystone;
        let mut warn = |key: &str, url: &str| warn_if_unusable_base_url(key, url, found);
        warn("api.public_endpoint", public);
        warn("auth.keystone.auth_url", &keystone.auth_url);
        warn(
            "auth.keystone.www_authenticate_uri",
            &keystone.www_authenticate_uri,
        );
        warn("limits.keystone.auth_url", &self.limits.keystone.auth_url);
        warn("key_manager.endpoint", &self.key_manager.endpoint);
        warn(
            "registry.worker_self_reference_url",
            &self.registry.worker_self_reference_url,
        );
        warn("edge.upstream", &self.edge.upstream);
        for url in &self.edge.fallbacks {
            warn("edge.fallbacks", url);
        }
        for (index, site) in self.sites.iter().enumerate() {
            warn(&format!("sites[{index}].endpoint"), &site.endpoint);
        }
        warn("outbound.http_proxy", self.outbound.http_proxy.reveal());
        warn("outbound.https_proxy", self.outbound.https_proxy.reveal());
        let Ok(url) = Url::parse(public) else {
            return;
        };
        let path = url.path().trim_end_matches('/');
        if path.trim_end_matches("/images").ends_with("/v2") {
            let message = "includes the API's version, so links have \"/v2\" twice: leave it out";
            found.add("api.public_endpoint", message);
        }
        if matches!(url.host_str(), Some("0.0.0.0" | "[::]")) {
            let message = "is a wildcard address, which clients cannot connect to";
            found.add("api.public_endpoint", message);
        }
    }

    fn warn_cors(&self, found: &mut Problems) {
        let origins = &self.api.cors.allowed_origin;
        for origin in origins.iter().filter(|origin| *origin != "*") {
            // Browsers send an origin as `scheme://host[:port]`, without a path (RFC 6454 6.2).
            let host = origin.split_once("://").map(|(_, host)| host);
            if !host.is_some_and(|host| !host.is_empty() && !host.contains(['/', '*'])) {
                let message = format!(
                    "{origin:?} is not an origin such as \"https://host:port\", so it matches no request"
                );
                found.add("api.cors.allowed_origin", message);
            }
        }
        for method in &self.api.cors.allow_methods {
            if !HTTP_METHODS
                .iter()
                .any(|known| known.eq_ignore_ascii_case(method))
            {
                let message = format!("{method:?} is not a method of the Image API");
                found.add("api.cors.allow_methods", message);
            }
        }
    }

    fn warn_image_settings(&self, found: &mut Problems) {
        let formats = &self.image_format;
        let import = &self.import;
        let has_plugin = |name: &str| import.plugins.iter().any(|plugin| plugin == name);
        if has_plugin("image_conversion")
            && !formats
                .disk_formats
                .contains(&import.conversion.output_format)
        {
            let message = "is not in image_format.disk_formats";
            found.add("import.conversion.output_format", message);
        }
        let injected = &import.inject.properties;
        if !injected.is_empty() && !has_plugin("inject_image_metadata") {
            let message = "has no effect: import.plugins lacks \"inject_image_metadata\"";
            found.add("import.inject.properties", message);
        }
        for pair in injected.iter().filter(|pair| pair.starts_with("os_glance")) {
            let message = format!("{pair:?} is ignored, because its name is reserved");
            found.add("import.inject.properties", message);
        }
    }

    fn warn_cluster(&self, found: &mut Problems) {
        let cluster = &self.cluster;
        if let Ok(address) = cluster.listen.parse::<SocketAddr>() {
            for (key, other) in [
                ("api.listen", &self.api.listen),
                ("admin.listen", &self.admin.listen),
            ] {
                if other.parse::<SocketAddr>() == Ok(address) {
                    found.add("cluster.listen", format!("is the same as {key}"));
                }
            }
            return;
        }
        let message = "needs a cluster, but cluster.listen is empty";
        for (key, is_set) in [
            ("cluster.copies", cluster.copies > 1),
            ("cluster.min_copies", cluster.min_copies > 1),
            ("cluster.advertise", !cluster.advertise.is_empty()),
        ] {
            if is_set {
                found.add(key, message);
            }
        }
        for (index, rule) in self.placement.iter().enumerate() {
            if rule.copies > 1 || !rule.nodes.is_empty() {
                found.add(format!("placement[{index}]"), message);
            }
        }
    }
}

/// Warns about a URL that cannot be the base of requests. The message omits the URL, which may contain a password.
fn warn_if_unusable_base_url(key: &str, url: &str, found: &mut Problems) {
    if url.is_empty() {
        return;
    }
    if let Err(cause) = Url::parse(url) {
        found.add(key, format!("is not a usable URL: {cause}"));
    } else if url.contains(['?', '#']) {
        found.add(key, "has a query or a fragment, so no path can follow it");
    }
}

/// Warns about the entries of a URL filter that match nothing, or that another entry overrides.
fn warn_ineffective_url_filter(section: &str, filter: &UriFilter, found: &mut Problems) {
    let mut warn =
        |key: &str, message: String| found.add(format!("{section}.uri_filter.{key}"), message);
    for scheme in &filter.allowed_schemes {
        if !matches!(scheme.to_ascii_lowercase().as_str(), "http" | "https") {
            warn(
                "allowed_schemes",
                format!("{scheme:?} is not supported, only http and https"),
            );
        }
    }
    for (key, hosts) in [
        ("allowed_hosts", &filter.allowed_hosts),
        ("disallowed_hosts", &filter.disallowed_hosts),
        ("internal_hosts", &filter.internal_hosts),
    ] {
        for host in hosts.iter().filter(|host| !is_bare_hostname_or_ip(host)) {
            let advice = "give one name or address, without a scheme, port, wildcard or mask";
            warn(key, format!("{host:?} matches no host: {advice}"));
        }
    }
    let schemes = have_common_item(&filter.allowed_schemes, &filter.disallowed_schemes);
    let hosts = have_common_item(&filter.allowed_hosts, &filter.disallowed_hosts);
    let ports = have_common_item(&filter.allowed_ports, &filter.disallowed_ports);
    for (kind, is_overridden) in [("schemes", schemes), ("hosts", hosts), ("ports", ports)] {
        if is_overridden {
            let message =
                format!("has an entry that stays allowed, because allowed_{kind} has it too");
            warn(&format!("disallowed_{kind}"), message);
        }
    }
}

fn is_bare_hostname_or_ip(host: &str) -> bool {
    let is_name =
        !host.is_empty() && !host.starts_with('.') && !host.contains(['/', ':', '*', ',', ' ']);
    is_name || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

fn have_common_item<T: PartialEq>(first: &[T], second: &[T]) -> bool {
    first.iter().any(|item| second.contains(item))
}
