//! Warns about valid settings that are insecure, have no effect or are probably mistakes.

mod admin_auth;
mod api_certificate;
pub(crate) mod pinned_sets;
mod tenant_rules;
mod unusable;

use std::net::{IpAddr, SocketAddr};

use glimpse_base::{telemetry, values::strings};
use glimpse_protocol::image_format::ImageFormatConfig;

use crate::{
    AuthMode, Config, KeystoneConfig, Problem, Problems, StoreCache,
    glance::UNKNOWN_RETENTION_DAYS, load_site_cloud, peer_tls::certificate_warning,
};

/// The known log targets: our crates, the access log and two libraries. Each one also covers its submodules.
const LOG_TARGETS: &[&str] = &[
    "glimpse_api",
    "glimpse_auth",
    "glimpse_base",
    "glimpse_cache",
    "glimpse_cli",
    "glimpse_client",
    "glimpse_cluster",
    "glimpse_config",
    "glimpse_data",
    "glimpse_derived",
    "glimpse_digest",
    "glimpse_edge",
    "glimpse_format",
    "glimpse_glance",
    "glimpse_http",
    "glimpse_keystone",
    "glimpse_model",
    "glimpse_node",
    "glimpse_nova",
    "glimpse_protocol",
    "glimpse_registry",
    "glimpse_replication",
    "glimpse_sharing",
    "glimpse_sql",
    "glimpse_store",
    "glimpse_workers",
    telemetry::ACCESS,
    "hyper_util",
    "lapin",
];

/// An image size limit or storage quota below this was probably written without its unit by mistake.
const SUSPICIOUSLY_SMALL_BYTES: u64 = 1 << 20;

impl Config {
    /// Returns the ways in which the node differs from the Glance that it replaces, and then warnings about settings
    /// that are insecure, have no effect or are probably mistakes.
    pub fn warnings(&self) -> Vec<Problem> {
        let differences = self.glance.iter().flat_map(|report| &report.warnings);
        let mut found = Problems(differences.cloned().collect());
        match self.auth.mode {
            _ if self.edge.is_on() => self.warn_edge(&mut found),
            AuthMode::None => found.add(
                "auth.mode",
                format!(
                    "\"none\": anyone who can connect to {} is an admin, without a password",
                    self.api.listen
                ),
            ),
            AuthMode::Keystone => self.warn_keystone(&mut found),
            AuthMode::TrustedHeaders => found.add(
                "auth.mode",
                format!(
                    "\"trusted-headers\": anyone who can connect to {} without going through the \
                     authenticating proxy can claim any identity",
                    self.api.listen
                ),
            ),
        }

        let has_proxy = self.api.enable_proxy_headers_parsing
            || self.api.public_endpoint.starts_with("https://");
        if !is_loopback(&self.api.listen) && self.api.tls.files().is_none() && !has_proxy {
            let message = "other hosts connect over plain HTTP; set api.tls or use a TLS proxy";
            found.add("api.listen", message);
        }
        if let Some((cert, key)) = self.api.tls.files()
            && let Some(message) = api_certificate::expiry_warning(cert, key)
        {
            found.add("api.tls.cert", message);
        }
        if !self.admin.listen.is_empty() && !is_private(&self.admin.listen) {
            let message = "other hosts can read metrics and status without a password; listen on one private address";
            found.add("admin.listen", message);
        }
        self.warn_notifications(&mut found);

        let tls = &self.cluster.tls;
        if !self.cluster.listen.is_empty()
            && tls.is_empty()
            && !self.has_cluster_ca()
            && !self.uses_node_keys()
        {
            let message = "is not set, so any process on this machine can join the cluster and remove its nodes";
            found.add("cluster.tls", message);
        }
        if let Some(cause) = certificate_warning(tls, &self.node.name) {
            found.add("cluster.tls", cause);
        }

        for (index, store) in self.stores.iter().enumerate() {
            if store.cache == StoreCache::Trust {
                let name = &store.name;
                let message = format!(
                    "\"trust\": images in store {name:?} are served without verification, even if they are corrupt"
                );
                found.add(format!("stores[{index}].cache"), message);
            }
        }

        if self.api.show_multiple_locations || self.api.show_image_direct_url {
            let message =
                "show_multiple_locations and show_image_direct_url show users where data is stored";
            found.add("api", message);
        }
        let rbd_stores = self.stores.iter().filter(|store| store.kind == "rbd");
        if self.api.show_image_direct_url
            && !self.api.show_multiple_locations
            && rbd_stores.count() > 1
        {
            let message = "shows one location, but there are several RBD stores. Nova sees the others only under \
                /raw with a service token (send_service_user_token), or with show_multiple_locations";
            found.add("api.show_image_direct_url", message);
        }
        let origins = &self.api.cors.allowed_origin;
        if self.api.cors.allow_credentials && origins.iter().any(|origin| origin == "*") {
            let message = "has no effect for origins that only \"*\" allows: browsers reject that combination";
            found.add("api.cors.allow_credentials", message);
        }

        if self.workers.reaper.keep_deleted.as_secs() == UNKNOWN_RETENTION_DAYS * 86_400 {
            let message = "the data of deleted images is never removed, because Glance has delayed_delete and its \
                           scrub_time is unknown; set this key to a period such as 30d (in [glimpse], if the node \
                           starts from Glance's files)";
            found.add("workers.reaper.keep_deleted", message);
        }

        self.warn_admin_auth(&mut found);
        self.warn_limits_keystone(&mut found);
        self.warn_key_manager(&mut found);
        self.warn_ineffective_settings(&mut found);
        found.0.extend(self.unusable_value_warnings());
        self.warn_pinned_sets(&mut found);
        self.warn_tenant_rules(&mut found);
        self.warn_ignored_cloud_settings(&mut found);
        found.0
    }

    /// Warns about ignored settings in the credentials files of sites, NBD listeners and `[edge.nova]`. Validation
    /// reports files that cannot be used.
    fn warn_ignored_cloud_settings(&self, found: &mut Problems) {
        let sites = self.sites.iter().enumerate();
        let sites = sites.map(|(index, site)| (format!("sites[{index}]"), load_site_cloud(site)));
        let listeners = self.edge.nbd.iter().enumerate();
        let listeners = listeners.map(|(index, nbd)| (format!("edge.nbd[{index}]"), nbd.cloud()));
        let nova = ("edge.nova".to_owned(), self.edge.nova.cloud());
        for (table, cloud) in sites.chain(listeners).chain([nova]) {
            for warning in cloud.unwrap_or_default().warnings {
                found.add(format!("{table}.credentials"), warning);
            }
        }
    }

    fn warn_ineffective_settings(&self, found: &mut Problems) {
        if self.cluster.listen.is_empty() && !self.cluster.bootstrap.is_empty() {
            let message = "has no effect: cluster.listen is empty";
            found.add("cluster.bootstrap", message);
        }
        if self.registry.password_file.is_some() && !self.registry.is_database() {
            let message = "has no effect: registry.type is \"replicated\"";
            found.add("registry.password_file", message);
        }
        // `auth_url` and `www_authenticate_uri` appear in 401 responses in every auth mode, so do not warn about them.
        let keystone = KeystoneConfig {
            auth_url: self.auth.keystone.auth_url.clone(),
            www_authenticate_uri: self.auth.keystone.www_authenticate_uri.clone(),
            ..KeystoneConfig::default()
        };
        if self.auth.mode != AuthMode::Keystone && self.auth.keystone != keystone {
            let message = "has no effect, except for auth_url and www_authenticate_uri: auth.mode is not \"keystone\"";
            found.add("auth.keystone", message);
        }
        if self.auth.mode == AuthMode::None && self.auth.allow_anonymous {
            let message = "has no effect: with auth.mode = \"none\" every caller is an admin";
            found.add("auth.allow_anonymous", message);
        }
        let can_share = self.edge.is_on() && self.edge.nova.instances_path.is_some();
        if !can_share && !self.edge.sharing.listen.is_empty() {
            let message = "has no effect, because only an edge with [edge.nova] shares chunks";
            found.add("edge.sharing.listen", message);
        }
    }

    /// Warns about values that are valid but probably unintended.
    fn warn_likely_mistakes(&self, found: &mut Problems) {
        // Unknown formats are only a warning, because operators may define their own.
        let formats = &self.image_format;
        let mut known = ImageFormatConfig::default();
        known.disk_formats.extend(strings(&["gpt", "luks"]));
        for (key, names, known) in [
            (
                "image_format.disk_formats",
                &formats.disk_formats,
                known.disk_formats,
            ),
            (
                "image_format.container_formats",
                &formats.container_formats,
                known.container_formats,
            ),
        ] {
            for name in names.iter().filter(|name| !known.contains(name)) {
                let known = known.join(", ");
                let message =
                    format!("{name:?} is not a known format; the known formats are {known}");
                found.add(key, message);
            }
        }

        // An unparsable level is reported as an error elsewhere.
        let targets = telemetry::parse_level(&self.log.level).unwrap_or_default();
        for (target, _) in &targets {
            let below = |above: &str, name: &str| {
                name.strip_prefix(above)
                    .is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
            };
            if !LOG_TARGETS
                .iter()
                .any(|known| known.starts_with(target) || below(known, target))
            {
                let message = format!(
                    "{target:?} is not a log target; the targets are {} and their submodules",
                    LOG_TARGETS.join(", ")
                );
                found.add("log.level", message);
            }
        }

        for (key, bytes) in [
            ("limits.image_size_cap", self.limits.image_size_cap),
            ("limits.user_storage_quota", self.limits.user_storage_quota),
        ] {
            if let Some(bytes) = bytes.filter(|bytes| *bytes < SUSPICIOUSLY_SMALL_BYTES) {
                let message = format!("is only {bytes} bytes: a number without a unit means bytes");
                found.add(key, message);
            }
        }
    }
}

/// Returns true if a listen address is reachable only from this host.
fn is_loopback(listen: &str) -> bool {
    listen
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.ip().is_loopback())
}

/// Returns true if a listen address is one loopback or private address, such as that of a management network.
fn is_private(listen: &str) -> bool {
    is_loopback(listen)
        || listen
            .parse::<SocketAddr>()
            .is_ok_and(|address| match address.ip() {
                IpAddr::V4(ip) => ip.is_private(),
                IpAddr::V6(ip) => ip.is_unique_local(),
            })
}
